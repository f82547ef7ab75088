"""Tests for stored task output: its head, its tail and the gap between them.

A stream keeps at most `LIMIT` bytes, in segment files named after task and attempt (`t1.1.stdout`). `reader.read`
returns (offset, data), with a later offset than requested if it skipped a gap. Opening a store again on the same
directory simulates a restart.
"""

import resource
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.errors import OutputLost
from raftd.output.reader import OutputReader
from raftd.output.store import OutputStore, last_line
from raftd.services.scheduler.output_reads.local import read_local
from tests.support.logs_rpc import logs_request

LIMIT = 2048


def open_store(
    directory: Path, limit: int = LIMIT, max_attempts: int = 100, max_bytes: int = 1_000_000
) -> OutputStore:
    store = OutputStore(directory, limit, max_attempts, max_bytes)
    store.load()
    return store


def read_chunks(reader: OutputReader, stream: str = "stdout", read_size: int = 100) -> dict[int, bytes]:
    """Return a stream's contiguous runs by offset: one if it is complete, more if it has gaps."""
    chunks: dict[int, bytes] = {}
    chunk_start = offset = 0
    while True:
        start, data = reader.read(stream, offset, read_size)
        if start == offset and not data:
            return chunks
        if start > offset or not chunks:
            chunk_start = start
            chunks[chunk_start] = b""
        chunks[chunk_start] += data
        offset = start + len(data)


def file_sizes(directory: Path) -> dict[str, int]:
    return {path.name: path.stat().st_size for path in directory.iterdir()}


def test_short_output_is_stored_in_full(tmp_path: Path) -> None:
    output = open_store(tmp_path).begin(task_id=1, attempt=1)
    for part in (b"one\n", b"tw", b"o"):
        output.write("stdout", part)
    output.end()

    reader = open_store(tmp_path).open(task_id=1, attempt=1)
    assert reader.read("stdout", offset=0) == (0, b"one\ntwo")
    assert reader.read("stdout", offset=4, limit_bytes=2) == (4, b"tw")
    assert reader.read("stdout", offset=7) == (7, b"")
    assert reader.read("stderr", offset=0) == (0, b"")
    assert file_sizes(tmp_path) == {"t1.1.stdout": 7}


def test_long_output_keeps_head_and_tail(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    output = store.begin(task_id=1, attempt=1)
    text = b"".join(b"line %d\n" % number for number in range(5000)) + b"FATAL: no column price\n"
    # Write in pieces that do not align with lines.
    for start in range(0, len(text), 777):
        output.write("stderr", text[start : start + 777])
    output.end()

    after_restart = open_store(tmp_path)
    for reader in (store.open(task_id=1, attempt=1), after_restart.open(task_id=1, attempt=1)):
        (head_offset, head), (tail_offset, tail) = read_chunks(reader, "stderr").items()
        assert head_offset == 0
        assert head == text[: len(head)]
        assert tail == text[tail_offset:]
        assert head.endswith(b"\n")
        assert text[tail_offset - 1 : tail_offset] == b"\n", "truncation must happen at a line boundary"
        # Both ends get a substantial share of the limit.
        assert min(len(head), len(tail)) > LIMIT // 5
    assert sum(file_sizes(tmp_path).values()) <= LIMIT


@given(
    st.lists(
        st.binary(max_size=900) | st.sampled_from([b"50%\r" * 100, b"x" * 3000, b"line\n" * 70]), max_size=30
    ),
    st.data(),
)
def test_reads_match_written_data_at_every_offset(parts: list[bytes], data: st.DataObject) -> None:
    with tempfile.TemporaryDirectory() as directory:
        store = open_store(Path(directory))
        output = store.begin(task_id=1, attempt=1)
        reader = store.open(task_id=1, attempt=1)
        text = b""
        offset = 0
        for part in parts:
            output.write("stdout", part)
            text += part
            if data.draw(st.booleans()):  # a reader follows the output
                start, chunk = reader.read("stdout", offset, data.draw(st.integers(1, 1000)))
                assert start >= offset
                assert chunk == text[start : start + len(chunk)]
                offset = start + len(chunk)
        output.end()

        chunks = read_chunks(reader)
        assert all(text[start : start + len(chunk)] == chunk for start, chunk in chunks.items())
        assert sum(file_sizes(Path(directory)).values()) == sum(map(len, chunks.values())) <= LIMIT
        if text:
            assert text.startswith(chunks[0])
            assert text.endswith(chunks[max(chunks)])
        assert len(chunks) <= 2  # the head and the tail
        # Truncation deletes whole segment files, so it can begin somewhat below the limit.
        if len(text) <= LIMIT * 3 // 4:
            assert chunks == ({0: text} if text else {})


async def test_read_without_follow_terminates_while_task_writes(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    output = store.begin(task_id=1, attempt=1)
    output.write("stdout", b"one\n")

    received = b""
    async for response in read_local(store.open, logs_request("t1", attempt=1)):
        for update in response.updates:
            received += b"".join(chunk.data for chunk in update.chunks)
        # The task stays ahead of the reader, so a read that chased the end would never finish.
        output.write("stdout", b"more\n")
        output.write("stderr", b"more\n")
    assert received == b"one\n"
    output.end()


def finish_with_output(store: OutputStore, *, task_id: int) -> None:
    output = store.begin(task_id, attempt=1)
    output.write("stdout", b"x" * 5000)  # spans several segment files
    output.end()


def test_eviction_removes_oldest_finished_output(tmp_path: Path) -> None:
    store = open_store(tmp_path, max_attempts=2)
    running = store.begin(task_id=9, attempt=1)
    running.write("stdout", b"still")
    for task_id in (1, 2, 3):
        finish_with_output(store, task_id=task_id)

    with pytest.raises(OutputLost):
        store.open(task_id=1, attempt=1)
    assert {name.split(".")[0] for name in file_sizes(tmp_path)} == {"t9", "t2", "t3"}
    running.end()


def test_attempt_without_output_evicts_nothing(tmp_path: Path) -> None:
    store = open_store(tmp_path, max_attempts=1)
    finish_with_output(store, task_id=1)
    store.begin(task_id=2, attempt=1).end()
    assert store.open(task_id=1, attempt=1).read("stdout", offset=0, limit_bytes=1) == (0, b"x")


def test_open_reader_does_not_prevent_eviction(tmp_path: Path) -> None:
    store = open_store(tmp_path, max_attempts=1)
    finish_with_output(store, task_id=1)
    reader = store.open(task_id=1, attempt=1)
    assert reader.read("stdout", offset=0, limit_bytes=1) == (0, b"x")

    finish_with_output(store, task_id=2)
    assert reader.read("stdout", offset=0) == (0, b"")


def test_total_output_is_limited_in_bytes(tmp_path: Path) -> None:
    store = open_store(tmp_path, max_bytes=25)
    for task_id in (1, 2, 3):
        output = store.begin(task_id, attempt=1)
        output.write("stdout", b"x" * 10)
        output.end()
    assert sorted(file_sizes(tmp_path)) == ["t2.1.stdout", "t3.1.stdout"]


def test_unrelated_files_are_not_removed(tmp_path: Path) -> None:
    (tmp_path / "foreign").touch()
    with pytest.raises(OutputLost):
        open_store(tmp_path, max_attempts=0).open(task_id=7, attempt=1)
    assert file_sizes(tmp_path) == {"foreign": 0}


@contextmanager
def full_disk(*, max_file_bytes: int) -> Iterator[None]:
    """Make every write beyond this file size fail."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (max_file_bytes, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def test_output_is_dropped_when_disk_is_full(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    store = open_store(tmp_path)
    output = store.begin(task_id=1, attempt=1)
    with full_disk(max_file_bytes=5):
        output.write("stdout", b"0123456789")
    output.write("stdout", b"abc")
    with full_disk(max_file_bytes=0):
        for _ in range(3):
            output.write("stdout", b"lost")
        output.end()

    for reader in (store.open(task_id=1, attempt=1), open_store(tmp_path).open(task_id=1, attempt=1)):
        assert read_chunks(reader) == {0: b"01234", 10: b"abc"}
    assert output.length("stdout") == len(b"0123456789" + b"abc" + 3 * b"lost")
    assert len(caplog.records) == 1, "one warning for all dropped output"


@pytest.mark.parametrize(
    ("stderr", "line"),
    [
        (b"", ""),
        (b"\n \n", ""),
        (b"Traceback\n  x\nFATAL: no column price\n\n", "FATAL: no column price"),
        (b"10%\r20%\rno room left", "no room left"),
        (b"\x1b[1;31merror:\x1b[0m\tcaf\xc3\xa9 \xff\x07\n\x1b[0m\n", "error: caf\u00e9 \ufffd"),
        (b"\x1b]0;title\x07safe\xe2\x80\xae\n", "safe"),
        (b"x" * 4096, "x" * 197 + "..."),
    ],
    ids=["empty", "blank", "traceback", "progress bar", "colors and invalid bytes", "title and bidi", "long"],
)
def test_last_line_of_stderr_is_short_plain_text(stderr: bytes, line: str) -> None:
    assert last_line(stderr) == line


@pytest.mark.parametrize(
    ("writes", "line"),
    [
        ([], ""),
        ([("stdout", b"loading\n"), ("stderr", b"\r 10%"), ("stderr", b"\r 20%\x1b[A")], "20%"),
        ([("stderr", b"\r100%\n"), ("stdout", b"\x1b[32mloss 0.1\x1b(B\x1b[m\n\x1b[3")], "loss 0.1"),
        ([("stdout", b"loading\n"), ("stderr", b"\r   \r")], "loading"),
        ([("stderr", b"packing\n"), ("stdout", b"\x1f\x8b\x08\x00abc")], "packing"),
    ],
    ids=["no output", "progress bar", "colours", "erased bar", "binary stdout"],
)
def test_latest_line_comes_from_the_stream_written_last(
    tmp_path: Path, writes: list[tuple[str, bytes]], line: str
) -> None:
    output = OutputStore(tmp_path, 1024).begin(1, 1)
    for stream, data in writes:
        output.write(stream, data)
    assert output.latest_line() == line
    output.end()
