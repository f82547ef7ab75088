"""Errors of a data directory: one type for each case that a caller or an operator must distinguish.

A directory of another node or cluster is ``raftd.errors.WrongIdentity``, because that error is not only raised by
storage.

::

    StorageError
    ├── NotInitialised          there is no store here
    ├── AlreadyInitialised      there is a store here, or something else that must not be overwritten
    ├── DataDirectoryLocked     another process uses the directory; carries the id of that process
    ├── NoFileLocks             the disk of the directory has no file locks
    ├── Condemned               this store must never start again, for example because two copies of it have run
    ├── CopiedDirectory         this is a copy of the directory that the store was last started in
    ├── LostStore               the directory is empty, but a store of this node was started before
    ├── CorruptStore              the disk returns other bytes than were written; carries file and offset
    ├── LostEntries             the end of the log is missing (``raftd.raft.types``: the consensus core detects it too)
    ├── StateDiverged              the replicated state of this node differs from that of a majority
    ├── EntryFailed             applying an entry of the log has raised an exception; carries its index
    ├── StorageFull             no room for a segment or a snapshot; the log is unchanged, so the call can be repeated
    ├── SnapshotGone            the requested snapshot was replaced by a newer one
    └── StorageFailed           a write or an fsync failed: the process must end, and must not retry
"""

from __future__ import annotations

import errno

from raftd.errors import REPLACE_STORE, Remedy, StorageError

MOVED_HINT = "start it with --moved"


class NotInitialised(StorageError):
    """The directory contains no store, or only the files of an interrupted first start."""

    code = "not_initialised"
    remedy = Remedy.REPLACE

    def __init__(self, path: str, detail: str) -> None:
        super().__init__(
            f"{path} is not an initialised data directory: {detail}",
            try_="check the path. If the files of a node are lost, replace it: raftctl node replace NODE",
        )


class AlreadyInitialised(StorageError):
    """The first start refuses a directory that is not empty, because it never overwrites anything."""

    code = "already_initialised"

    def __init__(self, path: str, detail: str) -> None:
        super().__init__(f"{path} cannot be initialised: {detail}", try_="choose an empty or a new directory")


class DataDirectoryLocked(StorageError):
    """Another process has this data directory open.

    Attributes:
        pid: the process that holds the lock, 0 if unknown.
    """

    code = "data_directory_locked"

    def __init__(self, path: str, pid: int) -> None:
        holder = f"process {pid}" if pid else "another process"
        super().__init__(f"{path} is locked: {holder} uses this data directory", try_=f"stop {holder} first")
        self.pid = pid


class NoFileLocks(StorageError):
    """The disk of the data directory has no file locks, so two processes could use the directory at once.

    Some network disks have none.
    """

    code = "no_file_locks"

    def __init__(self, path: str, detail: str) -> None:
        super().__init__(
            f"{path} is on a disk without file locks ({detail})",
            try_="choose a directory on a local disk with --data-dir",
        )


class Condemned(StorageError):
    """The cluster has refused this store for good, and the process that got the refusal has recorded it here.

    Without this record, the store could be started again. Each start increases its incarnation. If two copies of a
    store run, other nodes refuse the one with the lower incarnation, so they could now accept this one.

    Attributes:
        reason_code: the ``code`` of the error for which the store was refused.
    """

    code = "condemned"
    remedy = Remedy.REPLACE

    def __init__(self, path: str, reason: str, reason_code: str = "") -> None:
        super().__init__(f"{path} must not be used any more: {reason}", try_=REPLACE_STORE)
        self.reason_code = reason_code


class CopiedDirectory(StorageError):
    """The store was last started in another directory, of which this one is a copy.

    The original may still run, or may have voted and acknowledged entries after the copy was made.
    """

    code = "copied_directory"

    def __init__(self, path: str, store: str, *, stopped: bool) -> None:
        self.remedy = Remedy.MOVE if stopped else Remedy.REPLACE
        if stopped:
            super().__init__(
                f"{path} is a copy of the data directory of {store}",
                try_="start the node in the original directory. If that is gone, and the node has not run since "
                f"this copy was made: {MOVED_HINT}. Otherwise replace the node: raftctl node replace NODE",
            )
        else:
            super().__init__(
                f"{path} is a copy of the data directory of {store}, made while the node ran or after it was "
                "killed: votes may be missing from it",
                try_="start the node in the original directory. If that is gone, replace the node: "
                "raftctl node replace NODE",
            )


class LostStore(StorageError):
    """A member has no store, but the cluster knows one with its identity. A new one would not know how it has voted."""

    code = "lost_store"
    remedy = Remedy.REPLACE

    def __init__(self, path: object, name: str, detail: str) -> None:
        super().__init__(
            f"{path} has no store of {name}, and a new one must not take its place: {detail}",
            try_="if the store is in another directory, use --data-dir, or mount its disk. If it is lost: raftctl node "
            f"replace {name}",
        )


class UnconfirmedCopy(StorageError):
    """The data directory is a copy, and the other members have not confirmed that it has the latest start."""

    code = "unconfirmed_copy"

    def __init__(self, message: str, try_: str, remedy: Remedy) -> None:
        super().__init__(message, try_)
        self.remedy = remedy


class CorruptStore(StorageError):
    """The disk returns other bytes than were written.

    An interrupted write cannot be the cause (docs/internals/raft.md#disk-faults).

    Attributes:
        file: the damaged file.
        offset: position in the file, in bytes.
        found: a description of what is there.
    """

    code = "damaged_log"
    remedy = Remedy.REPLACE

    def __init__(self, file: str, offset: int, detail: str) -> None:
        super().__init__(f"damage in {file} at offset {offset}: {detail}", try_=REPLACE_STORE)
        self.file = file
        self.offset = offset
        self.detail = detail


class StateDiverged(StorageError):
    """The replicated state of this node differs from that of a majority of the voters (``raftd.node.consistency_check``)."""

    code = "wrong_state"
    remedy = Remedy.REPLACE

    def __init__(self, index: int) -> None:
        super().__init__(
            f"after entry {index} of the log, this node has another state than a majority of the voters",
            try_=REPLACE_STORE,
        )


class EntryFailed(StorageError):
    """Applying an entry has raised an exception, which is a bug. It happens again at each start.

    The entry may have changed a part of the state, so this state must not be used any more.
    """

    code = "entry_failed"
    remedy = Remedy.RECOVER

    def __init__(self, index: int, cause: Exception) -> None:
        # The text of the exception can come from a submission. As a repr, it is one line.
        super().__init__(
            f"unable to apply entry {index} ({type(cause).__name__}: {str(cause)!r:.200})",
            try_="report this bug with the traceback in the log. If the other members still have a leader: raftctl "
            "node replace NODE. Otherwise stop them, and write everything before this entry to a backup: raftd "
            "recover DIR... --into FILE --accept-loss",
        )
        self.index = index


class StorageFull(StorageError):
    """There is no room for the next segment or a snapshot. The log is unchanged, and the call can be repeated."""

    code = "storage_full"

    def __init__(self, directory: str, what: str = "the next log segment") -> None:
        super().__init__(
            f"no room for {what} in {directory}",
            try_="free space on this disk; the node then continues by itself",
        )


class SnapshotGone(StorageError):
    """The requested snapshot was replaced by a newer one."""

    code = "snapshot_gone"


class StorageFailed(StorageError):
    """A disk operation failed. The caller must end the process and acknowledge nothing.

    After a failed fsync the kernel may have dropped the dirty pages, and will report the next fsync as a success. A
    retry would acknowledge data that was never written.

    Attributes:
        errno: the operating system's error number, 0 if there is none.
        full: whether the disk is full. Then it is safe to write all the data again to a new file.
    """

    code = "storage_failed"

    def __init__(self, action: str, cause: OSError) -> None:
        self.full = is_disk_full(cause)
        try_ = (
            "free space on this disk, then start the node again"
            if self.full
            else "check the disk, then start the node again"
        )
        super().__init__(f"{action} failed: {cause.strerror or cause}", try_=try_)
        self.errno = cause.errno or 0


def is_disk_full(error: OSError) -> bool:
    """Return whether an error means that the disk, or a quota on it, has no room."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)
