"""The data directory of a node: how it is created, opened and locked.

::

    DATA/lock               locked with flock by the process that uses the directory; contains its pid
    DATA/identity.json      cluster, store id and name of the node; written last at the first start
    DATA/incarnation.json   how often the store was started, in which directory, and whether it was stopped normally;
                            the store cannot be started without this file
    DATA/own-starts.json    the random numbers of all starts of this store
    DATA/starts.json        the latest start of every other store
    DATA/condemned.json     exists if the cluster has refused this store for good; contains the reason
    DATA/log/               the write-ahead log
    DATA/log-end            where the log ended when this node last acknowledged something; if the log ends earlier at
                            the next start, the disk has lost data, and the start is refused
    DATA/snapshots/         the newest snapshot; it replaces the older entries, which are deleted from the log
    DATA/initialising       exists while the first start creates the store, so that it can begin again after a crash.
                            Without this file, a directory that is not empty is refused: it may be a store whose
                            identity file was deleted

A worker's directory has a lock, an identity and an incarnation, but no log: a worker does not vote and acknowledges no
entries. Such a directory also contains::

    DATA/nodes.json         members of the cluster; the worker asks them for the leader if the members in its
                            join file are gone
"""

from __future__ import annotations

import errno
import json
import os
import secrets
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from raftd.base.bounded_read import decode
from raftd.base.filesystem import FileSystem, Lock, LockHeld, LocksUnsupported, RealFileSystem
from raftd.errors import StorageError
from raftd.raft.types import Entry, HardState, Snapshot
from raftd.scheduler.state.members import Member
from raftd.storage.errors import (
    AlreadyInitialised,
    Condemned,
    CorruptStore,
    DataDirectoryLocked,
    NoFileLocks,
    NotInitialised,
    StorageFailed,
    StorageFull,
)
from raftd.storage.identity import (
    IDENTITY_FILE,
    INCARNATION_FILE,
    Identity,
    Incarnation,
    check_condemned,
    check_identity,
    find_inodes,
    is_copy,
    read_file,
    read_identity,
    read_incarnation,
    replace_file,
    write_condemned,
    write_identity,
    write_incarnation,
)
from raftd.storage.key_files import CERTIFICATE_FILE
from raftd.storage.replay import RecoveredLog
from raftd.storage.snapshot_files import SnapshotStore, open_snapshots
from raftd.storage.start_history import StartHistory
from raftd.storage.wal import DEFAULT_SEGMENT_BYTES, Wal, create_log, open_log
from raftd.storage.writer_thread import LogStore

LOCK_FILE = "lock"
LOG_DIRECTORY = "log"
LOG_END_FILE = "log-end"
SNAPSHOT_DIRECTORY = "snapshots"
BLOBS_DIRECTORY = "blobs"
INITIALISING_FILE = "initialising"


def init_directory(
    path: str,
    identity: Identity,
    hard_state: HardState,
    entries: Sequence[Entry],
    *,
    fs: FileSystem | None = None,
    segment_bytes: int = DEFAULT_SEGMENT_BYTES,
    fill: Callable[[], None] = lambda: None,
) -> None:
    """Create a store: its identity, its incarnation and the beginning of its log. It is durable on return.

    Args:
        path: a new or empty directory, or one with the files of an interrupted first start.
        identity: the identity of the new store. Its store id must never have been used before.
        hard_state: the first term, vote and commit index.
        entries: the first entries of a new cluster's log, from index 1; empty if the store will join a cluster.
        fs: the file system; None for the one of this machine.
        segment_bytes: the size of a log segment.
        fill: writes further files into the directory, durably. If it raises an error, there is no store. After a
            crash, it may find some of its files.

    Raises ``AlreadyInitialised``, ``DataDirectoryLocked``, ``StorageFailed``, and the errors of ``fill``. A crash at
    any point leaves either the complete store, or a directory that ``DataDirectory.open`` refuses as not initialised
    and that ``init_directory`` accepts.
    """
    fs = fs or RealFileSystem()
    path = path.rstrip("/") or "/"
    with _create_store(fs, path, identity):
        _clear_partial_init(fs, path)
        create_log(
            fs,
            f"{path}/{LOG_DIRECTORY}",
            cluster_id=identity.cluster_id,
            store_id=identity.store_id,
            hard_state=hard_state,
            entries=entries,
            segment_bytes=segment_bytes,
        )
        fill()


@contextmanager
def _create_store(fs: FileSystem, path: str, identity: Identity) -> Iterator[None]:
    """Lock an empty directory while the block writes its files. Then write the identity, which makes it a store."""
    try:
        make_directories(fs, path)
        check_empty(fs, path)
        lock = take_lock(fs, path)
        try:
            check_empty(fs, path)
            if not fs.exists(f"{path}/{INITIALISING_FILE}"):
                fs.create(f"{path}/{INITIALISING_FILE}").close()
            fs.fsync_dir(path)
            yield
            write_incarnation(fs, path, identity.store_id, Incarnation(0))
            write_identity(fs, path, identity)
            fs.unlink(f"{path}/{INITIALISING_FILE}")
            fs.fsync_dir(path)
        finally:
            lock.release()
    except OSError as error:
        raise StorageFailed(f"initialising {path}", error) from error


@contextmanager
def _open_store(fs: FileSystem, path: str) -> Iterator[tuple[Lock, Identity]]:
    """Lock a store, and yield the lock and its identity. The store stays locked unless the block raises an error."""
    try:
        check_initialised(fs, path)
        read_identity(fs, path)  # refuses other formats before the lock writes to the directory
        with ExitStack() as cleanup:
            lock = take_lock(fs, path)
            cleanup.callback(lock.release)
            check_initialised(fs, path)
            yield lock, read_identity(fs, path)
            cleanup.pop_all()
    except OSError as error:
        raise StorageFailed(f"opening {path}", error) from error


class OpenDirectory:
    """The common part of a member's and a worker's open data directory.

    Attributes:
        incarnation: the current incarnation (a number that grows with each start).
        start: the random number of this start.
    """

    def __init__(self, fs: FileSystem, path: str, lock: Lock, identity: Identity, incarnation: int) -> None:
        self._fs = fs
        self._lock = lock
        self._write_lock = threading.Lock()
        self._ban_reason: str | None = None
        self._closed = False
        self.path = path
        self.identity = identity
        self.incarnation = incarnation
        self.start = secrets.randbits(64)

    def next_incarnation(self) -> int:
        """Increase the incarnation durably and return it. Raises ``StorageFailed`` and ``Condemned``."""
        with self._write_lock:
            if self._ban_reason is not None:
                raise Condemned(self.path, self._ban_reason)
            try:
                if self._closed:
                    raise OSError(errno.EBADF, "the directory is closed; another process may use it")
                self._write_incarnation(self.incarnation + 1, stopped=False)
            except OSError as error:
                raise StorageFailed(f"writing the incarnation in {self.path}", error) from error
            self.incarnation += 1
            return self.incarnation

    def mark_stopped(self) -> None:
        """Record that this process will write nothing more here. A copy that is made from now on is complete.

        Call it after closing the log. Raises ``StorageFailed``.
        """
        with self._write_lock:
            if self._ban_reason is None:
                try:
                    self._write_incarnation(self.incarnation, stopped=True)
                except OSError as error:
                    raise StorageFailed(f"marking {self.path} as stopped", error) from error

    def _write_incarnation(self, number: int, *, stopped: bool) -> None:
        incarnation = Incarnation(number, find_inodes(self._fs, self.path), stopped)
        write_incarnation(self._fs, self.path, self.identity.store_id, incarnation)

    def condemn(self, reason: str, code: str = "") -> None:
        """Record that the cluster has refused this store for good, so that it cannot be started again.

        ``reason`` and ``code`` are those of the error. Raises ``StorageFailed``.
        """
        # If the disk is full, write_condemned cannot store the reason. It then deletes the incarnation file, because a
        # store without that file does not start. Remember the reason, so that next_incarnation does not write the file
        # again.
        with self._write_lock:
            self._ban_reason = self._ban_reason or reason
            try:
                write_condemned(self._fs, self.path, reason, code)
            except OSError as error:
                raise StorageFailed(f"condemning {self.path}", error) from error

    def close(self) -> None:
        """Release the lock. Close the log first.

        If another thread is still writing the file ``incarnation.json``, keep the lock until the process ends.
        Otherwise a new process could start and write its own number to the file, and that thread could then overwrite
        it with the old number.
        """
        if self._write_lock.acquire(blocking=False):
            try:
                self._closed = True
                self._lock.release()
            finally:
                self._write_lock.release()


class DataDirectory(OpenDirectory):
    """The open data directory of a member, created by ``open``.

    Attributes:
        recovered: the content of the log.
        log: the log on disk, for the storage thread.
        snapshots: the snapshots on disk. The newest one replaces the entries that were deleted from the log.
        starts: all starts of this store, and the latest starts of other stores.
        is_unconfirmed: whether the directory is a copy, and the other members have not confirmed yet that it has the
            latest start of its store. Then ``incarnation`` is that of the original's last start.
    """

    def __init__(
        self,
        fs: FileSystem,
        path: str,
        lock: Lock,
        identity: Identity,
        incarnation: int,
        log: Wal,
        recovered: RecoveredLog,
        snapshots: SnapshotStore,
    ) -> None:
        super().__init__(fs, path, lock, identity, incarnation)
        self.recovered = recovered
        self.log = log
        self.snapshots = snapshots
        self.starts = StartHistory(fs, path, incarnation)
        self.is_unconfirmed = False

    @classmethod
    def open(
        cls,
        path: str,
        *,
        name: str | None = None,
        cluster_id: int | None = None,
        store_id: int | None = None,
        fs: FileSystem | None = None,
        segment_bytes: int = DEFAULT_SEGMENT_BYTES,
        kept_entries: int | None = None,
        kept_bytes: int = sys.maxsize,
        moved: bool = False,
    ) -> DataDirectory:
        """Lock the directory, read its log and increase its incarnation.

        Args:
            name, cluster_id, store_id: the node that the directory must belong to; None accepts every value.
            fs: the file system; None for the one of this machine.
            segment_bytes: the size of new segments.
            kept_entries: how many entries to keep in the log although the newest snapshot contains them; older ones are
                deleted. None keeps all.
            kept_bytes: the total size of these entries; if they are larger, fewer are kept.
            moved: accept a copy of the original directory. The node must have been stopped normally before the copy was
                made, and the original must never be used again. The caller must then ask the other members whether the
                original was started later, and call ``record_start`` (see ``is_unconfirmed``).

        Raises ``NotInitialised``, ``DataDirectoryLocked``, ``WrongIdentity``, ``Condemned``,
        ``CopiedDirectory``, ``UnknownFormat``, ``CorruptStore``, ``LostEntries``, ``StorageFailed``.
        """
        fs = fs or RealFileSystem()
        path = path.rstrip("/") or "/"
        with _open_store(fs, path) as (lock, identity):
            check_identity(identity, path, name=name, cluster_id=cluster_id, store_id=store_id)
            check_condemned(fs, path)
            if fs.exists(f"{path}/{INITIALISING_FILE}"):
                fs.unlink(f"{path}/{INITIALISING_FILE}")
            last = read_incarnation(fs, path, identity.store_id)
            copied = is_copy(fs, path, identity, last, moved=moved)
            # Open the snapshots first. This verifies the newest one. Then opening the log may delete entries that
            # this snapshot replaces.
            snapshots = open_snapshots(fs, f"{path}/{SNAPSHOT_DIRECTORY}", identity.cluster_id)
            log, recovered = open_log(
                fs,
                f"{path}/{LOG_DIRECTORY}",
                cluster_id=identity.cluster_id,
                store_id=identity.store_id,
                segment_bytes=segment_bytes,
                mark_path=f"{path}/{LOG_END_FILE}",
            )
            with ExitStack() as cleanup:
                cleanup.callback(log.close)
                recovered = _reconcile(f"{path}/{LOG_DIRECTORY}", log, recovered, snapshots)
                directory = cls(fs, path, lock, identity, last.number, log, recovered, snapshots)
                if kept_entries is not None:
                    directory._compact(kept_entries, kept_bytes)
                log.allocate_mark()
                if copied:
                    # If this process ends now, the directory is still a copy that must be confirmed.
                    directory.is_unconfirmed = True
                else:
                    directory.record_start()
                cleanup.pop_all()
        return directory

    def record_start(self) -> None:
        """Record a new start, durably. Before that, the node must not vote or acknowledge anything.

        ``open`` does this, unless the directory is a copy (``is_unconfirmed``). Raises ``StorageFailed``.
        """
        self.starts.record_start(self.start)
        # This also syncs the directory. So the names of all files in it are durable, even if an earlier process did not
        # sync them.
        self.next_incarnation()
        self.is_unconfirmed = False

    def _compact(self, kept_entries: int, kept_bytes: int) -> None:
        """Delete old entries at startup, because the log may have filled the disk and so ended the previous process."""
        tail, snapshot = self.recovered, self.snapshots.newest
        if snapshot is not None:
            view = LogStore(tail.entries, base_index=tail.base_index, base_term=tail.base_term)
            self.log.compact(view.compaction_index(snapshot.index, kept_entries, kept_bytes))


def _reconcile(path: str, log: Wal, recovered: RecoveredLog, snapshots: SnapshotStore) -> RecoveredLog:
    """Check that the log fits the newest snapshot. If a crash interrupted the replacement of the log, finish it.

    A snapshot that this node took contains only entries that were already in its log. A snapshot that another node sent
    replaces the log, in two steps: first the snapshot gets its final name, then the log is replaced. After a crash
    between the two steps, the log is still the old one. It may end before the last index of the snapshot, or have a
    different entry at that index.
    """
    snapshot = snapshots.newest
    needs_install = must_install(path, recovered, snapshot, received=snapshots.newest_received)
    if snapshot is None or not needs_install:
        return recovered
    old = recovered.hard_state
    term = max(old.term, snapshot.term)
    hard_state = HardState(term, old.vote if term == old.term else 0, max(old.commit, snapshot.index))
    try:
        log.install(snapshot, hard_state, ())
    except StorageFull as error:
        # At startup there is no retry on a full disk: the process ends and must be started again.
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)) from error
    return RecoveredLog(hard_state, [], recovered.torn_tail, snapshot.index, snapshot.term)


def must_install(path: str, recovered: RecoveredLog, snapshot: Snapshot | None, *, received: bool) -> bool:
    """Return whether the newest snapshot must still replace the log. Raises ``CorruptStore`` if they do not fit."""
    if snapshot is None or snapshot.index < recovered.base_index:
        if recovered.base_index:
            raise CorruptStore(
                path,
                0,
                f"the log begins after entry {recovered.base_index}, and no snapshot covers that entry",
            )
        return False
    if recovered.term(snapshot.index) == snapshot.term:
        return False
    if not received:
        raise CorruptStore(
            path,
            0,
            f"the snapshot ends with entry {snapshot.index} of term {snapshot.term}, but the log does not contain that "
            f"entry; the last entry of the log is {recovered.last_index}",
        )
    if snapshot.index <= recovered.hard_state.commit:
        raise CorruptStore(
            path,
            0,
            f"entry {snapshot.index} is committed, but in the snapshot it has another term, {snapshot.term}",
        )
    return True


def make_directories(fs: FileSystem, path: str) -> None:
    """Create a directory and its missing parents, each durably before the next."""
    parent = path.rpartition("/")[0] or ("/" if path.startswith("/") else ".")
    if not fs.exists(path):
        make_directories(fs, parent)
        with suppress(FileExistsError):  # another node on this machine has just created it
            fs.mkdir(path)
    # Sync even if the directory exists: an earlier start may have created it and crashed before the sync.
    fs.fsync_dir(parent)


def take_lock(fs: FileSystem, path: str) -> Lock:
    """Lock the directory. Raises ``DataDirectoryLocked``, ``NoFileLocks``; ``OSError``."""
    try:
        return fs.lock(f"{path}/{LOCK_FILE}")
    except LockHeld as conflict:
        raise DataDirectoryLocked(f"{path}/{LOCK_FILE}", conflict.pid) from None
    except LocksUnsupported as error:
        raise NoFileLocks(path, str(error)) from error


def check_empty(fs: FileSystem, path: str) -> None:
    """Refuse a directory in which no store can be created. Raises ``AlreadyInitialised``; ``OSError``."""
    names = fs.listdir(path)
    if IDENTITY_FILE in names:
        raise AlreadyInitialised(path, f"it belongs to {read_identity(fs, path)}")
    unexpected = [name for name in names if name != LOCK_FILE]
    if unexpected and INITIALISING_FILE not in names:
        raise AlreadyInitialised(path, f"it is not empty, it has {unexpected[0]!r}")


def check_initialised(fs: FileSystem, path: str) -> None:
    """Refuse a directory that contains no complete store. Raises ``NotInitialised``; ``OSError``."""
    if not fs.exists(path):
        raise NotInitialised(path, "it does not exist")
    names = fs.listdir(path)
    if IDENTITY_FILE in names:
        return
    if INITIALISING_FILE in names:
        raise NotInitialised(path, "its first start did not finish")
    unexpected = [name for name in names if name != LOCK_FILE]
    raise NotInitialised(
        path, f"it has no {IDENTITY_FILE}, but it has {unexpected[0]!r}" if unexpected else "it is empty"
    )


def _clear_partial_init(fs: FileSystem, path: str) -> None:
    """Remove the files of an interrupted first start, and leave an empty log directory."""
    for name in (f"{INCARNATION_FILE}.tmp", f"{IDENTITY_FILE}.tmp", INCARNATION_FILE):
        if fs.exists(f"{path}/{name}"):
            fs.unlink(f"{path}/{name}")
    log = f"{path}/{LOG_DIRECTORY}"
    if fs.exists(log):
        for name in fs.listdir(log):
            fs.unlink(f"{log}/{name}")
        fs.fsync_dir(log)
    else:
        fs.mkdir(log)
    fs.fsync_dir(path)


NODES_FILE = "nodes.json"
NODES_FORMAT = 1


def has_store(path: str) -> bool:
    """Return whether the directory contains a store of a worker or a member. Raises ``StorageFailed``."""
    try:
        return RealFileSystem().exists(f"{path}/{IDENTITY_FILE}")
    except OSError as error:
        raise StorageFailed(f"opening {path}", error) from error


def ensure_empty_directory(path: str) -> None:
    """Create a directory for a new store if it does not exist. The store is created later.

    Raises ``AlreadyInitialised``, ``StorageFailed``.
    """
    fs = RealFileSystem()
    try:
        make_directories(fs, path)
        check_empty(fs, path)
    except OSError as error:
        raise StorageFailed(f"creating {path}", error) from error


def init_worker(path: str, identity: Identity, key: bytes) -> None:
    """Create a worker's store. It is durable on return.

    Args:
        path: a new or empty directory, or one with the files of an interrupted attempt.
        identity: the identity of the new store. Its store id must never have been used before.
        key: the private key of the worker.

    Raises ``AlreadyInitialised``, ``DataDirectoryLocked``, ``StorageFailed``.
    """
    fs = RealFileSystem()
    with _create_store(fs, path, identity):
        replace_file(fs, path, CERTIFICATE_FILE, key)


class WorkerDirectory(OpenDirectory):
    """An open store of a worker, created by ``open``."""

    @classmethod
    def open(
        cls, path: str, *, name: str | None = None, cluster_id: int | None = None, moved: bool = False
    ) -> WorkerDirectory:
        """Lock the directory and increase its incarnation.

        Args:
            name: the name of the worker that the directory must belong to; None accepts every name.
            cluster_id: the cluster that the directory must belong to; None accepts every cluster.
            moved: as for ``DataDirectory.open``.

        Raises ``NotInitialised``, ``DataDirectoryLocked``, ``WrongIdentity``, ``Condemned``,
        ``CopiedDirectory``, ``UnknownFormat``, ``CorruptStore``, ``StorageFailed``.
        """
        fs = RealFileSystem()
        with _open_store(fs, path) as (lock, identity):
            check_identity(identity, path, name=name, cluster_id=cluster_id, worker=True)
            check_condemned(fs, path)
            last = read_incarnation(fs, path, identity.store_id)
            is_copy(fs, path, identity, last, moved=moved)
            directory = cls(fs, path, lock, identity, last.number)
            directory.next_incarnation()
        return directory

    def nodes(self) -> tuple[Member, ...]:
        """Return the members of the cluster that were recorded last; empty until the worker has found a leader once.

        Raises ``StorageError``.
        """
        path = f"{self.path}/{NODES_FILE}"
        try:
            document = decode(read_file(self._fs, path), dict[str, Any])
            if document["format"] != NODES_FORMAT:
                raise ValueError(f"unknown format {document['format']}")
            return tuple(
                Member(str(row["name"]), int(row["store_id"], 16), str(row["address"]), bool(row["voter"]))
                for row in document["nodes"]
            )
        except FileNotFoundError:
            return ()
        except OSError as error:
            raise StorageFailed(f"reading {path}", error) from error
        except (ValueError, KeyError, TypeError) as error:
            raise StorageError(
                f"{path} cannot be read: {error}",
                try_="remove that file; the join file names members, too",
            ) from error

    def save_nodes(self, nodes: Sequence[Member]) -> None:
        """Replace the list of known members. Blocks on the disk. Raises ``StorageFailed``."""
        rows = [
            {
                "name": node.name,
                "store_id": f"{node.store_id:016x}",
                "address": node.address,
                "voter": node.voter,
            }
            for node in nodes
        ]
        data = json.dumps({"format": NODES_FORMAT, "nodes": rows}).encode() + b"\n"
        try:
            with (
                self._write_lock
            ):  # the thread of a cancelled call may still be writing the same temporary file
                replace_file(self._fs, self.path, NODES_FILE, data)
        except OSError as error:
            raise StorageFailed(f"writing {self.path}/{NODES_FILE}", error) from error
