"""Tests for learner promotion."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import cast

import pytest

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

CHANGE_INDEX = 99
LEARNER = ProgressStatus(
    node=4,
    state="replicate",
    match_index=50,
    next_index=51,
    inflight_messages=0,
    inflight_bytes=0,
    recent_active=True,
    is_learner=True,
)


def make_status(commit: int, learner: ProgressStatus) -> Status:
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
        configuration=Configuration(voters=(1, 2, 3), learners=(4,)),
        progress=(learner,),
    )


class ScriptedLeader:
    """A fake leader whose `status` returns scripted values."""

    is_leader = True

    def __init__(self, *statuses: Status) -> None:
        self.statuses = list(statuses)
        self.changes: list[MembershipChange] = []

    def status(self) -> Status:
        return self.statuses.pop(0)

    async def change_membership(self, changes: Sequence[MembershipChange], *, timeout: float) -> int:
        self.changes += changes
        return CHANGE_INDEX


async def count_checks_until_promotion(*statuses: Status) -> int:
    """Promote n4 while the leader reports these statuses, and return how many were read."""
    state = State()
    state.members = (MemberRecord("n4", store_id=4, address="h:4", status=MemberStatus.LEARNER),)
    node = ScriptedLeader(*statuses)
    member = SimpleNamespace(node=node, members=MemberDirectory(StateMachine(state), local_id=1), client=None)
    membership = MembershipManager(
        cast("MemberContext", member), cast("Decommissioner", FakeDecommissioner())
    )
    assert await membership.promote("n4", timeout=30) == CHANGE_INDEX
    (change,) = node.changes
    assert change.kind == MembershipChangeKind.ADD_VOTER
    assert change.store_id == 4
    return len(statuses) - len(node.statuses)


async def test_learner_is_promoted_on_reaching_previous_commit_index() -> None:
    behind = [
        make_status(commit=100, learner=replace(LEARNER, match_index=50)),
        make_status(commit=120, learner=replace(LEARNER, match_index=60)),
        make_status(commit=140, learner=replace(LEARNER, match_index=70)),
    ]
    # The learner still trails the leader, but has reached the commit index of the previous check.
    caught_up = make_status(commit=160, learner=replace(LEARNER, match_index=140))
    assert await count_checks_until_promotion(*behind, caught_up) == len(behind) + 1


@pytest.mark.parametrize(
    "learner",
    [
        replace(LEARNER, match_index=100, recent_active=False),
        replace(LEARNER, match_index=100, state="probe"),
        replace(LEARNER, match_index=100, state="snapshot"),
        replace(LEARNER, node=5, match_index=100),
    ],
    ids=["inactive", "probing", "receiving snapshot", "other learner"],
)
async def test_learner_is_not_promoted_unless_replicating(learner: ProgressStatus) -> None:
    caught_up = replace(LEARNER, match_index=100)
    statuses = [make_status(commit=100, learner=progress) for progress in (learner, learner, caught_up)]
    assert await count_checks_until_promotion(*statuses) == len(statuses)


async def test_replacement_waits_for_blob_replication(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftd.leader.membership.CHECK_INTERVAL_S", 0)
    monkeypatch.setattr("raftd.leader.membership.DECOMMISSION_RETRY_S", 0)
    state = State()
    state.members = (
        MemberRecord("n1", store_id=1, address="h:1", status=MemberStatus.VOTER),
        MemberRecord("n2", store_id=2, address="h:2", status=MemberStatus.VOTER),
        MemberRecord("n4", store_id=4, address="h:4", status=MemberStatus.LEARNER, promote=True, replaces=2),
    )
    node = ScriptedLeader()
    decommissioner = FakeDecommissioner()
    monkeypatch.setattr(node, "status", lambda: make_status(commit=50, learner=LEARNER))
    decommissioner.sole_locations.add("n2")  # n2 holds the only replica of a blob, so it cannot leave
    member = SimpleNamespace(node=node, members=MemberDirectory(StateMachine(state), local_id=1), client=None)

    promoting = asyncio.create_task(
        MembershipManager(cast("MemberContext", member), cast("Decommissioner", decommissioner)).run()
    )
    await eventually(
        lambda: node.changes or decommissioner.rejected_count > 1,
        timeout_s=10,
        what="two decommission checks",
    )
    assert not node.changes

    decommissioner.sole_locations.clear()
    await eventually(lambda: node.changes, timeout_s=10, what="the promotion")
    promoting.cancel()
