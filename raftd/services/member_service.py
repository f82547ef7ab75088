"""The dependencies and base class of member services, and the ``on_leader`` decorator.

A request is forwarded before its handler runs, so each handler has one code path. Without a leader, even an invalid
request therefore fails with ``no_leader``.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from google.protobuf.message import Message

from raftd.backup.create import BackupCreator
from raftd.errors import Overloaded
from raftd.leader.leadership import Leadership
from raftd.leader.membership import MembershipManager
from raftd.monitoring.measurements import LeaderStats
from raftd.monitoring.raft_events import RaftEventLog
from raftd.node.change_feed import ChangeFeed, TaskNotifier
from raftd.node.consistency_check import ConsistencyChecker
from raftd.node.member_context import MemberContext
from raftd.node.snapshots import SnapshotManager
from raftd.output.replicas import ReplicaStore
from raftd.rpc.grpc_status import Context, remaining_s
from raftd.scheduler.state.commands import Command
from raftd.scheduler.state.replies import Rejection, Reply
from raftd.services.admin.signing_keys import SigningKeys
from raftd.services.audit import audit
from raftd.services.context import ServingNode
from raftd.services.forwarding import Forwarder
from raftd.storage.directory import DataDirectory
from raftd.storage.writer_thread import StorageThread
from raftd.tasks.registry import Registry
from raftd.transport.network import Network


@dataclass(frozen=True, kw_only=True, eq=False)
class ServingMember(MemberContext, ServingNode):
    """A ``MemberContext`` plus its background tasks and the components that exist only in a real process.

    Attributes:
        storage: writes the log.
        network: sends Raft messages.
        registry: the installed task kinds.
        change_feed: recent task, job and node changes.
        awaited: notifies waiting clients when their tasks finish.
        output_replicas: replicas of other nodes' task output.
    """

    directory: DataDirectory
    storage: StorageThread
    registry: Registry
    network: Network
    forwarder: Forwarder
    leadership: Leadership
    membership: MembershipManager
    consistency: ConsistencyChecker
    snapshots: SnapshotManager
    backups: BackupCreator
    raft_events: RaftEventLog
    leader_stats: LeaderStats
    change_feed: ChangeFeed
    awaited: TaskNotifier
    output_replicas: ReplicaStore
    signing_keys: SigningKeys


class MemberService:
    """Base class for a member's RPC handlers."""

    def __init__(self, member: ServingMember) -> None:
        self._member = member

    async def _execute(self, command: Command, context: Context) -> Reply:
        """Propose a command and return its reply. A rejection is raised as an error."""
        (reply,) = await self._member.node.propose((command,), timeout=remaining_s(context))
        if isinstance(reply, Rejection):
            raise reply.to_error()
        return reply


Handler = TypeVar("Handler", bound=Callable[[Any, Any, Context], Coroutine[Any, Any, Message]])


def on_leader(
    *, idempotent: bool = False, unless: Callable[[Any], bool] = lambda _: False
) -> Callable[[Handler], Handler]:
    """Run a ``MemberService`` handler on the leader; other members forward the RPC there.

    A handler that raises ``NotLeader`` or ``NoLeader`` is rerun if this node is re-elected, so it must raise them only
    before it has any side effects. See ``Forwarder.leader_or_forward`` for the possible errors.

    The leader audits administrative RPCs, and counts those that raise ``Overloaded``.

    Args:
        idempotent: retry even if the leader may already have executed the RPC.
        unless: a predicate for requests that any member may serve locally, such as stale reads.
    """

    def decorate(handler: Handler) -> Handler:
        @functools.wraps(handler)
        async def wrapper(self: MemberService, request: Message, context: Context) -> Message:
            async def run_locally() -> Message:
                try:
                    with audit(request):
                        return await handler(self, request, context)
                except Overloaded:
                    self._member.leader_stats.shed_count += 1
                    raise

            if unless(request):
                return await run_locally()
            return await self._member.forwarder.leader_or_forward(
                request, context, run_locally, idempotent=idempotent
            )

        return cast("Handler", wrapper)

    return decorate
