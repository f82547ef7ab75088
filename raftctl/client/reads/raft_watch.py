"""Merges the Raft events (elections, votes, partitions and so on) that each node records locally.

To correct for clock skew, each node reports its current time, which must lie between the request and the response. If
it does not, all that node's timestamps are shifted by the difference. Nodes on this machine are never shifted.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing

from raftctl.client import wire
from raftctl.client.nodes import RaftEvent, RaftUpdate
from raftctl.client.routing import diagnosis, probe
from raftctl.client.routing.router import Router
from raftd import errors
from raftd.base.cancellation import cancel_and_wait
from raftd.pb import admin_pb2 as pb

BATCH_WINDOW_S = 0.2
"""Events are buffered for this long, so that those from different nodes can be sorted by time."""
DISCOVERY_INTERVAL_S = 3.0
"""Look for new members after this long without events."""
RECONNECT_DELAY_S = 0.5


class RaftWatcher:
    """Streams Raft events from all nodes.

    Args:
        timeout_s: a node that does not respond within this time is reported as unreachable.
    """

    def __init__(self, router: Router, timeout_s: float) -> None:
        self._router = router
        self._timeout_s = timeout_s
        self._events: list[RaftEvent] = []
        self._known_since_ms: dict[str, float] = {}
        self._errors: dict[str, errors.RaftdError] = {}
        self._reported: set[str] = set()
        """The addresses that were reported as unreachable and have not responded since."""
        self._last_numbers: dict[tuple[str, int], int] = {}
        """The last event number by node and start time, to deduplicate the events replayed after a reconnect."""
        self._changed = asyncio.Event()

    async def watch(self, *, follow: bool) -> AsyncGenerator[RaftUpdate, None]:
        """Yield all past events in one update and then, if `follow` is set, new ones as they occur.

        Raises:
            RaftdError: every node is unreachable or rejected the request.
        """
        prober = probe.ClusterProbe(self._router, self._timeout_s)
        if not await probe.discover_members(self._router, self._timeout_s):
            await prober.query_new()  # waits for a distant cluster's first response
            if prober.infos:
                await probe.discover_members(self._router, self._timeout_s)
        await asyncio.gather(*(self._read(address, follow=False) for address in self._router.nodes.addresses))
        if not self._last_numbers:
            rejections = (exc for exc in self._errors.values() if not isinstance(exc, errors.Unavailable))
            raise next(rejections, diagnosis.unreachable_error(self._router, prober.failures()))
        yield self._flush()
        readers: dict[str, asyncio.Task[None]] = {}
        try:
            while follow:
                for address in self._router.nodes.addresses:
                    if address not in readers:
                        readers[address] = asyncio.create_task(self._read(address, follow=True))
                    elif readers[address].done():
                        readers[address].result()  # raise the error that stopped it, if any
                try:
                    async with asyncio.timeout(DISCOVERY_INTERVAL_S):
                        await self._changed.wait()
                except TimeoutError:
                    await probe.discover_members(self._router, self._timeout_s)
                    continue
                await asyncio.sleep(BATCH_WINDOW_S)
                for error in self._errors.values():
                    if isinstance(error, errors.Unauthenticated):
                        raise error
                yield self._flush()
        finally:
            await cancel_and_wait(*readers.values())

    def _flush(self) -> RaftUpdate:
        """Return and clear the buffered events and errors."""
        events = sorted(self._events, key=lambda event: event.at_ms)
        unreachable = {name: error.message for name, error in self._errors.items()}
        update = RaftUpdate(tuple(events), self._known_since_ms, unreachable)
        self._events, self._known_since_ms, self._errors = [], {}, {}
        self._changed.clear()
        return update

    async def _read(self, address: str, *, follow: bool) -> None:
        """Receive one node's events. If `follow` is set, reconnect whenever the stream closes."""
        while True:
            try:
                await self._receive(address, follow=follow)
            except errors.NotLeader:
                return  # workers have no Raft events, but a task's address book includes its own worker
            except errors.RaftdError as error:
                if address not in self._reported:
                    self._reported.add(address)
                    self._errors[self._router.nodes.name_of(address)] = error
                    self._changed.set()
            if not follow:
                return
            await asyncio.sleep(RECONNECT_DELAY_S)

    async def _receive(self, address: str, *, follow: bool) -> None:
        sent_ms, shift_ms = probe.now_ms(), None
        request = pb.WatchRaftRequest(follow=follow)
        timeout_s = self._router.latency.extend(self._timeout_s)
        stream = self._router.stream(address, lambda s: s.admin.WatchRaft, request, timeout_s)
        async with aclosing(stream) as responses:
            async for response in responses:
                if response is not None:
                    if shift_ms is None:
                        shift_ms = probe.clock_correction_ms(sent_ms, response.now_us / 1000, probe.now_ms())
                    self._add_events(address, response, shift_ms)
                elif shift_ms is None:
                    raise errors.NodeUnreachable(f"{self._router.nodes.name_of(address)} is not responding")

    def _add_events(self, address: str, response: pb.WatchRaftResponse, shift_ms: float) -> None:
        node, start = response.node, response.started_at_ms
        self._reported.discard(address)
        self._router.nodes.learn(node, address)
        last_number = self._last_numbers.get((node, start))
        if last_number is None and response.since_us:
            self._known_since_ms[node] = response.since_us / 1000 + shift_ms
        messages = (message for message in response.events if message.number > (last_number or 0))
        events = [wire.decode_raft_event(message, response, shift_ms) for message in messages]
        self._last_numbers[node, start] = events[-1].number if events else last_number or 0
        self._events += events
        if events:
            self._changed.set()
