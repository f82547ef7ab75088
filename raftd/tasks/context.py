"""The context of a running task: its identity, working directory, blobs, progress and cancellation.

Importing this module must be cheap, because every slot and server does it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from raftd.scheduler.state.file_names import STDIN
from raftd.tasks.failure import TaskFailed

if TYPE_CHECKING:
    from raftd.tasks.files import TaskFiles

__all__ = [
    "BlobUnavailable", "Blobs", "LimitExceeded", "Link", "NotStarted", "TaskCancelled", "TaskContext", "TaskFailed",
    "current_context", "set_current_context",
]  # fmt: skip


class TaskCancelled(BaseException):
    """Raised in the task's main thread when its attempt must end.

    It is not an ``Exception``, so that ``except Exception`` in a task does not catch it. The task can catch it to clean
    up, but is killed when the grace period (5 seconds by default) ends.
    """


class LimitExceeded(BaseException):
    """Raised in the task's main thread when its attempt has used more CPU time than the node allows.

    Like ``TaskCancelled``, it is not an ``Exception``. A task that catches it has one or two seconds of CPU time to
    clean up.
    """


class NotStarted(BaseException):
    """Raised in the task if its input cannot be fetched now, or if this node cannot read the task.

    The task returns to the queue.

    The next attempt may run on another node, and does not count as a retry. Like ``TaskCancelled``, this class is not
    an ``Exception``.
    """


class BlobUnavailable(OSError):
    """No node that has this blob can be reached now. A later attempt, or one on another node, may succeed."""


class Link(Protocol):
    """The methods of a slot that a context calls."""

    def progress(self, fraction: float, message: str) -> None:
        """Report the finished part of the work, from 0 to 1."""

    def fetch_blob(self, digest: str) -> Path:
        """Fetch a blob to this node and return its file. Raises like ``Blobs.get``."""
        ...

    def store_blob(self, source: bytes | Path) -> str:
        """Store a blob in the cluster and return its digest. Raises like ``Blobs.put``."""
        ...

    def make_workdir(self) -> Path:
        """Create the attempt's private directory. The context calls this at most once."""
        ...


class Blobs:
    """Access to the cluster's blobs. Use this object only from the task's main thread."""

    def __init__(self, link: Link) -> None:
        self._link = link

    def get(self, digest: str, /) -> Path:
        """Return a local file with the content of a blob. Do not change the file.

        The digest is the blob's BLAKE3 (64 lower-case hex digits).

        Raises:
            BlobUnavailable: no node that has the blob can be reached now.
            OSError: no node has the blob.
        """
        return self._link.fetch_blob(digest)

    def put(self, source: bytes | Path, /) -> str:
        """Store bytes, or the content of a file. Return the digest when a majority of the voters has a copy.

        Idempotent. The cluster keeps the blob while this attempt runs, and for ``blob_retention_ms`` after that.

        Raises:
            OSError: the file cannot be read, or storing it has failed with an error that a retry cannot solve.
        """
        return self._link.store_blob(source)


class TaskContext:
    """The context that every task gets.

    Attributes:
        task_id: as shown to users: ``t17``.
        attempt: the number of the attempt, from 1.
        crashes: how many earlier attempts have ended because their process or node died.
        fencing_token: as shown to users: ``1.57``. Later attempts have higher tokens. So a database that remembers the
            highest token can refuse writes of an old attempt.
        array_index: number of this task in its array; None if it is not part of an array.
        cancelled: whether the attempt must end. ``TaskCancelled`` is raised as well.
        blobs: the cluster's blobs.
    """

    __slots__ = (
        "_digests", "_files", "_link", "_payload", "_workdir",
        "array_index", "attempt", "blobs", "cancelled", "crashes", "fencing_token", "task_id",
    )  # fmt: skip

    def __init__(
        self,
        link: Link,
        *,
        task_id: str,
        attempt: int,
        fencing_token: str,
        crashes: int = 0,
        array_index: int | None = None,
        payload: bytes = b"",
        files: Mapping[str, str] | None = None,
    ) -> None:
        self.task_id = task_id
        self.attempt = attempt
        self.crashes = crashes
        self.fencing_token = fencing_token
        self.array_index = array_index
        self.cancelled = False
        self.blobs = Blobs(link)
        self._link = link
        self._payload = payload
        self._digests = files or {}
        self._files: TaskFiles | None = None
        self._workdir: Path | None = None

    def input(self, digest: str, /) -> Path:
        """Return a local file with the bytes of a blob.

        If no node that has the blob can be reached, the attempt ends and the task returns to the queue. So call this
        before the task has changed anything outside of its process. Later, use ``blobs.get``.

        Raises:
            OSError: no node has the blob, so a retry would not help.
        """
        try:
            return self.blobs.get(digest)
        except BlobUnavailable as error:
            raise NotStarted(f"the input cannot be fetched: {error}") from error

    @property
    def payload(self) -> bytes:
        """The bytes submitted with ``--stdin``. If there is a ``payload_file``, each access reads it again."""
        file = self.payload_file
        return self._payload if file is None else file.read_bytes()

    @property
    def payload_file(self) -> Path | None:
        """A file with the payload, if it is too large for the record of the task; else None. Do not change the file."""
        digest = self._digests.get(STDIN)
        return None if digest is None else self.input(digest)

    @property
    def files(self) -> TaskFiles:
        """The files submitted with ``--in``, and those that the task returns."""
        if self._files is None:
            from raftd.tasks.files import TaskFiles  # not at the top, because few tasks have files

            self._files = TaskFiles(self._digests, self.input, self.blobs.put, lambda: self.workdir)
        return self._files

    @property
    def output_files(self) -> dict[str, tuple[str, int, int, int]]:
        """The digest, size, rights and time of each file that the task has returned so far."""
        return {} if self._files is None else self._files.outputs

    @property
    def workdir(self) -> Path:
        """A private directory, removed when the attempt ends."""
        if self._workdir is None:
            self._workdir = self._link.make_workdir()
        return self._workdir

    def progress(self, fraction: float, message: str = "") -> None:
        """Report the finished part of the work, from 0 to 1, or a negative number if it is unknown."""
        self._link.progress(max(-1.0, min(1.0, fraction)), message)

    @property
    def log(self) -> Callable[[str], None]:
        """A function that writes a line to the attempt's stderr."""
        return _log


_current: list[TaskContext] = []  # the context of the running attempt, or nothing


def current_context() -> TaskContext:
    """Return the context of the attempt that runs in this process, for code that did not get it as an argument.

    A process runs one attempt at a time, so this works in all of its threads.

    Raises:
        RuntimeError: no attempt runs in this process.
    """
    if not _current:
        raise RuntimeError("no attempt of a task runs in this process")
    return _current[0]


def set_current_context(context: TaskContext | None) -> None:
    """Set the context of the running attempt, or None when it has ended. Called by the slot."""
    _current[:] = [] if context is None else [context]


def _log(line: str) -> None:
    print(line, file=sys.stderr, flush=True)
