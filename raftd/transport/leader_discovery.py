"""Leader discovery for workers, which do not take part in Raft.

A worker watches one member at a time, and that member pushes leader changes, so there is no polling. If members
disagree, the highest term wins, since a partitioned member may report a stale leader. The worker fails over to another
member if the current one

- does not respond,
- knows no leader,
- reports a leader from a stale term,
- reports an unresponsive leader, as both may be on the wrong side of a partition, or
- is the leader, which could not name its successor if it fell silent.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import aclosing

from raftd.base.backoff import ExponentialBackoff
from raftd.base.cancellation import cancel_and_wait
from raftd.errors import RaftdError, StoreRemoved
from raftd.scheduler.attach.leases import LeasePolicy
from raftd.scheduler.state.members import Leader, Member
from raftd.transport.channels import RemoteNode
from raftd.transport.member_client import MemberReport

log = logging.getLogger(__name__)

MIN_NO_LEADER_TIMEOUT_S = 1.0
"""The least time that the watched member has to report a usable leader. Elections take less."""

INITIAL_BACKOFF_S = 0.05
MAX_BACKOFF_S = 0.5
"""The maximum backoff between passes over the member list."""


class LeaderDiscovery:
    """A worker's view of the leader and the cluster membership.

    Args:
        open_watch: opens a watch on a member (``member_client.watch_members``).
        get_seeds: returns the seed addresses currently in the join file.
        members: the member list persisted by a previous run.
        persist: saves the member list for the next run; may block.
    """

    def __init__(
        self,
        open_watch: Callable[[RemoteNode, float], AsyncGenerator[MemberReport, None]],
        get_seeds: Callable[[], Sequence[str]],
        members: Iterable[Member],
        persist: Callable[[Sequence[Member]], None],
    ) -> None:
        self._open_watch = open_watch
        self._get_seeds = get_seeds
        self._members = tuple(members)
        self._persist = persist
        self._removed_stores: frozenset[int] = frozenset()
        self._leader: Leader | None = None
        self.term = 0
        """The latest leader's term."""
        self._is_confirmed = False
        self._unconfirmed_at_s = 0.0
        self._elected_at_s = 0.0  # when this worker learned of the latest leader
        self._policy = LeasePolicy()
        self._idle_rounds = 0  # passes over the members since one knew the leader, including this pass
        self._reporter = ""  # the watched member's name, once it has responded
        self._left_leader_term = 0  # only once per term, because the followers may be unreachable
        self._changed = asyncio.Event()
        self._wake = asyncio.Event()

    # --- raftd.executor.config.LeaderWatcher ------------------------------------------------------------------------

    def leader(self) -> Leader | None:
        """Return the latest leader reported by any member.

        During an election, this remains the previous leader, which may be re-elected.
        """
        return self._leader

    async def changed(self, seen: Leader | None, /) -> Leader | None:
        """Wait until ``leader()`` differs from ``seen``; return the new value."""
        while self._leader == seen:
            await self._changed.wait()
        return self._leader

    def report_failure(self, leader: Leader) -> None:
        """Mark the leader as unconfirmed. Unless the watched member soon reports a new one, the worker fails over."""
        if leader == self._leader:
            self._mark_unconfirmed()

    def report_success(self, leader: Leader, lease_ms: int) -> None:
        """Mark the leader as confirmed, because it has renewed this node's lease. Timeouts follow that lease."""
        self._policy = LeasePolicy(lease_ms)
        if leader == self._leader and not self._is_confirmed:
            self._mark_confirmed()

    # --- raftd.rpc.server.LeaderStatus ------------------------------------------------------------------------------

    @property
    def leader_name(self) -> str:
        """The leader's name; empty while unconfirmed."""
        return self._leader[0] if self._leader is not None and self._is_confirmed else ""

    @property
    def leader_known(self) -> bool:
        """Whether there is a confirmed leader."""
        return bool(self.leader_name)

    async def leader_changed(self) -> None:
        """Wait until ``leader_name`` or ``leader_known`` has changed."""
        await self._changed.wait()

    # --- membership -------------------------------------------------------------------------------------------------

    def members(self) -> tuple[Member, ...]:
        """Return all members."""
        return self._members

    def voters(self) -> Sequence[str]:
        """Return the voter names in membership order."""
        return [member.name for member in self._members if member.voter]

    def remote(self, name: str) -> RemoteNode | None:
        """Return the member with this name, or None."""
        member = next((member for member in self._members if member.name == name), None)
        return None if member is None else RemoteNode(member.name, member.store_id, member.address)

    def name_of(self, store_id: int) -> str:
        """Return the member name for a store id, or an empty string."""
        return next((member.name for member in self._members if member.store_id == store_id), "")

    def is_removed(self, store_id: int) -> bool:
        """Return whether this store was removed from the cluster."""
        return store_id in self._removed_stores

    # --- discovery loop ---------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Watch one member at a time until cancelled. Raises ``StoreRemoved`` if this worker was removed."""
        backoff = ExponentialBackoff(INITIAL_BACKOFF_S, MAX_BACKOFF_S)
        while True:
            self._idle_rounds += 1
            for remote in self._candidates():
                # Skip members that were removed during this pass.
                if remote in self._candidates() and await self._watch(remote):
                    backoff.reset()
                    self._idle_rounds = 0
                    break  # the rest of this pass ends with the leader
            if self._idle_rounds == 1:
                addresses = ", ".join(remote.address for remote in self._candidates())
                log.info("no leader found through %s; retrying", addresses)
            await asyncio.sleep(backoff.next_delay() * random.uniform(0.5, 1.0))

    def _candidates(self) -> list[RemoteNode]:
        """Return the members in random order with the leader last, followed by any other seed addresses.

        ``run`` stays with the first member that knows the leader. A follower is preferable, because it can report the
        successor when the leader fails. The one that was just watched comes after the other followers.
        """
        remotes = [RemoteNode(member.name, member.store_id, member.address) for member in self._members]
        seen = {remote.address for remote in remotes}
        random.shuffle(remotes)
        remotes.sort(key=lambda remote: (self._is_leader(remote.name), remote.name == self._reporter))
        seeds = [RemoteNode("", 0, address) for address in self._get_seeds() if address not in seen]
        random.shuffle(seeds)
        return remotes + seeds

    def _is_leader(self, name: str) -> bool:
        return self._leader is not None and name == self._leader[0]

    async def _watch(self, remote: RemoteNode) -> bool:
        """Watch one member until the worker should move on. Return whether it ever reported a usable leader."""
        self._reporter = ""
        self._wake.clear()
        was_confirmed = False
        # Awaited below.
        reader = asyncio.create_task(self._read_reports(remote), name=f"ask {remote.name or remote.address}")
        reader.add_done_callback(lambda _: self._wake.set())
        started_s, jitter = asyncio.get_running_loop().time(), random.random()
        try:
            while not reader.done():
                async with asyncio.timeout_at(self._deadline_s(started_s, jitter)):
                    await self._wake.wait()
                self._wake.clear()
                was_confirmed = was_confirmed or (self._is_confirmed and bool(self._reporter))
        except TimeoutError:
            if self._is_confirmed and self._is_leader(self._reporter):
                self._left_leader_term = self.term
        finally:
            await cancel_and_wait(reader)
        if not reader.cancelled():
            self._mark_unconfirmed()
            reader.result()
        return was_confirmed

    def _deadline_s(self, started_s: float, jitter: float) -> float | None:
        """Return when to leave the watched member, if ever. `jitter`, from 0 to 1, spreads out the workers' moves."""
        heartbeat_s = self._policy.heartbeat_ms / 1000
        # A late renewal is reported with a third of the lease left, which must suffice to ask two members.
        search_s = max(MIN_NO_LEADER_TIMEOUT_S, heartbeat_s / 2)
        if not self._reporter:
            is_urgent = self._leader is not None and not self._is_confirmed and self._idle_rounds == 1
            return started_s + (search_s if is_urgent else self._policy.connect_timeout_s)
        if not self._is_confirmed:
            return self._unconfirmed_at_s + search_s
        if self._is_leader(self._reporter) and self._left_leader_term < self.term and len(self._members) > 1:
            return self._elected_at_s + jitter * heartbeat_s
        return None

    async def _read_reports(self, remote: RemoteNode) -> None:
        peer = f"{remote.name or 'the node'} at {remote.address}"
        try:
            async with aclosing(self._open_watch(remote, self._policy.connect_timeout_s)) as reports:
                async for report in reports:
                    await self._handle_report(report)
        except StoreRemoved:
            raise
        except RaftdError as error:
            log.debug("leader discovery through %s failed: %s", peer, error.message)
        except Exception:
            # A bug triggered by one member must not stop discovery.
            log.exception("unexpected error in leader discovery through %s", peer)

    async def _handle_report(self, report: MemberReport) -> None:
        if not self._reporter:
            self._reporter, self._unconfirmed_at_s = report.node, asyncio.get_running_loop().time()
        self._removed_stores = report.removed_stores
        if report.members and report.members != self._members and report.term >= self.term:
            self._members = report.members
            await self._save_members(report.members)
        if report.leader is None or report.term < self.term:
            # The member may be lagging or partitioned. ``_watch`` waits for a better report.
            self._mark_unconfirmed()
            return
        if report.term > self.term or report.leader != self._leader:
            log.info(
                "%s is the leader of term %d, according to %s", report.leader[0], report.term, report.node
            )
            self._leader, self.term = report.leader, report.term
            self._elected_at_s = asyncio.get_running_loop().time()
        self._mark_confirmed()

    async def _save_members(self, members: Sequence[Member]) -> None:
        try:
            await asyncio.to_thread(self._persist, members)
        except RaftdError as error:
            # Not fatal: at worst, the node needs a fresh join file after a restart.
            log.error("cannot persist the member list: %s", error.message)

    def _mark_confirmed(self) -> None:
        self._is_confirmed = True
        self._notify()

    def _mark_unconfirmed(self) -> None:
        """Record that leadership may have changed. Repeated calls do not restart the timeout."""
        if self._is_confirmed:
            self._unconfirmed_at_s = asyncio.get_running_loop().time()
        self._is_confirmed = False
        self._notify()

    def _notify(self) -> None:
        self._wake.set()
        self._changed.set()
        self._changed = asyncio.Event()
