"""Tests for handing off task output when a member is decommissioned.

``hand_off(*voters)`` sends all output to two of the voters, and returns how many outputs stay under-replicated.

In a ``LogCluster``, n1, n2, ... are voters and w7 is a worker. All share one scheduler state, ``world``.
``run_task`` finishes a task and leaves its output on that node only. ``replicator.flush()`` copies it to the next
voters by name until a majority has it: with three voters, from n2 to n3 and from n3 to n1.
RPCs to nodes in ``down`` fail, and ``calls`` counts the RPCs to each node.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from raftd.output import replicator
from raftd.scheduler.state.commands import CountUnderReplicatedOutput, SetDecommissioning
from raftd.services.scheduler.output_reads import handler
from tests.raftd.scheduler.world import SchedulerWorld
from tests.raftd.services.scheduler.log_cluster import LogCluster, fill_disk, make_stderr_batch


@pytest.fixture(autouse=True)
def generous_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A flush waits for real disk syncs, which can take seconds on a busy machine."""
    monkeypatch.setattr(replicator, "FLUSH_TIMEOUT_S", 600.0)
    monkeypatch.setattr(handler, "FIRST_RESPONSE_S", 600.0)


async def test_handoff_requires_decommissioning_and_is_incremental(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3", "n4", "n5")
    leaving = cluster.nodes["n2"]
    voters = ("n5", "n4", "n3")
    # n2 holds two outputs: its own, and a replica from the removed n1.
    replicated_id = cluster.run_task("n1", b"copied\n")
    local_id = cluster.run_task("n2", b"own\n")
    await cluster.nodes["n1"].replicator.flush()
    cluster.remove("n1")

    # The voters reject both outputs, because n2 is not being decommissioned.
    assert await leaving.hand_off(*voters) == 2

    # Now a voter learns of the decommissioning when it catches up with the log. But only n5 is up.
    cluster.catch_up = lambda: cluster.world.propose(SetDecommissioning("n2", decommissioning=True))
    cluster.down |= {"n4", "n3"}
    assert await leaving.hand_off(*voters) == 2

    # Once n4 is back, it gets one RPC. Nothing is resent to n5, or by a further handoff.
    cluster.down.remove("n4")
    cluster.calls.clear()
    for _ in range(2):
        assert await leaving.hand_off(*voters) == 0
    assert cluster.calls == {"n4": 1}

    cluster.remove("n2")
    assert await cluster.nodes["n5"].read(replicated_id) == b"copied\n"
    assert await cluster.nodes["n5"].read(local_id) == b"own\n"


async def test_handoff_of_unfinished_attempts_is_dropped(tmp_path: Path) -> None:
    """n2 ran neither task, so its output for them must not be accepted."""
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    running, pending = cluster.world.submit(), cluster.world.submit()
    cluster.world.occupy(running, "n3")
    for task_id in (running, pending):
        cluster.nodes["n2"].write_stderr(task_id, b"forged\n")
    cluster.world.propose(SetDecommissioning("n2", decommissioning=True))
    await cluster.nodes["n2"].hand_off("n1", "n3")
    assert not list(cluster.nodes["n1"].replicas.outputs())


async def test_handoff_replaces_truncated_replica(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    task_id = cluster.run_task("n2", b"complete\n")
    await cluster.nodes["n1"].replicas.store(make_stderr_batch(task_id, b"comp"))
    cluster.world.propose(SetDecommissioning("n2", decommissioning=True))
    assert await cluster.nodes["n2"].hand_off("n1", "n3") == 0
    assert cluster.nodes["n1"].replicas.open(task_id, attempt=1).read("stderr", 0) == (0, b"complete\n")


async def test_handoff_over_capacity_keeps_newest_output(tmp_path: Path) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    tasks = [cluster.run_task("n2", b"error\n") for _ in range(4)]
    cluster.world.propose(SetDecommissioning("n2", decommissioning=True))

    # Each replica store holds only three attempts.
    assert await cluster.nodes["n2"].hand_off("n1", "n3") == 1
    assert list(filter(cluster.nodes["n1"].has_replica, tasks)) == tasks[1:]


def test_attempt_finishing_during_handoff_stays_under_replicated() -> None:
    """A handoff reports what it left over (``count``) and the counter at its start (``count_before``)."""
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id, "n1")
    world.apply(
        SetDecommissioning("n1", decommissioning=True),
        CountUnderReplicatedOutput("n1", count=5, count_before=0),
    )

    # An attempt finishes while the five outputs are handed off.
    world.vacate(task_id, started_at_ms=world.now_ms)
    world.propose(CountUnderReplicatedOutput("n1", count=0, count_before=5))
    assert world.state.thaw(world.state.freeze()).under_replicated_output == {"n1": 1}

    # A second handoff covers it.
    world.propose(CountUnderReplicatedOutput("n1", count=0, count_before=1))
    assert world.state.under_replicated_output == {"n1": 0}

    # Counts are ignored once decommissioning is cancelled.
    world.apply(
        SetDecommissioning("n1", decommissioning=False),
        CountUnderReplicatedOutput("n1", count=5, count_before=0),
    )
    assert not world.state.under_replicated_output


async def test_member_with_a_full_disk_hands_off_its_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = LogCluster(tmp_path, "n1", "n2", "n3")
    fill_disk(cluster.nodes["n2"], monkeypatch)
    task_id = cluster.run_task("n2", b"error\n")
    cluster.world.propose(SetDecommissioning("n2", decommissioning=True))
    assert await cluster.nodes["n2"].hand_off("n1", "n3") == 0
    cluster.remove("n2")
    assert await cluster.nodes["n1"].read(task_id) == b"error\n"
