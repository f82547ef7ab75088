"""Tests for the online consistency check, with real cores and states but no network.

On applying a ``CheckConsistency`` entry, the members exchange digests of their state. Each checker lists the peers that
differ in ``diverged``, and a member that a majority contradicts halts. Tests remove the expected error from
``fatal_errors``, because the cluster's teardown fails if any is left.
"""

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
from raftd.scheduler.state.commands import CheckConsistency
from raftd.storage.errors import StateDiverged
from tests.raftd.node.cluster import Member, MemberCluster
from tests.raftd.node.proposals import propose_with_retry
from tests.support.reasons import task_error
from tests.support.waiting import eventually

WAIT_S = 20


class CheckerGroup(dict[int, ConsistencyChecker]):
    """A cluster's consistency checkers by store id. Members without one are unreachable."""

    def __init__(self, tasks: asyncio.TaskGroup) -> None:
        super().__init__()
        self._tasks = tasks
        self._running: list[asyncio.Task[None]] = []

    def start(self, member: Member, interval_s: float = 0) -> None:
        """Start a member's checker. An interval of 0 disables periodic checks."""
        config = replace(member.context.config, consistency_check_interval=Duration(1000 * interval_s))
        checker = ConsistencyChecker(dataclasses.replace(member.context, config=config))
        self[member.store_id] = checker
        member.network.checkers = self
        self._running += [
            self._tasks.create_task(checker.run()),
            self._tasks.create_task(checker.propose_checks()),
        ]

    def stop(self) -> None:
        for task in self._running:
            task.cancel()

    def digest(self, store_id: int) -> StateDigest | None:
        """Return a member's latest digest, as its peers receive it."""
        # `receive` replies with the local digest, so send it an empty one from no member.
        digest = self[store_id].receive(store_id=0, digest=StateDigest())
        return digest if digest.index else None


@asynccontextmanager
async def checked_cluster(
    size: int, exclude: Collection[int] = (), interval_s: float = 0
) -> AsyncIterator[tuple[MemberCluster, CheckerGroup]]:
    """Run a cluster with one task, and a consistency checker on every store not in ``exclude``."""
    async with MemberCluster(size) as cluster, asyncio.TaskGroup() as tasks:
        checkers = CheckerGroup(tasks)
        for member in cluster.members:
            if member.store_id not in exclude:
                checkers.start(member, interval_s)
        await propose_with_retry(cluster, "task")
        await cluster.converge()
        yield cluster, checkers
        checkers.stop()


async def trigger_check(cluster: MemberCluster) -> None:
    """Propose a consistency check until a leader has applied it."""
    while True:
        leader = await cluster.leader()
        try:
            await leader.node.propose([CheckConsistency()], timeout=10)
        except Unavailable:
            continue
        return


def diverge(member: Member) -> None:
    """Make one member's state diverge."""
    (task,) = member.state.tasks.values()
    member.state.tasks.put(task.id, replace(task, reason=task_error("changed by hand")))


@pytest.mark.parametrize("on_leader", [False, True])
async def test_minority_node_with_diverged_state_halts(on_leader: bool) -> None:
    async with checked_cluster(3) as (cluster, checkers):
        leader = await cluster.leader()
        diverged = next(member for member in cluster.members if (member is leader) == on_leader)
        diverge(diverged)
        await trigger_check(cluster)

        await eventually(lambda: diverged.fatal_errors, WAIT_S, "a fatal error")
        assert isinstance(diverged.fatal_errors.pop(), StateDiverged)
        for member in cluster.members:
            if member is not diverged:
                assert checkers[member.store_id].diverged == {diverged.store_id}
                assert not member.fatal_errors


async def test_divergence_without_majority_is_reported_but_not_fatal() -> None:
    async with checked_cluster(2) as (cluster, checkers):
        diverge(cluster.members[0])
        await trigger_check(cluster)
        await eventually(lambda: checkers[1].diverged and checkers[2].diverged, WAIT_S, "a difference")
        assert checkers[1].diverged == {2}
        assert checkers[2].diverged == {1}

        # The report clears once the states are equal again.
        (task,) = cluster.members[0].state.tasks.values()
        cluster.members[1].state.tasks.put(task.id, task)
        await trigger_check(cluster)
        await eventually(lambda: not (checkers[1].diverged or checkers[2].diverged), WAIT_S, "equal states")


async def test_restarted_node_runs_missed_check() -> None:
    async with checked_cluster(3, exclude=[3]) as (cluster, checkers):
        await cluster.network.members[3].stop()
        await trigger_check(cluster)
        await eventually(lambda: checkers.digest(1) and checkers.digest(2), WAIT_S, "digests")

        # The restarted node diverges while it replays its log.
        restarted = cluster.start(3)
        restarted.applier.on_effects(
            lambda _index, _effects: restarted.state.kinds.setdefault("another kind")
        )
        checkers.start(restarted)
        await eventually(lambda: restarted.fatal_errors, WAIT_S, "a fatal error")
        assert isinstance(restarted.fatal_errors.pop(), StateDiverged)


async def test_digests_from_other_versions_are_ignored() -> None:
    async with checked_cluster(3, exclude=[2, 3]) as (cluster, checkers):
        await trigger_check(cluster)
        digest = await eventually(lambda: checkers.digest(1), WAIT_S, "a digest")
        assert digest is not None

        for store_id in (2, 3):
            checkers[1].receive(store_id, StateDigest(digest.index, "another version", b"another digest"))
        assert checkers[1].diverged == set()

        # The same digests count if they come from this version.
        for store_id in (2, 3):
            checkers[1].receive(store_id, StateDigest(digest.index, digest.version, b"another digest"))
        assert checkers[1].diverged == {2, 3}
        member = cluster.network.members[1]
        await eventually(lambda: member.fatal_errors, WAIT_S, "a fatal error")
        member.fatal_errors.clear()


async def test_leader_triggers_checks_periodically() -> None:
    async with checked_cluster(3, interval_s=0.2) as (_, checkers):
        first = await eventually(lambda: checkers.digest(1), WAIT_S, "a digest")
        assert first is not None

        def has_newer_digest() -> bool:
            digest = checkers.digest(1)
            return digest is not None and digest.index > first.index

        await eventually(has_newer_digest, WAIT_S, "another digest")
        assert not any(checker.diverged for checker in checkers.values())


def test_code_version_covers_subpackages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler, "__path__", [str(tmp_path)])
    rule = tmp_path / "rules" / "retention.py"
    rule.parent.mkdir()
    rule.write_text("LIMIT = 1")
    before = code_version.__wrapped__()  # bypasses the cache
    rule.write_text("LIMIT = 2")
    assert code_version.__wrapped__() != before
