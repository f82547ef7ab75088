"""Mapping of errors to gRPC statuses, and RPC deadlines.

``rpc_handler`` wraps every service method. Status codes are for generic clients; ``raftctl`` reads the precise error
code from the ``raftd-error`` metadata.

``OutcomeUnknown`` maps to ABORTED rather than UNAVAILABLE: generic clients retry UNAVAILABLE automatically, but such an
RPC is safe to retry only with the same request id.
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
from raftd.transport.peer_client import (
    ERROR_KEY,
    HINT_KEY,
    LEADER_KEY,
    PARAMETER_KEY,
    RpcFailed,
    wrap_rpc_error,
)

log = logging.getLogger(__name__)

_USAGE_ERRORS = (grpc.aio.UsageError, grpc.aio.InternalError)
Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]
Handler = TypeVar("Handler", bound=Callable[..., Any])

DEFAULT_DEADLINE_S = 10.0
"""Applies to RPCs whose client set no deadline."""

RESPONSE_MARGIN_S = 0.25
"""Time reserved before the client's deadline for the response to arrive.

``remaining_s`` adds 1% of the remaining time, because gRPC rounds timeouts up, and caps the total margin at 10%.
"""

MAX_CHARS = 1024
"""Status messages and hints are truncated to this length, because HTTP/2 headers are limited to a few KiB in total."""

STATUS_CODES: dict[type[errors.RaftdError], grpc.StatusCode] = {
    errors.RaftdError: grpc.StatusCode.UNKNOWN,
    errors.InvalidRequest: grpc.StatusCode.INVALID_ARGUMENT,
    errors.NotFound: grpc.StatusCode.NOT_FOUND,
    errors.Unavailable: grpc.StatusCode.UNAVAILABLE,
    errors.OutcomeUnknown: grpc.StatusCode.ABORTED,
    errors.DeadlineExceeded: grpc.StatusCode.DEADLINE_EXCEEDED,
    errors.DiskFull: grpc.StatusCode.RESOURCE_EXHAUSTED,  # not UNAVAILABLE, which generic clients retry
    errors.Rejected: grpc.StatusCode.FAILED_PRECONDITION,
    errors.QueueFull: grpc.StatusCode.RESOURCE_EXHAUSTED,
    errors.Overloaded: grpc.StatusCode.RESOURCE_EXHAUSTED,
    errors.RequestIdConflict: grpc.StatusCode.ALREADY_EXISTS,
    errors.NameTaken: grpc.StatusCode.ALREADY_EXISTS,
    errors.PermissionDenied: grpc.StatusCode.PERMISSION_DENIED,
    errors.Unauthenticated: grpc.StatusCode.UNAUTHENTICATED,
    errors.StorageError: grpc.StatusCode.INTERNAL,
    errors.IncompatibleVersion: grpc.StatusCode.UNIMPLEMENTED,
}
"""An unlisted error class inherits the status of its nearest listed base class."""


def status_code(error: errors.RaftdError) -> grpc.StatusCode:
    """Return the gRPC status of an error."""
    return next(STATUS_CODES[cls] for cls in type(error).__mro__ if cls in STATUS_CODES)


def leader_hint(leader: RemoteNode) -> tuple[str, str]:
    """Return the trailing metadata that names the leader."""
    return LEADER_KEY, _sanitize_header(f"{leader.name}={leader.address}")


def trailing_metadata(error: errors.RaftdError) -> Metadata:
    """Return an error's trailing metadata: its code, hint and parameter, and the leader if known."""
    pairs = [(ERROR_KEY, error.code)]
    if error.hint:
        pairs.append((HINT_KEY, _sanitize_header(error.hint)))
    if error.parameter:
        pairs.append((PARAMETER_KEY, error.parameter))
    if isinstance(error, errors.NotLeader) and error.address:
        pairs.append(leader_hint(RemoteNode(error.leader, 0, error.address)))
    return tuple(pairs)


async def abort_with(context: Context, error: errors.RaftdError, *, extra: Metadata = ()) -> Never:
    """Abort an RPC with the status for ``error``, adding ``extra`` to the trailing metadata."""
    # Sending the status can block on a slow client, and the traceback would keep large messages alive meanwhile.
    error.__traceback__ = None
    if isinstance(error, StorageFull):
        # StorageFull is internal; clients know it as DiskFull.
        error = errors.DiskFull(error.message, hint=error.hint)
    details = error.message if len(error.message) <= MAX_CHARS else error.message[: MAX_CHARS - 3] + "..."
    await context.abort(status_code(error), details, (*trailing_metadata(error), *extra))


def rpc_handler(handler: Handler) -> Handler:
    """Decorate a unary or streaming handler so that every exception becomes a gRPC status.

    A ``RaftdError`` maps to its status, and a forwarded RPC's failure propagates unchanged, unless the peer rejected
    this node. That rejection is not about the caller, so ``RpcFailed.client_error`` translates it. Any other exception
    is a bug: it is logged with its traceback, and the client receives a generic error.

    Another version's requests with unknown fields are rejected before the handler runs (``check_unknown_fields``).
    """
    wrapped: Callable[..., Any]
    if inspect.isasyncgenfunction(handler):

        @functools.wraps(handler)
        async def wrapped(self: Any, request: Any, context: Context) -> AsyncIterator[Any]:
            try:
                check_unknown_fields(request, caller_version(context))
                async for response in handler(self, request, context):
                    yield response
                    del response  # see ``raftd.rpc.stream_limits``
            except Exception as error:
                await _abort(context, error)

    else:

        @functools.wraps(handler)
        async def wrapped(self: Any, request: Any, context: Context) -> Any:
            try:
                check_unknown_fields(request, caller_version(context))
                return await handler(self, request, context)
            except Exception as error:
                await _abort(context, error)

    return wrapped  # type: ignore[return-value]  # the same signature, by functools.wraps


def caller_version(context: Context) -> str:
    """Return the calling client's or node's version; empty if unknown."""
    for key, value in context.invocation_metadata() or ():
        if key == VERSION_KEY:
            return str(value)
    return ""


def check_unknown_fields(request: object, version: str) -> None:
    """Reject a request from another version if it has unknown fields.

    Otherwise the node would silently ignore a user's option. Messages used only between nodes and for uploads
    (blobs.proto and consensus.proto) are exempt.

    Args:
        version: the client's version.

    Raises:
        IncompatibleVersion: the request has unknown fields.
    """
    if not version or version == __version__ or not isinstance(request, Message):
        return
    if not request.DESCRIPTOR.file.name.endswith(("/scheduler.proto", "/admin.proto")):
        return
    size_bytes = request.ByteSize()
    request.DiscardUnknownFields()
    if request.ByteSize() != size_bytes:
        raise errors.IncompatibleVersion(
            f"this node runs raftd {__version__}, which does not support an option sent by version {version}",
            hint=f"install version {version} on all nodes, or use a client of version {__version__}",
        )


async def _abort(context: Context, error: Exception) -> Never:
    if isinstance(error, grpc.aio.BaseError) and not isinstance(error, _USAGE_ERRORS):
        # The RPC was already aborted, by its handler or by server shutdown.
        raise error
    if isinstance(error, grpc.aio.AioRpcError):
        error = wrap_rpc_error(error)
    if isinstance(error, RpcFailed) and error.peer_rejected:
        error = error.client_error("this node", "a peer")  # the rejection is not about the caller
    if isinstance(error, RpcFailed):
        await context.abort(error.code, error.details, error.trailing)
    if isinstance(error, errors.RaftdError):
        await abort_with(context, error)
    log.error("a handler failed", exc_info=error)
    details = "internal error; the log of this node has the details"
    await context.abort(grpc.StatusCode.INTERNAL, details, ((ERROR_KEY, errors.INTERNAL_CODE),))


def to_rejection(error: errors.RaftdError) -> Rejection:
    """Convert an error to the rejection of one item in a batch."""
    return Rejection(error.code, error.message, error.hint, error.retryable, error.parameter)


class LocalContext:
    """Stands in for the gRPC context when this node sends a request of its own through ``Forwarder``."""

    def __init__(self, timeout_s: float) -> None:
        self._deadline_s = time.monotonic() + timeout_s

    def time_remaining(self) -> float:
        """Return the seconds until the deadline."""
        return self._deadline_s - time.monotonic()

    def invocation_metadata(self) -> None:
        """Return None, because there is no client."""

    def set_trailing_metadata(self, metadata: Metadata) -> None:
        """Discard the leader hint, because there is no client."""


def local_context() -> Context:
    """Return a ``LocalContext`` with the default deadline, for code that expects a gRPC context."""
    return cast("Context", LocalContext(DEFAULT_DEADLINE_S))


def remaining_s(context: Context) -> float:
    """Return the handler's time budget in seconds, leaving a margin for the response to reach the client.

    An RPC without a deadline gets ``DEFAULT_DEADLINE_S``.

    Raises:
        DeadlineExceeded: the deadline has already passed.
    """
    # None if the caller set no deadline, although gRPC's type stubs exclude it.
    remaining: float | None = context.time_remaining()
    if remaining is None:
        return DEFAULT_DEADLINE_S
    if remaining <= 0:
        raise errors.DeadlineExceeded("the deadline expired before the request was handled")
    return remaining - min(RESPONSE_MARGIN_S + remaining / 100, remaining / 10)


def _sanitize_header(text: str) -> str:
    """Sanitize a metadata value: printable ASCII, truncated to ``MAX_CHARS``."""
    plain = "".join(character if " " <= character <= "~" else "?" for character in text)
    return plain[:MAX_CHARS]
