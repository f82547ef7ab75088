"""Asks all nodes at the same time what they know."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping

from raftctl.client import errors, wire
from raftctl.client.models import Status
from raftctl.client.nodes import Member, NodeInfo
from raftctl.client.routing.router import Router
from raftd.pb import admin_pb2 as admin
from raftd.pb import scheduler_pb2 as pb

NODE_ANSWERS_S = 1.0  # after this long without an answer, a node is shown as silent


class Survey:
    """Asks all nodes at the same time, and collects the answers.

    Attributes:
        absent: nodes on this machine that cannot answer: ``down`` or ``paused``, by name.
        asked: the addresses that were asked.
        infos: the answers, by name.
        silent: the addresses that did not answer.
        clocks_ahead_ms: how far the clock of each node is ahead of this machine's, by name; negative if it is behind.
        cuts: pairs of nodes; messages from the first to the second are dropped by fault injection.
        status: the status of the cluster, as the leader answered.
        problem: why the leader did not send its status.
    """

    def __init__(self, router: Router, answer_s: float) -> None:
        self._router = router
        self._answer_s = answer_s
        self._worker_names: dict[str, str] = {}
        self.absent: Mapping[str, str] = {}
        self.asked: set[str] = set()
        self.infos: dict[str, NodeInfo] = {}
        self.silent: set[str] = set()
        self.clocks_ahead_ms: dict[str, float] = {}
        self.cuts: set[tuple[str, str]] = set()
        self.status: Status | None = None
        self.problem: errors.RaftdError | None = None

    async def ask(
        self,
        addresses: Iterable[str],
        request: pb.StatusRequest | None = None,
        timeout_s: float = 0.0,
        names: Mapping[str, str] | None = None,
    ) -> None:
        """Ask nodes for their `NodeInfo` and, with a `request`, the leader for the status of the cluster.

        Args:
            names: the names of workers by address, because the router does not know workers.
        """
        known = frozenset(self._router.nodes.addresses)
        self._worker_names |= names or {}
        self.absent = self._router.endpoints.absent()  # read this again: a paused node may have been resumed

        async def one(address: str) -> None:
            self.asked.add(address)
            info = await self._info(address)
            if info is None:
                self.silent.add(address)
                return
            self.silent.discard(address)
            self.infos[info.name] = info
            # Only the leader knows the status. With --address, the client may not know the leader's address. In that
            # case, send the request to a follower, which asks the leader.
            leads = info.role == "leader" or (info.leader_address or address) not in known
            if request is not None and leads:
                try:
                    answer = await self._router.ask(address, lambda s: s.scheduler.Status, request, timeout_s)
                    self.status = wire.status(answer)
                except errors.Unavailable as error:
                    self.problem = error

        await asyncio.gather(*map(one, addresses))

    async def _info(self, address: str) -> NodeInfo | None:
        worker = self._worker_names.get(address, "")
        name = worker or self._router.nodes.name_of(address)
        if self.absent.get(name) == "paused":  # a paused node accepts connections but never answers
            return None
        # Clients send their tokens only to members, and members ask the workers.
        asked = self._router.nodes.best if worker else address
        try:
            request, asked_ms = admin.NodeInfoRequest(), now_ms()
            answer = await self._router.ask(
                asked, lambda s: s.admin.NodeInfo, request, self._answer_s, worker
            )
            info = wire.NODE_INFO.from_message(answer)
            self.clocks_ahead_ms[info.name] = -shift_between(asked_ms, answer.clock_ms, now_ms())
            self.cuts.update((cut.from_node, cut.to_node) for cut in info.cuts)
        except errors.Unavailable:
            return None
        if not worker:
            self._router.nodes.learn(info.name, address)
        return info

    async def stale_statuses(self, recent_count: int) -> list[Status]:
        """Return the status of the cluster as each node knows it, without asking the leader."""
        request = pb.StatusRequest(options=pb.ReadOptions(stale=True), recent_count=recent_count)

        async def one(address: str) -> Status | None:
            try:
                answer = await self._router.ask(
                    address, lambda s: s.scheduler.Status, request, self._answer_s
                )
            except errors.Unavailable:
                return None
            return wire.status(answer)

        there = [address for address in self._router.nodes.addresses if address in self.asked - self.silent]
        answers = await asyncio.gather(*map(one, there))
        return [answer for answer in answers if answer is not None]

    @property
    def silent_members(self) -> tuple[str, ...]:
        """The addresses of members that did not answer."""
        return tuple(address for address in self._router.nodes.addresses if address in self.silent)

    def silent_names(self) -> tuple[str, ...]:
        """The names of the nodes that did not answer. A node with several addresses is named once."""
        workers = [name for address, name in self._worker_names.items() if address in self.silent]
        return (*silent_names(self._router, self.infos, self.silent_members), *workers)


async def node_infos(router: Router, timeout_s: float) -> tuple[dict[str, NodeInfo], tuple[str, ...]]:
    """Return the `NodeInfo` of each known node that answers, by name, and the addresses that do not answer."""
    survey = Survey(router, timeout_s)
    await survey.ask(router.nodes.addresses)
    return survey.infos, survey.silent_members


def silent_names(router: Router, infos: Mapping[str, NodeInfo], silent: Iterable[str]) -> tuple[str, ...]:
    """Return the names of the nodes that did not answer at any of their addresses."""
    names = dict.fromkeys(router.nodes.name_of(address) for address in silent)
    return tuple(name for name in names if name not in infos)


async def members(router: Router, timeout_s: float) -> tuple[Member, ...]:
    """Return the members that the first answering node knows; empty if no node answers."""
    try:
        answer = await router.call(lambda s: s.admin.Members, admin.MembersRequest(), timeout_s)
    except errors.Unavailable:
        return ()
    return wire.membership(answer, "", leads=False).members


def leading(infos: Iterable[NodeInfo]) -> NodeInfo | None:
    """Return the leader; None if no node leads.

    If several nodes say that they lead, choose the one with the highest term. The others were replaced, and have not
    noticed this yet.
    """
    return max((info for info in infos if info.role == "leader"), key=lambda info: info.term, default=None)


def shift_between(asked_ms: float, shown_ms: float, answered_ms: float) -> float:
    """Return how far to move the times of another clock, so that it shows a time between question and answer."""
    return min(max(shown_ms, asked_ms), answered_ms) - shown_ms


def now_ms() -> float:
    """Return the time on the clock of this machine, in Unix milliseconds with fractions."""
    return time.time_ns() / 1_000_000
