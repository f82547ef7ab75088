"""Tests for the online consistency check, with real cores and states but no network."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftd import scheduler
from raftd.base.config import Duration
from raftd.codec.state_digest import StateDigest
from raftd.errors import Unavailable
from raftd.node.consistency_check import ConsistencyChecker, code_version
from raftd.scheduler.state.commands import CheckConsistency, Command
from raftd.storage.errors import StateDiverged
from tests.raftd.node.cluster import Member, MemberCluster
from tests.raftd.node.proposals import propose_with_retry
from tests.support.reasons import task_error
from tests.support.waiting import eventually


class CheckerGroup(dict[int, ConsistencyChecker]):
    """A cluster's consistency checkers by store id. Members without one are unreachable."""

    def __init__(self, tasks: asyncio.TaskGroup) -> None:
        super().__init__()
        self._tasks = tasks
        self._running: list[asyncio.Task[None]] = []

    def start(self, member: Member, every_s: float = 0) -> None:
        """Start a member's checker."""
        config = replace(member.parts.config, consistency_check_interval=Duration(1000 * every_s))
        made = self[member.store_id] = ConsistencyChecker(dataclasses.replace(member.parts, config=config))
        member.wire.checkers = self
        self._running += [self._tasks.create_task(made.run()), self._tasks.create_task(made.propose_checks())]

    def stop(self) -> None:
        for task in self._running:
            task.cancel()

    def digest(self, store_id: int) -> StateDigest | None:
        """Return a member's latest digest, as its peers receive it."""
        found = self[store_id].receive(0, StateDigest())
        return found if found.index else None


@asynccontextmanager
async def checked_cluster(
    size: int, exclude: Collection[int] = (), every_s: float = 0
) -> AsyncIterator[tuple[MemberCluster, CheckerGroup]]:
    """Run a cluster with one task, and a consistency checker on every store not in ``exclude``."""
    async with MemberCluster(size) as cluster, asyncio.TaskGroup() as tasks:
        checkers = CheckerGroup(tasks)
        for member in cluster.members:
            if member.store_id not in exclude:
                checkers.start(member, every_s)
        await propose_with_retry(cluster, "task")
        await cluster.converge()
        yield cluster, checkers
        checkers.stop()


async def propose(cluster: MemberCluster, command: Command) -> None:
    """Propose a command until a leader has applied it."""
    while True:
        leader = await cluster.leader()
        try:
            await leader.node.propose([command], timeout=10)
        except Unavailable:
            continue
        return


async def compare(cluster: MemberCluster) -> None:
    """Trigger a consistency check on all members."""
    await propose(cluster, CheckConsistency())


def diverge(member: Member) -> None:
    """Make one member's state diverge."""
    (task,) = member.state.tasks.values()
    member.state.tasks.put(task.id, replace(task, reason=task_error("changed by hand")))


@pytest.mark.parametrize("leads", [False, True])
async def test_a_node_with_another_state_than_the_majority_ends(leads: bool) -> None:
    async with checked_cluster(3) as (cluster, checkers):
        leader = await cluster.leader()
        wrong = next(member for member in cluster.members if (member is leader) == leads)
        diverge(wrong)
        await compare(cluster)
        await eventually(lambda: wrong.fatal, 20, "the node to end")
        assert isinstance(wrong.fatal.pop(), StateDiverged)
        for member in cluster.members:
            if member is not wrong:
                assert checkers[member.store_id].diverged == {wrong.store_id}
                assert not member.fatal


async def test_nodes_go_on_if_no_majority_agrees() -> None:
    async with checked_cluster(2) as (cluster, checkers):
        diverge(cluster.members[0])
        await compare(cluster)
        await eventually(lambda: checkers[1].diverged and checkers[2].diverged, 20, "a difference")
        assert (checkers[1].diverged, checkers[2].diverged) == ({2}, {1})
        (task,) = cluster.members[0].state.tasks.values()
        cluster.members[1].state.tasks.put(task.id, task)
        await compare(cluster)
        await eventually(lambda: not (checkers[1].diverged or checkers[2].diverged), 20, "equal states")


async def test_a_node_that_was_down_compares_its_state_later() -> None:
    async with checked_cluster(3, exclude=[3]) as (cluster, checkers):
        await cluster.wire.members[3].stop()
        await compare(cluster)
        await eventually(lambda: checkers.digest(1) and checkers.digest(2), 20, "digests")
        late = cluster.start(3)
        late.applier.on_effects(lambda _index, _effects: late.state.kinds.setdefault("another kind"))
        checkers.start(late)
        await eventually(lambda: late.fatal, 20, "the node to end")
        assert isinstance(late.fatal.pop(), StateDiverged)


async def test_only_states_of_the_same_version_are_compared() -> None:
    async with checked_cluster(3, exclude=[2, 3]) as (cluster, checkers):
        await compare(cluster)
        own = await eventually(lambda: checkers.digest(1), 20, "a digest")
        assert own is not None
        for version, others in (("another version", set()), (own.version, {2, 3})):
            for store_id in (2, 3):
                checkers[1].receive(store_id, StateDigest(own.index, version, b"another digest"))
            assert checkers[1].diverged == others
        (member,) = [member for member in cluster.members if member.store_id == 1]
        await eventually(lambda: member.fatal, 20, "the node to end")
        member.fatal.clear()


async def test_the_leader_begins_a_comparison_from_time_to_time() -> None:
    async with checked_cluster(3, every_s=0.2) as (_, checkers):
        first = await eventually(lambda: checkers.digest(1), 20, "a digest")
        assert first is not None

        def is_next() -> bool:
            found = checkers.digest(1)
            return found is not None and found.index > first.index

        await eventually(is_next, 20, "another digest")
        assert not any(comparison.diverged for comparison in checkers.values())


def test_code_version_covers_subpackages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler, "__path__", [str(tmp_path)])
    rule = tmp_path / "rules" / "retention.py"
    rule.parent.mkdir()
    rule.write_text("LIMIT = 1")
    before = code_version.__wrapped__()
    rule.write_text("LIMIT = 2")
    assert code_version.__wrapped__() != before
