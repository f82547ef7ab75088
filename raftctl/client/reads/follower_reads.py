"""Reading the state of the cluster from a follower, so that the leader has no work.

A follower can lack the latest changes, but gets them a moment later. If it is cut off from the leader, or does not
answer, another node is asked.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Mapping
from typing import TypeVar

from grpc import aio

from raftctl.client import errors, wire
from raftctl.client.models import Job, Status, WatchBatch
from raftctl.client.routing import diagnosis
from raftctl.client.routing.connections import Stubs
from raftctl.client.routing.router import Router
from raftd.pb import scheduler_pb2 as pb

Req = TypeVar("Req")
Res = TypeVar("Res")

SILENCE_S = 2.0
"""If a node sends nothing for this long, check that it still answers and knows a leader."""
PAUSE_S = 0.2


class FollowerReads:
    """Reads from one follower as long as it answers; from the leader only if no other node answers."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._address: str | None = None
        self._given_up: Counter[str] = Counter()
        """How often each node was given up. The router forgets this when the node answers another request, as a node
        does that is cut off from the leader."""

    def absent(self) -> Mapping[str, str]:
        """Return the nodes of this machine that cannot answer, by name, and why: ``down`` or ``paused``."""
        return self._router.endpoints.absent()

    async def status(self, *, recent_count: int = 0) -> Status:
        """Return the state of the cluster.

        Args:
            recent_count: how many waiting and how many recently ended tasks to include.

        Raises:
            NodeUnreachable: no node answers.
        """
        request = pb.StatusRequest(options=pb.ReadOptions(stale=True), recent_count=recent_count)
        answer = await self._ask(lambda stubs: stubs.scheduler.Status, request)
        for row in answer.nodes:
            if row.role in ("voter", "learner"):
                self._router.nodes.learn(row.name, row.address)
        return wire.status(answer)

    async def newest_jobs(self, count: int) -> tuple[Job, ...]:
        """Return the latest jobs, newest first.

        Raises:
            NodeUnreachable: no node answers.
        """
        request = pb.ListJobsRequest(newest_first=True, page_size=count, options=pb.ReadOptions(stale=True))
        answer = await self._ask(lambda stubs: stubs.scheduler.ListJobs, request)
        return tuple(wire.job(message, answer.read) for message in answer.jobs)

    async def watch(self, from_index: int) -> AsyncGenerator[WatchBatch, None]:
        """Yield all changes from a log index on. If the node is lost, continue with another one.

        Raises:
            RaftdError: a node has refused the request, and others would refuse it too.
        """
        next_index = from_index
        while True:
            try:
                address = await self._choose()
                async with contextlib.aclosing(self._responses(address, next_index)) as responses:
                    async for response in responses:
                        batch = wire.watch_batch(response)
                        next_index = max(next_index, batch.next_index)
                        yield batch
            except errors.Unavailable:
                await asyncio.sleep(PAUSE_S)

    async def _responses(self, address: str, next_index: int) -> AsyncGenerator[pb.WatchResponse, None]:
        """Yield what one node sends.

        Raises:
            Unavailable: the node is lost, or has known no leader for some seconds.
        """
        leader = None
        request = pb.WatchRequest(from_index=next_index)
        try:
            stream = self._router.stream(address, lambda s: s.scheduler.Watch, request, SILENCE_S)
            async with contextlib.aclosing(stream) as responses:
                async for response in responses:
                    if response is None:
                        if leader == "":
                            raise errors.NoLeader(f"{self._router.nodes.name_of(address)} knows no leader")
                        await self._router.reach(address, SILENCE_S, trusted_s=SILENCE_S)
                        continue
                    for change in response.changes:
                        leader = change.node if change.change == "leader" else leader
                    yield response
            raise errors.NodeUnreachable(f"{self._router.nodes.name_of(address)} has ended the stream")
        except errors.Unavailable:
            self._give_up(address)
            raise

    async def _ask(self, pick: Callable[[Stubs], aio.UnaryUnaryMultiCallable[Req, Res]], request: Req) -> Res:
        while True:
            address = await self._choose()
            try:
                return await self._router.ask(address, pick, request, SILENCE_S)
            except errors.Unavailable:
                self._give_up(address)
            await asyncio.sleep(PAUSE_S)

    async def _choose(self) -> str:
        """Return the address of the node to ask.

        Raises:
            NodeUnreachable: no node answers.
        """
        if self._address is None:
            for address in self._router.nodes.order():
                with contextlib.suppress(errors.Unavailable):
                    # Find out which node leads. Without `trusted_s`, a single node would not be checked at all.
                    await self._router.reach(address, SILENCE_S, trusted_s=SILENCE_S)
                    break
            else:
                raise diagnosis.no_node_answers(self._router)
            self._address = self._router.another(self._router.nodes.best, self._given_up)
        return self._address

    def _give_up(self, address: str) -> None:
        self._router.nodes.note_silence(address)
        self._given_up[address] += 1
        if self._address == address:
            self._address = None
