"""Tests for connecting to members, and for detecting removal or a stale data directory.

Node nX has store id X. A node learns of its removal from the log, or from peers that reject its messages.
`wait_for_exit` waits until a majority of the remaining voters have rejected it. It then returns if the node applied
its removal while running, and raises `StoreRemoved` if the removal predates startup or never reached its log.

A node's incarnation increases with each start, so only a stale copy of its data directory can be behind the
registered one.
"""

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
    """Shorten how long a rejected node waits for its removal entry before it trusts the rejection."""
    monkeypatch.setattr("raftd.node.membership_monitor.REJECTION_GRACE_S", 0.05)


class MonitorHarness:
    """The `MembershipMonitor` of node n1 with store id 1 and incarnation 3."""

    def __init__(self, state: State | None = None) -> None:
        self.state = state or State()
        self.connected_to: list[list[str]] = []
        self.fatal_errors: list[BaseException] = []
        applier = Applier(StateMachine(self.state), ClusterClock(SystemClock()))
        member = SimpleNamespace(
            local=simulated_node(cluster_id=0xC1, store_id=1, name="n1"),
            node=SimpleNamespace(
                loop=SimpleNamespace(halt=self.fatal_errors.append, retain_contacts=lambda _: None),
                members_changed=lambda: None,
            ),
            applier=applier,
            state=self.state,
            members=MemberDirectory(applier.machine, local_id=1),
        )
        self.monitor = MembershipMonitor(
            cast("Any", member), cast("Any", SimpleNamespace(incarnation=3)), self._set_peers
        )

    async def _set_peers(self, members: Sequence[RemoteNode]) -> None:
        self.connected_to.append([member.name for member in members])

    def has_connected(self, count: int) -> bool:
        return len(self.connected_to) == count

    def apply_membership(self, *names: str, removed: frozenset[int] = frozenset()) -> None:
        """Apply log entry 1, which makes these nodes the voters and removes the store ids in `removed`."""
        stores = [int(name[1:]) for name in names]
        self.state.members = tuple(
            MemberRecord(name, store, f"h:{store}", MemberStatus.VOTER)
            for name, store in zip(names, stores, strict=True)
        )
        self.state.removed_stores |= removed
        self.monitor.on_effects(1, (MembersChanged(index=1, members=self.state.members),))

    def reject_from(self, *stores: int) -> None:
        """Have these nodes report that store 1 was removed."""
        for store in stores:
            self.monitor.on_rejected(store, StoreRemoved("n1, store 0000000000000001, was removed"))

    def register(self, store_id: int, incarnation: int) -> None:
        """Register a node named n1."""
        self.state.put_node(
            Node(
                name="n1",
                store_id=store_id,
                incarnation=incarnation,
                role=NodeRole.VOTER,
                labels=(),
                kinds=(),
                address="h:1",
                health=Health.UP,
                eligibility=Eligibility.READY,
                executing=(),
            )
        )
        self.monitor.on_restored()


async def test_removal_while_running_exits_cleanly() -> None:
    harness = MonitorHarness()
    harness.apply_membership("n2", removed=frozenset({1}))
    harness.reject_from(2)
    await harness.monitor.wait_for_exit(startup_commit=0)


async def test_removal_committed_before_startup_raises() -> None:
    harness = MonitorHarness()
    harness.apply_membership("n2", removed=frozenset({1}))
    harness.reject_from(2)
    with pytest.raises(StoreRemoved, match="n1, store 0000000000000001"):
        await harness.monitor.wait_for_exit(startup_commit=1)  # the removal is entry 1


async def test_only_store_removed_rejection_signals_removal() -> None:
    harness = MonitorHarness()
    harness.monitor.on_rejected(2, WrongIdentity("n1 is of cluster 00000000000000c1, n2 of another"))
    exit_task = asyncio.ensure_future(harness.monitor.wait_for_exit(startup_commit=99))
    await asyncio.sleep(0)
    assert not exit_task.done()
    harness.reject_from(2)
    # The node never applied its removal, so the exit is not clean.
    with pytest.raises(StoreRemoved, match="n1, store 0000000000000001"):
        await asyncio.wait_for(exit_task, timeout=10)


async def test_rejection_shortly_before_removal_entry_exits_cleanly() -> None:
    harness = MonitorHarness()
    exit_task = asyncio.ensure_future(harness.monitor.wait_for_exit())
    harness.reject_from(2)
    await asyncio.sleep(0)
    assert not exit_task.done()
    harness.apply_membership("n2", removed=frozenset({1}))
    await asyncio.wait_for(exit_task, timeout=10)


def test_duplicate_or_stale_store_rejection_is_fatal() -> None:
    harness = MonitorHarness()
    fatal = [DuplicateStore("duplicate"), StaleStore("stale")]
    for error in (NoLeader("no leader"), *fatal):
        harness.monitor.on_rejected(2, error)
    assert harness.fatal_errors == fatal
    assert not harness.monitor.is_removed


async def test_peers_follow_membership_changes() -> None:
    harness = MonitorHarness()
    running = asyncio.create_task(harness.monitor.run())
    expected = [["n1", "n2"], ["n1", "n2", "n3"], ["n1", "n3"]]
    for count, names in enumerate(expected, 1):
        harness.apply_membership(*names)
        await eventually(partial(harness.has_connected, count), timeout_s=10, what="the peer update")
    assert harness.connected_to == expected
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_only_removal_of_own_store_sets_is_removed() -> None:
    harness = MonitorHarness()
    harness.apply_membership("n1", "n2", removed=frozenset({9}))
    removed_with_other_store = harness.monitor.is_removed
    assert not removed_with_other_store

    harness.apply_membership("n2", removed=frozenset({1}))
    assert harness.monitor.is_removed

    harness.reject_from(2)
    await asyncio.wait_for(harness.monitor.wait_for_exit(), timeout=10)


async def test_removal_in_snapshot_waits_for_peer_confirmation() -> None:
    previous_run = MonitorHarness()
    previous_run.apply_membership("n2", removed=frozenset({1}))
    harness = MonitorHarness(state=previous_run.state)
    exit_task = asyncio.ensure_future(harness.monitor.wait_for_exit())
    await asyncio.sleep(0)
    assert not exit_task.done()

    harness.reject_from(2)
    with pytest.raises(StoreRemoved, match="n1, store 0000000000000001"):
        await asyncio.wait_for(exit_task, timeout=10)


async def test_removed_node_runs_until_majority_confirms() -> None:
    """Until then, the removed node may be the only one that can tell the others about the removal."""
    harness = MonitorHarness()
    harness.apply_membership("n2", "n3", "n4", removed=frozenset({1}))
    exit_task = asyncio.ensure_future(harness.monitor.wait_for_exit())
    for store in (2, 2, 9):
        harness.reject_from(store)
        # Give the monitor time to wake up and, wrongly, finish.
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert not exit_task.done(), "repeated rejections and unknown nodes do not count"
    harness.reject_from(3)
    await asyncio.wait_for(exit_task, timeout=10)


async def test_removal_learned_from_rejection_waits_for_majority() -> None:
    """Members that have not applied the removal yet may still need this node's vote."""
    harness = MonitorHarness()
    harness.apply_membership("n1", "n2", "n3", "n4")
    exit_task = asyncio.ensure_future(harness.monitor.wait_for_exit())
    harness.reject_from(2)
    await asyncio.wait_for(harness.monitor.wait_for_removal(), timeout=10)
    await asyncio.sleep(0)
    assert not exit_task.done()

    harness.reject_from(4)
    with pytest.raises(StoreRemoved, match="n1, store 0000000000000001"):
        await asyncio.wait_for(exit_task, timeout=10)


async def test_single_confirmation_suffices_after_timeout(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A majority never confirms if most of the known voters have been removed too."""
    monkeypatch.setattr("raftd.node.membership_monitor.REMOVAL_WAIT_S", 0.05)
    harness = MonitorHarness()
    harness.apply_membership("n2", "n3", removed=frozenset({1}))
    exit_task = asyncio.ensure_future(harness.monitor.wait_for_exit())
    await eventually(lambda: "waiting for one of n2, n3" in caplog.text, timeout_s=10, what="the timeout")
    assert not exit_task.done()

    harness.reject_from(3)
    await asyncio.wait_for(exit_task, timeout=10)


def test_later_registered_incarnation_reveals_stale_directory() -> None:
    harness = MonitorHarness()
    harness.register(store_id=1, incarnation=3)
    # The incarnation of another store with the same name does not matter.
    harness.register(store_id=7, incarnation=4)
    assert not harness.fatal_errors

    harness.register(store_id=1, incarnation=4)
    (error,) = harness.fatal_errors
    assert "stale copy" in str(error)
