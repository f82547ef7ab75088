"""Tests for replicating task output to a majority, and for rejecting forged replicas.

In a ``LogCluster``, n1, n2, ... are voters and w7 is a worker. All share one scheduler state, ``world``.
``run_task`` finishes a task and leaves its output on that node only. ``replicator.flush()`` copies it to the next
voters by name until a majority has it: with three voters, from n2 to n3 and from n3 to n1.
RPCs to nodes in ``down`` fail, and ``calls`` counts the RPCs to each node.
``replicating(node)`` runs the replicator in the background.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from raftd.errors import PermissionDenied
from raftd.output import replicator
from raftd.output.replicator import choose_targets
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.model import AttemptOutcome
from raftd.services.scheduler.output_reads import handler
from raftd.spec.attempt_stats import AttemptStats
from tests.raftd.scheduler.world import store_of
from tests.raftd.services.scheduler.log_cluster import LogCluster, fill_disk, make_stderr_batch, replicating
from tests.support.host_faults import exhausted_descriptors
from tests.support.waiting import eventually


@pytest.fixture(autouse=True)
def generous_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A flush waits for real disk syncs, which can take seconds on a busy machine."""
    monkeypatch.setattr(replicator, "FLUSH_TIMEOUT_S", 600.0)
    monkeypatch.setattr(handler, "FIRST_RESPONSE_S", 600.0)


@pytest.mark.parametrize("size", range(1, 8))
def test_replica_targets_form_balanced_majorities(size: int) -> None:
    voters = [f"n{number}" for number in range(1, size + 1)]
    majority = size // 2 + 1
    targets = {name: choose_targets(name, voters) for name in voters}
    assert all(len({name, *locations}) == majority for name, locations in targets.items())
    load = Counter(target for locations in targets.values() for target in locations)
    assert len(set(load.values())) <= 1  # the same for every voter
    # A worker has no vote, so its own copy does not count.
    assert len(set(choose_targets("w1", voters))) == majority


async def test_output_survives_loss_of_origin_and_one_replica(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3", "n4", "n5")
    n1, n2, n3, n4 = (cluster.nodes[name] for name in ("n1", "n2", "n3", "n4"))
    # n2 replicates to n3 and n4.
    cluster.down.add("n3")
    task_id = cluster.run_task("n2", b"first\nsecond\n")

    async with replicating(n2):
        await eventually(lambda: n4.has_replica(task_id), 20, "a replica on n4")
        await eventually(lambda: cluster.calls["n3"] > 1, 20, "a retry")
        assert not n3.has_replica(task_id)
        cluster.down.clear()
        await eventually(lambda: n3.has_replica(task_id), 20, "a replica on n3")
    # Two replicas and the original already form a majority.
    assert cluster.calls["n1"] == cluster.calls["n5"] == 0

    calls = cluster.calls.total()
    assert await n4.read(task_id) == b"first\nsecond\n"
    # A local replica needs no RPC.
    assert cluster.calls.total() == calls

    cluster.remove("n2")
    cluster.down.add("n3")
    assert await n1.read(task_id) == b"first\nsecond\n"


async def test_replica_from_wrong_node_is_rejected(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_id = cluster.run_task("n2", b"true\n")
    store = cluster.nodes["n2"].outputs
    await store.sync()
    request = pb.ReplicateOutputRequest(batch=store.batches.read(store.batches.newest_id))

    with pytest.raises(PermissionDenied, match="n2 ran attempt 1"):
        await cluster.nodes["n1"].handler.store(request, store_of("n3"))
    assert not cluster.nodes["n1"].has_replica(task_id)

    await cluster.nodes["n1"].handler.store(request, store_of("n2"))
    assert cluster.nodes["n1"].has_replica(task_id)


async def test_replica_for_future_attempt_is_dropped(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    assigned_id = cluster.world.submit()
    pending_id = cluster.world.submit()
    for task_id, text in ((pending_id, b"forged\n"), (assigned_id, b"own\n")):
        cluster.nodes["n3"].write_stderr(task_id, text)

    # n1 knows neither attempt, so it catches up with the log, and learns that only one was assigned.
    cluster.catch_up = lambda: cluster.world.occupy(assigned_id, "n3")
    await cluster.nodes["n3"].replicator.flush()
    assert not cluster.nodes["n1"].has_replica(pending_id)
    # With n3 gone, only the replica can serve the read.
    cluster.down.add("n3")
    cluster.world.lose_node("n3")
    assert await cluster.nodes["n1"].read(assigned_id) == b"own\n"


@pytest.mark.parametrize("down", [{"n1"}, {"n2"}, {"n3"}, set()], ids=["n1", "n2", "n3", "none"])
async def test_exiting_worker_replicates_output_to_majority(tmp_path: Path, down: set[str]) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3", "w7")
    task_id = cluster.run_task("w7", b"error\n")
    cluster.down |= down
    await cluster.nodes["w7"].replicator.replicate_to_quorum()
    assert sum(node.has_replica(task_id) for node in cluster.nodes.values()) == 2


async def test_replication_is_retried_after_local_read_error(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_id = cluster.run_task("n2", b"error\n")
    async with replicating(cluster.nodes["n2"]):
        with exhausted_descriptors():
            await cluster.nodes["n2"].replicator.flush()
        assert not cluster.calls.total()
        await eventually(lambda: cluster.nodes["n3"].has_replica(task_id), 20, "a replica on n3")


async def test_complete_replica_cannot_be_rewritten(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_id = cluster.world.submit()
    cluster.world.occupy(task_id, "n2")
    stats = AttemptStats(stdout_bytes=0, stderr_bytes=len(b"true"))
    cluster.world.vacate(task_id, AttemptOutcome.FAILED, stats=stats)

    for data in (b"true", b"forged"):
        await cluster.nodes["n1"].handler.store(
            pb.ReplicateOutputRequest(batch=make_stderr_batch(task_id, data)), store_of("n2")
        )
    assert cluster.nodes["n1"].replicas.open(task_id, attempt=1).read("stderr", 0) == (0, b"true")


async def test_worker_with_a_full_disk_replicates_each_output_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = LogCluster(tmp_path, "n1", "w7")
    fill_disk(cluster.nodes["w7"], monkeypatch)
    for count in (1, 2):
        task_id = cluster.run_task("w7", b"error\n")
        await cluster.nodes["w7"].replicator.replicate_to_quorum()
        # This second pass must not resend the output.
        await cluster.nodes["w7"].replicator.flush()
        assert cluster.nodes["n1"].has_replica(task_id)
        assert cluster.calls["n1"] == count
