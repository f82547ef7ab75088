"""Stale reads from a follower, which keep load off the leader.

A follower may lag slightly. If it is unreachable or partitioned from the leader, reads fail over to another node.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, Mapping

from raftctl.client import wire
from raftctl.client.models import EventBatch, Job, Status
from raftctl.client.routing import diagnosis, timeouts
from raftctl.client.routing.channels import Req, Res, UnaryRpc
from raftctl.client.routing.failover import Failover
from raftctl.client.routing.router import Router
from raftd import errors
from raftd.pb import scheduler_pb2 as pb


class FollowerReads:
    """Reads from one follower while it is responsive, and from the leader only as a last resort."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._leaderless: Counter[str] = Counter()
        """How often each address reported no leader. Such a node still responds, but its state grows stale."""

    def process_states(self) -> Mapping[str, str]:
        """Return the process state of unavailable local nodes, by name: ``down`` or ``frozen``."""
        return self._router.endpoints.process_states()

    async def status(self, *, recent_count: int = 0) -> Status:
        """Return the cluster status.

        Args:
            recent_count: the number of pending tasks, and of recently finished tasks, to include.

        Raises:
            NodeUnreachable: no node is reachable.
        """
        request = pb.StatusRequest(options=pb.ReadOptions(stale=True), recent_count=recent_count)
        status = wire.decode_status(await self.call(lambda stubs: stubs.scheduler.Status, request))
        self._router.nodes.learn_from(status)
        return status

    async def newest_jobs(self, count: int, *, unfinished: bool = False) -> tuple[Job, ...]:
        """Return the most recent jobs, optionally only unfinished ones, newest first.

        Raises:
            NodeUnreachable: no node is reachable.
        """
        request = pb.ListJobsRequest(
            unfinished=unfinished, newest_first=True, page_size=count, options=pb.ReadOptions(stale=True)
        )
        response = await self.call(lambda stubs: stubs.scheduler.ListJobs, request)
        return tuple(wire.decode_job(message, response.read) for message in response.jobs)

    async def watch(self, from_index: int) -> AsyncGenerator[EventBatch, None]:
        """Yield all changes starting at a log index, failing over if the node is lost.

        Raises:
            RaftdError: a node rejected the request with a non-retryable error.
        """
        next_index = from_index
        failover = Failover(self._router, prefer="follower", avoid=self._leaderless)
        while True:
            try:
                async with contextlib.aclosing(self._stream(await failover.next(), next_index)) as batches:
                    async for batch in batches:
                        next_index = max(next_index, batch.next_index)
                        failover.progress(next_index)
                        yield batch
            except errors.Unavailable as error:
                await failover.on_failure(error)

    async def _stream(self, address: str, next_index: int) -> AsyncGenerator[EventBatch, None]:
        """Yield batches from one node.

        Raises:
            Unavailable: the node is unreachable, or has had no leader for several seconds.
        """
        name, leader = self._router.nodes.name_of(address), None
        request = pb.WatchRequest(from_index=next_index)
        stream = self._router.stream(address, lambda s: s.scheduler.Watch, request, timeouts.STREAM_IDLE_S)
        async with contextlib.aclosing(stream) as responses:
            async for response in responses:
                if response is not None:
                    for event in response.events:
                        leader = event.node if event.type == "leader" else leader
                    yield wire.EVENT_BATCH.from_message(response)
                elif leader == "":
                    self._leaderless[address] += 1
                    raise errors.NoLeader(f"{name} has no leader")
                else:
                    await self._router.ensure_up(address, timeouts.STREAM_IDLE_S, timeouts.STREAM_IDLE_S)
        raise errors.NodeUnreachable(f"{name} closed the stream")

    async def call(self, rpc: UnaryRpc[Req, Res], request: Req) -> Res:
        """Send a stale read request. Raises NodeUnreachable if no node is reachable."""
        # Fail fast: the caller displays the error and retries.
        total_s = 2 * timeouts.INITIAL_RPC_S
        failover = Failover(self._router, total_s, rounds=3, prefer="follower", avoid=self._leaderless)
        try:
            while True:
                try:
                    address = await failover.next()
                    timeout_s = min(failover.remaining_s, failover.rpc_s)
                    return await self._router.call_node(address, rpc, request, timeout_s)
                except errors.Unavailable as error:
                    await failover.on_failure(error)
        except errors.NodeUnreachable as error:
            raise diagnosis.unreachable_error(self._router) from error
