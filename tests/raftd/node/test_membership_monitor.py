"""Tests for connecting to members, and for detecting removal or a stale data directory."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftd.errors import DuplicateStore, NoLeader, StaleStore, StoreRemoved, WrongIdentity
from raftd.node.applier import Applier
from raftd.node.clock import ClusterClock, SystemClock
from raftd.node.member_directory import MemberDirectory
from raftd.node.membership_monitor import MembershipMonitor
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.members import MemberRecord, MemberStatus
from raftd.scheduler.state.model import Eligibility, Health, Node, NodeRole
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import MembersChanged
from raftd.transport.channels import RemoteNode
from tests.support.certificates import simulated_node
from tests.support.waiting import eventually


@pytest.fixture(autouse=True)
def short_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftd.node.membership_monitor.REJECTION_GRACE_S", 0.05)


class MonitorHarness:
    """The `MembershipMonitor` of node n1 with store id 1 and incarnation 3."""

    def __init__(self, state: State | None = None) -> None:
        self.state = state or State()
        self.connected_to: list[list[str]] = []
        self.fatal: list[BaseException] = []
        applier = Applier(StateMachine(self.state), ClusterClock(SystemClock()))
        member = SimpleNamespace(
            local=simulated_node(0xC1, 1, "n1"),
            node=SimpleNamespace(loop=SimpleNamespace(halt=self.fatal.append), members_changed=lambda: None),
            applier=applier,
            state=self.state,
            members=MemberDirectory(applier.machine, 1),
        )
        self.own_membership = MembershipMonitor(
            cast("Any", member), cast("Any", SimpleNamespace(incarnation=3)), self._set_peers
        )

    async def _set_peers(self, members: Sequence[RemoteNode]) -> None:
        self.connected_to.append([member.name for member in members])

    def has_connected(self, count: int) -> bool:
        return len(self.connected_to) == count

    def apply(self, *names: str, removed: frozenset[int] = frozenset()) -> None:
        """Apply a membership change."""
        stores = [int(name[1:]) for name in names]
        self.state.members = tuple(
            MemberRecord(name, store, f"h:{store}", MemberStatus.VOTER)
            for name, store in zip(names, stores, strict=True)
        )
        self.state.removed_stores |= removed
        self.own_membership.on_effects(1, (MembersChanged(1, self.state.members),))

    def reject(self, *stores: int) -> None:
        """Have these nodes report that store 1 was removed."""
        for store in stores:
            self.own_membership.on_rejected(store, StoreRemoved("n1, store 0000000000000001, was removed"))

    def register(self, store_id: int, incarnation: int) -> None:
        """Register a node named n1."""
        health, eligibility = Health.UP, Eligibility.READY
        self.state.put_node(
            Node("n1", store_id, incarnation, NodeRole.VOTER, (), (), "h:1", health, eligibility, (), 1)
        )
        self.own_membership.on_restored()


async def test_only_a_node_that_was_removed_before_its_start_ends_with_an_error() -> None:
    for known, refused in ((0, False), (1, True)):
        harness = MonitorHarness()
        harness.apply("n2", removed=frozenset({1}))
        harness.reject(2)
        if refused:
            with pytest.raises(StoreRemoved, match="n1, store 0000000000000001"):
                await harness.own_membership.wait_for_exit(known)
        else:
            await harness.own_membership.wait_for_exit(known)


async def test_a_node_removed_while_it_was_down_learns_it_only_from_that_refusal() -> None:
    harness = MonitorHarness()
    harness.own_membership.on_rejected(2, WrongIdentity("n1 is of cluster 00000000000000c1, n2 of another"))
    removed = asyncio.ensure_future(harness.own_membership.wait_for_exit(99))
    await asyncio.sleep(0)
    assert not removed.done()
    harness.reject(2)
    with pytest.raises(StoreRemoved, match="n1, store 0000000000000001"):
        await asyncio.wait_for(removed, 10)


async def test_a_node_that_is_refused_during_its_removal_ends_without_an_error() -> None:
    harness = MonitorHarness()
    removed = asyncio.ensure_future(harness.own_membership.wait_for_exit())
    harness.reject(2)
    await asyncio.sleep(0)
    assert not removed.done()
    harness.apply("n2", removed=frozenset({1}))
    await asyncio.wait_for(removed, 10)


def test_a_node_ends_if_its_store_is_used_twice() -> None:
    harness = MonitorHarness()
    fatal = [DuplicateStore("two"), StaleStore("a later one")]
    for error in (NoLeader("no leader"), *fatal):
        harness.own_membership.on_rejected(2, error)
    assert harness.fatal == fatal
    assert not harness.own_membership.is_removed


async def test_the_node_connects_to_the_current_members() -> None:
    harness = MonitorHarness()
    running = asyncio.create_task(harness.own_membership.run())
    expected = [["n1", "n2"], ["n1", "n2", "n3"], ["n1", "n3"]]
    for count, names in enumerate(expected, 1):
        harness.apply(*names)
        await eventually(partial(harness.has_connected, count), 10, "the node connects to them")
    assert harness.connected_to == expected
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_a_removed_node_learns_of_its_removal() -> None:
    harness = MonitorHarness()
    known = []
    for names, removed in ((("n1", "n2"), 9), (("n2",), 1)):
        harness.apply(*names, removed=frozenset({removed}))
        known.append(harness.own_membership.is_removed)
    assert known == [False, True]
    harness.reject(2)
    await asyncio.wait_for(harness.own_membership.wait_for_exit(), 10)


async def test_a_node_removed_according_to_its_snapshot_ends_when_others_confirm_it() -> None:
    before = MonitorHarness()
    before.apply("n2", removed=frozenset({1}))
    harness = MonitorHarness(state=before.state)
    removed = asyncio.ensure_future(harness.own_membership.wait_for_exit())
    await asyncio.sleep(0)
    assert not removed.done()
    harness.reject(2)
    with pytest.raises(StoreRemoved, match="n1, store 0000000000000001"):
        await asyncio.wait_for(removed, 10)


async def test_a_removed_node_runs_until_a_majority_of_the_others_knows_it() -> None:
    """Until then, the removed node may be the only one that can tell the others about the removal."""
    harness = MonitorHarness()
    harness.apply("n2", "n3", "n4", removed=frozenset({1}))
    removed = asyncio.ensure_future(harness.own_membership.wait_for_exit())
    for store in (2, 2, 9):
        harness.reject(store)
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert not removed.done(), (
            "only one of three has refused it; repeated refusals and unknown nodes do not count"
        )
    harness.reject(3)
    await asyncio.wait_for(removed, 10)


async def test_a_node_removed_according_to_a_refusal_runs_until_a_majority_refuses_it() -> None:
    """Other members may not know about the removal yet, and may need the vote of this node. So it continues to run."""
    harness = MonitorHarness()
    harness.apply("n1", "n2", "n3", "n4")
    removed = asyncio.ensure_future(harness.own_membership.wait_for_exit())
    harness.reject(2)
    await asyncio.wait_for(harness.own_membership.wait_for_removal(), 10)
    await asyncio.sleep(0)
    assert not removed.done()
    harness.reject(4)
    with pytest.raises(StoreRemoved, match="n1, store 0000000000000001"):
        await asyncio.wait_for(removed, 10)


async def test_after_a_timeout_one_refusal_is_enough_for_a_removed_node(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A removed node usually keeps running until a majority of the voters that it knows has refused its messages.

    If most of these voters were removed, too, and do not run any more, that never happens. So after a timeout, one
    refusal is enough.
    """
    monkeypatch.setattr("raftd.node.membership_monitor.REMOVAL_WAIT_S", 0.05)
    harness = MonitorHarness()
    harness.apply("n2", "n3", removed=frozenset({1}))
    removed = asyncio.ensure_future(harness.own_membership.wait_for_exit())
    await eventually(lambda: "waiting for one of n2, n3" in caplog.text, 10, "the log names the other voters")
    assert not removed.done()
    harness.reject(3)
    await asyncio.wait_for(removed, 10)


def test_an_old_copy_of_a_directory_is_detected_by_its_incarnation() -> None:
    harness = MonitorHarness()
    harness.register(1, 3)
    harness.register(7, 4)  # the incarnation of another store, which has the same name, does not matter
    assert not harness.fatal
    harness.register(1, 4)
    (error,) = harness.fatal
    assert "stale copy" in str(error)
