"""What is printed when a retried task repeats its output."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from contextlib import closing
from itertools import product
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftctl.client.models import LogChunk, OutputStream, TaskState
from raftctl.commands.waiting import transcript as _transcript
from raftctl.commands.waiting.transcript import OutputMismatch, Transcript
from tests.raftctl.views.samples import task
from tests.support import EFFORT

STDOUT, STDERR = OutputStream.STDOUT, OutputStream.STDERR
SUCCEEDED = task(1, TaskState.SUCCEEDED)
FAILED = task(1, TaskState.FAILED)

pieces = st.lists(st.sampled_from([b"a", b"b", b"ab", b"aab\n"]), max_size=6)
"""An attempt's output chunks. The small alphabet makes common prefixes between attempts likely."""


def chunk(data: bytes, stream: OutputStream = STDOUT, *, gap_bytes: int = 0) -> LogChunk:
    return LogChunk(stream, data, "n1", 1, 0, gap_bytes)


def print_attempts(
    attempts: Sequence[Sequence[bytes]], stream: OutputStream = STDOUT, *, is_terminal: bool = False
) -> tuple[bytes, str]:
    """Return the printed output, with ``|`` in place of each note, and the final error."""
    printed: list[bytes] = []
    with closing(Transcript("t1", lambda _: printed.append(b"|"), is_terminal=is_terminal)) as transcript:
        for attempt in attempts:
            transcript.begin_attempt()
            for data in attempt:
                new = transcript.feed(chunk(data, stream))
                printed.append(b"" if new is None else new.data)
        try:
            transcript.check_complete(SUCCEEDED)
        except OutputMismatch as error:
            return b"".join(printed), error.message
    return b"".join(printed), ""


@pytest.fixture(autouse=True)
def _temporary_files(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(_transcript, "MIN_FREE_BYTES", 0)


@settings(max_examples=200 * EFFORT)
@given(output=pieces, blocked_links=st.lists(st.integers(0, 6), max_size=4))
def test_a_program_that_writes_the_same_is_printed_once(
    output: list[bytes], blocked_links: list[int]
) -> None:
    """Each lost attempt has written a part of the output."""
    attempts = [*(output[:cut] for cut in blocked_links), [b"".join(output)]]
    for stream, is_terminal in product(OutputStream, (False, True)):
        assert print_attempts(attempts, stream, is_terminal=is_terminal) == (b"".join(output), "")


@settings(max_examples=200 * EFFORT)
@given(attempts=st.lists(pieces, min_size=1, max_size=4))
def test_stdout_is_what_the_last_attempt_has_written_or_a_file_has_it(attempts: list[list[bytes]]) -> None:
    printed, error = print_attempts(attempts)
    written = [b"".join(attempt) for attempt in attempts]
    assert printed.replace(b"|", b"") in written, "attempts are never mixed"
    if error:
        assert error.startswith("t1 succeeded")
        assert Path(error.rpartition(" ")[2]).read_bytes() == written[-1]
    else:
        assert printed.replace(b"|", b"") == written[-1]


@pytest.mark.parametrize(("stream", "is_terminal"), [(STDERR, False), (STDOUT, True)])
def test_people_get_a_different_output_from_its_beginning(stream: OutputStream, is_terminal: bool) -> None:
    attempts = [[b"at 9:01\n", b"step 1\n"], [b"at", b" 9:02\n"], [b"at 9:02\n", b"done\n"]]
    printed = b"at 9:01\nstep 1\n|at 9:02\ndone\n"
    assert print_attempts(attempts, stream, is_terminal=is_terminal) == (printed, "")


def test_a_terminal_starts_again_if_too_much_was_shown_to_compare_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_transcript, "MAX_HISTORY_BYTES", 2)
    attempts = [[b"abc", b"d"], [b"abc", b"e", b"f"]]
    assert print_attempts(attempts, is_terminal=True) == (b"abcd|abcef", "")


def test_no_file_is_left_if_it_is_not_needed_or_the_disk_is_full(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    assert print_attempts([[b"ab"], [b"x", b"y"], [b"a", b"bc"]]) == (b"ab|c", "")
    monkeypatch.setattr(_transcript, "MIN_FREE_BYTES", 1 << 62)
    assert print_attempts([[b"a"], [b"b"]])[1].endswith("different output")
    assert not list(tmp_path.iterdir())


def test_gap_in_either_stream_is_an_error_but_only_one_in_stdout_stops_it() -> None:
    transcript = Transcript("t1", print, is_terminal=False)
    missing = chunk(b"", STDERR, gap_bytes=9)
    assert transcript.feed(missing) == missing
    assert transcript.feed(chunk(b"start")) == chunk(b"start")
    with pytest.raises(OutputMismatch, match="stderr"):
        transcript.check_complete(SUCCEEDED)
    transcript.feed(chunk(b"", gap_bytes=9))
    assert transcript.feed(chunk(b"end")) is None
    with pytest.raises(OutputMismatch, match=r"t1 failed.*discarded"):
        transcript.check_complete(FAILED)


def test_a_shorter_output_is_an_error_only_after_a_success() -> None:
    """If the program has failed, its own exit status says more."""
    with closing(Transcript("t1", print, is_terminal=False)) as transcript:
        transcript.feed(chunk(b"abc"))
        transcript.begin_attempt()
        transcript.feed(chunk(b"a"))
        transcript.check_complete(FAILED)
        with pytest.raises(OutputMismatch, match="only a prefix"):
            transcript.check_complete(SUCCEEDED)
    assert print_attempts([[b"abc"], [b"a"]], is_terminal=True) == (b"abc|", "")
