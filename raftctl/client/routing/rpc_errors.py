"""Converts the errors of gRPC to those of the SDK, and chooses which of several errors to report."""

import grpc
from grpc import aio

from raftctl.client import errors
from raftd.errors import HANDLER_FAILED

_ERROR_BY_STATUS: dict[grpc.StatusCode, type[errors.RaftdError]] = {
    grpc.StatusCode.OK: errors.NodeUnreachable,  # the node has ended a stream that the client still needs
    grpc.StatusCode.UNAVAILABLE: errors.NodeUnreachable,
    grpc.StatusCode.DEADLINE_EXCEEDED: errors.NodeUnreachable,
    grpc.StatusCode.CANCELLED: errors.NodeUnreachable,
    grpc.StatusCode.UNAUTHENTICATED: errors.Unauthenticated,
    grpc.StatusCode.PERMISSION_DENIED: errors.Refused,
    grpc.StatusCode.INVALID_ARGUMENT: errors.InvalidRequest,
    grpc.StatusCode.NOT_FOUND: errors.NotFound,
}

# The errors to report if no node could answer, the most useful one first. `RaftdError` stands for all others. A node
# that lacks a blob comes last: a node that cannot be reached may have it.
_RANKING = (
    errors.NoQuorum,
    errors.OutcomeUnknown,
    errors.NoLeader,
    errors.NotLeader,
    errors.RaftdError,
    errors.NodeUnreachable,
    errors.BlobNotFound,
)


def from_rpc_error(error: aio.AioRpcError, address: str) -> errors.RaftdError:
    """Return the typed error for a failed call.

    Its type depends on the error code that the node has sent. If there is none, it depends on the status of gRPC.
    """
    metadata = {key: value for key, value in error.trailing_metadata() or () if isinstance(value, str)}
    details = error.details() or error.code().name.lower()
    if "raftd-error" in metadata:
        return errors.from_code(metadata["raftd-error"], details, metadata.get("raftd-try", ""))
    error_type = _ERROR_BY_STATUS.get(error.code())
    if error_type is errors.NodeUnreachable:
        timed_out = error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
        return error_type(f"{address} {'does not answer in time' if timed_out else 'cannot be reached'}")
    if error.code() in (grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN) and details != HANDLER_FAILED:
        # gRPC itself reports these if the connection breaks at certain moments, for example during a write.
        return errors.NodeUnreachable(f"the connection to {address} was lost: {details}")
    if error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
        # gRPC has refused the message. If the node had refused it, the answer would contain `raftd-error` (above).
        return errors.PayloadTooLarge(f"{address} does not accept a message of this size: {details}")
    if error.code() is grpc.StatusCode.UNIMPLEMENTED:
        return errors.Refused(
            f"{address} does not know this call", "install the same version of raftctl and raftd"
        )
    return (error_type or errors.RaftdError)(f"{address}: {details}")


def was_never_sent(error: errors.RaftdError) -> bool:
    """Return whether a call has failed because gRPC could not open a connection for it."""
    cause = error.__cause__
    return isinstance(cause, aio.AioRpcError) and (cause.details() or "").startswith(
        "failed to connect to all"
    )


def select_error(previous: errors.RaftdError | None, latest: errors.RaftdError) -> errors.RaftdError:
    """Return the error that is more useful to report: one about the cluster rather than about one node."""

    def rank(error: errors.RaftdError) -> int:
        return next(
            _RANKING.index(error_type) for error_type in type(error).__mro__ if error_type in _RANKING
        )

    return latest if previous is None or rank(latest) <= rank(previous) else previous
