"""Routes a request to the cluster, failing over until a node responds.

Use `Router.call` only for idempotent requests, and `Router.call_once` for all others.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

from grpc import aio

from raftctl.client.routing import timeouts
from raftctl.client.routing.channels import ChannelPool, Req, Res, UnaryRpc
from raftctl.client.routing.failover import Failover
from raftctl.client.routing.leader_watch import abort_on_new_leader
from raftctl.client.routing.rpc_errors import was_never_sent
from raftd import errors
from raftd.pb.admin_pb2 import MembersRequest

# These errors guarantee that the request had no effect.
_SAFE_TO_RETRY = (
    errors.NoLeader,
    errors.NotLeader,
    errors.ShuttingDown,
    errors.PeerUnreachable,
    errors.TooManyUncommitted,
    errors.ChangePending,
)


class Router(ChannelPool):
    """A channel pool that also selects the node for each request."""

    async def call(
        self,
        rpc: UnaryRpc[Req, Res],
        request: Req,
        timeout_s: float,
        before_send: Callable[[Req], None] = lambda _: None,
        *,
        work_s: float = 0.0,
    ) -> Res:
        """Send an idempotent request, retrying across nodes.

        Args:
            timeout_s: the total timeout, including retries.
            before_send: a hook that updates the request before each transmission.
            work_s: extra time for a long request. If set, a node that passes a probe gets this and all remaining time.

        Raises:
            RaftdError: a non-retryable rejection or, on timeout, the most informative of the nodes' errors.
        """
        failover = Failover(self, timeout_s)
        waited_s = 0.0
        while True:
            try:
                address = await failover.next()
                if work_s:
                    await self.ensure_up(address, min(failover.remaining_s, failover.probe_s), 0)
                before_send(request)
                # Every node forwards to the same leader. If that is slow, a retry with the same timeout would only
                # lengthen its queue.
                rpc_s = max(failover.rpc_s, min(2 * waited_s, timeouts.MAX_RPC_S))
                rpc_s = failover.remaining_s + work_s if work_s else min(failover.remaining_s, rpc_s)
                call = self.call_node(address, rpc, request, rpc_s)
                sent_s = time.monotonic()
                try:
                    response = await abort_on_new_leader(self, address, call)
                finally:
                    waited_s = max(waited_s, time.monotonic() - sent_s)
                if time.monotonic() - self.nodes.members_read_at_s >= timeouts.REFRESH_INTERVAL_S:
                    await self.refresh_members(address, failover.remaining_s)
                return response
            except errors.Unavailable as error:
                await failover.on_failure(error)

    async def call_once(
        self, rpc: UnaryRpc[Req, Res], request: Req, timeout_s: float, hint: str, *, work_s: float = 0.0
    ) -> Res:
        """Send a non-idempotent request with at-most-once semantics.

        It is retried only if it certainly had no effect, because a duplicate could undo someone else's later change.

        Args:
            hint: a command that shows whether the request took effect, for `OutcomeUnknown`.
            work_s: extra time for a long request, once a node has it.

        Raises:
            OutcomeUnknown: the node was lost after the request was sent, or itself reported an unknown outcome.
            RaftdError: the request was rejected, or no node accepted it within `timeout_s` seconds.
        """
        failover = Failover(self, timeout_s)
        while True:
            try:
                address = await failover.next()
                # Never send to a hung node: it could execute the request long after the caller has given up.
                await self.ensure_up(
                    address, min(failover.remaining_s, failover.probe_s), timeouts.PROBE_TTL_S
                )
            except errors.Unavailable as error:
                await failover.on_failure(error)
                continue
            # A retry just before the deadline needs time to complete, or its outcome would be unknown.
            min_s = 0.0 if failover.error is None else timeouts.MIN_RETRY_S
            try:
                return await self.call_node(address, rpc, request, max(failover.remaining_s, min_s) + work_s)
            except (errors.NodeUnreachable, errors.OutcomeUnknown) as error:
                is_lost = isinstance(error, errors.NodeUnreachable)
                if is_lost and was_never_sent(error):  # for example, the node restarted with a new key
                    await failover.on_failure(error)
                    continue
                cause = f"{self.nodes.name_of(address)} was lost: " if is_lost else ""
                raise errors.OutcomeUnknown(f"outcome unknown: {cause}{error.message}", hint) from error
            except _SAFE_TO_RETRY as error:
                await failover.on_failure(error)

    async def refresh_members(self, address: str, timeout_s: float) -> None:
        """Update the address book from a node's membership list.

        Otherwise, a long-running client would lose the cluster once all the nodes it initially knew were replaced.
        """
        self.nodes.members_read_at_s = time.monotonic()
        timeout_s = min(timeout_s, self.latency.extend(timeouts.REFRESH_S))
        call = self.stubs(address).admin.Members(MembersRequest(), timeout=timeout_s, metadata=self.metadata)
        # Best effort: the caller already has its response, and the refresh is repeated later.
        with contextlib.suppress(aio.AioRpcError):
            self.nodes.update_members((await call).members)
