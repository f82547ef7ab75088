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
from raftd.codec.state_digest import StateDigest
from raftd.errors import Unavailable
from raftd.node.consistency_check import ConsistencyChecker, code_version
from raftd.scheduler.state.commands import Command, CompareStates
from raftd.storage.errors import StateDiverged
from tests.raftd.node.cluster import Member, MemberCluster
from tests.raftd.node.proposals import propose_somewhere
from tests.support.waiting import eventually


class Comparisons(dict[int, ConsistencyChecker]):
    """A cluster's consistency checkers by store id. Members without one are unreachable."""

    def __init__(self, tasks: asyncio.TaskGroup) -> None:
        super().__init__()
        self._tasks = tasks
        self._running: list[asyncio.Task[None]] = []

    def start(self, member: Member, every_s: float = 0) -> None:
        """Start a member's checker."""
        config = replace(member.parts.config, comparison_s=every_s)
        made = self[member.store_id] = ConsistencyChecker(dataclasses.replace(member.parts, config=config))
        member.wire.comparisons = self
        self._running += [self._tasks.create_task(made.run()), self._tasks.create_task(made.propose_checks())]

    def stop(self) -> None:
        for task in self._running:
            task.cancel()

    def digest(self, store_id: int) -> StateDigest | None:
        """Return a member's latest digest, as its peers receive it."""
        found = self[store_id].receive(0, StateDigest())
        return found if found.index else None


@asynccontextmanager
async def compared(
    size: int, but: Collection[int] = (), every_s: float = 0
) -> AsyncIterator[tuple[MemberCluster, Comparisons]]:
    """Run a cluster with one task, and a consistency checker on every store not in ``exclude``."""
    async with MemberCluster(size) as cluster, asyncio.TaskGroup() as tasks:
        comparisons = Comparisons(tasks)
        for member in cluster.members:
            if member.store_id not in but:
                comparisons.start(member, every_s)
        await propose_somewhere(cluster, "task")
        await cluster.agree()
        yield cluster, comparisons
        comparisons.stop()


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
    await propose(cluster, CompareStates())


def change_by_hand(member: Member) -> None:
    """Make one member's state diverge."""
    (task,) = member.state.tasks.values()
    member.state.tasks.put(task.id, replace(task, reason="changed by hand"))


@pytest.mark.parametrize("leads", [False, True])
async def test_a_node_with_another_state_than_the_majority_ends(leads: bool) -> None:
    async with compared(3) as (cluster, comparisons):
        leader = await cluster.leader()
        wrong = next(member for member in cluster.members if (member is leader) == leads)
        change_by_hand(wrong)
        await compare(cluster)
        await eventually(lambda: wrong.fatal, 20, "the node to end")
        assert isinstance(wrong.fatal.pop(), StateDiverged)
        for member in cluster.members:
            if member is not wrong:
                assert comparisons[member.store_id].diverged == {wrong.store_id}
                assert not member.fatal


async def test_nodes_go_on_if_no_majority_agrees() -> None:
    async with compared(2) as (cluster, comparisons):
        change_by_hand(cluster.members[0])
        await compare(cluster)
        await eventually(lambda: comparisons[1].diverged and comparisons[2].diverged, 20, "a difference")
        assert (comparisons[1].diverged, comparisons[2].diverged) == ({2}, {1})
        (task,) = cluster.members[0].state.tasks.values()
        cluster.members[1].state.tasks.put(task.id, task)
        await compare(cluster)
        await eventually(lambda: not (comparisons[1].diverged or comparisons[2].diverged), 20, "equal states")


async def test_a_node_that_was_down_compares_its_state_later() -> None:
    async with compared(3, but=[3]) as (cluster, comparisons):
        await cluster.wire.members[3].stop()
        await compare(cluster)
        await eventually(lambda: comparisons.digest(1) and comparisons.digest(2), 20, "digests")
        late = cluster.start(3)
        late.applier.on_effects(lambda _index, _effects: late.state.kinds.setdefault("another kind"))
        comparisons.start(late)
        await eventually(lambda: late.fatal, 20, "the node to end")
        assert isinstance(late.fatal.pop(), StateDiverged)


async def test_only_states_of_the_same_version_are_compared() -> None:
    async with compared(3, but=[2, 3]) as (cluster, comparisons):
        await compare(cluster)
        own = await eventually(lambda: comparisons.digest(1), 20, "a digest")
        assert own is not None
        for version, others in (("another version", set()), (own.version, {2, 3})):
            for store_id in (2, 3):
                comparisons[1].receive(store_id, StateDigest(own.index, version, b"another digest"))
            assert comparisons[1].diverged == others
        (member,) = [member for member in cluster.members if member.store_id == 1]
        await eventually(lambda: member.fatal, 20, "the node to end")
        member.fatal.clear()


async def test_the_leader_begins_a_comparison_from_time_to_time() -> None:
    async with compared(3, every_s=0.2) as (_, comparisons):
        first = await eventually(lambda: comparisons.digest(1), 20, "a digest")
        assert first is not None

        def is_next() -> bool:
            found = comparisons.digest(1)
            return found is not None and found.index > first.index

        await eventually(is_next, 20, "another digest")
        assert not any(comparison.diverged for comparison in comparisons.values())


def test_code_version_covers_subpackages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler, "__path__", [str(tmp_path)])
    rule = tmp_path / "rules" / "retention.py"
    rule.parent.mkdir()
    rule.write_text("LIMIT = 1")
    before = code_version.__wrapped__()
    rule.write_text("LIMIT = 2")
    assert code_version.__wrapped__() != before
