"""``raftctl record`` and ``raftctl replay`` as commands; tests/raftctl/dashboard/test_recording.py has the rest."""

from __future__ import annotations

import gzip
from pathlib import Path

import pytest

from raftd.errors import ExitCode
from tests.raftctl.harness.shell import Shell


def test_the_commands_write_files_only_for_their_owner(shell: Shell, tmp_path: Path) -> None:
    recording, page = str(tmp_path / "run.gz"), str(tmp_path / "run.html")
    ran = shell("record", recording, "--for", "1ms", "-o", "json")
    assert (ran.code, ran.value["size_bytes"]) == (ExitCode.OK, Path(recording).stat().st_size)
    assert shell("replay", recording, "--html", page).code == ExitCode.OK
    for path in (recording, page):
        assert Path(path).stat().st_mode & 0o777 == 0o600
    for again in (("record", recording), ("replay", recording, "--html", recording)):
        ran = shell(*again)
        assert (ran.code, "File exists" in ran.err) == (ExitCode.ERROR, True)


@pytest.mark.parametrize(
    "content",
    [b"", b"text", gzip.compress(b"text\n"), gzip.compress(b'{"type": "state"}\n')],
    ids=["empty", "text", "compressed text", "not everything"],
)
def test_another_file_is_no_recording(shell: Shell, tmp_path: Path, content: bytes) -> None:
    (tmp_path / "other").write_bytes(content)
    ran = shell("replay", str(tmp_path / "other"))
    assert (ran.code, "is not a recording" in ran.err) == (ExitCode.ERROR, True)
