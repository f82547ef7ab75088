"""Replaying a call's output in the caller."""

import pytest

from raftctl.client.calls.forwarding import replay
from raftd.tasks import call_output


@pytest.mark.parametrize("truncated_bytes", [0, 5])
def test_output_that_starts_like_an_echo_is_kept(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], truncated_bytes: int
) -> None:
    frames = "Traceback\n" + "  File job.py\n" * 30
    printed, raised = f"{frames}OSError: busy\nretrying\n", f"{frames}OSError: connection refused\n"
    stderr = (printed + raised).encode()
    output = call_output.CallOutput(
        streams=[(b"", 0), (stderr[: len(stderr) - truncated_bytes], len(stderr))]
    )
    monkeypatch.setattr(call_output, "active", [output])
    call_output.mark_echo(raised)
    replay("t1", call_output.encode(output))
    assert capsys.readouterr().err == printed
