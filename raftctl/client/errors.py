"""SDK exceptions and the corresponding ``raftctl`` exit codes.

::

    RaftdError
    ├── (node errors: see raftd.errors)
    ├── Unavailable
    │   ├── NodeUnreachable             the connection failed or timed out                   exit 4
    │   ├── MajorityLost                also a NoQuorum                                      exit 4
    │   └── ClusterLost                 also a concurrent.futures.BrokenExecutor             exit 4
    ├── UnknownName                     also a NotFound                                      exit 3
    ├── AmbiguousName                   also a Rejected                                      exit 6
    ├── TaskFailed                      there is no result                                   exit 5
    │   └── TaskCancelled               also a concurrent.futures.CancelledError
    ├── WaitTimedOut                    also a TimeoutError; the task continues              exit 124
    ├── ResultUnreadable                a result cannot be unpickled in this process         exit 1
    ├── ClientClosed                    the client was closed first; accepted tasks continue exit 1
    ├── PathRefused                     an output file would escape its destination          exit 1
    └── BlobDamaged                     the bytes do not match the blob's digest             exit 1
"""

from __future__ import annotations

from concurrent.futures import BrokenExecutor, CancelledError

from raftctl.base.hints import with_target_note
from raftd.errors import *  # noqa:F403  # the SDK also raises node errors
from raftd.errors import ExitCode, NoQuorum, NotFound, RaftdError, Rejected, Unavailable, from_code


class NodeUnreachable(Unavailable):
    """A node refused the connection or timed out."""

    code = ""


class MajorityLost(NoQuorum):
    """A majority of the voters have lost their data, so the cluster can never elect a leader again."""

    code = ""


class UnknownName(NotFound):
    """No task, job or schedule has this name."""

    code = ""


class AmbiguousName(Rejected):
    """Waiting for a name's newest submission, or depending on it, would miss older ones that are unfinished."""

    code = ""


class TaskFailed(RaftdError):
    """A task has no result because it failed or was cancelled."""

    exit_code = ExitCode.TASK_FAILED


class TaskCancelled(TaskFailed, CancelledError):
    """A call was cancelled after it had started."""


class ClusterLost(Unavailable, BrokenExecutor):
    """The cluster was unreachable for `unreachable_timeout`, so all futures failed. Tasks may still be running."""

    code = ""


class ResultUnreadable(RaftdError):
    """A call's result or exception cannot be unpickled in this process."""


class ClientClosed(RaftdError):
    """The client was closed before the call finished. A call with a ``task_id`` continues; others may not run."""


class WaitTimedOut(RaftdError, TimeoutError):
    """Waiting for a task, job or call timed out. The work itself is not cancelled."""

    exit_code = ExitCode.WAIT_TIMED_OUT


class PathRefused(RaftdError):
    """A value or file name from the cluster could escape the destination directory."""


class BlobDamaged(RaftdError):
    """A downloaded blob is corrupt: its content does not match its digest."""


def from_node(code: str, message: str, hint: str, parameter: str) -> RaftdError:
    """Reconstruct a node's error. Its hint may suggest a command, but the node does not know the target flags."""
    error = from_code(code, message, hint, parameter)
    if not parameter:  # otherwise the next step is to correct the same command
        error.hint = with_target_note(error.hint)
    return error
