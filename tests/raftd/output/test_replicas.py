"""Tests for output replication: transfer, retention, and restarts of either node."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from raftd.errors import InvalidRequest, LogsGone
from raftd.output.replicas import BATCH_BYTES, Outbox, OutputBatch, ReplicaStore
from raftd.output.store import OutputReader, OutputStore
from tests.support.read_errors import fail_stat

OTHER = 0xB
LIMIT = 2 * BATCH_BYTES


def output_store(directory: Path) -> OutputStore:
    logs = OutputStore(directory / "own", LIMIT)
    logs.load()
    return logs


def replica_store(directory: Path, max_attempts: int = 1000) -> ReplicaStore:
    copies = ReplicaStore(directory / "copies", max_attempts)
    copies.load()
    return copies


def write(logs: OutputStore, task_id: int, text: bytes, stream: str = "stdout") -> None:
    output = logs.begin(task_id, 1)
    output.write(stream, text)
    output.end()


async def replicate(outbox: Outbox, copies: ReplicaStore) -> list[OutputBatch]:
    """Replicate everything that the other node is missing, and return the batches."""
    batches = []
    for batch in outbox.batches(outbox.watermark_ns(OTHER) or 0):
        await copies.store(batch.read())
        outbox.advance(OTHER, batch)
        batches.append(batch)
    return batches


def content(logs: OutputReader) -> dict[int, bytes]:
    """Return the stderr chunks by offset."""
    found: dict[int, bytes] = {}
    offset = 0
    while (part := logs.read("stderr", offset)) != (offset, b""):
        found[part[0]] = part[1]
        offset = part[0] + len(part[1])
    return found


async def test_output_is_copied_in_large_batches_and_only_once(tmp_path: Path) -> None:
    logs, copies = output_store(tmp_path), replica_store(tmp_path)
    outbox = Outbox(logs)
    assert outbox.watermark_ns(OTHER) is None
    for task_id in range(1, 301):
        write(logs, task_id, b"%d\n" % task_id)
    write(logs, 301, bytes(range(256)) * 8 * 4096, "stderr")  # its middle is not kept
    logs.begin(302, 1).end()
    assert outbox.watermark_ns(OTHER) == 0

    batches = await replicate(outbox, copies)
    assert len(batches) == 2, "the lines are in one batch with the beginning of the long output"
    assert max(batch.size_bytes for batch in batches) <= BATCH_BYTES
    original = content(logs.open(301, 1))
    assert sum(map(len, original.values())) > LIMIT // 2
    for found in (copies, replica_store(tmp_path)):
        assert found.open(300, 1).read("stdout", 0) == (0, b"300\n")
        assert content(found.open(301, 1)) == original

    assert outbox.watermark_ns(OTHER) is None
    after_restart = Outbox(output_store(tmp_path))
    assert after_restart.watermark_ns(OTHER) is None
    assert after_restart.watermark_ns(OTHER + 1) == 0, "a node that replaces the other one gets everything"
    await replicate(after_restart, copies)
    assert content(copies.open(301, 1)) == original, "to receive it again is harmless"


async def test_output_that_a_crash_has_interrupted_is_copied_after_the_restart(tmp_path: Path) -> None:
    logs, copies = output_store(tmp_path), replica_store(tmp_path)
    logs.begin(1, 1).write("stderr", b"the last words\n")
    write(logs, 2, b"later\n")
    await replicate(Outbox(logs), copies)
    with pytest.raises(LogsGone):
        copies.open(1, 1)  # the attempt is still running
    await replicate(Outbox(output_store(tmp_path)), copies)
    assert content(copies.open(1, 1)) == {0: b"the last words\n"}


async def test_output_of_which_a_batch_is_missing_is_not_shown(tmp_path: Path) -> None:
    logs, copies = output_store(tmp_path), replica_store(tmp_path)
    write(logs, 1, b"x" * LIMIT, "stderr")
    outbox = Outbox(logs)
    first, second = (batch.read() for batch in outbox.batches(0))
    await copies.store(first)
    (tmp_path / "copies" / "2").write_bytes(second[:-1])  # a crash has interrupted the write
    after_restart = replica_store(tmp_path)
    for store in (copies, after_restart):
        with pytest.raises(LogsGone):
            store.open(1, 1)
    await replicate(outbox, after_restart)
    assert content(after_restart.open(1, 1)) == content(logs.open(1, 1))


async def test_the_oldest_copies_are_removed_first(tmp_path: Path) -> None:
    logs, copies = output_store(tmp_path), replica_store(tmp_path, max_attempts=2)
    outbox = Outbox(logs)
    for task_id in (1, 2, 3):
        write(logs, task_id, b"why\n", "stderr")
        await replicate(outbox, copies)
    for store in (copies, replica_store(tmp_path, max_attempts=2)):
        assert content(store.open(2, 1)) == content(store.open(3, 1)) == {0: b"why\n"}
        with pytest.raises(LogsGone):
            store.open(1, 1)
    assert len(list((tmp_path / "copies").iterdir())) == 2


async def test_output_that_is_sent_again_does_not_displace_other_output(tmp_path: Path) -> None:
    """A node sends a batch again if the answer was late."""
    logs, copies = output_store(tmp_path), replica_store(tmp_path)
    write(logs, 1, b"why\n", "stderr")
    (batch,) = Outbox(logs).batches(0)
    for _ in range(3):
        await copies.store(batch.read())
    assert [path.name for path in (tmp_path / "copies").iterdir()] == ["1"]


async def test_a_copy_counts_even_if_its_sender_gives_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise its file would not count towards the limits, and nothing would delete it."""
    logs, copies = output_store(tmp_path), replica_store(tmp_path)
    write(logs, 1, b"why\n", "stderr")
    (batch,) = Outbox(logs).batches(0)
    begun, may_write, written = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def slow_disk(function: Callable[..., None], *args: object) -> None:
        begun.set()
        await may_write.wait()
        function(*args)
        written.set()

    monkeypatch.setattr(asyncio, "to_thread", slow_disk)
    storing = asyncio.create_task(copies.store(batch.read()))
    await begun.wait()
    storing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await storing
    may_write.set()
    async with asyncio.timeout(20):
        await written.wait()
    assert content(copies.open(1, 1)) == {0: b"why\n"}


def test_output_that_was_removed_before_it_was_copied_is_left_out(tmp_path: Path) -> None:
    logs = OutputStore(tmp_path / "own", LIMIT, max_attempts=1)
    logs.load()
    write(logs, 1, b"one\n")
    (batch,) = Outbox(logs).batches(0)
    write(logs, 2, b"two\n")
    assert batch.read() == b""


@pytest.mark.parametrize("batch", [b"", b"[]", b"{}\n", b'[[1,1,"stdout",0,5,1]]\nfour', b"no JSON\n"])
async def test_a_damaged_batch_is_refused(tmp_path: Path, batch: bytes) -> None:
    copies = replica_store(tmp_path)
    with pytest.raises(InvalidRequest):
        await copies.store(batch)
    assert list((tmp_path / "copies").iterdir()) == []


@pytest.mark.parametrize("restarts", [False, True])
async def test_output_that_is_handed_over_never_pushes_out_other_output(
    tmp_path: Path, restarts: bool
) -> None:
    logs, copies = output_store(tmp_path), replica_store(tmp_path, max_attempts=2)
    for task_id, is_handed_over, kept in (
        (8, False, {8}),
        (2, True, {2, 8}),
        (1, True, {2, 8}),
        (9, False, {8, 9}),
    ):
        before_ns = logs.last_finished_ns
        write(logs, task_id, b"line\n" * (BATCH_BYTES // 4))
        for batch in Outbox(logs).batches(before_ns):
            await copies.store(batch.read(), is_handed_over=is_handed_over)
        copies = replica_store(tmp_path, max_attempts=2) if restarts else copies
        assert {output.key[0] for output in copies.outputs()} == kept


def test_output_is_sent_again_if_the_progress_file_is_unreadable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    logs = output_store(tmp_path)
    write(logs, 1, b"text")
    fail_stat(monkeypatch, f"copied-to-{OTHER:016x}")
    assert Outbox(logs).watermark_ns(OTHER) == 0
