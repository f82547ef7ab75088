"""How a node tracks who leads, when it may serve as the leader, and where the members are."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from msgspec import structs

from raftd.node.member_context import MemberLeaderWatch
from raftd.node.member_directory import MemberDirectory
from raftd.node.role import LeadershipState
from raftd.raft.types import Role, SoftState
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.members import MemberRecord, MemberStatus
from raftd.scheduler.state.replicated import State
from tests.raftd.node.cluster import MemberCluster
from tests.raftd.node.records import make_node
from tests.support.waiting import eventually


class RecordingPlanner:
    """A fake planner that records the term of each leadership and counts those that ended."""

    def __init__(self) -> None:
        self.terms: list[int] = []
        self.finished = 0
        self.next_plan_ms = self.wake_ms = 0

    def begin(self, term: int) -> None:
        self.terms.append(term)

    def end(self) -> None:
        self.finished += 1

    def plan(self, now_ms: int) -> tuple[()]:
        return ()

    def extra_commands(self, batch: object) -> tuple[()]:
        return ()

    def can_wait(self, commands: object) -> bool:
        return False

    def on_settled(self, commands: object, error: object) -> None: ...

    def stalled(self, stall_ms: int) -> None: ...


def test_leader_serves_after_applying_entry_of_its_term() -> None:
    planner = RecordingPlanner()
    leadership = LeadershipState(local_id=1)
    leadership.hooks = planner

    def is_serving_after(*, term: int, applied_term: int) -> bool:
        leadership.maybe_serve(term, applied_term)
        return leadership.is_serving

    lost_leadership = leadership.update(SoftState(Role.LEADER, leader=1))
    assert not lost_leadership
    assert not is_serving_after(term=4, applied_term=3)
    assert is_serving_after(term=4, applied_term=4)
    assert is_serving_after(term=4, applied_term=4)  # must not begin a second leadership

    lost_leadership = leadership.update(SoftState(Role.FOLLOWER, leader=2))
    assert lost_leadership
    assert not is_serving_after(term=5, applied_term=5)
    assert planner.terms == [4]
    assert planner.finished == 1


def test_member_address_follows_latest_registration() -> None:
    state = State()
    members = MemberDirectory(StateMachine(state), local_id=1)
    assert members.all() == ()
    assert members.by_store_id(1) is None
    state.members = (
        MemberRecord("n1", store_id=1, address="h:1", status=MemberStatus.VOTER),
        MemberRecord("n2", store_id=2, address="h:2", status=MemberStatus.LEARNER, promote=True, replaces=1),
    )
    assert [(member.name, member.address, member.voter) for member in members.all()] == [
        ("n1", "h:1", True),
        ("n2", "h:2", False),
    ]

    state.put_node(make_node("n1", store_id=1, address="h:9"))
    state.put_node(make_node("n2", store_id=77, address="h:evil"))
    assert [member.address for member in members.all()] == ["h:9", "h:2"], (
        "a registration with the name but another store does not change the address"
    )

    # Without a registered address, the one in the member record applies.
    state.put_node(make_node("n1", store_id=1, address=""))
    n1 = members.by_name("n1")
    assert n1 is not None
    assert n1.address == "h:1"
    assert members.name_of(2) == "n2"
    assert members.name_of(3) == ""
    assert [member.name for member in members.all() if member.voter] == ["n1"]


async def test_leader_watch_reports_leader_change() -> None:
    async with MemberCluster(3) as cluster:
        leader = await cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        # The watch reports the local address only if this node is the leader.
        local = structs.replace(follower.context.local, address="elsewhere:1")
        watch = MemberLeaderWatch(replace(follower.context, local=local))
        # `MemberCluster` gives each member port 7000 + its store id.
        expected = (leader.name, f"127.0.0.1:{7000 + leader.store_id}")
        await eventually(lambda: watch.leader() == expected, timeout_s=10, what="the leader")
        assert await watch.changed(None) == expected

        waiting = asyncio.create_task(watch.changed(expected))
        cluster.network.isolate(leader.store_id)
        new_leader = await cluster.leader(exclude=leader.store_id)
        assert await asyncio.wait_for(waiting, timeout=20) != expected
        await eventually(lambda: watch.leader() not in (None, expected), timeout_s=10, what="the new leader")
        current = watch.leader()
        assert current is not None
        name, _ = current
        assert name == new_leader.name
