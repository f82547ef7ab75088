"""The scheduler's CLI and Python SDK. Import all public names from this package.

SDK classes are imported lazily, so that a task does not load gRPC merely because its module imports this package.
"""

import importlib
from typing import TYPE_CHECKING

__version__ = "1.0.0.dev0"

__all__ = [
    "Accepted",
    "Affected",
    "AmbiguousName",
    "AsyncClient",
    "Attempt",
    "AttemptHistory",
    "AttemptOutcome",
    "Backoff",
    "BlobCorrupt",
    "BlobNotFound",
    "BlobRef",
    "BlobStat",
    "BlobUnreadable",
    "BlockedLink",
    "Caller",
    "ChangePending",
    "CliError",
    "Client",
    "ClientClosed",
    "ClusterLost",
    "ClusterView",
    "Condition",
    "ConfigError",
    "DeadlineExceeded",
    "Demand",
    "DemandClass",
    "Dependency",
    "DeserializationError",
    "DiskFull",
    "Endpoints",
    "Event",
    "EventBatch",
    "ExecutingRow",
    "ExecutorOptions",
    "Explanation",
    "ExplanationCode",
    "FencingToken",
    "FreeNodeRow",
    "Future",
    "Graph",
    "IncompatibleVersion",
    "InvalidArguments",
    "InvalidChange",
    "InvalidRequest",
    "Invitation",
    "Job",
    "JobNotFound",
    "JobRow",
    "KeyRotation",
    "Leadership",
    "LocalCluster",
    "LogChunk",
    "MajorityLost",
    "Member",
    "Membership",
    "NameTaken",
    "NoLeader",
    "NoQuorum",
    "NodeInfo",
    "NodeLog",
    "NodeNotFound",
    "NodeNotReady",
    "NodeRow",
    "NodeUnreachable",
    "NodeVerdict",
    "NotFound",
    "NotInBackup",
    "NotLeader",
    "NotRunning",
    "OutcomeUnknown",
    "OutputLost",
    "OutputStream",
    "Overloaded",
    "PayloadTooLarge",
    "PeerProgress",
    "PermissionDenied",
    "Principal",
    "Purged",
    "QueueFull",
    "Quorum",
    "RaftEvent",
    "RaftExecutor",
    "RaftLogEntry",
    "RaftUpdate",
    "RaftdError",
    "ReadInfo",
    "Rejected",
    "RequestExpired",
    "RequestIdConflict",
    "Requeued",
    "Resources",
    "Schedule",
    "Selector",
    "Setting",
    "ShuttingDown",
    "SnapshotTaken",
    "Status",
    "StorageError",
    "Submission",
    "Task",
    "TaskCancelled",
    "TaskFailed",
    "TaskNotFound",
    "TaskResult",
    "TaskState",
    "TooManyUncommitted",
    "TooManyWaiting",
    "TransferFailed",
    "Unauthenticated",
    "Unavailable",
    "UnknownKind",
    "UnknownName",
    "UnsafePath",
    "Usage",
    "UsageError",
    "Value",
    "VersionTooOld",
    "WaitTimedOut",
    "WrongIdentity",
    "__version__",
]  # fmt: skip

# The lookup order for public names. Modules that do not load gRPC come first.
_MODULES = (
    "raftd.errors", "raftd.errors.futures", "raftctl.errors", "raftctl.client.models", "raftctl.client.nodes",
    "raftctl.client.submission",
    "raftctl.discovery.endpoints", "raftctl.client.calls.futures", "raftctl.client.calls.caller",
    "raftctl.client.reads.cluster_view", "raftctl.client.reads.history", "raftctl.client.async_client",
    "raftctl.client.sync_client", "raftctl.client.executor", "raftctl.cluster.local_cluster",
)  # fmt: skip

if TYPE_CHECKING:
    # isort: off
    from raftctl.client.async_client import AsyncClient
    from raftctl.client.calls.caller import Caller
    from raftctl.client.calls.futures import Future
    from raftctl.client.executor import ExecutorOptions, RaftExecutor
    from raftctl.client.models import (
        Accepted, Affected, Attempt, AttemptOutcome, Backoff, BlobRef, BlobStat, Condition, Dependency,
        Event, ExecutingRow, Explanation, ExplanationCode, FencingToken, FreeNodeRow, Job,
        JobRow, LogChunk, NodeRow, NodeVerdict, OutputStream, Purged, Quorum, ReadInfo, Requeued, Resources, Schedule,
        Selector, Status, Task, TaskResult, TaskState, Usage, Value, EventBatch, Principal,
    )  # fmt: skip
    from raftctl.client.nodes import (
        BlockedLink, Demand, DemandClass, Invitation, KeyRotation, Leadership, Member, Membership, NodeInfo, NodeLog,
        PeerProgress, RaftEvent, RaftLogEntry, RaftUpdate, Setting, SnapshotTaken,
    )  # fmt: skip
    from raftctl.client.reads.cluster_view import ClusterView
    from raftctl.client.reads.history import AttemptHistory
    from raftctl.client.submission import Graph, Submission
    from raftctl.client.sync_client import Client
    from raftctl.cluster.local_cluster import LocalCluster
    from raftctl.discovery.endpoints import Endpoints
    from raftctl.errors import CliError, UsageError
    from raftd.errors import (
        AmbiguousName, BlobCorrupt, BlobNotFound, BlobUnreadable, ChangePending, ClientClosed, ConfigError,
        DeadlineExceeded, DiskFull, InvalidArguments, InvalidChange, InvalidRequest, JobNotFound, OutputLost,
        MajorityLost, NameTaken, NoLeader, NoQuorum, NodeNotFound, NodeUnreachable, NotFound, NotInBackup, NotLeader,
        NotRunning, OutcomeUnknown, Overloaded, PayloadTooLarge, PermissionDenied, QueueFull, RaftdError, Rejected,
        RequestExpired, RequestIdConflict, DeserializationError, ShuttingDown, StorageError, TaskFailed, TaskNotFound,
        TooManyUncommitted, TooManyWaiting, TransferFailed, Unauthenticated, Unavailable, IncompatibleVersion, UnknownKind,
        UnknownName, UnsafePath, VersionTooOld, WaitTimedOut, NodeNotReady, WrongIdentity,
    )  # fmt: skip
    from raftd.errors.futures import ClusterLost, TaskCancelled
else:
    # Hidden from type checkers, which would otherwise accept misspelled names.
    def __getattr__(name: str) -> object:
        for module in _MODULES if name in __all__ else ():
            if name in (found := vars(importlib.import_module(module))):
                return globals().setdefault(name, found[name])
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}; try: Client().call(fn, *args)")


def __dir__() -> list[str]:
    return __all__  # for tab completion
