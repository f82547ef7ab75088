"""Reading the state of the cluster from a follower, so that the leader has no work.

A follower can lack the latest changes, but gets them a moment later. If it is cut off from the leader, or does not
answer, another node is asked.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, Mapping

from raftctl.client import errors, wire
from raftctl.client.models import Job, Status, WatchBatch
from raftctl.client.routing import diagnosis, timeouts
from raftctl.client.routing.channels import Req, Res, UnaryRpc
from raftctl.client.routing.failover import Failover
from raftctl.client.routing.router import Router
from raftd.pb import scheduler_pb2 as pb


class FollowerReads:
    """Reads from one follower as long as it answers; from the leader only if no other node answers."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._leaderless: Counter[str] = Counter()
        """How often each node has known no leader, by address. Such a node answers, but its state gets old."""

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
        status = wire.decode_status(await self.call(lambda stubs: stubs.scheduler.Status, request))
        self._router.nodes.learn_from(status)
        return status

    async def newest_jobs(self, count: int, *, unfinished: bool = False) -> tuple[Job, ...]:
        """Return the latest jobs, or the latest unfinished ones, newest first.

        Raises:
            NodeUnreachable: no node answers.
        """
        request = pb.ListJobsRequest(
            unfinished=unfinished, newest_first=True, page_size=count, options=pb.ReadOptions(stale=True)
        )
        response = await self.call(lambda stubs: stubs.scheduler.ListJobs, request)
        return tuple(wire.decode_job(message, response.read) for message in response.jobs)

    async def watch(self, from_index: int) -> AsyncGenerator[WatchBatch, None]:
        """Yield all changes from a log index on. If the node is lost, continue with another one.

        Raises:
            RaftdError: a node has refused the request, and others would refuse it too.
        """
        next_index = from_index
        failover = Failover(self._router, prefer="follower", avoid=self._leaderless)
        while True:
            try:
                async with contextlib.aclosing(
                    self._stream_batches(await failover.next(), next_index)
                ) as batches:
                    async for batch in batches:
                        next_index = max(next_index, batch.next_index)
                        failover.progress(next_index)
                        yield batch
            except errors.Unavailable as error:
                await failover.on_failure(error)

    async def _stream_batches(self, address: str, next_index: int) -> AsyncGenerator[WatchBatch, None]:
        """Yield what one node sends.

        Raises:
            Unavailable: the node is lost, or has known no leader for some seconds.
        """
        name, leader = self._router.nodes.name_of(address), None
        request = pb.WatchRequest(from_index=next_index)
        stream = self._router.stream(address, lambda s: s.scheduler.Watch, request, timeouts.STREAM_IDLE_S)
        async with contextlib.aclosing(stream) as responses:
            async for response in responses:
                if response is not None:
                    for change in response.changes:
                        leader = change.node if change.change == "leader" else leader
                    yield wire.decode_watch_batch(response)
                elif leader == "":
                    self._leaderless[address] += 1
                    raise errors.NoLeader(f"{name} knows no leader")
                else:
                    await self._router.ensure_reachable(
                        address, timeouts.STREAM_IDLE_S, ttl_s=timeouts.STREAM_IDLE_S
                    )
        raise errors.NodeUnreachable(f"{name} has ended the stream")

    async def call(self, rpc: UnaryRpc[Req, Res], request: Req) -> Res:
        """Send a request for a stale read. Raises NodeUnreachable if no node answers."""
        # The caller shows the error and asks again, so give up early.
        failover = Failover(
            self._router, 2 * timeouts.INITIAL_RPC_S, rounds=3, prefer="follower", avoid=self._leaderless
        )
        try:
            while True:
                try:
                    address = await failover.next()
                    return await self._router.call_node(
                        address, rpc, request, min(failover.remaining_s, failover.rpc_s)
                    )
                except errors.Unavailable as error:
                    await failover.on_failure(error)
        except errors.NodeUnreachable as error:
            raise diagnosis.unreachable_error(self._router) from error
