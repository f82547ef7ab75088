"""The services of a worker: the output of its attempts, and its identity.

A worker has no log. It refuses every other call and names the leader.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

from raftd.codec.mirror import parse_id
from raftd.errors import NotLeader
from raftd.pb import admin_pb2, scheduler_pb2
from raftd.pb.admin_pb2_grpc import AdminServicer
from raftd.pb.blobs_pb2_grpc import BlobsServicer
from raftd.pb.scheduler_pb2_grpc import SchedulerServicer
from raftd.services.grpc_status import Context, served
from raftd.services.own_attempts import OwnAttemptCalls, answer
from raftd.services.serving import ServingNode
from raftd.transport.channels import hex_id
from raftd.transport.discovery import Discovery


@dataclass(frozen=True, kw_only=True, eq=False)
class ServingWorker(ServingNode):
    """The one object that the services of a worker take. ``members`` knows the members and the leader."""

    members: Discovery

    def no_member(self) -> NotLeader:
        """Return the error for a call that only a member can answer."""
        leader, address = self.members.leader() or ("", "")
        return NotLeader(
            f"{self.local.name} is a worker and has no log",
            try_=f"ask {leader} at {address}" if leader else "ask a member of the cluster",
            leader=leader,
            address=address,
        )


@served
async def _refuse(self: Any, request: Any, context: Context) -> Any:
    """Refuse a call. gRPC also accepts a coroutine as the handler of a streaming method."""
    raise self._worker.no_member()


def _refusing(service: type) -> Any:
    """Return a base class that refuses all calls of a service, including calls that are added to the service later."""
    calls = [name for name in vars(service) if not name.startswith("_")]
    return type(f"Refusing{service.__name__}", (service,), dict.fromkeys(calls, _refuse))


class WorkerScheduler(OwnAttemptCalls, _refusing(SchedulerServicer)):  # type: ignore[misc]  # made at runtime
    """Answers calls from tasks on this worker, and sends the output of its tasks to clients.

    Refuses all other calls and names the leader.
    """

    def __init__(self, worker: ServingWorker) -> None:
        super().__init__(worker)
        self._worker = worker

    @served
    async def Logs(
        self, request: scheduler_pb2.LogsRequest, context: Context
    ) -> AsyncIterator[scheduler_pb2.LogsResponse]:
        """Yield the output of an attempt that ran here. The request must contain the attempt's number."""
        if not request.attempt:
            # The client wants the last attempt. Only members know which one that is.
            raise self._worker.no_member()
        output = self._worker.executor.logs.open(parse_id(request.task_id, "t"), request.attempt)
        async for response in answer(output, self._worker.local.name, request.attempt, request):
            yield response


class WorkerBlobs(_refusing(BlobsServicer)):  # type: ignore[misc]  # as above
    """Refuses all calls about blobs and names the leader: only members hold blobs for others."""

    def __init__(self, worker: ServingWorker) -> None:
        self._worker = worker


class WorkerAdmin(_refusing(AdminServicer)):  # type: ignore[misc]  # as above
    """Answers operators on one worker."""

    def __init__(self, worker: ServingWorker) -> None:
        self._worker = worker

    @served
    async def NodeInfo(
        self, request: admin_pb2.NodeInfoRequest, context: Context
    ) -> admin_pb2.NodeInfoResponse:
        """Return what this worker knows about itself."""
        info, members = self._worker.node_info(), self._worker.members
        info.role = info.membership = "worker"
        info.leader, info.term = members.leader_name, members.term
        if (remote := members.remote(members.leader_name)) is not None:
            info.leader_address = remote.address
        return info

    @served
    async def Members(self, request: admin_pb2.MembersRequest, context: Context) -> admin_pb2.MembersResponse:
        """Return the members that this worker knows."""
        return admin_pb2.MembersResponse(
            members=[
                admin_pb2.Member(
                    name=member.name,
                    store_id=hex_id(member.store_id),
                    address=member.address,
                    voter=member.voter,
                )
                for member in self._worker.members.members()
            ]
        )
