"""Leadership transfers, on request or because of a full disk, with the real main loop and Raft core.

`MemberCluster(3)` runs members n1 to n3, with store ids 1 to 3, on an in-memory network and disks. Election
timeouts, transfers and leases never expire on their own: `cluster.leader()` holds an election if needed.
`submit_many` writes one log entry per task and returns the task ids. `converge` waits until every member has applied
the whole log.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest

from raftd.errors import (
    DiskFull,
    InvalidChange,
    NodeNotFound,
    NotLeader,
    TransferFailed,
    Unavailable,
)
from raftd.raft.types import HardState, Role
from raftd.scheduler.rules.request_ids import graph_digest, retry_digest
from raftd.scheduler.state.commands import (
    GraphTask,
    Retry,
    SubmitGraph,
)
from raftd.scheduler.state.model import TaskSpec
from raftd.scheduler.state.replies import Accepted
from raftd.storage.errors import StorageFull
from tests.raftd.node.cluster import MemberCluster
from tests.raftd.node.proposals import make_register, make_submit, propose_with_retry
from tests.raftd.node.workload import has_tasks, state_hashes, submit_many
from tests.support.waiting import eventually


async def test_leadership_transfers_to_named_or_any_voter() -> None:
    async with MemberCluster(3) as cluster:
        await submit_many(cluster, request_prefix="r", count=3)
        leader = await cluster.leader()
        target = next(member for member in cluster.members if member is not leader)
        term = leader.node.status().term
        assert await leader.membership.transfer(target.name, timeout=10) == (target.name, term + 1)
        assert (await cluster.leader()).name == target.name

        # A transfer to the current leader changes nothing.
        assert await target.membership.transfer(target.name, timeout=10) == (target.name, term + 1)

        # Without a name, any other voter takes over.
        name, _ = await target.membership.transfer("", timeout=10)
        assert name != target.name
        with pytest.raises(NotLeader):
            await target.membership.transfer(name, timeout=10)


async def test_transfer_to_isolated_node_times_out() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        target = next(member for member in cluster.members if member is not leader)
        cluster.network.isolate(target.store_id)
        transfer = asyncio.create_task(leader.membership.transfer(target.name, timeout=10))
        await eventually(
            lambda: leader.node.status().transfer_target, timeout_s=10, what="the transfer to start"
        )
        leader.time_out_transfer()
        with pytest.raises(TransferFailed):
            await transfer

        # The cluster accepts writes again.
        cluster.network.heal()
        await submit_many(cluster, request_prefix="r", count=2)


async def test_transfer_to_unknown_node_is_rejected() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        with pytest.raises(NodeNotFound):
            await leader.membership.transfer("n9", timeout=10)


async def test_sole_voter_cannot_transfer_leadership() -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        with pytest.raises(InvalidChange):
            await leader.membership.transfer("", timeout=10)  # to any other voter
        # Stepping down before shutdown is best effort, so it does not raise.
        await leader.membership.step_down(timeout=1)
        assert leader.node.is_leader


async def test_proposals_are_rejected_during_transfer() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        await leader.node.propose([make_register()], timeout=10)
        target = next(member for member in cluster.members if member is not leader)
        # A transfer to an unreachable node stays pending.
        cluster.network.isolate(target.store_id)
        leader.node.transfer_leadership(target.store_id)
        with pytest.raises(Unavailable):
            await leader.node.propose([make_submit("a")], timeout=10)

        leader.time_out_transfer()
        reply = await propose_with_retry(cluster, "a")
        assert isinstance(reply, Accepted)
        assert not reply.duplicate


async def test_full_leader_transfers_leadership_and_rejects_submissions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # With this backoff, a full leader transfers leadership only once during the test.
    monkeypatch.setattr("raftd.node.role.RETRY_ELECTIONS", 1 << 20)
    async with MemberCluster(3) as cluster:
        await submit_many(cluster, request_prefix="r", count=2)
        full_member = await cluster.leader()
        full_member.node.loop.storage_full(True)
        successor = await cluster.leader(exclude=full_member.store_id)
        await submit_many(cluster, request_prefix="s", count=2)

        # Hand leadership back, as a successor with a full disk would. Commands that create tasks now fail.
        await successor.membership.transfer(full_member.name, timeout=10)
        await eventually(lambda: full_member.node.is_leader, timeout_s=10, what="the transfer back")
        graph = (GraphTask(TaskSpec(kind="noop")),)
        for command in (
            make_submit("x"),
            SubmitGraph(
                "g", graph_digest(name="", tasks=graph, max_failures=0), created_ms=0, name="", tasks=graph
            ),
            Retry(task_id=1, request_id="again", digest=retry_digest(1), created_ms=0),
        ):
            with pytest.raises(DiskFull):
                await full_member.node.propose([command], timeout=10)
        assert full_member.node.is_leader, "transfers between leaders with full disks would not help"

        full_member.node.loop.storage_full(False)
        await eventually(lambda: not full_member.node.loop.disk_full, timeout_s=10, what="free space")
        await full_member.node.propose([make_submit("x")], timeout=10)


async def test_leader_with_failing_writes_steps_down_and_recovers() -> None:
    async with MemberCluster(3) as cluster:
        ids = await submit_many(cluster, request_prefix="r", count=2)
        old_leader = await cluster.leader()
        original_append = old_leader.directory.log.append

        def fail_append(hard_state: HardState | None, entries: Any, *, sync: bool) -> None:
            raise StorageFull("/log")

        old_leader.directory.log.append = fail_append  # type: ignore[method-assign]  # the disk is full
        # Force a write. The followers may or may not commit it before the transfer.
        with suppress(Unavailable):
            await old_leader.node.propose([make_submit("trigger")], timeout=10)
        new_leader = await cluster.leader(exclude=old_leader.store_id)
        assert old_leader.node.status().role is not Role.LEADER
        ids += await submit_many(cluster, request_prefix="s", count=2)

        old_leader.directory.log.append = original_append  # type: ignore[method-assign]  # the disk has free space again
        await cluster.converge()
        assert has_tasks(new_leader, ids)
        assert len(state_hashes(cluster)) == 1
