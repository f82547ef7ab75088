"""Maps gRPC errors to SDK errors, and ranks errors for reporting."""

from collections.abc import Mapping

import grpc
from grpc import aio

from raftctl.client.wire import rebuild_node_error
from raftctl.discovery.endpoints import Cause
from raftd import errors
from raftd.errors import INTERNAL_CODE

_ERROR_BY_STATUS: dict[grpc.StatusCode, type[errors.RaftdError]] = {
    grpc.StatusCode.OK: errors.NodeUnreachable,  # the node closed a stream prematurely
    grpc.StatusCode.UNAVAILABLE: errors.NodeUnreachable,
    grpc.StatusCode.DEADLINE_EXCEEDED: errors.NodeUnreachable,
    grpc.StatusCode.CANCELLED: errors.NodeUnreachable,
    grpc.StatusCode.UNAUTHENTICATED: errors.Unauthenticated,
    grpc.StatusCode.PERMISSION_DENIED: errors.PermissionDenied,
    grpc.StatusCode.INVALID_ARGUMENT: errors.InvalidRequest,
    grpc.StatusCode.NOT_FOUND: errors.NotFound,
}

# Most informative first; `RaftdError` covers all unlisted types. A missing blob ranks last, because an unreachable node
# may still have it.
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
    """Return the SDK error for a failed RPC, based on the node's error code or else the gRPC status."""
    metadata = {key: value for key, value in error.trailing_metadata() or () if isinstance(value, str)}
    details = error.details() or error.code().name.lower()
    if code := metadata.get("raftd-error"):
        message = f"{address}: {details}" if code == INTERNAL_CODE else details
        return rebuild_node_error(
            code, message, metadata.get("raftd-hint", ""), metadata.get("raftd-parameter", "")
        )
    cls = _ERROR_BY_STATUS.get(error.code())
    if cls is errors.NodeUnreachable:
        timed_out = error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
        return cls(f"{address} {'is not responding' if timed_out else 'is unreachable'}")
    if error.code() in (grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN):
        # gRPC itself reports these if the connection breaks at certain points, such as during a write.
        return errors.NodeUnreachable(f"lost connection to {address}: {details}")
    if error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
        # Rejected by gRPC itself: a rejection by the node would carry `raftd-error`.
        return errors.PayloadTooLarge(f"message too large for {address}: {details}")
    if error.code() is grpc.StatusCode.UNIMPLEMENTED:
        return errors.PermissionDenied(
            f"{address} does not support this RPC", "use the same version as the nodes"
        )
    return (cls or errors.RaftdError)(f"{address}: {details}")


def was_never_sent(error: errors.RaftdError) -> bool:
    """Return whether an RPC failed because gRPC could not connect."""
    return _get_details(error).startswith("failed to connect to all")


def classify_failure(error: errors.RaftdError) -> Cause:
    """Return why a probe failed, according to gRPC or to the `PeerClient` of the member that proxied it."""
    details = _get_details(error).lower()
    if "connection refused" in details:
        return Cause.REFUSED
    return Cause.NO_CONNECTION if " cannot reach " in details else Cause.NO_RESPONSE


def _get_details(error: errors.RaftdError) -> str:
    return (error.__cause__.details() or "") if isinstance(error.__cause__, aio.AioRpcError) else ""


def describe_failures(failures: Mapping[str, errors.RaftdError]) -> str:
    """Group the nodes' errors by message, as in ``on n1, n2: no space; on n3: ...``."""
    names: dict[str, list[str]] = {}
    for name, error in failures.items():
        names.setdefault(error.message, []).append(name)
    return "; ".join(f"on {', '.join(group)}: {message}" for message, group in names.items())


def select_error(previous: errors.RaftdError | None, latest: errors.RaftdError) -> errors.RaftdError:
    """Return the more informative error, preferring cluster-wide problems to single-node ones."""

    def rank(error: errors.RaftdError) -> int:
        return next(_RANKING.index(cls) for cls in type(error).__mro__ if cls in _RANKING)

    return latest if previous is None or rank(latest) <= rank(previous) else previous
