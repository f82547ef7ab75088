"""The services of a worker: the output of its attempts, and its identity.

A worker has no log. It refuses every other call and names the leader.
"""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import raftd
from raftd.codec.mirror import parse_id
from raftd.errors import NotLeader
from raftd.node.discovery import Discovery
from raftd.pb import admin_pb2, scheduler_pb2
from raftd.pb.admin_pb2_grpc import AdminServicer
from raftd.pb.blobs_pb2_grpc import BlobsServicer
from raftd.pb.scheduler_pb2_grpc import SchedulerServicer
from raftd.services.attempts import AttemptCalls, OwnAttempts
from raftd.services.certified import old_certificate_ends_ms
from raftd.services.logs import OpenOutput, answer
from raftd.services.status import Context, served
from raftd.transport.base import LocalNode, hex_id
from raftd.transport.faults import FaultTable


def no_member(name: str, members: Discovery) -> NotLeader:
    """Return the error of a worker for a call that only a member can answer."""
    leader, address = members.leader() or ("", "")
    return NotLeader(
        f"{name} is a worker and has no log",
        try_=f"ask {leader} at {address}" if leader else "ask a member of the cluster",
        leader=leader,
        address=address,
    )


@served
async def _refuse(self: Any, request: Any, context: Context) -> Any:
    """Refuse a call. gRPC also accepts a coroutine as the handler of a streaming method."""
    raise no_member(self._name, self._members)


def _refusing(service: type) -> Any:
    """Return a base class that refuses all calls of a service, including calls that are added to the service later."""
    calls = [name for name in vars(service) if not name.startswith("_")]
    return type(f"Refusing{service.__name__}", (service,), dict.fromkeys(calls, _refuse))


class WorkerScheduler(AttemptCalls, _refusing(SchedulerServicer)):  # type: ignore[misc]  # methods known at runtime
    """Answers calls from tasks on this worker, and sends the output of its tasks to clients.

    Refuses all other calls and names the leader.

    Args:
        name: this worker's name.
        output: opens the output that this worker has.
        members: knows the leader.
        own_attempts: see ``AttemptCalls``.
    """

    def __init__(
        self,
        name: str,
        output: OpenOutput,
        members: Discovery,
        own_attempts: OwnAttempts,
    ) -> None:
        super().__init__(own_attempts, None)
        self._name = name
        self._output = output
        self._members = members

    @served
    async def Logs(
        self, request: scheduler_pb2.LogsRequest, context: Context
    ) -> AsyncIterator[scheduler_pb2.LogsResponse]:
        """Yield the output of an attempt that ran here. The request must contain the attempt's number."""
        if not request.attempt:
            # The client wants the last attempt. Only members know which one that is.
            raise no_member(self._name, self._members)
        output = self._output(parse_id(request.task_id, "t"), request.attempt)
        async for response in answer(output, self._name, request.attempt, request):
            yield response


class WorkerBlobs(_refusing(BlobsServicer)):  # type: ignore[misc]  # as above
    """Refuses all calls about blobs and names the leader: only members hold blobs for others.

    Args:
        name: this worker's name.
        members: knows the leader.
    """

    def __init__(self, name: str, members: Discovery) -> None:
        self._name = name
        self._members = members


class WorkerAdmin(_refusing(AdminServicer)):  # type: ignore[misc]  # as above
    """Answers operators on one worker.

    Args:
        local: this worker.
        incarnation: returns its current incarnation.
        address: the address for other nodes.
        started_at_ms: when it started, in Unix milliseconds.
        members: knows the leader and the members.
        slots_ready: returns whether all slots are ready and the executor is attached.
        faults: the injected network faults.
    """

    def __init__(
        self,
        *,
        local: LocalNode,
        incarnation: Callable[[], int],
        address: str,
        started_at_ms: int,
        members: Discovery,
        slots_ready: Callable[[], bool],
        faults: FaultTable,
    ) -> None:
        self._faults = faults
        self._local = local
        self._name = local.name
        self._incarnation = incarnation
        self._address = address
        self._started_at_ms = started_at_ms
        self._members = members
        self._slots_ready = slots_ready

    @served
    async def NodeInfo(
        self, request: admin_pb2.NodeInfoRequest, context: Context
    ) -> admin_pb2.NodeInfoResponse:
        """Return what this worker knows about itself."""
        leader = self._members.leader_name
        remote = self._members.remote(leader)
        return admin_pb2.NodeInfoResponse(
            name=self._local.name,
            cluster_id=hex_id(self._local.cluster_id),
            store_id=hex_id(self._local.store_id),
            incarnation=self._incarnation(),
            address=self._address,
            pid=os.getpid(),
            version=raftd.__version__,
            role="worker",
            leader=leader,
            leader_address="" if remote is None else remote.address,
            term=self._members.term,
            fault_injection=self._faults.enabled,
            cuts=[
                admin_pb2.Cut(from_node=sender, to_node=receiver) for sender, receiver in self._faults.cuts
            ],
            started_at_ms=self._started_at_ms,
            slots_ready=self._slots_ready(),
            membership="worker",
            old_certificate_ends_ms=old_certificate_ends_ms(self._local),
            clock_ms=time.time_ns() // 1_000_000,
        )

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
                for member in self._members.members()
            ]
        )
