"""Tests for learner promotion."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import cast

import pytest

from raftd.leader import membership as member_changes
from raftd.leader.decommission import Decommissioner
from raftd.leader.membership import MembershipManager
from raftd.node.member_context import MemberContext
from raftd.node.member_directory import MemberDirectory
from raftd.raft.ready import ProgressStatus, Status
from raftd.raft.types import Configuration, Role
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.commands import MembershipChange, MembershipChangeKind
from raftd.scheduler.state.members import MemberRecord, MemberStatus
from raftd.scheduler.state.replicated import State
from tests.raftd.node.cluster import FakeDecommissioner
from tests.support.waiting import eventually

LEARNER = ProgressStatus(4, "replicate", 50, 51, 0, 0, True, True)


def status(commit: int, learner: ProgressStatus) -> Status:
    return Status(
        id=1,
        role=Role.LEADER,
        term=2,
        vote=1,
        leader=1,
        commit=commit,
        applied=commit,
        first_index=1,
        last_index=commit,
        durable_index=commit,
        uncommitted_bytes=0,
        pending_reads=0,
        outstanding_readies=0,
        configuration=Configuration((1, 2, 3), (4,)),
        progress=(learner,),
    )


class ScriptedLeader:
    """A fake leader whose `status` returns scripted values."""

    is_leader = True

    def __init__(self, *answers: Status) -> None:
        self.answers = list(answers)
        self.changes: list[MembershipChange] = []

    def status(self) -> Status:
        return self.answers.pop(0)

    async def change_membership(self, changes: Sequence[MembershipChange], *, timeout: float) -> int:
        self.changes += changes
        return 99


async def checks_until_promotion(*answers: Status) -> int:
    """Return the number of checks until the learner was promoted."""
    state = State()
    state.members = (MemberRecord("n4", 4, "h:4", MemberStatus.LEARNER),)
    node = ScriptedLeader(*answers)
    member = SimpleNamespace(node=node, members=MemberDirectory(StateMachine(state), 1), client=None)
    membership = MembershipManager(
        cast("MemberContext", member), cast("Decommissioner", FakeDecommissioner())
    )
    assert await membership.promote("n4", timeout=30) == 99
    (change,) = node.changes
    assert (change.kind, change.store_id) == (MembershipChangeKind.ADD_VOTER, 4)
    return len(answers) - len(node.answers)


async def test_a_learner_is_promoted_when_it_has_what_was_committed_before() -> None:
    behind = [status(100 + 20 * look, replace(LEARNER, match_index=50 + 10 * look)) for look in range(3)]
    level = status(160, replace(LEARNER, match_index=140))
    assert await checks_until_promotion(*behind, level) == 4


@pytest.mark.parametrize(
    "learner",
    [
        replace(LEARNER, match_index=100, recent_active=False),
        replace(LEARNER, match_index=100, state="probe"),
        replace(LEARNER, match_index=100, state="snapshot"),
        replace(LEARNER, node=5, match_index=100),
    ],
    ids=["silent", "probed", "sent a snapshot", "another"],
)
async def test_a_learner_that_does_not_get_the_log_is_not_promoted(learner: ProgressStatus) -> None:
    level = replace(LEARNER, match_index=100)
    assert await checks_until_promotion(status(100, learner), status(100, learner), status(100, level)) == 3


async def test_a_learner_replaces_a_member_only_after_its_blobs_are_copied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(member_changes, "CHECK_INTERVAL_S", 0)
    monkeypatch.setattr(member_changes, "DECOMMISSION_RETRY_S", 0)
    state = State()
    state.members = (
        MemberRecord("n1", 1, "h:1", MemberStatus.VOTER),
        MemberRecord("n2", 2, "h:2", MemberStatus.VOTER),
        MemberRecord("n4", 4, "h:4", MemberStatus.LEARNER, promote=True, replaces=2),
    )
    node, upkeep = ScriptedLeader(), FakeDecommissioner()
    monkeypatch.setattr(node, "status", lambda: status(50, LEARNER))
    upkeep.sole_locations.add("n2")
    member = SimpleNamespace(node=node, members=MemberDirectory(StateMachine(state), 1), client=None)
    promoting = asyncio.create_task(
        MembershipManager(cast("MemberContext", member), cast("Decommissioner", upkeep)).run()
    )
    await eventually(lambda: node.changes or upkeep.rejected_count > 1, 10, "two tries")
    assert not node.changes
    upkeep.sole_locations.clear()
    await eventually(lambda: node.changes, 10, "the promotion")
    promoting.cancel()
