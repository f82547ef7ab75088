"""Tests for output replication: transfer, retention, and restarts of either node.

The sender's `OutputStore` packs finished output into numbered batches, and a watermark records the last one that a
peer has stored in its `ReplicaStore`. Opening a store again on the same directory simulates a restart. Output is
keyed by (task id, attempt), and `read` returns (offset, data).
"""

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

PEER_ID = 0xB
LIMIT = 2 * BATCH_BYTES  # per stream; longer output is truncated in the middle


def open_outputs(directory: Path) -> OutputStore:
    outputs = OutputStore(directory / "own", LIMIT)
    outputs.load()
    return outputs


def open_replicas(directory: Path, max_attempts: int = 1000) -> ReplicaStore:
    replicas = ReplicaStore(directory / "replicas", max_attempts)
    replicas.load()
    return replicas


def write(outputs: OutputStore, task_id: int, text: bytes, stream: str = "stdout") -> None:
    output = outputs.begin(task_id, attempt=1)
    output.write(stream, text)
    output.end()


async def take_batches(outputs: OutputStore) -> list[bytes]:
    """Sync, and return the batches that the peer has not been sent."""
    await outputs.sync()
    watermarks = Watermarks(outputs.directory)
    batch_ids = outputs.batches.ids_after(watermarks.get(PEER_ID))
    watermarks.advance(PEER_ID, outputs.batches.newest_id)
    return list(map(outputs.batches.read, batch_ids))


async def replicate(outputs: OutputStore, replicas: ReplicaStore) -> list[bytes]:
    """Replicate everything that the peer is missing, and return the batches."""
    batches = await take_batches(outputs)
    for batch in batches:
        await replicas.store(batch)
    return batches


def batch_body(batch: bytes) -> bytes:
    _header, _, body = batch.partition(b"\n")
    return body


def read_stderr(reader: OutputReader) -> dict[int, bytes]:
    """Return the stderr chunks by offset."""
    chunks: dict[int, bytes] = {}
    offset = 0
    while True:
        start, chunk = reader.read("stderr", offset)
        if start == offset and not chunk:
            return chunks
        chunks[start] = chunk
        offset = start + len(chunk)


async def test_output_is_replicated_once_in_large_batches(tmp_path: Path) -> None:
    outputs = open_outputs(tmp_path)
    replicas = open_replicas(tmp_path)
    for task_id in range(1, 301):
        write(outputs, task_id, b"%d\n" % task_id)
    long_text = bytes(range(256)) * (4 * LIMIT // 256)  # long enough to be truncated
    write(outputs, task_id=301, text=long_text, stream="stderr")
    outputs.begin(task_id=302, attempt=1).end()  # no output

    batches = await replicate(outputs, replicas)
    assert len(batches) == 2, "short outputs should share a batch with the head of the long one"
    assert max(len(batch_body(batch)) for batch in batches) <= BATCH_BYTES

    original = read_stderr(outputs.open(task_id=301, attempt=1))
    assert sum(map(len, original.values())) > LIMIT // 2
    for store in (replicas, open_replicas(tmp_path)):
        assert store.open(task_id=300, attempt=1).read("stdout", 0) == (0, b"300\n")
        assert read_stderr(store.open(task_id=301, attempt=1)) == original

    # Nothing is sent again, even after the sender restarts.
    assert not await take_batches(open_outputs(tmp_path))
    assert Watermarks(outputs.directory).get(PEER_ID + 1) == 0, "a new peer must receive everything"


async def test_corrupt_watermark_does_not_stop_replication(tmp_path: Path) -> None:
    outputs, replicas = open_outputs(tmp_path), open_replicas(tmp_path)
    write(outputs, task_id=1, text=b"first\n")
    await replicate(outputs, replicas)
    [watermark] = outputs.directory.glob("watermark-*")
    watermark.write_bytes(b"\xfe" * 8)

    write(outputs, task_id=2, text=b"second\n")
    await replicate(outputs, replicas)
    assert replicas.get((2, 1)) is not None


async def test_interrupted_output_is_replicated_after_restart(tmp_path: Path) -> None:
    outputs = open_outputs(tmp_path)
    replicas = open_replicas(tmp_path)
    outputs.begin(task_id=1, attempt=1).write("stderr", b"the last words\n")
    write(outputs, task_id=2, text=b"later\n")
    await replicate(outputs, replicas)
    with pytest.raises(OutputLost):
        replicas.open(task_id=1, attempt=1)  # the attempt is still running

    await replicate(open_outputs(tmp_path), replicas)
    assert read_stderr(replicas.open(task_id=1, attempt=1)) == {0: b"the last words\n"}


async def test_missing_batch_does_not_hide_the_others(tmp_path: Path) -> None:
    outputs = open_outputs(tmp_path)
    replicas = open_replicas(tmp_path)
    write(outputs, task_id=1, text=b"x" * LIMIT, stream="stderr")
    first, second = await take_batches(outputs)
    await replicas.store(first)
    # A crash tore the write of the second batch. Batch files are named after their ids.
    (tmp_path / "replicas" / "2").write_bytes(second[:-1])
    after_restart = open_replicas(tmp_path)
    for store in (replicas, after_restart):
        assert b"".join(read_stderr(store.open(task_id=1, attempt=1)).values()) == batch_body(first)

    await after_restart.store(second)
    assert read_stderr(after_restart.open(task_id=1, attempt=1)) == read_stderr(
        outputs.open(task_id=1, attempt=1)
    )


async def test_oldest_replicas_are_evicted_first(tmp_path: Path) -> None:
    outputs = open_outputs(tmp_path)
    replicas = open_replicas(tmp_path, max_attempts=2)
    for task_id in (1, 2, 3):
        write(outputs, task_id, b"why\n", "stderr")
        await replicate(outputs, replicas)
    for store in (replicas, open_replicas(tmp_path, max_attempts=2)):
        for task_id in (2, 3):
            assert read_stderr(store.open(task_id, attempt=1)) == {0: b"why\n"}
        with pytest.raises(OutputLost):
            store.open(task_id=1, attempt=1)
    assert len(list((tmp_path / "replicas").iterdir())) == 2


async def test_duplicate_batch_is_stored_once(tmp_path: Path) -> None:
    """A node resends a batch if the response is late."""
    outputs = open_outputs(tmp_path)
    replicas = open_replicas(tmp_path)
    write(outputs, task_id=1, text=b"why\n", stream="stderr")
    (batch,) = await take_batches(outputs)
    for _ in range(3):
        await replicas.store(batch)
    assert len(list((tmp_path / "replicas").iterdir())) == 1


async def test_replica_is_tracked_even_if_store_is_cancelled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise its file would not count towards the limits, and nothing would delete it."""
    outputs = open_outputs(tmp_path)
    replicas = open_replicas(tmp_path)
    write(outputs, task_id=1, text=b"why\n", stream="stderr")
    (batch,) = await take_batches(outputs)
    started = asyncio.Event()
    may_write = asyncio.Event()
    written = asyncio.Event()

    async def slow_disk(function: Callable[..., None], *args: object) -> None:
        started.set()
        await may_write.wait()
        function(*args)
        written.set()

    monkeypatch.setattr(asyncio, "to_thread", slow_disk)
    store_task = asyncio.create_task(replicas.store(batch))
    await started.wait()
    store_task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await store_task

    may_write.set()
    async with asyncio.timeout(20):
        await written.wait()
    assert read_stderr(replicas.open(task_id=1, attempt=1)) == {0: b"why\n"}


async def test_evicted_and_corrupt_batches_are_skipped(tmp_path: Path) -> None:
    outputs = OutputStore(tmp_path, LIMIT, max_attempts=1)
    batch_ids = []
    for task_id in (1, 2):
        write(outputs, task_id, b"text")
        await outputs.sync()
        batch_ids.append(outputs.batches.newest_id)
    # The first batch was evicted; corrupt the second.
    (remaining,) = tmp_path.iterdir()
    remaining.write_bytes(b"corrupt")
    assert list(map(outputs.batches.read, batch_ids)) == [b"", b""]


@pytest.mark.parametrize(
    "batch",
    [
        # A batch is a JSON line that lists [task, attempt, stream, offset, size], followed by the data.
        pytest.param(b"", id="empty"),
        pytest.param(b"[]", id="unterminated header"),
        pytest.param(b"{}\n", id="header is not a list"),
        pytest.param(b'[[1,1,"stdout",0,5]]\nfour', id="truncated body"),
        pytest.param(b'[[1,1,"\xfftdout",0,1]]\nx', id="invalid UTF-8"),
        pytest.param(b"no JSON\n", id="invalid JSON"),
    ],
)
async def test_corrupt_batch_is_rejected(tmp_path: Path, batch: bytes) -> None:
    replicas = open_replicas(tmp_path)
    with pytest.raises(InvalidRequest):
        await replicas.store(batch)
    assert list((tmp_path / "replicas").iterdir()) == []


@pytest.mark.parametrize("restarts", [False, True])
async def test_handoff_never_evicts_other_output(tmp_path: Path, restarts: bool) -> None:
    """A handoff is output from a node that is leaving. It may be older than every other replica."""
    outputs = open_outputs(tmp_path)
    replicas = open_replicas(tmp_path, max_attempts=2)

    async def send(*, task_id: int, is_handoff: bool) -> None:
        nonlocal replicas
        write(outputs, task_id, b"line\n" * (BATCH_BYTES // 4))  # spans two batches
        for batch in await take_batches(outputs):
            await replicas.store(batch, is_handoff=is_handoff)
        if restarts:
            replicas = open_replicas(tmp_path, max_attempts=2)

    def stored_tasks() -> set[int]:
        keys = [output.key for output in replicas.outputs()]
        return {task_id for task_id, _attempt in keys}

    await send(task_id=8, is_handoff=False)
    assert stored_tasks() == {8}

    await send(task_id=2, is_handoff=True)  # uses the free capacity
    assert stored_tasks() == {2, 8}

    await send(task_id=1, is_handoff=True)  # is dropped, because the store is full
    assert stored_tasks() == {2, 8}

    await send(task_id=9, is_handoff=False)  # evicts the handoff, although task 8 arrived earlier
    assert stored_tasks() == {8, 9}


async def test_new_output_is_replicated_after_all_batches_were_deleted(tmp_path: Path) -> None:
    """A restart with no batch files must not reuse a batch id, which the peer's watermark would hide."""
    for task_id in (1, 2):
        outputs = open_outputs(tmp_path)
        write(outputs, task_id, b"text")
        assert len(await take_batches(outputs)) == 1
        (outputs.directory / str(outputs.batches.newest_id)).unlink()


@pytest.mark.parametrize("sizes", [(10, BATCH_BYTES + 10), (BATCH_BYTES + 10, 10)])
async def test_longer_replica_wins_in_either_order(tmp_path: Path, sizes: tuple[int, int]) -> None:
    replicas = open_replicas(tmp_path)
    # Two senders have different amounts of the same output.
    for size in sizes:
        outputs = open_outputs(tmp_path / str(size))
        write(outputs, task_id=1, text=b"x" * size, stream="stderr")
        await replicate(outputs, replicas)
    for store in (replicas, open_replicas(tmp_path)):
        assert b"".join(read_stderr(store.open(task_id=1, attempt=1)).values()) == b"x" * max(sizes)


async def test_replica_is_durable_before_it_is_acknowledged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    outputs = open_outputs(tmp_path)
    replicas = open_replicas(tmp_path)
    syncs = SyncRecorder(tmp_path / "replicas", monkeypatch)
    write(outputs, task_id=1, text=b"text")
    await replicate(outputs, replicas)
    assert replicas.get((1, 1))
    assert not syncs.unsynced()
