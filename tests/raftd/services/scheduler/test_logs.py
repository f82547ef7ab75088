"""Tests for reading task output from its node or a replica, and for reporting what is lost.

In a ``LogCluster``, n1, n2, ... are voters and w7 is a worker. All share one scheduler state, ``world``.
``run_task`` finishes a task and leaves its output on that node only. ``replicator.flush()`` copies it to the next
voters by name until a majority has it: with three voters, from n2 to n3 and from n3 to n1.
RPCs to nodes in ``down`` fail, and ``calls`` counts the RPCs to each node.
Nodes in ``frozen`` never respond. ``read_gaps`` returns the (offset, size) of each missing range.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from pathlib import Path

import pytest

from raftd.errors import OutputLost, PeerUnreachable
from raftd.output import replicator
from raftd.output.store import OutputStore
from raftd.pb import scheduler_pb2 as pb
from raftd.services.scheduler.output_reads import handler
from raftd.services.scheduler.output_reads.local import CHUNK_BYTES, read_local
from raftd.spec.attempt_stats import AttemptStats
from tests.raftd.scheduler.world import store_of
from tests.raftd.services.scheduler.log_cluster import LogCluster, make_stderr_batch, replicating
from tests.support.logs_rpc import logs_request, read_data
from tests.support.waiting import eventually


@pytest.fixture(autouse=True)
def generous_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A flush waits for real disk syncs, which can take seconds on a busy machine."""
    monkeypatch.setattr(replicator, "FLUSH_TIMEOUT_S", 600.0)
    monkeypatch.setattr(handler, "FIRST_RESPONSE_S", 600.0)


async def test_follow_waits_for_attempt_to_start(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_id = cluster.world.submit()
    cluster.world.occupy(task_id, "n2")
    reading = [asyncio.create_task(cluster.nodes[name].read(task_id, follow=True)) for name in ("n1", "n2")]
    await eventually(lambda: cluster.calls["n2"] > 1, 20, "n1 to poll n2 again")

    output = cluster.nodes["n2"].outputs.begin(task_id, attempt=1)
    output.write("stdout", b"late\n")
    output.end()
    cluster.world.vacate(task_id)
    assert await asyncio.gather(*reading) == [b"late\n", b"late\n"]


@pytest.mark.steady_time
async def test_unresponsive_node_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handler, "FIRST_RESPONSE_S", 0.01)
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_id = cluster.run_task("n2", b"error\n")
    await cluster.nodes["n2"].replicator.flush()
    cluster.frozen.add("n2")
    assert await cluster.nodes["n1"].read(task_id) == b"error\n"

    cluster.world.lose_node("n2")
    calls = cluster.calls["n2"]
    assert await cluster.nodes["n1"].read(task_id) == b"error\n"
    # A node that is known to be down is asked last.
    assert cluster.calls["n2"] == calls


async def test_unreachable_output_suggests_starting_its_node(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_id = cluster.run_task("n2", b"not copied\n")
    cluster.down.add("n2")
    with pytest.raises(
        PeerUnreachable, match=f"attempt 1 of t{task_id} can only be on n2, which"
    ) as exc_info:
        await cluster.nodes["n1"].read(task_id)
    assert exc_info.value.hint == "raftctl doctor"

    # Once the node is removed, its output becomes a gap.
    cluster.remove("n2")
    assert await cluster.nodes["n1"].read_gaps(task_id) == [(0, len(b"not copied\n"))]


async def test_output_on_removed_node_is_reported_as_lost(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    finished = cluster.run_task("n2", b"not copied\n")
    running = cluster.world.submit()
    cluster.world.occupy(running, "n2")
    cluster.down.add("n2")
    cluster.world.state.removed_stores |= {store_of("n2")}
    # Only a finished attempt has a recorded output length, which a gap needs.
    assert await cluster.nodes["n1"].read_gaps(finished) == [(0, len(b"not copied\n"))]
    with pytest.raises(OutputLost, match="n2 was removed"):
        await cluster.nodes["n1"].read(running)


async def test_reads_are_batched_per_node_and_independent(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_ids = [cluster.run_task(node, b"text") for node in ("n2", "n3", "n2", "n3")]
    cursors = [pb.LogCursor(task_id=f"t{task_id}") for task_id in task_ids]
    cluster.frozen.add("n2")

    async with aclosing(cluster.nodes["n1"].handler.read(pb.LogsRequest(cursors=cursors))) as responses:
        response = await anext(responses)
    assert [update.cursor_index for update in response.updates if update.complete] == [1, 3]  # n3's tasks
    assert cluster.calls == {"n2": 1, "n3": 1}


@pytest.mark.parametrize("replica_node", ["n1", "n2", "n3"])
async def test_short_original_does_not_hide_a_replica(tmp_path: Path, replica_node: str) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_id = cluster.world.submit()
    cluster.world.occupy(task_id, "n2")
    cluster.nodes["n2"].write_stderr(task_id, b"comp")
    cluster.world.vacate(task_id, stats=AttemptStats(stdout_bytes=0, stderr_bytes=len(b"complete")))
    assert await cluster.nodes["n1"].read_gaps(task_id) == [(len(b"comp"), len(b"lete"))]

    await cluster.nodes[replica_node].replicas.store(make_stderr_batch(task_id, b"complete"))
    assert [await node.read(task_id) for node in cluster.nodes.values()] == [b"complete"] * 3


@pytest.mark.parametrize("corruption", ["deleted", "emptied", "bad sector"])
async def test_corrupt_segment_does_not_hide_later_ones(tmp_path: Path, corruption: str) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2")
    task_id = cluster.run_task("n1", b"line\n" * 300)  # spans several segment files
    head = cluster.nodes["n1"].outputs.path((task_id, 1), "stderr", start=0)
    head_bytes = head.stat().st_size
    head.unlink()
    if corruption == "emptied":
        head.touch()
    elif corruption == "bad sector":
        head.symlink_to("/proc/self/mem")  # reading address 0 fails with EIO

    assert await cluster.nodes["n1"].read_gaps(task_id) == [(0, head_bytes)]
    # The gap is the same after replication, in the original and in the replica.
    async with replicating(cluster.nodes["n1"]):
        await eventually(lambda: cluster.nodes["n2"].has_replica(task_id), 20, "the replica")
    assert await cluster.nodes["n1"].read_gaps(task_id) == [(0, head_bytes)]
    cluster.remove("n1")
    assert await cluster.nodes["n2"].read_gaps(task_id) == [(0, head_bytes)]


async def test_read_error_is_retryable_rather_than_a_gap(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1")
    task_id = cluster.run_task("n1", b"text")
    segment = cluster.nodes["n1"].outputs.path((task_id, 1), "stderr", start=0)
    saved = segment.rename(tmp_path / "saved")
    segment.symlink_to(segment)  # opening it fails, even for root
    with pytest.raises(PeerUnreachable):
        await cluster.nodes["n1"].read(task_id)

    saved.replace(segment)
    assert await cluster.nodes["n1"].read(task_id) == b"text"


async def test_first_response_to_peer_is_small(tmp_path: Path) -> None:
    """The first response must arrive within its timeout even on a slow link."""
    store = OutputStore(tmp_path, 4 * CHUNK_BYTES)
    output = store.begin(task_id=1, attempt=1)
    output.write("stdout", bytes(CHUNK_BYTES))
    output.end()
    responses = read_local(store.open, logs_request("t1", attempt=1, local_only=True))
    assert (await anext(responses)).ByteSize() < 1000
    assert await read_data(responses) == bytes(CHUNK_BYTES)
