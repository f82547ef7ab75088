"""Tests for output replication: transfer, retention, and restarts of either node."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from raftd.errors import InvalidRequest, OutputLost
from raftd.output.batches import BATCH_BYTES
from raftd.output.reader import OutputReader
from raftd.output.replicas import ReplicaStore, Watermarks
from raftd.output.store import OutputStore
from tests.support.syncs import SyncRecorder

OTHER = 0xB
LIMIT = 2 * BATCH_BYTES


def output_store(directory: Path) -> OutputStore:
    logs = OutputStore(directory / "own", LIMIT)
    logs.load()
    return logs


def replica_store(directory: Path, max_attempts: int = 1000) -> ReplicaStore:
    copies = ReplicaStore(directory / "replicas", max_attempts)
    copies.load()
    return copies


def write(logs: OutputStore, task_id: int, text: bytes, stream: str = "stdout") -> None:
    output = logs.begin(task_id, 1)
    output.write(stream, text)
    output.end()


async def take_batches(logs: OutputStore) -> list[bytes]:
    """Sync, and return the batches that the other node has not been sent."""
    await logs.sync()
    watermarks = Watermarks(logs.directory)
    batch_ids = logs.batches.ids_after(watermarks.get(OTHER))
    watermarks.advance(OTHER, logs.batches.newest_id)
    return list(map(logs.batches.read, batch_ids))


async def replicate(logs: OutputStore, copies: ReplicaStore) -> list[bytes]:
    """Replicate everything that the other node is missing, and return the batches."""
    batches = await take_batches(logs)
    for batch in batches:
        await copies.store(batch)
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
    for task_id in range(1, 301):
        write(logs, task_id, b"%d\n" % task_id)
    write(logs, 301, bytes(range(256)) * 8 * 4096, "stderr")  # its middle is not kept
    logs.begin(302, 1).end()

    batches = await replicate(logs, copies)
    assert len(batches) == 2, "the lines are in one batch with the beginning of the long output"
    assert max(len(batch.partition(b"\n")[2]) for batch in batches) <= BATCH_BYTES
    original = content(logs.open(301, 1))
    assert sum(map(len, original.values())) > LIMIT // 2
    for found in (copies, replica_store(tmp_path)):
        assert found.open(300, 1).read("stdout", 0) == (0, b"300\n")
        assert content(found.open(301, 1)) == original

    assert not await take_batches(output_store(tmp_path))
    assert Watermarks(logs.directory).get(OTHER + 1) == 0, (
        "a node that replaces the other one gets everything"
    )


async def test_output_that_a_crash_has_interrupted_is_copied_after_the_restart(tmp_path: Path) -> None:
    logs, copies = output_store(tmp_path), replica_store(tmp_path)
    logs.begin(1, 1).write("stderr", b"the last words\n")
    write(logs, 2, b"later\n")
    await replicate(logs, copies)
    with pytest.raises(OutputLost):
        copies.open(1, 1)  # the attempt is still running
    await replicate(output_store(tmp_path), copies)
    assert content(copies.open(1, 1)) == {0: b"the last words\n"}


async def test_missing_batch_does_not_hide_the_others(tmp_path: Path) -> None:
    logs, copies = output_store(tmp_path), replica_store(tmp_path)
    write(logs, 1, b"x" * LIMIT, "stderr")
    first, second = await take_batches(logs)
    await copies.store(first)
    (tmp_path / "replicas" / "2").write_bytes(second[:-1])
    after_restart = replica_store(tmp_path)
    for store in (copies, after_restart):
        assert b"".join(content(store.open(1, 1)).values()) == first.partition(b"\n")[2]
    await after_restart.store(second)
    assert content(after_restart.open(1, 1)) == content(logs.open(1, 1))


async def test_the_oldest_copies_are_removed_first(tmp_path: Path) -> None:
    logs, copies = output_store(tmp_path), replica_store(tmp_path, max_attempts=2)
    for task_id in (1, 2, 3):
        write(logs, task_id, b"why\n", "stderr")
        await replicate(logs, copies)
    for store in (copies, replica_store(tmp_path, max_attempts=2)):
        assert content(store.open(2, 1)) == content(store.open(3, 1)) == {0: b"why\n"}
        with pytest.raises(OutputLost):
            store.open(1, 1)
    assert len(list((tmp_path / "replicas").iterdir())) == 2


async def test_output_that_is_sent_again_does_not_displace_other_output(tmp_path: Path) -> None:
    """A node sends a batch again if the answer was late."""
    logs, copies = output_store(tmp_path), replica_store(tmp_path)
    write(logs, 1, b"why\n", "stderr")
    (batch,) = await take_batches(logs)
    for _ in range(3):
        await copies.store(batch)
    assert len(list((tmp_path / "replicas").iterdir())) == 1


async def test_a_copy_counts_even_if_its_sender_gives_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise its file would not count towards the limits, and nothing would delete it."""
    logs, copies = output_store(tmp_path), replica_store(tmp_path)
    write(logs, 1, b"why\n", "stderr")
    (batch,) = await take_batches(logs)
    begun, may_write, written = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def slow_disk(function: Callable[..., None], *args: object) -> None:
        begun.set()
        await may_write.wait()
        function(*args)
        written.set()

    monkeypatch.setattr(asyncio, "to_thread", slow_disk)
    storing = asyncio.create_task(copies.store(batch))
    await begun.wait()
    storing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await storing
    may_write.set()
    async with asyncio.timeout(20):
        await written.wait()
    assert content(copies.open(1, 1)) == {0: b"why\n"}


async def test_evicted_and_corrupt_batches_are_skipped(tmp_path: Path) -> None:
    logs = OutputStore(tmp_path, LIMIT, max_attempts=1)
    batch_ids = []
    for task_id in (1, 2):
        write(logs, task_id, b"text")
        await logs.sync()
        batch_ids.append(logs.batches.newest_id)
    (remaining,) = tmp_path.iterdir()
    remaining.write_bytes(b"corrupt")
    assert list(map(logs.batches.read, batch_ids)) == [b"", b""]


@pytest.mark.parametrize(
    "batch", [b"", b"[]", b"{}\n", b'[[1,1,"stdout",0,5]]\nfour', b'[[1,1,"\xfftdout",0,1]]\nx', b"no JSON\n"]
)
async def test_a_damaged_batch_is_refused(tmp_path: Path, batch: bytes) -> None:
    copies = replica_store(tmp_path)
    with pytest.raises(InvalidRequest):
        await copies.store(batch)
    assert list((tmp_path / "replicas").iterdir()) == []


@pytest.mark.parametrize("restarts", [False, True])
async def test_output_that_is_handed_over_never_pushes_out_other_output(
    tmp_path: Path, restarts: bool
) -> None:
    logs, copies = output_store(tmp_path), replica_store(tmp_path, max_attempts=2)
    for task_id, is_handoff, kept in (
        (8, False, {8}),
        (2, True, {2, 8}),
        (1, True, {2, 8}),
        (9, False, {8, 9}),
    ):
        write(logs, task_id, b"line\n" * (BATCH_BYTES // 4))
        for batch in await take_batches(logs):
            await copies.store(batch, is_handoff=is_handoff)
        copies = replica_store(tmp_path, max_attempts=2) if restarts else copies
        assert {output.key[0] for output in copies.outputs()} == kept


async def test_new_output_is_replicated_after_all_batches_were_deleted(tmp_path: Path) -> None:
    for task_id in (1, 2):
        logs = output_store(tmp_path)
        write(logs, task_id, b"text")
        assert len(await take_batches(logs)) == 1
        (logs.directory / str(logs.batches.newest_id)).unlink()


@pytest.mark.parametrize("sizes", [(10, BATCH_BYTES + 10), (BATCH_BYTES + 10, 10)])
async def test_longer_copy_wins_in_either_order(tmp_path: Path, sizes: tuple[int, int]) -> None:
    copies = replica_store(tmp_path)
    for size in sizes:
        logs = output_store(tmp_path / str(size))
        write(logs, 1, b"x" * size, "stderr")
        await replicate(logs, copies)
    for store in (copies, replica_store(tmp_path)):
        assert b"".join(content(store.open(1, 1)).values()) == b"x" * max(sizes)


async def test_replica_is_durable_before_it_is_acknowledged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    logs, copies = output_store(tmp_path), replica_store(tmp_path)
    syncs = SyncRecorder(tmp_path / "replicas", monkeypatch)
    write(logs, 1, b"text")
    await replicate(logs, copies)
    assert copies.get((1, 1))
    assert not syncs.unsynced()
