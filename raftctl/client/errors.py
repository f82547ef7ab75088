"""The errors that the SDK raises, and the exit codes of ``raftctl`` commands that fail with them.

::

    RaftdError
    ├── (the errors of nodes: see raftd.errors)
    ├── Unavailable
    │   ├── NodeUnreachable             no connection, or no answer in time                  exit 4
    │   ├── MajorityLost                also a NoQuorum                                      exit 4
    │   └── ClusterLost                 also a concurrent.futures.BrokenExecutor             exit 4
    ├── UnknownName                     also a NotFound                                      exit 3
    ├── TaskFailed                      there is no result                                   exit 5
    │   └── TaskCancelled               also a concurrent.futures.CancelledError
    ├── WaitTimedOut                    the task continues                                   exit 124
    ├── ResultUnreadable                a result cannot be unpickled in this process         exit 1
    ├── ClientClosed                    the client was closed first; accepted tasks continue exit 1
    ├── PathRefused                     a file of a task would leave the chosen directory    exit 1
    └── BlobDamaged                     the bytes do not match the blob's digest             exit 1
"""

from __future__ import annotations

from concurrent.futures import BrokenExecutor, CancelledError

from raftd.errors import *  # noqa:F403  # the SDK raises the errors of nodes, too
from raftd.errors import ExitCode, NoQuorum, NotFound, RaftdError, Unavailable


class NodeUnreachable(Unavailable):
    """A node refuses the connection or does not answer in time."""

    code = ""


class MajorityLost(NoQuorum):
    """The files of a majority of the voters are lost, so the cluster can never elect a leader again."""

    code = ""


class UnknownName(NotFound):
    """No task, job or schedule has this name."""

    code = ""


class TaskFailed(RaftdError):
    """A task has no result because it failed or was cancelled."""

    exit_code = ExitCode.TASK_FAILED


class TaskCancelled(TaskFailed, CancelledError):
    """A call was cancelled after it had started."""


class ClusterLost(Unavailable, BrokenExecutor):
    """No node has answered for `unreachable_timeout_s` seconds, so all futures have failed. Tasks may continue."""

    code = ""


class ResultUnreadable(RaftdError):
    """The result or the exception of a call cannot be unpickled in this process."""


class ClientClosed(RaftdError):
    """The client was closed before the call ended. A call with a ``task_id`` continues; others may not run."""


class WaitTimedOut(RaftdError):
    """A task, job or call did not end in time. The wait has ended, but the task, job or call continues."""

    exit_code = ExitCode.WAIT_TIMED_OUT


class PathRefused(RaftdError):
    """A value or a file name from the cluster could lead out of the directory that the user has chosen."""


class BlobDamaged(RaftdError):
    """The received bytes of a blob do not match its digest."""
