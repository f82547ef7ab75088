"""SDK errors that are also ``concurrent.futures`` errors.

They have their own module because that package loads ``logging``, which would enlarge every idle slot.
"""

from concurrent.futures import BrokenExecutor, CancelledError

from raftd.errors import DirectoryError, TaskFailed, Unavailable


class TaskCancelled(TaskFailed, CancelledError):
    """A call was cancelled after it had started, or by someone other than its client."""

    code = "task_cancelled"


class UnsharedFile(DirectoryError, BrokenExecutor):
    """A call used a name in the program's directory that is not shared with its node."""

    code = "unshared_file"


class ClusterLost(Unavailable, BrokenExecutor):
    """The cluster was unreachable for `unreachable_timeout`, so all futures failed. Tasks may still be running."""

    code = "cluster_lost"
