"""The one object that the services of a member take, and the decorator for handlers that run on the leader."""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from google.protobuf.message import Message

from raftd.backup.create import BackupCreator
from raftd.errors import from_code
from raftd.leader.leadership import Leadership
from raftd.leader.membership import MembershipManager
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
from raftd.services.context import ServingNode
from raftd.services.forwarding import Forwarder
from raftd.storage.directory import DataDirectory
from raftd.storage.writer_thread import StorageThread
from raftd.tasks.registry import Registry
from raftd.transport.network import Network


@dataclass(frozen=True, kw_only=True, eq=False)
class ServingMember(MemberContext, ServingNode):
    """A ``MemberContext`` with its duties, and with the parts that only a real process has.

    Attributes:
        storage: writes the log.
        network: sends the messages of Raft.
        registry: the task kinds of this installation.
        change_feed: the latest changes of tasks, jobs and nodes.
        awaited: reports the ends of the tasks that clients wait for.
        output_replicas: the output of other nodes' attempts that this node stores.
        signing_keys: the keys that sign certificates.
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
    change_feed: ChangeFeed
    awaited: TaskNotifier
    output_replicas: ReplicaStore
    signing_keys: SigningKeys


class MemberService:
    """The base class of everything that answers calls on a member."""

    def __init__(self, member: ServingMember) -> None:
        self._member = member

    async def _execute(self, command: Command, context: Context) -> Reply:
        """Propose a command, and return its reply. If the command is refused, raise the reason."""
        (reply,) = await self._member.node.propose((command,), timeout=remaining_s(context))
        if isinstance(reply, Rejection):
            raise from_code(reply.code, reply.message, reply.try_)
        return reply


Handler = TypeVar("Handler", bound=Callable[[Any, Any, Context], Coroutine[Any, Any, Message]])


def on_leader(
    *, idempotent: bool = False, unless: Callable[[Any], bool] = lambda _: False
) -> Callable[[Handler], Handler]:
    """Run a handler of a ``MemberService`` only on the leader. Any other member forwards the call to the leader.

    The handler runs again if it raises ``NotLeader`` or ``NoLeader`` and this node is then elected again. So it may
    raise these errors only while it has changed nothing. ``Forwarder.leader_or_forward`` lists the errors of the call.

    Args:
        repeatable: whether the call may be sent again although the leader may have executed it.
        unless: returns whether any member may answer this request itself, for example a stale read.
    """

    def decorate(handler: Handler) -> Handler:
        @functools.wraps(handler)
        async def wrapper(self: MemberService, request: Message, context: Context) -> Message:
            local = functools.partial(handler, self, request, context)
            if unless(request):
                return await local()
            return await self._member.forwarder.leader_or_forward(
                request, context, local, idempotent=idempotent
            )

        return cast("Handler", wrapper)

    return decorate
