"""Which calls each kind of caller may make.

| Caller | Proves itself with | May make |
|---|---|---|
| a member | its certificate | all calls |
| a worker | its certificate | the calls that it needs to run tasks |
| a person | the token of the cluster, or of an invitation | all calls except those between nodes |
| a new worker | the token of an invitation for workers | ``Join`` |
| a task | the token of its attempt | what users do, but not what operators do (docs/internals/decisions/execution.md) |
| a stranger | nothing | health checks and reflection |

So a person's token and a worker's certificate cannot be used to vote or to send log entries.
"""

from __future__ import annotations

CONSENSUS_SERVICE = "/raftd.v1.Consensus/"
ATTACH = "/raftd.v1.Scheduler/Attach"
JOIN = "/raftd.v1.Admin/Join"

_NODE_CALLS = frozenset(
    {
        ATTACH,
        "/raftd.v1.Scheduler/StoreLogs",
        "/raftd.v1.Blobs/PutCopies",
        "/raftd.v1.Blobs/GetCopies",
    }
)

_WORKER_CALLS = _NODE_CALLS | {JOIN, "/raftd.v1.Admin/NodeInfo", "/raftd.v1.Admin/WatchMembers"}

_READ_CALLS = frozenset(
    f"/raftd.v1.Admin/{name}" for name in ("Members", "NodeInfo", "ReadLog", "WatchMembers", "WatchRaft")
)
"""The SDK and the commands that show the cluster make these calls."""


def is_for_strangers(method: str) -> bool:
    """Return whether a call needs no token. Such calls reveal only whether this node works, and its methods."""
    return method.startswith(("/grpc.health.v1.", "/grpc.reflection."))


def is_only_for_nodes(method: str) -> bool:
    """Return whether a call needs a certificate."""
    return method.startswith(CONSENSUS_SERVICE) or method in _NODE_CALLS


def is_for_workers(method: str) -> bool:
    """Return whether a worker may make a call: it attaches, renews its certificate, finds the leader, and copies."""
    return method in _WORKER_CALLS or method.startswith("/raftd.v1.Blobs/")


def is_for_tasks(method: str) -> bool:
    """Return whether a running task may make a call with its own token."""
    is_of_users = (
        method.startswith(("/raftd.v1.Scheduler/", "/raftd.v1.Blobs/")) and method not in _NODE_CALLS
    )
    return is_of_users or method in _READ_CALLS
