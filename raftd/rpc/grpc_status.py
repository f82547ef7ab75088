"""Converts errors to gRPC statuses, and computes how much time a call has left.

Every handler of every service is wrapped by ``served``. The status code is for generic clients. ``raftctl`` reads the
error's own code from the metadata ``raftd-error``.

``OutcomeUnknown`` is ABORTED and not UNAVAILABLE, because generic clients repeat UNAVAILABLE calls automatically, and
such a call may only be repeated with the same request id.
"""

from __future__ import annotations

import functools
import inspect
import logging
import time
from collections.abc import AsyncIterator, Callable
from typing import Any, Never, TypeAlias, TypeVar, cast

import grpc
from google.protobuf.message import Message

from raftd import __version__, errors
from raftd.scheduler.state.replies import Rejection
from raftd.storage.errors import StorageFull
from raftd.transport.channels import VERSION_KEY, Metadata, RemoteNode
from raftd.transport.peer_client import ERROR_KEY, LEADER_KEY, TRY_KEY, CallFailed, call_failed

log = logging.getLogger(__name__)

_MISUSE = (grpc.aio.UsageError, grpc.aio.InternalError)
Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]
Handler = TypeVar("Handler", bound=Callable[..., Any])

DEFAULT_DEADLINE_S = 10.0
"""The deadline of calls that have none."""

ANSWER_MARGIN_S = 0.25
"""A call must be finished this long before the caller's deadline, so that the answer arrives in time.

``remaining_s`` adds 1% of the remaining time, because gRPC rounds timeouts up. The whole margin is never more than 10%
of the remaining time."""

MAX_TEXT = 1024
"""The longest text in a status, in characters: HTTP/2 headers are limited to a few KiB in total."""

STATUS_CODES: dict[type[errors.RaftdError], grpc.StatusCode] = {
    errors.RaftdError: grpc.StatusCode.UNKNOWN,
    errors.InvalidRequest: grpc.StatusCode.INVALID_ARGUMENT,
    errors.NotFound: grpc.StatusCode.NOT_FOUND,
    errors.Unavailable: grpc.StatusCode.UNAVAILABLE,
    errors.OutcomeUnknown: grpc.StatusCode.ABORTED,
    errors.DeadlinePassed: grpc.StatusCode.DEADLINE_EXCEEDED,
    errors.DiskFull: grpc.StatusCode.RESOURCE_EXHAUSTED,  # not UNAVAILABLE: generic clients would retry at once
    errors.Rejected: grpc.StatusCode.FAILED_PRECONDITION,
    errors.QueueFull: grpc.StatusCode.RESOURCE_EXHAUSTED,
    errors.TooManyUncommitted: grpc.StatusCode.RESOURCE_EXHAUSTED,
    errors.Overloaded: grpc.StatusCode.RESOURCE_EXHAUSTED,
    errors.RequestIdConflict: grpc.StatusCode.ALREADY_EXISTS,
    errors.NameTaken: grpc.StatusCode.ALREADY_EXISTS,
    errors.Refused: grpc.StatusCode.PERMISSION_DENIED,
    errors.Unauthenticated: grpc.StatusCode.UNAUTHENTICATED,
    errors.StorageError: grpc.StatusCode.INTERNAL,
    errors.UnknownFormat: grpc.StatusCode.UNIMPLEMENTED,
}
"""The gRPC status of each error class. A class that is not listed has the status of its nearest listed base class."""


def status_code(error: errors.RaftdError) -> grpc.StatusCode:
    """Return the gRPC status of an error."""
    return next(STATUS_CODES[kind] for kind in type(error).__mro__ if kind in STATUS_CODES)


def leader_pair(leader: RemoteNode) -> tuple[str, str]:
    """Return the trailing metadata that names the leader."""
    return LEADER_KEY, _header_text(f"{leader.name}={leader.address}")


def trailing_metadata(error: errors.RaftdError) -> Metadata:
    """Return the metadata of an error's status: its code, what to try, and the leader if it is known."""
    pairs = [(ERROR_KEY, error.code)]
    if error.try_:
        pairs.append((TRY_KEY, _header_text(error.try_)))
    if isinstance(error, errors.NotLeader) and error.address:
        pairs.append(leader_pair(RemoteNode(error.leader, 0, error.address)))
    return tuple(pairs)


async def abort_with(context: Context, error: errors.RaftdError, *, more: Metadata = ()) -> Never:
    """End a call with the status of ``error`` and additional trailing metadata. Never returns."""
    # The status may wait for a slow client. The frames of the traceback would keep large messages for that long.
    error.__traceback__ = None
    if isinstance(error, StorageFull):
        # StorageFull exists only inside a node. Clients know this error as DiskFull.
        error = errors.DiskFull(error.message, try_=error.try_)
    details = error.message if len(error.message) <= MAX_TEXT else error.message[: MAX_TEXT - 3] + "..."
    await context.abort(status_code(error), details, (*trailing_metadata(error), *more))


def served(handler: Handler) -> Handler:
    """Wrap a unary or streaming handler so that every exception becomes a status.

    A ``RaftdError`` has its own status, and the failure of a forwarded call is passed on unchanged. Any other
    exception is a bug in raftd: it is logged with its traceback, and the client gets only a general error.

    The handler is not called if the request has a field that this version does not know (``check_fields``).
    """
    wrapped: Callable[..., Any]
    if inspect.isasyncgenfunction(handler):

        @functools.wraps(handler)
        async def wrapped(self: Any, request: Any, context: Context) -> AsyncIterator[Any]:
            try:
                check_fields(request, version_of_caller(context))
                async for response in handler(self, request, context):
                    yield response
                    del response  # see ``raftd.rpc.stream_limits``
            except Exception as error:
                await _end(context, error)

    else:

        @functools.wraps(handler)
        async def wrapped(self: Any, request: Any, context: Context) -> Any:
            try:
                check_fields(request, version_of_caller(context))
                return await handler(self, request, context)
            except Exception as error:
                await _end(context, error)

    return wrapped  # type: ignore[return-value]  # the same signature, by functools.wraps


def version_of_caller(context: Context) -> str:
    """Return the version of the client or node that makes a call; empty if it is not known."""
    for key, value in context.invocation_metadata() or ():
        if key == VERSION_KEY:
            return str(value)
    return ""


def check_fields(request: object, version: str) -> None:
    """Refuse a request of another version that contains fields which this version does not know.

    Without this, the node would ignore an option of the user, and the task would do something else. Unknown fields are
    ignored in the messages that only nodes and uploads use (blobs.proto and consensus.proto).

    Args:
        version: the version of the client.

    Raises:
        UnknownFormat: the request has unknown fields.
    """
    if not version or version == __version__ or not isinstance(request, Message):
        return
    if not request.DESCRIPTOR.file.name.endswith(("/scheduler.proto", "/admin.proto")):
        return
    size_bytes = request.ByteSize()
    request.DiscardUnknownFields()
    if request.ByteSize() != size_bytes:
        raise errors.UnknownFormat(
            f"this node has raftd {__version__}, which does not know an option in a request of version {version}",
            try_=f"install version {version} on all nodes, or use a client of version {__version__}",
        )


async def _end(context: Context, error: Exception) -> Never:
    if isinstance(error, grpc.aio.BaseError) and not isinstance(error, _MISUSE):
        # The call has already ended: by its handler, or because the server was stopped.
        raise error
    if isinstance(error, grpc.aio.AioRpcError):
        error = call_failed(error)
    if isinstance(error, CallFailed):
        await context.abort(error.code, error.details, error.trailing)
    if isinstance(error, errors.RaftdError):
        await abort_with(context, error)
    log.error("a handler failed", exc_info=error)
    await context.abort(grpc.StatusCode.INTERNAL, errors.HANDLER_FAILED)


def refuse(error: errors.RaftdError) -> Rejection:
    """Return an error as the refusal of one item in a batch."""
    return Rejection(error.code, error.message, error.try_, error.retryable)


class OwnCall:
    """Replaces the gRPC context when this node itself, and not a client, makes a call through ``Forwarder``."""

    def __init__(self, timeout_s: float) -> None:
        self._ends = time.monotonic() + timeout_s

    def time_remaining(self) -> float:
        """Return the seconds until the deadline."""
        return self._ends - time.monotonic()

    def invocation_metadata(self) -> None:
        """Return None: the call has no sender."""

    def set_trailing_metadata(self, metadata: Metadata) -> None:
        """Do nothing: this call has no client that could use the leader's address."""


def own_call() -> Context:
    """Return an ``OwnCall`` with the default deadline, for code that expects a gRPC context."""
    return cast("Context", OwnCall(DEFAULT_DEADLINE_S))


def remaining_s(context: Context, default_s: float = DEFAULT_DEADLINE_S) -> float:
    """Return how many seconds the work for a call may take, so that the answer arrives before the caller's deadline.

    Args:
        default_s: the result if the call has no deadline.

    Raises:
        DeadlinePassed: the deadline has passed.
    """
    # None if the caller set no deadline, although gRPC's type stubs exclude it.
    remaining: float | None = context.time_remaining()
    if remaining is None:
        return default_s
    if remaining <= 0:
        raise errors.DeadlinePassed("the deadline passed before this node could begin")
    return remaining - min(ANSWER_MARGIN_S + remaining / 100, remaining / 10)


def _header_text(text: str) -> str:
    """Return the text as printable ASCII and at most ``MAX_TEXT`` characters long, as headers require."""
    plain = "".join(character if " " <= character <= "~" else "?" for character in text)
    return plain[:MAX_TEXT]
