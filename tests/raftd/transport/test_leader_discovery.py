"""Tests for leader discovery and member failover on workers, which have no log.

A worker watches one member at a time, which reports the leader and the membership. It tries the members stored by its
previous run in random order, then the seed addresses from its join file. ``leader()`` is the last reported leader, as
(name, address); ``leader_known`` is false while that leader is in doubt.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager

import pytest

from raftd.errors import PeerUnreachable, StorageError
from raftd.scheduler.state.members import Member
from raftd.transport import leader_discovery
from raftd.transport.channels import RemoteNode
from raftd.transport.leader_discovery import LeaderDiscovery
from raftd.transport.member_client import MemberReport
from tests.support.waiting import eventually

TIMEOUT_S = 20
REMOVED_STORE = 9
"""Every report lists this store as removed."""
DEAD_ADDRESS = "h:9"

pytestmark = pytest.mark.steady_time

A = Member("a", store_id=1, address="h:1")
B = Member("b", store_id=2, address="h:2")
C = Member("c", store_id=3, address="h:3")


class FakeMembers:
    """Members with scripted reports. Only those in `up` respond."""

    def __init__(self, *, up: Sequence[Member]) -> None:
        self.up = {member.address: member for member in up}
        self.queues: dict[str, asyncio.Queue[MemberReport | None]] = {}
        self.latest: dict[str, MemberReport] = {}
        """The last report of each member. Every stream begins with it, as on a real node."""
        self.dialed: list[str] = []

    async def reports(self, remote: RemoteNode, _timeout_s: float) -> AsyncGenerator[MemberReport, None]:
        address = remote.address
        self.dialed.append(address)
        if address not in self.up:
            raise PeerUnreachable(f"cannot connect to {address}")
        queue = self.queues[address] = asyncio.Queue()
        try:
            if address in self.latest:
                yield self.latest[address]
            while (report := await queue.get()) is not None:
                yield report
        finally:
            if self.queues.get(address) is queue:
                del self.queues[address]

    @property
    def watched(self) -> list[str]:
        """The names of the members being watched."""
        return [self.up[address].name for address in self.queues if address in self.up]

    def report(
        self, member: Member, leader: Member | None, term: int = 0, members: tuple[Member, ...] = (A, B, C)
    ) -> None:
        """Send a report from ``member``, which the worker must be watching."""
        leader_info = None if leader is None else (leader.name, leader.address)
        report = MemberReport(member.name, leader_info, term, members, frozenset({REMOVED_STORE}))
        self.latest[member.address] = report
        self.queues[member.address].put_nowait(report)

    def kill(self, member: Member) -> None:
        del self.up[member.address]
        if member.address in self.queues:
            self.queues[member.address].put_nowait(None)  # closes the stream


class DiscoveryHarness:
    """A worker's leader discovery with fake members."""

    lease_ms = 10**12  # so that no timeout expires

    def __init__(
        self, fake_members: FakeMembers, *, seeds: tuple[str, ...] = (), stored: Sequence[Member] = ()
    ) -> None:
        self.members = fake_members
        self.disk_full = False
        self.persisted: list[tuple[Member, ...]] = []
        self.discovery = LeaderDiscovery(
            fake_members.reports,
            get_seeds=lambda: seeds,
            members=stored,
            persist=self._persist,
        )
        self.discovery.report_success(("", ""), self.lease_ms)

    def _persist(self, members: Sequence[Member]) -> None:
        if self.disk_full:
            raise StorageError("disk full")
        self.persisted.append(tuple(members))

    async def wait_for_watch(self, *candidates: Member, other_than: str = "") -> Member:
        """Wait until the worker watches exactly one member, which must be in ``candidates``, and return it."""
        names = [member.name for member in candidates]

        def is_watching() -> bool:
            watched = self.members.watched
            return len(watched) == 1 and watched[0] in names and watched[0] != other_than

        await eventually(is_watching, TIMEOUT_S, f"a watch on one of {names}")
        return next(member for member in candidates if member.name == self.members.watched[0])

    async def wait_for_leader(self, member: Member) -> None:
        await eventually(
            lambda: self.discovery.leader() == (member.name, member.address),
            TIMEOUT_S,
            f"leader {member.name}",
        )


@asynccontextmanager
async def running_discovery(harness: DiscoveryHarness) -> AsyncIterator[DiscoveryHarness]:
    """Run leader discovery for the duration of the block."""
    task = asyncio.create_task(harness.discovery.run())
    try:
        yield harness
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@pytest.fixture
def short_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the worker give up quickly on a member that reports no usable leader."""
    monkeypatch.setattr(leader_discovery, "MIN_NO_LEADER_TIMEOUT_S", 0.05)
    monkeypatch.setattr(DiscoveryHarness, "lease_ms", 300)


async def test_leader_and_members_are_discovered_from_seeds() -> None:
    async with running_discovery(
        DiscoveryHarness(FakeMembers(up=[B]), seeds=(DEAD_ADDRESS, B.address))
    ) as harness:
        await harness.wait_for_watch(B)
        harness.members.report(B, leader=A, term=3)
        await harness.wait_for_leader(A)
        assert harness.discovery.leader_known
        assert harness.discovery.leader_name == "a"
        assert harness.discovery.term == 3
        assert list(harness.discovery.voters()) == ["a", "b", "c"]
        assert harness.discovery.name_of(C.store_id) == "c"
        assert harness.discovery.is_removed(REMOVED_STORE)
        assert not harness.discovery.is_removed(A.store_id)


async def test_discovered_members_are_persisted_once() -> None:
    async with running_discovery(DiscoveryHarness(FakeMembers(up=[B]), seeds=(B.address,))) as harness:
        await harness.wait_for_watch(B)
        harness.members.report(B, leader=A, term=3, members=(A, B, C))
        await harness.wait_for_leader(A)
        assert harness.persisted == [(A, B, C)]

        # Members that are already stored are not stored again.
        harness.members.report(B, leader=C, term=4)
        await harness.wait_for_leader(C)
        assert len(harness.persisted) == 1


async def test_stored_members_are_used_if_seeds_are_down() -> None:
    async with running_discovery(
        DiscoveryHarness(FakeMembers(up=[C]), seeds=(A.address,), stored=(A, C))
    ) as harness:
        await harness.wait_for_watch(C)
        harness.members.report(C, leader=B, term=7)
        await harness.wait_for_leader(B)


async def test_leader_change_arrives_on_existing_stream() -> None:
    async with running_discovery(DiscoveryHarness(FakeMembers(up=[A, B, C]), stored=(A, B, C))) as harness:
        source = await harness.wait_for_watch(A, B, C)
        harness.members.report(source, leader=A, term=3)
        await harness.wait_for_leader(A)

        old_leader = harness.discovery.leader()
        waiting = asyncio.create_task(harness.discovery.changed(old_leader))
        harness.members.report(source, leader=None)
        await eventually(lambda: not harness.discovery.leader_known, TIMEOUT_S, "an election")
        assert harness.discovery.leader() == old_leader, "the old leader may be reelected"

        harness.members.report(source, leader=B, term=4)
        assert await asyncio.wait_for(waiting, TIMEOUT_S) == ("b", B.address)
        assert len(harness.members.dialed) == 1


async def test_worker_moves_from_the_leader_to_a_follower(short_timeout: None) -> None:
    async with running_discovery(DiscoveryHarness(FakeMembers(up=[A, B, C]), seeds=(A.address,))) as harness:
        await harness.wait_for_watch(A)
        harness.members.report(A, leader=A, term=1)
        follower = await harness.wait_for_watch(B, C)
        assert harness.discovery.leader_known

        harness.members.report(follower, leader=follower, term=2)
        await harness.wait_for_watch(A, B, C, other_than=follower.name)


async def test_worker_returns_to_the_leader_if_no_follower_responds(short_timeout: None) -> None:
    async with running_discovery(DiscoveryHarness(FakeMembers(up=[A]), seeds=(A.address,))) as harness:
        await harness.wait_for_watch(A)
        harness.members.report(A, leader=A, term=1)
        await eventually(lambda: len(harness.members.dialed) == 4, TIMEOUT_S, "a pass over all members")
        await harness.wait_for_watch(A)


async def test_leader_from_older_term_is_ignored(short_timeout: None) -> None:
    async with running_discovery(DiscoveryHarness(FakeMembers(up=[A, B, C]), stored=(A, B, C))) as harness:
        first = await harness.wait_for_watch(A, B, C)
        harness.members.report(first, leader=B, term=5)
        await harness.wait_for_leader(B)

        harness.members.kill(first)
        second = await harness.wait_for_watch(A, B, C, other_than=first.name)
        harness.members.report(second, leader=C, term=4)
        # The second member reports an older leader, perhaps because it is partitioned. So the worker moves on.
        third = await harness.wait_for_watch(A, B, C, other_than=second.name)
        assert harness.discovery.leader() == ("b", B.address)
        harness.members.report(third, leader=C, term=6)
        await harness.wait_for_leader(C)


async def test_switches_member_if_reported_leader_fails(short_timeout: None) -> None:
    """The watched member and its leader may both be on the wrong side of a partition."""
    async with running_discovery(DiscoveryHarness(FakeMembers(up=[A, B]), stored=(A, B, C))) as harness:
        first = await harness.wait_for_watch(A, B)
        harness.members.report(first, leader=C, term=5)
        await harness.wait_for_leader(C)

        harness.discovery.report_failure(("c", C.address))
        second = await harness.wait_for_watch(A, B, other_than=first.name)
        harness.members.report(second, leader=C, term=5)
        await eventually(lambda: harness.discovery.leader_known, TIMEOUT_S, "the second report")


async def test_success_confirms_leader_after_failure() -> None:
    async with running_discovery(DiscoveryHarness(FakeMembers(up=[B]), stored=(A, B, C))) as harness:
        await harness.wait_for_watch(B)
        harness.members.report(B, leader=C, term=5)
        await harness.wait_for_leader(C)

        harness.discovery.report_failure(("c", C.address))
        harness.discovery.report_success(("c", C.address), harness.lease_ms)
        assert harness.discovery.leader_known


async def test_failure_of_non_leader_is_ignored() -> None:
    async with running_discovery(DiscoveryHarness(FakeMembers(up=[B]), stored=(A, B, C))) as harness:
        await harness.wait_for_watch(B)
        harness.members.report(B, leader=C, term=5)
        await harness.wait_for_leader(C)

        harness.discovery.report_failure(("a", A.address))
        assert harness.discovery.leader_known


async def test_switches_member_if_no_leader_is_reported(short_timeout: None) -> None:
    async with running_discovery(DiscoveryHarness(FakeMembers(up=[A, B]), stored=(A, B, C))) as harness:
        first = await harness.wait_for_watch(A, B)
        harness.members.report(first, leader=None)
        second = await harness.wait_for_watch(A, B, other_than=first.name)
        harness.members.report(second, leader=C, term=2)
        await harness.wait_for_leader(C)


async def test_failover_follows_membership_changes() -> None:
    async with running_discovery(DiscoveryHarness(FakeMembers(up=[A]), stored=(A, B))) as harness:
        await harness.wait_for_watch(A)
        harness.members.report(A, leader=A, term=3, members=(A, C))
        await harness.wait_for_leader(A)
        assert list(harness.discovery.voters()) == ["a", "c"]

        # C has replaced B, so the worker must fail over to C without trying B.
        harness.members.up[C.address] = C
        harness.members.dialed.clear()
        harness.members.kill(A)
        await harness.wait_for_watch(C)
        assert B.address not in harness.members.dialed


async def test_persistence_failure_does_not_stop_discovery() -> None:
    harness = DiscoveryHarness(FakeMembers(up=[A]), seeds=(A.address,))
    harness.disk_full = True
    async with running_discovery(harness):
        await harness.wait_for_watch(A)
        harness.members.report(A, leader=A, term=1)
        await harness.wait_for_leader(A)
        assert harness.discovery.remote("b") is not None, "the reported members must be kept in memory"
