"""Decides which calls are accepted: every call needs a token, and other nodes must belong to the cluster.

The token of the cluster allows every call, and so does that of an invited person. The token of an invitation for
workers allows only ``Join``. While an attempt runs, its own token allows what users do, for example to submit tasks,
but not what operators do (docs/decisions/execution.md).

Interceptors check the metadata of a call before its handler runs. A call with the header ``raftd-from`` comes from
another node: its identity is checked, and it fails if a test has cut the network between the two nodes. Calls of
clients do not have this header.

Only what is certainly wrong is refused, for example a message from another cluster. A sender that this node does not
know as a member is accepted. This node's log may be old, and the sender may have become a member since. The cluster may
need both this node and the sender for a majority (the paper, §6).
"""

from __future__ import annotations

import asyncio
import hmac
import inspect
import logging
import re
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Never, Protocol, TypeAlias
from urllib.parse import unquote

import grpc

from raftd.errors import (
    DeadlinePassed,
    OldCopy,
    Overloaded,
    PayloadTooLarge,
    PeerUnreachable,
    RaftdError,
    Refused,
    StoreRemoved,
    Unauthenticated,
    WrongIdentity,
)
from raftd.join_file import WORKER
from raftd.raft.types import NO_NODE, NodeId
from raftd.scheduler.model import FencingToken
from raftd.services.status import Context, abort_with, own_call
from raftd.transport.base import USER_KEY, CallerIdentity, LocalNode, caller_identity, hex_id
from raftd.transport.caller import PEER_REFUSED_KEY
from raftd.transport.faults import FaultTable

if TYPE_CHECKING:  # Workers do not need these modules, and importing them takes time.
    from raftd.node.node import Node
    from raftd.scheduler.state import State
    from raftd.services.forwarding import Forwarder

PeerHandler: TypeAlias = "grpc.RpcMethodHandler[Any, Any] | None"
Continuation: TypeAlias = "Callable[[grpc.HandlerCallDetails], Awaitable[PeerHandler]]"

OPEN_SERVICES = ("/grpc.health.v1.", "/grpc.reflection.")
"""Services that need no token. They reveal only whether this node works, and which methods exist."""

CHECKS_AT_ONCE = 4
"""How many short calls without a token are handled at the same time. Further ones wait."""
WATCHES_AT_ONCE = 100
"""How many streams without a token can be open, for example health watches. Each costs time when the leader changes."""
OPEN_REQUEST_BYTES = 4096
"""The largest request without a token. Those of the open services contain only the name of a service."""
REQUEST_TIMEOUT_S = 2.0
"""How long the request of a call without a token may take to arrive."""

RAFT_STREAM = "/raftd.v1.Consensus/Stream"
"""Opens a connection for Raft's messages. A simulated network failure does not end it: messages are dropped instead."""

ATTACH = "/raftd.v1.Scheduler/Attach"

USER_SERVICES = ("/raftd.v1.Scheduler/", "/raftd.v1.Blobs/")
"""The services that a running task may call with its own token, except for ``NODE_CALLS``."""

NODE_CALLS = frozenset(
    {
        ATTACH,
        "/raftd.v1.Scheduler/StoreLogs",
        "/raftd.v1.Blobs/Record",
        "/raftd.v1.Blobs/PutSmall",
        "/raftd.v1.Blobs/GetSmall",
    }
)

READ_CALLS = frozenset(
    f"/raftd.v1.Admin/{name}" for name in ("Members", "NodeInfo", "ReadLog", "WatchMembers", "WatchRaft")
)
"""Calls outside of ``USER_SERVICES`` that a running task may make with its own token. The SDK and the commands
that show the cluster make these calls."""


MAX_CALLER_CHARS = 64
"""The longest name of a user that the log contains."""


@dataclass(frozen=True, slots=True)
class AttemptId:
    """The attempt that a token belongs to."""

    task_id: int
    token: FencingToken


class SignedTokens:
    """Makes tokens that contain a name, and a code that only owners of a key can compute.

    So every node can check who made a token, without storing it.

    Args:
        key: the key.
        cluster_id: the id of the cluster in which the tokens are valid.
    """

    def __init__(self, key: str, cluster_id: int) -> None:
        self._key = key.encode()
        self._cluster = hex_id(cluster_id)

    def _sign(self, name: str) -> str:
        return f"{name}-{hmac.digest(self._key, f'{self._cluster} {name}'.encode(), 'sha256').hex()}"


JOIN = "/raftd.v1.Admin/Join"
"""The only call that the token of an invitation for workers allows."""


@dataclass(frozen=True, slots=True)
class InvitationId:
    """The invitation that a token belongs to."""

    role: str
    name: str


class InvitationTokens(SignedTokens):
    """Makes and reads the tokens of invitations. ``Invitations`` knows whether they are still valid.

    Args:
        local: this node. Without the cluster's token, it accepts no invitation.
    """

    def __init__(self, local: LocalNode) -> None:
        super().__init__(local.token, local.cluster_id)
        self._has_key = bool(local.token) or local.encryption is None

    _PATTERN = re.compile(rb"(invited-([a-z]+)-([A-Za-z0-9._-]+)-[0-9a-f]{32})-[0-9a-f]{64}")

    def make(self, role: str, name: str) -> str:
        """Return a new token."""
        return self._sign(f"invited-{role}-{name}-{secrets.token_hex(16)}")

    def read(self, text: bytes) -> InvitationId | None:
        """Return the invitation that a token belongs to, or None if this is not a token that a node has made."""
        found = self._PATTERN.fullmatch(text)
        if found is None or not self._has_key:
            return None
        if not hmac.compare_digest(self._sign(found[1].decode()).encode(), text):
            return None
        return InvitationId(found[2].decode(), found[3].decode())


def attempt_key(token: str) -> str:
    """Return the key for the tokens of attempts, from the cluster's token.

    Workers of encrypted clusters get only this key. So they can give their attempts tokens, but cannot make the calls
    of an operator.
    """
    return hmac.digest(token.encode(), b"attempts", "sha256").hex()


class AttemptTokens(SignedTokens):
    """Makes and reads the tokens of attempts, which contain the identity of the attempt.

    Args:
        local: this node, which has the cluster's token or the key for these tokens.
    """

    def __init__(self, local: LocalNode) -> None:
        super().__init__(local.attempt_key or attempt_key(local.token), local.cluster_id)

    _PATTERN = re.compile(rb"attempt-t([0-9]{1,20})-([0-9]{1,20})\.([0-9]{1,20})-[0-9a-f]{64}")

    def make(self, task_id: int, token: FencingToken) -> str:
        """Return the token of an attempt."""
        return self._sign(f"attempt-t{task_id}-{token}")

    def read(self, text: bytes) -> AttemptId | None:
        """Return the attempt that a token belongs to, or None if this is not a valid token of an attempt."""
        found = self._PATTERN.fullmatch(text)
        if found is None:
            return None
        task_id, epoch, counter = map(int, found.groups())
        attempt = AttemptId(task_id, FencingToken(epoch, counter))
        is_valid = hmac.compare_digest(self.make(task_id, attempt.token).encode(), text)
        return attempt if is_valid else None

    def caller(self, context: Context) -> AttemptId | None:
        """Return the attempt that makes a call, or None if the caller has another token."""
        return self.read(_bearer(context.invocation_metadata() or ()))


def caller_name(local: LocalNode, context: Context) -> str:
    """Return who makes a call, for the events of the cluster: a person, a task such as ``t17``, or a user.

    The name of the user is in the metadata of the call (``USER_KEY``). It counts only if the call has the token of the
    cluster. So it also counts in calls that other nodes have forwarded: they have already replaced it if necessary.
    """
    metadata = context.invocation_metadata() or ()
    given = _bearer(metadata)
    invitation = InvitationTokens(local).read(given)
    if invitation is not None:
        return invitation.name
    attempt = AttemptTokens(local).read(given)
    if attempt is not None:
        return f"t{attempt.task_id}"
    return unquote(str(dict(metadata).get(USER_KEY, "")))[:MAX_CALLER_CHARS]


def known_caller(state: State, name: str) -> str:
    """Return who makes a change, for its command; empty until all nodes know this field, which format 4 has added."""
    return name if state.format >= 4 else ""


AttemptCheck: TypeAlias = Callable[[AttemptId], Awaitable[bool]]
"""Returns whether an attempt is running. Raises ``RaftdError`` if this node cannot know it."""


InvitationCheck: TypeAlias = Callable[[str], Awaitable[bool]]
"""Returns whether the token of an invitation is valid: it has not ended and was not withdrawn. Raises ``RaftdError`` if
this node cannot know it."""


async def accept_no_invitation(_: str) -> bool:
    """See ``InvitationCheck``. This is for servers that answer no persons."""
    return False


class CurrentAttempts:
    """Knows which attempts are running, from the state that this node has applied.

    Args:
        node: confirms reads.
        state: returns the applied state.
        forwarder: knows the leader.
        runs_here: returns whether this node itself runs the attempt with this token.
    """

    def __init__(
        self,
        node: Node,
        state: Callable[[], State],
        forwarder: Forwarder,
        runs_here: Callable[[FencingToken], bool],
    ) -> None:
        self._node = node
        self._state = state
        self._forwarder = forwarder
        self._runs_here = runs_here

    async def is_running(self, attempt: AttemptId) -> bool:
        """See ``AttemptCheck``."""
        if self._runs_here(attempt.token) or self._is_current(attempt):
            return True
        state = self._state()
        if attempt.token <= FencingToken(state.epoch, state.token_counter):
            # This node has already applied the start of the attempt, but the attempt is not current. So it has ended.
            return False
        # This node may not have applied the start of the attempt yet. Wait until its state is up to date.
        return await self._forwarder.read_here(
            own_call(),
            lambda timeout_s: self._node.read(lambda: self._is_current(attempt), timeout=timeout_s),
        )

    def _is_current(self, attempt: AttemptId) -> bool:
        task = self._state().tasks.get(attempt.task_id)
        current = None if task is None else task.current
        return current is not None and current.token == attempt.token


class TokenInterceptor(grpc.aio.ServerInterceptor):
    """Refuses calls without a valid token: that of the cluster, of an invitation, or of a running attempt.

    Calls contain the token as ``authorization: Bearer ...``. If the cluster has no token, they need none. A worker of
    an encrypted cluster does not have the cluster's token. It accepts only tokens of the attempts that it runs.

    Args:
        local: this node, which has the cluster's token.
        is_running: returns whether an attempt is running.
        is_invited: returns whether the token of an invitation is valid.
    """

    def __init__(
        self, local: LocalNode, is_running: AttemptCheck, is_invited: InvitationCheck = accept_no_invitation
    ) -> None:
        self._expected = local.token.encode()
        self._needs_token = bool(local.token) or local.encryption is not None
        self._open_calls = OpenCalls()
        self._attempts = AttemptTokens(local)
        self._is_running = is_running
        self._invitations = InvitationTokens(local)
        self._is_invited = is_invited

    async def intercept_service(
        self, continuation: Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> PeerHandler:
        """See ``grpc.aio.ServerInterceptor``."""
        handler = await continuation(handler_call_details)
        method = handler_call_details.method
        given = _bearer(handler_call_details.invocation_metadata)
        # Compare in constant time, so that the duration does not reveal how much of a wrong token is right.
        if handler is None or (self._expected and hmac.compare_digest(given, self._expected)):
            return handler
        if method.startswith(OPEN_SERVICES):
            return self._open_calls.limited(handler)
        try:
            attempt = self._attempts.read(given)
            if attempt is not None:
                await self._check_attempt(attempt, method)
            elif (invitation := self._invitations.read(given)) is not None:
                await self._check_invitation(invitation, given.decode(), method)
            elif self._needs_token:
                raise Unauthenticated(
                    f"the call has {'a wrong token' if given else 'no token'}",
                    try_="RAFTCTL_TOKEN=$(cat FILE), with the --token-file of the cluster's nodes",
                )
        except RaftdError as error:
            return refusing(error)
        return handler

    async def _check_invitation(self, invitation: InvitationId, token: str, method: str) -> None:
        """Refuse a call that the owner of an invitation may not make.

        Raises:
            Refused: the invitation is for workers and this is another call than ``Join``, or the other way round.
            Unauthenticated: the invitation has ended or was withdrawn.
            RaftdError: this node cannot know whether the invitation is valid.
        """
        if (invitation.role == WORKER) != (method == JOIN):
            allows = "new workers" if invitation.role == WORKER else "persons, not for workers"
            raise Refused(
                f"the invitation {invitation.name} is only for {allows}",
                try_="for another one: raftctl cluster invite NAME --role ROLE",
            )
        if not await self._is_invited(token):
            raise Unauthenticated(
                f"the invitation {invitation.name} has ended or was withdrawn",
                try_="ask an operator for a new one: raftctl cluster invite NAME --role ROLE",
            )

    async def _check_attempt(self, attempt: AttemptId, method: str) -> None:
        """Refuse a call that an attempt may not make.

        Raises:
            Refused: only operators and nodes may make this call.
            Unauthenticated: the attempt has ended.
            RaftdError: this node cannot know whether the attempt is running.
        """
        is_user_call = method.startswith(USER_SERVICES) and method not in NODE_CALLS
        if not is_user_call and method not in READ_CALLS:
            raise Refused(
                f"a task may not call {method.rpartition('/')[2]}: its token allows only the calls of a user",
                try_="run this command outside of the task, or give the task the cluster's token",
            )
        if not await self._is_running(attempt):
            raise Unauthenticated(
                f"the token belongs to an attempt of t{attempt.task_id} that has ended",
                try_="use the token of the cluster",
            )


class PeerInterceptor(grpc.aio.ServerInterceptor):
    """Refuses calls of nodes that are not in the cluster, and of nodes that a test has disconnected from this one.

    Args:
        local: this node.
        faults: the injected network faults.
        stores: the members and the removed stores.
    """

    def __init__(self, local: LocalNode, faults: FaultTable, stores: Stores) -> None:
        self._local = local
        self._faults = faults
        self._identity = Identity(local, stores)

    async def intercept_service(
        self, continuation: Continuation, handler_call_details: grpc.HandlerCallDetails
    ) -> PeerHandler:
        """See ``grpc.aio.ServerInterceptor``."""
        handler = await continuation(handler_call_details)
        sender = caller_identity(handler_call_details.invocation_metadata)
        if handler is None or not sender.name:
            return handler
        try:
            self._identity.check(sender, means_store=False)
        except (WrongIdentity, StoreRemoved) as error:
            # The calling node is refused, whatever it requests. Mark the error with this key: if the node has forwarded
            # a client's request, the client can then send the request to another node.
            return refusing(error, (PEER_REFUSED_KEY, "1"))
        if handler_call_details.method == RAFT_STREAM:
            return handler
        if self._faults.drops_from(sender.name):
            return refusing(self._cut(sender.name))
        if handler_call_details.method == ATTACH:
            return handler  # the messages on its connection have a ``StreamGuard``
        return self._guarded(handler, sender.name)

    def _cut(self, peer: str) -> PeerUnreachable:
        return PeerUnreachable(f"{self._local.name} cannot reach {peer}: the network between them is cut")

    def _guarded(self, handler: grpc.RpcMethodHandler[Any, Any], peer: str) -> PeerHandler:
        """Return a handler that fails in a simulated network failure."""

        async def frames(requests: AsyncIterator[Any], context: Context) -> AsyncIterator[Any]:
            async for request in requests:
                if self._faults.drops_from(peer):
                    await abort_with(context, self._cut(peer))
                yield request

        async def unary(request: Any, context: Context) -> Any:
            if handler.request_streaming:
                request = frames(request, context)
            response = await behaviour_of(handler)(request, context)
            if self._faults.drops_to(peer):
                await abort_with(context, self._cut(peer))
            return response

        async def stream(request: Any, context: Context) -> AsyncIterator[Any]:
            async for response in behaviour_of(handler)(request, context):
                if self._faults.drops_to(peer):
                    await abort_with(context, self._cut(peer))
                yield response

        return with_behaviour(handler, stream if handler.response_streaming else unary)


def _bearer(metadata: Iterable[tuple[str, str | bytes]]) -> bytes:
    """Return the token of a call; empty if it has none."""
    for key, value in metadata:
        if key == "authorization":
            text = value if isinstance(value, bytes) else value.encode()
            return text.removeprefix(b"Bearer ") if text.startswith(b"Bearer ") else b""
    return b""


def behaviour_of(handler: grpc.RpcMethodHandler[Any, Any]) -> Callable[..., Any]:
    """Return the function that answers the calls of a handler."""
    behaviour: Callable[..., Any] | None = (
        (handler.stream_stream if handler.response_streaming else handler.stream_unary)
        if handler.request_streaming
        else (handler.unary_stream if handler.response_streaming else handler.unary_unary)
    )
    assert behaviour is not None, "the handler has no function for its kind of call (unary or stream)"
    return behaviour


def with_behaviour(
    handler: grpc.RpcMethodHandler[Any, Any], behaviour: Callable[..., Any]
) -> grpc.RpcMethodHandler[Any, Any]:
    """Return a handler of the same kind (unary or stream) that calls ``behaviour``."""
    make: Callable[..., grpc.RpcMethodHandler[Any, Any]] = {
        (False, False): grpc.unary_unary_rpc_method_handler,
        (False, True): grpc.unary_stream_rpc_method_handler,
        (True, False): grpc.stream_unary_rpc_method_handler,
        (True, True): grpc.stream_stream_rpc_method_handler,
    }[handler.request_streaming, handler.response_streaming]
    return make(behaviour, handler.request_deserializer, handler.response_serializer)


def refusing(error: RaftdError, *more: tuple[str, str]) -> grpc.RpcMethodHandler[Any, Any]:
    """Return a handler that refuses a call before its request has arrived.

    It has the type of a stream, because gRPC calls such a handler at once. A unary handler is called after the whole
    request was received and parsed, so many refused calls could use up the memory of this node.
    """

    async def refuse(_: Any, context: Context) -> None:
        await abort_with(context, error, more=more)

    return grpc.stream_stream_rpc_method_handler(refuse)


class OpenCalls:
    """Limits the calls without a token to ``OPEN_SERVICES``, so that strangers cannot slow down this node."""

    def __init__(self) -> None:
        self._checks = asyncio.Semaphore(CHECKS_AT_ONCE)
        self._watch_count = 0

    def limited(self, handler: grpc.RpcMethodHandler[Any, Any]) -> grpc.RpcMethodHandler[Any, Any]:
        """Return a handler that does the same within the limits.

        It has the type of a stream, so that the limits also apply while the request arrives (see ``_refusing``).
        """

        async def check(_: Any, context: Context) -> Any:
            async with self._checks:
                return await behaviour_of(handler)(await _first_request(handler, context), context)

        async def watch(_: Any, context: Context) -> None:
            if self._watch_count >= WATCHES_AT_ONCE:
                await abort_with(
                    context, Overloaded(f"{WATCHES_AT_ONCE} streams without a token are open already")
                )
            self._watch_count += 1
            try:
                streams = handler.request_streaming
                request = _requests(handler, context) if streams else await _first_request(handler, context)
                answers = behaviour_of(handler)(request, context)
                if inspect.isasyncgen(answers):
                    async for answer in answers:
                        await context.write(answer)
                else:
                    await answers
            finally:
                self._watch_count -= 1

        if handler.response_streaming:
            return grpc.stream_stream_rpc_method_handler(watch, None, handler.response_serializer)
        return grpc.stream_unary_rpc_method_handler(check, None, handler.response_serializer)


async def _requests(handler: grpc.RpcMethodHandler[Any, Any], context: Context) -> AsyncGenerator[Any, None]:
    """Yield the requests of a call without a token. Refuse large ones."""
    # Do not use gRPC's own iterator: it would keep a large request in memory until the next garbage collection.
    while (data := await context.read()) is not grpc.aio.EOF:
        if (size_bytes := len(data)) > OPEN_REQUEST_BYTES:
            del data  # otherwise the traceback of the next error would keep it, too
            await abort_with(context, PayloadTooLarge(f"the request has {size_bytes} bytes"))
        yield handler.request_deserializer(data) if handler.request_deserializer is not None else data


async def _first_request(handler: grpc.RpcMethodHandler[Any, Any], context: Context) -> Any:
    """Return the request of a unary call that is handled as a stream."""
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_S), aclosing(_requests(handler, context)) as requests:
            return await anext(requests)
    except (TimeoutError, StopAsyncIteration):
        return await abort_with(context, DeadlinePassed("the request did not arrive in time"))


log = logging.getLogger(__name__)

REASONS_KEPT = 64

COPIED = (
    "stop every raftd that uses this data directory or a copy of it: together, they may vote twice in an election. "
    "Remove the node, and let it join with a new data directory: raftd init --join; on a local cluster: raftctl node "
    "replace NODE"
)


class Stores(Protocol):
    """The stores (data directories of nodes) that this node knows, from its applied state."""

    def name_of(self, store_id: NodeId) -> str:
        """Return the name of the member with this store id; empty if there is none."""

    def store_of(self, name: str) -> NodeId:
        """Return the store id of the member with this name; 0 if there is none."""

    def is_removed(self, store_id: NodeId) -> bool:
        """Return whether the store was removed from the cluster; it can never come back."""


class LogOnce:
    """Logs each message once, so that a peer that tries again and again does not fill the log."""

    def __init__(self) -> None:
        self._reasons: set[str] = set()

    def once(self, level: int, reason: str) -> None:
        """Log the message unless it has been logged before."""
        if reason in self._reasons:
            return
        if len(self._reasons) >= REASONS_KEPT:
            self._reasons.clear()
        self._reasons.add(reason)
        log.log(level, "%s", reason)


class Identity:
    """Checks the senders of calls.

    Args:
        local: this node.
        stores: the members and the removed stores.
    """

    def __init__(self, local: LocalNode, stores: Stores) -> None:
        self._local = local
        self._stores = stores
        self._log = LogOnce()

    def check(self, sender: CallerIdentity, *, means_store: bool = True) -> None:
        """Refuse a sender that does not belong to the cluster.

        Args:
            sender: the identity in the call.
            means_store: whether the call must contain this node's store id. The id may be missing in a call that is
                meant for the leader, whichever node leads.

        Raises:
            WrongIdentity: the cluster or the store is wrong, or the sender's name and store do not belong together.
            StoreRemoved: the sender was removed from the cluster.
        """
        local, store_id, name = self._local, sender.store_id, sender.name
        if not name or store_id == NO_NODE:
            self.refuse(f"a call to {local.name} does not name the node and the store that it comes from")
        if sender.cluster_id != local.cluster_id:
            self.refuse(
                f"{name} belongs to cluster {hex_id(sender.cluster_id)}, "
                f"{local.name} to cluster {hex_id(local.cluster_id)}"
            )
        if sender.receiver_store_id != local.store_id and (means_store or sender.receiver_store_id):
            self.refuse(
                f"{name} calls store {hex_id(sender.receiver_store_id)}; "
                f"this is {local.name}, store {hex_id(local.store_id)}"
            )
        if self._stores.is_removed(store_id):
            self._raise(
                StoreRemoved(
                    f"{name}, store {hex_id(store_id)}, was removed from cluster {hex_id(local.cluster_id)}",
                    try_="bring it back with a new data directory: raftd init --join",
                )
            )
        member = self._stores.name_of(store_id)
        if member and member != name:
            self.refuse(f"{name} uses store {hex_id(store_id)}, which is the store of {member}")

    def note(self, sender: CallerIdentity) -> None:
        """Log once if the sender's data directory (store) belongs to no member that this node knows."""
        if self._stores.name_of(sender.store_id):
            return
        known = self._stores.store_of(sender.name)
        also = f"; the member of that name is store {hex_id(known)}" if known else ""
        self._log.once(
            logging.WARNING if known else logging.INFO,
            f"received a message from {sender.name}, store {hex_id(sender.store_id)}; as far as {self._local.name} "
            f"knows, it is not a member{also}",
        )

    def refuse(self, reason: str) -> Never:
        """Refuse a sender; log each reason once."""
        self._raise(WrongIdentity(reason, try_="check which data directory each node uses"))

    def refuse_copy(self, reason: str) -> Never:
        """Refuse a sender because its data directory is an old copy."""
        self._raise(OldCopy(reason, try_=COPIED))

    def _raise(self, error: RaftdError) -> Never:
        self._log.once(logging.ERROR, f"refused a peer: {error.message}")
        raise error
