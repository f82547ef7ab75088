"""Data directory errors, with one type per case that callers or operators must distinguish.

A directory that belongs to another node or cluster raises ``raftd.errors.WrongIdentity``, which other packages also
use.

::

    StorageError
    ├── NotInitialised          the directory contains no store
    ├── AlreadyInitialised      it contains a store, or other files that must not be overwritten
    ├── DataDirectoryLocked     it is in use by another process
    ├── NoFileLocks             its file system does not support locks
    ├── StoreTombstoned         the store is permanently banned, for example because two copies of it have run
    ├── CopiedDirectory         the directory is a copy of the one in which the store last ran
    ├── LostStore               the directory is empty, although this node has run before
    ├── CorruptStore            a file is corrupt
    ├── LostEntries             the log's tail is missing (in ``raftd.raft.types``: the Raft core detects it too)
    ├── StateDiverged           this node's replicated state differs from the majority's
    ├── EntryFailed             applying a log entry raised an exception
    ├── StorageFull             no space for a segment or snapshot; safe to retry
    ├── SnapshotGone            the requested snapshot has been superseded
    └── StorageFailed           a write or fsync failed; the process must exit and never retry
"""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager

from raftd.errors import CHECK_DISK, REPLACE_STORE, Remedy, StorageError


class NotInitialised(StorageError):
    """The directory contains no store, or only a partially initialised one."""

    code = "not_initialised"
    remedy = Remedy.REPLACE

    def __init__(self, path: str, detail: str) -> None:
        super().__init__(
            f"{path} is not an initialised data directory: {detail}",
            hint="check the path. If the data is lost: raftctl node replace NODE",
        )


class AlreadyInitialised(StorageError):
    """The directory is not empty, and initialisation never overwrites anything."""

    code = "already_initialised"

    def __init__(self, path: str, detail: str) -> None:
        super().__init__(f"{path} cannot be initialised: {detail}", hint="choose an empty or a new directory")


class DataDirectoryLocked(StorageError):
    """Another process has this data directory open.

    Attributes:
        pid: the process that holds the lock, 0 if unknown.
    """

    code = "data_directory_locked"

    def __init__(self, path: str, pid: int) -> None:
        holder = f"process {pid}" if pid else "another process"
        super().__init__(f"{path} is locked by {holder}", hint=f"stop {holder} first")
        self.pid = pid


class NoFileLocks(StorageError):
    """The file system does not support locks, so exclusive access cannot be enforced.

    This is the case for some network file systems.
    """

    code = "no_file_locks"

    def __init__(self, path: str, detail: str) -> None:
        super().__init__(
            f"{path} does not support file locks ({detail})",
            hint="choose a directory on a local disk with --data-dir",
        )


class StoreTombstoned(StorageError):
    """The cluster has permanently rejected this store, and the ban is recorded in its directory.

    Of two running copies of a store, peers reject the one with the lower incarnation. Every restart increments the
    incarnation, so without a persistent ban they could eventually accept the rejected copy.

    Attributes:
        reason_code: the ``code`` of the error that caused the ban.
    """

    code = "store_tombstoned"
    remedy = Remedy.REPLACE

    def __init__(self, path: str, reason: str, reason_code: str = "") -> None:
        super().__init__(f"{path} must not be reused: {reason}", hint=REPLACE_STORE)
        self.reason_code = reason_code


class CopiedDirectory(StorageError):
    """This directory is a copy of the one in which the store last ran.

    The original may still be running, or may have voted and acknowledged entries since the copy was made.
    """

    code = "copied_directory"
    remedy = Remedy.REPLACE

    def __init__(self, path: str, name: str, store_id: int, *, is_worker: bool = False) -> None:
        alternative = (
            "start the worker with an empty one"
            if is_worker
            else f"raftctl node replace {name}. Without a quorum: raftd recover --help"
        )
        super().__init__(
            f"{path} is a copy of the data directory of node {name}, store {store_id:016x}",
            hint=f"use the original directory or, if it is lost: {alternative}",
        )


class LostStore(StorageError):
    """The cluster knows this member, but its store is missing. A fresh store would have no record of its votes."""

    code = "lost_store"
    remedy = Remedy.REPLACE

    def __init__(self, path: object, name: str, detail: str) -> None:
        super().__init__(
            f"{path} has no store of {name}, and creating one is unsafe: {detail}",
            hint=f"set --data-dir, or mount its disk. If the store is lost: raftctl node replace {name}",
        )


class CorruptStore(StorageError):
    """A file is corrupt in a way that a torn write cannot explain (docs/internals/raft.md#disk-faults).

    Attributes:
        file: the path of the corrupt file.
        offset: the byte offset of the corruption.
        detail: a description of the problem.
    """

    code = "corrupt_store"
    remedy = Remedy.REPLACE

    def __init__(self, file: str, offset: int, detail: str) -> None:
        super().__init__(f"corruption in {file} at offset {offset}: {detail}", hint=REPLACE_STORE)
        self.file = file
        self.offset = offset
        self.detail = detail


class StateDiverged(StorageError):
    """This node's replicated state has diverged from the majority's (``raftd.node.consistency_check``)."""

    code = "state_diverged"
    remedy = Remedy.REPLACE

    def __init__(self, index: int) -> None:
        super().__init__(
            f"this node's state diverges from the majority after entry {index}", hint=REPLACE_STORE
        )


class EntryFailed(StorageError):
    """Applying an entry raised an exception. This is a bug, and it recurs on every restart.

    The entry may have been partially applied, so the state must be discarded.
    """

    code = "entry_failed"
    remedy = Remedy.RECOVER

    def __init__(self, index: int, cause: Exception) -> None:
        # The exception message can contain user input; repr keeps it on one line.
        super().__init__(
            f"unable to apply entry {index} ({type(cause).__name__}: {str(cause)!r:.200})",
            hint="report this bug with the logged traceback. If there is still a leader: raftctl node "
            "replace NODE. Otherwise stop all members and back up the earlier entries: raftd recover "
            "DIR... --into FILE --accept-loss",
        )
        self.index = index


class StorageFull(StorageError):
    """There is no space for the next segment or a snapshot. The log is unchanged, so it is safe to retry."""

    code = "storage_full"

    def __init__(self, directory: str, what: str = "the next log segment") -> None:
        super().__init__(
            f"no space for {what} in {directory}", hint="free disk space; the node resumes automatically"
        )


class SnapshotGone(StorageError):
    """The requested snapshot has been superseded by a newer one."""

    code = "snapshot_gone"


class StorageFailed(StorageError):
    """A disk operation failed. The process must exit without acknowledging anything.

    After a failed fsync the kernel may drop the dirty pages and report success for the next fsync, so a retry could
    acknowledge data that was never written.

    Attributes:
        errno: the OS error number, or 0.
        full: whether the disk is full, in which case it is safe to rewrite all the data to a new file.
    """

    code = "storage_failed"

    def __init__(self, action: str, cause: OSError) -> None:
        self.full = is_disk_full(cause)
        hint = "free disk space and restart the node" if self.full else CHECK_DISK
        file = f"{cause.filename}: " if cause.filename and str(cause.filename) not in action else ""
        super().__init__(f"{action} failed: {file}{cause.strerror or cause}", hint=hint)
        self.errno = cause.errno or 0


def is_disk_full(error: OSError) -> bool:
    """Return whether an error indicates a full disk or an exceeded quota."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


@contextmanager
def storage_errors(action: str) -> Iterator[None]:
    """Convert an ``OSError`` into ``StorageFailed``. ``action`` describes the block, such as "opening /data"."""
    try:
        yield
    except OSError as error:
        raise StorageFailed(action, error) from error
