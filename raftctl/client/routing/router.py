"""`Router`: sends a request to the cluster, that is, to one node after the other until one answers.

Use `Router.call` only for requests that are safe to send twice, and `Router.call_once` for all others.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

from grpc import aio

from raftctl.client import errors
from raftctl.client.routing import timeouts
from raftctl.client.routing.channels import ChannelPool, Req, Res, UnaryRpc
from raftctl.client.routing.failover import Failover
from raftctl.client.routing.leader_watch import abort_on_new_leader
from raftctl.client.routing.rpc_errors import was_never_sent
from raftd.pb.admin_pb2 import MembersRequest

# After one of these errors it is certain that the request had no effect.
_SAFE_TO_RETRY = (
    errors.NoLeader,
    errors.NotLeader,
    errors.ShuttingDown,
    errors.PeerUnreachable,
    errors.TooManyUncommitted,
    errors.ChangePending,
)


class Router(ChannelPool):
    """The connections of a client, with methods that choose the node themselves."""

    async def call(
        self,
        rpc: UnaryRpc[Req, Res],
        request: Req,
        timeout_s: float,
        before_send: Callable[[Req], None] = lambda request: None,
    ) -> Res:
        """Send a request that is safe to send twice.

        Args:
            timeout_s: when to give up, in seconds.
            before_send: updates the request before each try.

        Raises:
            RaftdError: a node has refused the request, and others would refuse it too. Or no node has answered within
                `timeout_s` seconds; then this is the most useful of the nodes' errors.
        """
        failover = Failover(self, timeout_s)
        while True:
            try:
                address = await failover.next()
                before_send(request)
                call = self.call_node(address, rpc, request, min(failover.remaining_s, failover.rpc_s))
                response = await abort_on_new_leader(self, address, call)
                if time.monotonic() - self.nodes.members_read_at_s >= timeouts.REFRESH_INTERVAL_S:
                    await self.refresh_members(address, failover.remaining_s)
                return response
            except errors.Unavailable as error:
                await failover.on_failure(error)

    async def call_once(self, rpc: UnaryRpc[Req, Res], request: Req, timeout_s: float, hint: str) -> Res:
        """Send a request that is not safe to send twice.

        Repeat the request only if it is certain that the last try had no effect. Otherwise the repetition could undo
        what somebody else has changed in the meantime.

        Args:
            hint: the command that shows whether the request took effect, for `OutcomeUnknown`.

        Raises:
            OutcomeUnknown: the node was lost after it got the request, or reported that the outcome is unknown.
            RaftdError: a node has refused the request. Or no node has accepted it within `timeout_s` seconds.
        """
        failover = Failover(self, timeout_s)
        while True:
            try:
                address = await failover.next()
                # A node that hangs must not get the request: it could execute it much later, when the caller has given
                # up.
                await self.ensure_reachable(
                    address, min(failover.remaining_s, failover.probe_s), timeouts.PROBE_TTL_S
                )
            except errors.Unavailable as error:
                await failover.on_failure(error)
                continue
            # A repetition may begin just before the timeout. If it got no answer, its outcome would be unknown.
            min_s = 0.0 if failover.error is None else timeouts.MIN_RETRY_S
            try:
                return await self.call_node(address, rpc, request, max(failover.remaining_s, min_s))
            except (errors.NodeUnreachable, errors.OutcomeUnknown) as error:
                is_lost = isinstance(error, errors.NodeUnreachable)
                if is_lost and was_never_sent(error):  # for example, the node was restarted with a new key
                    await failover.on_failure(error)
                    continue
                prefix = f"{self.nodes.name_of(address)} was lost: " if is_lost else ""
                raise errors.OutcomeUnknown(
                    f"the outcome is unknown: {prefix}{error.message}", hint
                ) from error
            except _SAFE_TO_RETRY as error:
                await failover.on_failure(error)

    async def refresh_members(self, address: str, timeout_s: float) -> None:
        """Ask a node for the members of the cluster, and update the address book.

        Without this, a client that runs for months could lose the cluster: all nodes that it knew at the start could
        have been replaced.
        """
        self.nodes.members_read_at_s = time.monotonic()
        timeout_s = min(timeout_s, timeouts.REFRESH_S)
        call = self.stubs(address).admin.Members(MembersRequest(), timeout=timeout_s, metadata=self.metadata)
        # Ignore an error: the caller has its answer already, and the list is updated again later.
        with contextlib.suppress(aio.AioRpcError):
            self.nodes.update_members((await call).members)
