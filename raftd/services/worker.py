"""A worker's gRPC services: its local attempts, their output, and its identity.

A worker has no log, so it redirects all other RPCs to the leader.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from raftd.errors import NotLeader, Rejected
from raftd.pb import admin_pb2
from raftd.pb import scheduler_pb2 as pb
from raftd.pb.admin_pb2_grpc import AdminServicer
from raftd.pb.blobs_pb2_grpc import BlobsServicer
from raftd.pb.scheduler_pb2_grpc import SchedulerServicer
from raftd.rpc.authentication.tokens import AttemptId
from raftd.rpc.authorization import CredentialVerifier, invalid_attempt_token
from raftd.rpc.grpc_status import Context, rpc_handler
from raftd.rpc.permissions import AccessRole
from raftd.rpc.principal import Principal
from raftd.services import ownership
from raftd.services.context import ServingNode
from raftd.services.forwarding import was_forwarded
from raftd.services.scheduler.local_attempts import LocalAttemptMixin
from raftd.services.scheduler.output_reads.local import read_local
from raftd.transport.channels import hex_id
from raftd.transport.leader_discovery import LeaderDiscovery


@rpc_handler
async def _reject(self: Any, request: Any, context: Context) -> Any:
    """Reject an RPC. gRPC accepts a coroutine as the handler for streaming methods, too."""
    raise self._redirect_error()


def _rejecting_base(*services: type) -> Any:
    """Build a base class that rejects every method of these services, including any added in the future."""
    methods = [name for service in services for name in vars(service) if not name.startswith("_")]
    return type("Rejecting", services, dict.fromkeys(methods, _reject))


_RejectingServices = _rejecting_base(SchedulerServicer, AdminServicer, BlobsServicer)


class WorkerService(LocalAttemptMixin, CredentialVerifier, _RejectingServices):  # type: ignore[misc,valid-type]  # dynamic base class
    """Implements all services on a worker. ``renew`` obtains a new certificate."""

    def __init__(
        self, node: ServingNode, members: LeaderDiscovery, renew: Callable[[], Awaitable[None]]
    ) -> None:
        super().__init__(node)
        self._node = node
        self._members = members
        self._renew = renew

    async def authenticate_attempt(self, attempt: AttemptId, token: str) -> Principal:
        """See ``CredentialVerifier``. Workers do not know task owners."""
        if not self._node.executor.slots.has_token(attempt.token, token):
            raise invalid_attempt_token(attempt)
        return Principal(AccessRole.ATTEMPT, f"t{attempt.task_id}", attempt=attempt)

    def check(self, principal: Principal) -> None:
        """See ``CredentialVerifier``."""
        attempt = principal.attempt
        if attempt is not None and not self._node.executor.slots.is_running(attempt.token):
            raise invalid_attempt_token(attempt)

    def _reject_if_restricted(self) -> None:
        if ownership.is_restricted():
            raise self._redirect_error()

    @rpc_handler
    async def StopInterpreters(
        self, request: pb.StopInterpretersRequest, context: Context
    ) -> pb.StopInterpretersResponse:
        """Shut down a program's idle interpreters on this node. Clients must go through a member."""
        self._reject_if_restricted()
        if not was_forwarded(context):
            raise self._redirect_error()
        return self._stop_local_interpreters(request)

    def _redirect_error(self) -> NotLeader:
        """Build the error for an RPC that only members serve."""
        leader, address = self._members.leader() or ("", "")
        address = self._node.peer_client.working_address(address)  # the caller is a task on this machine
        return NotLeader(
            f"{self._node.local.name} is a worker and has no log",
            hint=f"connect to {leader} at {address}" if leader else "connect to a member",
            leader=leader,
            address=address,
        )

    @rpc_handler
    async def Logs(self, request: pb.LogsRequest, context: Context) -> AsyncIterator[pb.LogsResponse]:
        """Stream local output to a member. Clients are redirected, because only members can verify it."""
        self._reject_if_restricted()
        if not request.local_only:
            raise self._redirect_error()
        async for response in read_local(self._node.executor.logs.open, request):
            yield response
            del response  # see ``raftd.rpc.stream_limits``

    @rpc_handler
    async def NodeInfo(
        self, request: admin_pb2.NodeInfoRequest, context: Context
    ) -> admin_pb2.NodeInfoResponse:
        """Return this worker's status."""
        info, members = self._node.node_info(), self._members
        info.raft_role = info.membership = "worker"
        info.leader, info.term = members.leader_name, members.term
        if (remote := members.remote(members.leader_name)) is not None:
            working = self._node.peer_client.working_address(remote.address)
            info.leader_address = remote.address if was_forwarded(context) else working
        return info

    @rpc_handler
    async def UpdateKeys(
        self, request: admin_pb2.UpdateKeysRequest, context: Context
    ) -> admin_pb2.UpdateKeysResponse:
        """Fetch the current CA bundle and a new certificate from a member; see admin.proto."""
        local = self._node.local
        if local.tls.trusted != request.certificates:
            await self._renew()
        if local.tls.trusted != request.certificates:
            raise Rejected(f"the signing keys of {local.name} differ from the leader's")
        return admin_pb2.UpdateKeysResponse()

    @rpc_handler
    async def Members(self, request: admin_pb2.MembersRequest, context: Context) -> admin_pb2.MembersResponse:
        """Return the members known to this worker."""
        return admin_pb2.MembersResponse(
            members=[
                admin_pb2.Member(
                    name=member.name,
                    store_id=hex_id(member.store_id),
                    address=self._node.peer_client.working_address(member.address),
                    voter=member.voter,
                )
                for member in self._members.members()
            ]
        )
