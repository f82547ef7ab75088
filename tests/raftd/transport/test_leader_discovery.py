"""Tests for leader discovery and member failover on workers, which have no log."""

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

A, B, C = (Member(name, store, f"h:{store}") for store, name in enumerate(("a", "b", "c"), 1))


class FakeSources:
    """Members with scripted reports. Only those in `up` respond."""

    def __init__(self, *up: Member) -> None:
        self.up = {member.address: member for member in up}
        self.reports_of: dict[str, asyncio.Queue[MemberReport | None]] = {}
        self.latest: dict[str, MemberReport] = {}
        """The last report of each member. Every stream begins with it, as on a real node."""
        self.listened_to: list[str] = []

    async def reports(self, remote: RemoteNode) -> AsyncGenerator[MemberReport, None]:
        address = remote.address
        self.listened_to.append(address)
        if address not in self.up:
            raise PeerUnreachable(f"no node answers at {address}")
        queue = self.reports_of[address] = asyncio.Queue()
        try:
            if address in self.latest:
                yield self.latest[address]
            while (report := await queue.get()) is not None:
                yield report
        finally:
            if self.reports_of.get(address) is queue:
                del self.reports_of[address]

    @property
    def now(self) -> list[str]:
        """The names of the members being watched."""
        return [self.up[address].name for address in self.reports_of if address in self.up]

    def report(self, member: Member, leader: Member | None, term: int = 0, *members: Member) -> None:
        named = None if leader is None else (leader.name, leader.address)
        report = MemberReport(member.name, named, term, members or (A, B, C), frozenset({9}))
        self.latest[member.address] = report
        self.reports_of[member.address].put_nowait(report)

    def die(self, member: Member) -> None:
        del self.up[member.address]
        if member.address in self.reports_of:
            self.reports_of[member.address].put_nowait(None)


class DiscoveryWorld:
    """A worker's leader discovery with fake members."""

    def __init__(self, sources: FakeSources, *join: str, known: Sequence[Member] = ()) -> None:
        self.sources = sources
        self.kept: list[tuple[Member, ...]] = []
        self.found = LeaderDiscovery(
            sources.reports, lambda: join, known, lambda members: self.kept.append(tuple(members))
        )

    async def listening(self, *to: Member, other_than: str = "") -> Member:
        """Wait until the worker watches exactly one member, which must be in ``to``, and return it."""
        names = [member.name for member in to]

        def heard() -> bool:
            now = self.sources.now
            return len(now) == 1 and now[0] in names and now[0] != other_than

        await eventually(heard, 20, f"the search listens to one of {names}")
        return next(member for member in to if member.name == self.sources.now[0])

    async def leads(self, member: Member) -> None:
        await eventually(lambda: self.found.leader() == (member.name, member.address), 20, f"{member} leads")


@asynccontextmanager
async def running_discovery(world: DiscoveryWorld) -> AsyncIterator[DiscoveryWorld]:
    """Run leader discovery for the duration of the block."""
    search = asyncio.create_task(world.found.run())
    try:
        yield world
    finally:
        search.cancel()
        await asyncio.gather(search, return_exceptions=True)


@pytest.fixture
def short_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the discovery timeout very short."""
    monkeypatch.setattr(leader_discovery, "NO_LEADER_TIMEOUT_S", 0.05)


async def test_it_asks_the_configured_members_and_stores_the_ones_it_learns_about() -> None:
    async with running_discovery(DiscoveryWorld(FakeSources(B), "h:9", "h:2")) as world:
        await world.listening(B)
        world.sources.report(B, A, 3)
        await world.leads(A)
        assert world.found.leader_known
        assert (world.found.leader_name, world.found.term) == ("a", 3)
        assert list(world.found.voters()) == ["a", "b", "c"]
        assert world.found.name_of(3) == "c"
        assert world.found.is_removed(9)
        assert not world.found.is_removed(1)
        assert world.kept == [(A, B, C)]
        # Members that are already stored are not stored again.
        world.sources.report(B, C, 4)
        await world.leads(C)
        assert len(world.kept) == 1


async def test_stored_members_are_asked_if_the_configured_ones_are_gone() -> None:
    async with running_discovery(DiscoveryWorld(FakeSources(C), "h:1", known=(A, C))) as world:
        await world.listening(C)
        world.sources.report(C, B, 7)
        await world.leads(B)


async def test_a_member_reports_a_new_leader_without_a_new_request() -> None:
    async with running_discovery(DiscoveryWorld(FakeSources(A, B, C), known=(A, B, C))) as world:
        guide = await world.listening(A, B, C)
        world.sources.report(guide, A, 3)
        await world.leads(A)
        seen = world.found.leader()
        waiting = asyncio.create_task(world.found.changed(seen))
        world.sources.report(guide, None, 0)
        await eventually(lambda: not world.found.leader_known, 20, "an election")
        assert world.found.leader() == seen, (
            "a term without a leader changes nothing: the former leader may lead again"
        )
        world.sources.report(guide, B, 4)
        assert await asyncio.wait_for(waiting, 20) == ("b", B.address)
        assert len(world.sources.listened_to) == 1


@pytest.mark.steady_time
async def test_a_leader_of_an_older_term_is_ignored(short_timeout: None) -> None:
    async with running_discovery(DiscoveryWorld(FakeSources(A, B, C), known=(A, B, C))) as world:
        first = await world.listening(A, B, C)
        world.sources.report(first, B, 5)
        await world.leads(B)
        world.sources.die(first)
        second = await world.listening(A, B, C, other_than=first.name)
        world.sources.report(second, C, 4)
        # The second member reports an older leader, perhaps because it is cut off. So a third member is asked.
        third = await world.listening(A, B, C, other_than=second.name)
        assert world.found.leader() == ("b", B.address)
        world.sources.report(third, C, 6)
        await world.leads(C)


@pytest.mark.steady_time
async def test_another_member_is_asked_if_the_reported_leader_does_not_work(short_timeout: None) -> None:
    async with running_discovery(DiscoveryWorld(FakeSources(A, B), known=(A, B, C))) as world:
        first = await world.listening(A, B)
        world.sources.report(first, C, 5)
        await world.leads(C)
        world.found.report_failure(("c", C.address))
        second = await world.listening(A, B, other_than=first.name)
        world.sources.report(second, C, 5)
        await eventually(lambda: world.found.leader_known, 20, "the second member reports the same leader")
        # C does not respond, but then it renews the worker's lease, so it still leads. The failure of A does not
        # matter: A is not the leader.
        world.found.report_failure(("c", C.address))
        world.found.report_success(("c", C.address))
        world.found.report_failure(("a", A.address))
        assert world.found.leader_known


@pytest.mark.steady_time
async def test_another_member_is_asked_if_the_current_one_knows_no_leader(short_timeout: None) -> None:
    async with running_discovery(DiscoveryWorld(FakeSources(A, B), known=(A, B, C))) as world:
        first = await world.listening(A, B)
        world.sources.report(first, None, 0)
        second = await world.listening(A, B, other_than=first.name)
        world.sources.report(second, C, 2)
        await world.leads(C)


async def test_added_members_are_asked_and_removed_ones_are_not() -> None:
    async with running_discovery(DiscoveryWorld(FakeSources(A), known=(A, B))) as world:
        await world.listening(A)
        world.sources.report(A, A, 3, A, C)
        await world.leads(A)
        assert list(world.found.voters()) == ["a", "c"]
        world.sources.up[C.address] = C
        world.sources.listened_to.clear()
        world.sources.die(A)
        await world.listening(C)
        assert B.address not in world.sources.listened_to


async def test_members_are_known_even_if_they_cannot_be_stored() -> None:
    class Full(DiscoveryWorld):
        def __init__(self) -> None:
            super().__init__(FakeSources(A))
            self.found = LeaderDiscovery(self.sources.reports, lambda: [A.address], (), self._refuse)

        def _refuse(self, _: Sequence[Member]) -> None:
            raise StorageError("no room")

    async with running_discovery(Full()) as world:
        await world.listening(A)
        world.sources.report(A, A, 1)
        await world.leads(A)
        assert world.found.remote("b") is not None
