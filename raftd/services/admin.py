"""The Admin service of a member: its identity and status, the membership, the leadership, nodes and settings.

A node answers questions about itself, so this works without a leader. Changes are forwarded to the leader.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from google.protobuf.message import Message
from msgspec.structs import fields

import raftd
from raftd.config import hex_id as parse_hex_id
from raftd.config import split_reachable_address
from raftd.errors import DeadlinePassed, InvalidRequest, from_code
from raftd.node.clock import ClusterClock
from raftd.node.members import ClusterWatch, Members
from raftd.pb import admin_pb2 as pb
from raftd.pb.admin_pb2_grpc import AdminServicer
from raftd.raft.ready import Status
from raftd.raft.types import Snapshot
from raftd.scheduler.commands import Command, DeclareDead, ForgetNode, SetEligibility, SetLabels, SetSettings
from raftd.scheduler.model import MAX_DURATION_MS, Eligibility, Settings
from raftd.scheduler.replies import NodeSet, Refused, Reply
from raftd.scheduler.settings import LIMITS
from raftd.scheduler.state import State
from raftd.services.certified import old_certificate_ends_ms, required_keys
from raftd.services.forwarding import Forwarder
from raftd.services.proved_caller import known_caller
from raftd.services.status import Context, remaining_s, served
from raftd.transport.base import LocalNode, hex_id
from raftd.transport.faults import FaultTable

if TYPE_CHECKING:  # the first imports this module, and the last is slow to import
    from raftd.services.invitations import Invitations
    from raftd.services.raft_view import RaftView
    from raftd.services.signing_keys import SigningKeys


class NodeFacts(Protocol):
    """What ``NodeInfo`` shows of the running node (``raftd.node.facts.Facts``)."""

    def status(self) -> Status:
        """Return the status of the Raft core."""

    def figures(self) -> Mapping[str, Any]:
        """Return a part of ``NodeInfoResponse`` (protos/admin.proto), as a dict from field names to values."""

    @property
    def removed_stores(self) -> Iterable[int]:
        """The stores that were removed and can never come back."""


class MembershipControl(Protocol):
    """Changes of the membership and of the leadership (``raftd.node.membership.Membership``)."""

    async def add(
        self,
        name: str,
        store_id: int,
        address: str,
        *,
        learner: bool,
        replaces: str,
        timeout: float,
        by: str,
    ) -> int:
        """See ``Membership.add``."""

    async def promote(self, name: str, *, timeout: float, by: str) -> int:
        """See ``Membership.promote``."""

    async def remove(self, name: str, *, force: bool, timeout: float, by: str) -> int:
        """See ``Membership.remove``."""

    async def transfer(self, target: str, *, timeout: float) -> tuple[str, int]:
        """Transfer the leadership. Return the new leader and its term."""


class BackupMaker(Protocol):
    """Makes backups of the cluster (``raftd.node.backup.Backups``)."""

    def make(self, *, allow_missing: bool, without_results: bool) -> AsyncGenerator[bytes, None]:
        """Yield a backup."""


class Snapshotting(Protocol):
    """Takes snapshots (``raftd.node.snapshots.Snapshots``)."""

    async def take_snapshot(self) -> Snapshot:
        """Take a snapshot of the applied state."""


SERVICE = "/raftd.v1.Admin/"

HEARTBEAT_S = 5.0
"""While a node prepares the next piece of a backup, it sends an empty one this often. Before it sends a large result,
it may have to fetch and verify gigabytes, and the client would give up."""

Request = TypeVar("Request", bound=Message)
Response = TypeVar("Response", bound=Message)


class AdminService(AdminServicer):
    """Serves operators on one member.

    Args:
        local: this node.
        incarnation: returns the latest incarnation (start number) of this node.
        address: the address for other nodes.
        started_at_ms: when the process started, in Unix milliseconds.
        members: the members and their addresses.
        cluster_watch: announces changes of the members and of the leader.
        facts: the values in ``NodeInfo`` that change while the node runs.
        faults: the injected network faults.
        control: changes the membership and the leadership, on the leader.
        snapshots: takes snapshots.
        backups: makes backups of the cluster.
        operations: changes nodes and settings, on the leader.
        invitations: the tokens of persons and workers.
        forwarder: forwards calls to the leader.
        raft: the latest Raft events, and the end of the log.
        signing_keys: the keys that sign certificates; None if the cluster is not encrypted.
    """

    def __init__(
        self,
        *,
        local: LocalNode,
        incarnation: Callable[[], int],
        address: str,
        started_at_ms: int,
        members: Members,
        cluster_watch: ClusterWatch,
        facts: NodeFacts,
        faults: FaultTable,
        control: MembershipControl,
        snapshots: Snapshotting,
        backups: BackupMaker,
        operations: Operations,
        invitations: Invitations,
        forwarder: Forwarder,
        raft: RaftView,
        signing_keys: SigningKeys | None = None,
    ) -> None:
        self._faults = faults
        self._signing_keys = signing_keys
        self._local = local
        self._incarnation = incarnation
        self._address = address
        self._started_at_ms = started_at_ms
        self._members = members
        self._cluster_watch = cluster_watch
        self._facts = facts
        self._control = control
        self._snapshots = snapshots
        self._backups = backups
        self._operations = operations
        self._invitations = invitations
        self._forwarder = forwarder
        self._raft = raft

    @served
    async def NodeInfo(self, request: pb.NodeInfoRequest, context: Context) -> pb.NodeInfoResponse:
        """Return what this node knows about itself."""
        status = self._facts.status()
        leader = self._members.by_store_id(status.leader)
        return pb.NodeInfoResponse(
            name=self._local.name,
            cluster_id=hex_id(self._local.cluster_id),
            store_id=hex_id(self._local.store_id),
            incarnation=self._incarnation(),
            address=self._address,
            pid=os.getpid(),
            version=raftd.__version__,
            role=str(status.role),
            leader="" if leader is None else leader.name,
            leader_address="" if leader is None else leader.address,
            term=status.term,
            voted_for=self._name(status.vote),
            commit_index=status.commit,
            last_applied=status.applied,
            first_index=status.first_index,
            last_index=status.last_index,
            peers=self._peers(status),
            fault_injection=self._faults.enabled,
            cuts=[pb.Cut(from_node=sender, to_node=receiver) for sender, receiver in self._faults.cuts],
            started_at_ms=self._started_at_ms,
            snapshot_index=status.snapshot_index,
            transfer_target=self._name(status.transfer_target),
            old_certificate_ends_ms=old_certificate_ends_ms(self._local),
            clock_ms=time.time_ns() // 1_000_000,
            **self._facts.figures(),
        )

    def _peers(self, status: Status) -> list[pb.PeerProgress]:
        return [
            pb.PeerProgress(
                name=self._name(row.node),
                match_index=row.match_index,
                next_index=row.next_index,
                progress=row.state,
                in_flight=row.inflight_messages,
                recently_active=row.recent_active,
                learner=row.is_learner,
                pending_snapshot=row.pending_snapshot,
            )
            for row in status.progress
            if row.node != status.id
        ]

    def _name(self, store_id: int) -> str:
        """Return the name of a member, or the id of a store that is not a member."""
        return self._members.name(store_id) or (hex_id(store_id) if store_id else "")

    @served
    async def Members(self, request: pb.MembersRequest, context: Context) -> pb.MembersResponse:
        """Return the members in the applied state."""
        return self._members_now()

    def _members_now(self) -> pb.MembersResponse:
        return pb.MembersResponse(
            members=[
                pb.Member(
                    name=member.name,
                    store_id=hex_id(member.store_id),
                    address=member.address,
                    voter=member.voter,
                    leaving=member.leaving,
                    promote=member.promote,
                    replaces=self._name(member.replaces),
                )
                for member in self._members.all()
            ],
            joint=bool(self._facts.status().configuration.outgoing),
            removed_stores=map(hex_id, sorted(self._facts.removed_stores)),
        )

    @served
    async def WatchMembers(
        self, request: pb.WatchMembersRequest, context: Context
    ) -> AsyncIterator[pb.WatchMembersResponse]:
        """Yield the leader and the members, now and after every change; see admin.proto."""
        told = None
        while True:
            notice = self._cluster_watch.now()
            if notice == told:
                await self._cluster_watch.changed()
                continue
            told = notice
            yield pb.WatchMembersResponse(
                node=self._local.name,
                leader="" if notice.leader is None else notice.leader.name,
                leader_address="" if notice.leader is None else notice.leader.address,
                term=notice.term,
                members=self._members_now(),
            )

    @served
    async def WatchRaft(
        self, request: pb.WatchRaftRequest, context: Context
    ) -> AsyncIterator[pb.WatchRaftResponse]:
        """Yield the latest Raft events of this node; see admin.proto."""
        async for response in self._raft.watch(request):
            yield response

    @served
    async def ReadLog(self, request: pb.ReadLogRequest, context: Context) -> pb.ReadLogResponse:
        """Return the last entries of this node's log; see admin.proto."""
        return self._raft.read_log(request)

    @served
    async def AddMember(self, request: pb.AddMemberRequest, context: Context) -> pb.AddMemberResponse:
        """Add a store as a learner; see admin.proto."""
        store_id = parse_hex_id("store id", request.store_id)
        split_reachable_address(f"the address of {request.name}", request.address)

        async def local() -> pb.AddMemberResponse:
            index = await self._control.add(
                request.name,
                store_id,
                request.address,
                learner=request.learner,
                replaces=request.replaces,
                timeout=remaining_s(context),
                by=self._caller(context),
            )
            return pb.AddMemberResponse(index=index)

        return await self._on_leader("AddMember", request, context, local)

    @served
    async def PromoteMember(
        self, request: pb.PromoteMemberRequest, context: Context
    ) -> pb.PromoteMemberResponse:
        """Make a learner a voter as soon as it has caught up; see admin.proto."""

        async def local() -> pb.PromoteMemberResponse:
            index = await self._control.promote(
                request.name, timeout=remaining_s(context), by=self._caller(context)
            )
            return pb.PromoteMemberResponse(index=index)

        return await self._on_leader("PromoteMember", request, context, local)

    @served
    async def RemoveMember(
        self, request: pb.RemoveMemberRequest, context: Context
    ) -> pb.RemoveMemberResponse:
        """Remove a member permanently; see admin.proto."""

        async def local() -> pb.RemoveMemberResponse:
            index = await self._control.remove(
                request.name, force=request.force, timeout=remaining_s(context), by=self._caller(context)
            )
            return pb.RemoveMemberResponse(index=index)

        return await self._on_leader("RemoveMember", request, context, local)

    @served
    async def TransferLeadership(
        self, request: pb.TransferLeadershipRequest, context: Context
    ) -> pb.TransferLeadershipResponse:
        """Transfer the leadership; see admin.proto."""

        async def local() -> pb.TransferLeadershipResponse:
            leader, term = await self._control.transfer(request.target, timeout=remaining_s(context))
            return pb.TransferLeadershipResponse(leader=leader, term=term)

        return await self._on_leader("TransferLeadership", request, context, local)

    @served
    async def SetEligibility(
        self, request: pb.SetEligibilityRequest, context: Context
    ) -> pb.SetEligibilityResponse:
        """Set whether a node accepts new attempts; see admin.proto."""
        return await self._operate(
            "SetEligibility", request, context, self._by(self._operations.set_eligibility, context)
        )

    @served
    async def SetLabels(self, request: pb.SetLabelsRequest, context: Context) -> pb.SetLabelsResponse:
        """Set and remove labels of a node; see admin.proto."""
        return await self._operate(
            "SetLabels", request, context, self._by(self._operations.set_labels, context)
        )

    @served
    async def DeclareDead(self, request: pb.DeclareDeadRequest, context: Context) -> pb.DeclareDeadResponse:
        """Start the tasks of an unreachable node elsewhere at once; see admin.proto."""
        return await self._operate(
            "DeclareDead", request, context, self._by(self._operations.declare_dead, context)
        )

    @served
    async def ForgetNode(self, request: pb.ForgetNodeRequest, context: Context) -> pb.ForgetNodeResponse:
        """Delete the record of a worker that will not come back; see admin.proto."""
        return await self._operate(
            "ForgetNode", request, context, self._by(self._operations.forget_node, context)
        )

    @served
    async def SetSettings(self, request: pb.SetSettingsRequest, context: Context) -> pb.SetSettingsResponse:
        """Change replicated settings; see admin.proto."""
        return await self._operate("SetSettings", request, context, self._operations.set_settings)

    @served
    async def GetSettings(self, request: pb.GetSettingsRequest, context: Context) -> pb.GetSettingsResponse:
        """Return the replicated settings with their defaults and limits."""
        return await self._forwarder.read_here(context, self._operations.settings)

    @served
    async def Invite(self, request: pb.InviteRequest, context: Context) -> pb.InviteResponse:
        """Make a token for a person or for workers; see admin.proto."""
        return await self._operate("Invite", request, context, self._invitations.invite)

    @served
    async def Uninvite(self, request: pb.UninviteRequest, context: Context) -> pb.UninviteResponse:
        """Withdraw such a token; see admin.proto."""
        return await self._operate("Uninvite", request, context, self._invitations.uninvite)

    @served
    async def GetInvitations(
        self, request: pb.GetInvitationsRequest, context: Context
    ) -> pb.GetInvitationsResponse:
        """Return the invitations that are valid now."""
        return await self._invitations.all(context)

    @served
    async def RenewKey(self, request: pb.RenewKeyRequest, context: Context) -> pb.RenewKeyResponse:
        """Replace the key that signs certificates; see admin.proto."""

        async def local() -> pb.RenewKeyResponse:
            return await required_keys(self._signing_keys).replace()

        return await self._on_leader("RenewKey", request, context, local)

    @served
    async def Join(self, request: pb.JoinRequest, context: Context) -> pb.JoinResponse:
        """Let a new worker join; see admin.proto."""
        return self._invitations.join(request)

    @served
    async def TakeSnapshot(
        self, request: pb.TakeSnapshotRequest, context: Context
    ) -> pb.TakeSnapshotResponse:
        """Take a snapshot on this node and compact its log; see admin.proto."""
        try:
            async with asyncio.timeout(remaining_s(context)):
                snapshot = await self._snapshots.take_snapshot()
        except TimeoutError:
            raise DeadlinePassed("the snapshot is still being written", try_="raftctl raft status") from None
        return pb.TakeSnapshotResponse(
            index=snapshot.index,
            term=snapshot.term,
            size_bytes=snapshot.size_bytes,
            first_index=self._facts.status().first_index,
        )

    @served
    async def Backup(self, request: pb.BackupRequest, context: Context) -> AsyncIterator[pb.BackupResponse]:
        """Send a backup of the cluster; see admin.proto."""
        made = self._backups.make(
            allow_missing=request.allow_missing, without_results=request.without_results
        )
        async with (
            aclosing(made) as pieces,
            aclosing(_with_heartbeats(pieces)) as sent,
        ):
            async for data in sent:
                yield pb.BackupResponse(data=data)

    def _by(
        self, act: Callable[[Request, float, str], Awaitable[Response]], context: Context
    ) -> Callable[[Request, float], Awaitable[Response]]:
        return lambda request, timeout: act(request, timeout, self._caller(context))

    def _caller(self, context: Context) -> str:
        return self._operations.known_caller()

    async def _operate(
        self,
        method: str,
        request: Request,
        context: Context,
        act: Callable[[Request, float], Awaitable[Response]],
    ) -> Response:
        return await self._on_leader(method, request, context, lambda: act(request, remaining_s(context)))

    async def _on_leader(
        self,
        method: str,
        request: Message,
        context: Context,
        local: Callable[[], Awaitable[Response]],
    ) -> Response:
        return await self._forwarder.leader_or_forward(
            SERVICE + method,
            request,
            context,
            local,
            unknown_try="before you repeat the command, check the members and the leader: raftctl raft status",
        )


async def _with_heartbeats(pieces: AsyncGenerator[bytes, None]) -> AsyncGenerator[bytes, None]:
    """Yield the pieces, and an empty one after each ``HEARTBEAT_S`` without any."""
    while True:
        following = asyncio.ensure_future(anext(pieces, None))
        try:
            while not following.done():
                await asyncio.wait((following,), timeout=HEARTBEAT_S)
                if not following.done():
                    yield b""
        finally:
            if not following.done():
                # The client is gone. The caller can close ``pieces`` only when no task waits for them.
                following.cancel()
                await asyncio.wait((following,))
        piece = following.result()
        if piece is None:
            return
        yield piece


_ELIGIBILITY = {
    "ready": Eligibility.READY,
    "cordoned": Eligibility.CORDONED,
    "draining": Eligibility.DRAINING,
}


T = TypeVar("T")


class Consensus(Protocol):
    """Proposes commands and confirms reads (``raftd.node.node.Node``)."""

    async def propose(self, commands: Sequence[Command], *, timeout: float) -> tuple[Reply, ...]:
        """See ``raftd.node.node.Node.propose``."""

    async def read(self, read: Callable[[], T], *, timeout: float) -> T:
        """See ``raftd.node.node.Node.read``."""


class Operations:
    """Changes nodes and settings for an operator; runs on the leader.

    Args:
        node: proposes the commands.
        state: returns the applied state.
        cluster_clock: the cluster's time, for the deadline of a drain.
    """

    def __init__(self, node: Consensus, state: Callable[[], State], cluster_clock: ClusterClock) -> None:
        self._node = node
        self._state = state
        self._cluster_clock = cluster_clock

    def known_caller(self) -> str:
        """Return who makes a change, if all nodes can store it; see ``known_caller``."""
        return known_caller(self._state())

    async def set_eligibility(
        self, request: pb.SetEligibilityRequest, timeout: float, by: str
    ) -> pb.SetEligibilityResponse:
        """Cordon a node, drain it, or make it ready again."""
        eligibility = _ELIGIBILITY.get(request.eligibility)
        if eligibility is None:
            raise InvalidRequest(
                f"{request.eligibility!r} is not an eligibility", try_=f"one of {', '.join(_ELIGIBILITY)}"
            )
        if request.deadline_ms > MAX_DURATION_MS:
            raise InvalidRequest("the deadline is more than ten years away", try_="0 waits forever")
        deadline_ms = self._cluster_clock.now_ms() + request.deadline_ms if request.deadline_ms else 0
        reply = await self._do(SetEligibility(request.node, eligibility, deadline_ms, by), timeout)
        running = reply.running if isinstance(reply, NodeSet) else 0
        return pb.SetEligibilityResponse(index=self._index, running=running)

    async def set_labels(self, request: pb.SetLabelsRequest, timeout: float, by: str) -> pb.SetLabelsResponse:
        """Set and remove labels. Return all labels of the node."""
        labels = tuple(sorted(request.set.items()))
        await self._do(SetLabels(request.node, labels, tuple(sorted(request.remove)), by), timeout)
        # The node's record may have been deleted in the meantime.
        node = self._state().nodes.get(request.node)
        return pb.SetLabelsResponse(index=self._index, labels={} if node is None else dict(node.all_labels))

    async def declare_dead(
        self, request: pb.DeclareDeadRequest, timeout: float, by: str
    ) -> pb.DeclareDeadResponse:
        """End all attempts of an unreachable node."""
        await self._do(DeclareDead(request.node, by), timeout)
        return pb.DeclareDeadResponse(index=self._index)

    async def forget_node(
        self, request: pb.ForgetNodeRequest, timeout: float, by: str
    ) -> pb.ForgetNodeResponse:
        """Delete the record of a worker that will not come back."""
        await self._do(ForgetNode(request.node, by), timeout)
        return pb.ForgetNodeResponse(index=self._index)

    async def set_settings(self, request: pb.SetSettingsRequest, timeout: float) -> pb.SetSettingsResponse:
        """Change all named settings, or none of them if one is refused."""
        if not request.changes:
            raise InvalidRequest(
                "the request contains no settings", try_=f"the settings are: {', '.join(LIMITS)}"
            )
        await self._do(SetSettings(tuple(sorted(request.changes.items()))), timeout)
        return pb.SetSettingsResponse(index=self._index, settings=_settings(self._state().settings))

    async def settings(self, timeout: float) -> pb.GetSettingsResponse:
        """Return the current settings (linearizable)."""
        return await self._node.read(
            lambda: pb.GetSettingsResponse(settings=_settings(self._state().settings)), timeout=timeout
        )

    @property
    def _index(self) -> int:
        """The index of the applied state. This state includes the change that the current call has made."""
        return self._state().applied_index

    async def _do(self, command: Command, timeout: float) -> Reply:
        return await execute(self._node, command, timeout)


async def execute(node: Consensus, command: Command, timeout: float) -> Reply:
    """Propose a command, and return its reply. If the command is refused, raise the reason."""
    (reply,) = await node.propose((command,), timeout=timeout)
    if isinstance(reply, Refused):
        raise from_code(reply.code, reply.message, reply.try_)
    return reply


def _settings(settings: Settings) -> list[pb.Setting]:
    defaults = Settings()
    return [
        pb.Setting(
            name=field.name,
            value=getattr(settings, field.name),
            default_value=getattr(defaults, field.name),
            least=LIMITS[field.name].least,
            most=LIMITS[field.name].most,
        )
        for field in fields(Settings)
    ]
