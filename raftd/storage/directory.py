"""Creating, opening and locking a node's data directory.

::

    DATA/lock               flocked by the owning process; contains its pid
    DATA/identity.json      cluster id, store id and node name; written last during initialisation
    DATA/incarnation.json   the incarnation, the directory's inodes and a clean-shutdown flag; required at startup
    DATA/own-starts.json    the id of every start of this store
    DATA/starts.json        the latest known start of every other store
    DATA/tombstone.json     exists if the cluster has permanently banned this store; contains the reason
    DATA/log/               the write-ahead log
    DATA/log-end            the log position at the last acknowledgement; if the log is shorter at startup, the disk
                            has lost writes and the node does not start
    DATA/snapshots/         the newest snapshot, which covers the compacted entries
    DATA/initialising       marks an initialisation in progress, so that it can be retried after a crash. A non-empty
                            directory without it is rejected: it may be a store whose identity file was deleted

Workers neither vote nor acknowledge entries, so their directory has a lock, an identity and an incarnation, but no log.
It also contains::

    DATA/nodes.json         the last known members, for leader discovery once those in the join file are gone
"""

from __future__ import annotations

import errno
import json
import logging
import os
import secrets
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from raftd.base.bounded_read import decode
from raftd.base.filesystem import FileSystem, Lock, LockHeld, LocksUnsupported, RealFileSystem
from raftd.base.paths import LOST_AND_FOUND
from raftd.raft.types import Entry, HardState, Snapshot
from raftd.scheduler.state.members import Member
from raftd.storage.errors import (
    AlreadyInitialised,
    CorruptStore,
    DataDirectoryLocked,
    NoFileLocks,
    NotInitialised,
    StorageFull,
    StoreTombstoned,
    storage_errors,
)
from raftd.storage.identity import (
    IDENTITY_FILE,
    INCARNATION_FILE,
    Identity,
    Incarnation,
    check_identity,
    check_not_copied,
    check_tombstone,
    read_file,
    read_identity,
    read_incarnation,
    read_inodes,
    replace_file,
    write_identity,
    write_incarnation,
    write_tombstone,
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
    populate: Callable[[], None] = lambda: None,
) -> None:
    """Durably create a store with its identity, incarnation and initial log.

    This is crash-atomic: a crash leaves either a complete store, or a directory that ``DataDirectory.open`` rejects as
    uninitialised and that can be initialised again.

    Args:
        path: a new, empty or partially initialised directory.
        identity: the new identity, whose store id must never have been used before.
        hard_state: the initial term, vote and commit index.
        entries: a new cluster's initial entries, from index 1; empty for a store that will join a cluster.
        fs: defaults to the real file system.
        populate: durably writes additional files, and must tolerate leftovers from a crash. If it raises, no store
            is created.

    Raises ``AlreadyInitialised``, ``DataDirectoryLocked``, ``StorageFailed``, and whatever ``populate`` raises.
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
        populate()


@contextmanager
def _create_store(fs: FileSystem, path: str, identity: Identity) -> Iterator[None]:
    """Lock an empty directory while the caller populates it, then commit by writing the identity."""
    with storage_errors(f"initialising {path}"):
        make_directories(fs, path)
        check_empty(fs, path)
        lock = acquire_lock(fs, path)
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


@contextmanager
def _open_store(fs: FileSystem, path: str) -> Iterator[tuple[Lock, Identity]]:
    """Lock a store and yield the lock and the identity. The lock is released only if the block raises."""
    with storage_errors(f"opening {path}"):
        check_initialised(fs, path)
        read_identity(fs, path)  # reject unknown formats before locking modifies the directory
        with ExitStack() as cleanup:
            lock = acquire_lock(fs, path)
            cleanup.callback(lock.release)
            check_initialised(fs, path)
            yield lock, read_identity(fs, path)
            cleanup.pop_all()


class OpenDirectory:
    """Base class for the open data directories of members and workers.

    Attributes:
        incarnation: a persistent counter that increases with every start.
        start_id: a random id that identifies this start.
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
        self.start_id = secrets.randbits(64)

    def next_incarnation(self) -> int:
        """Durably increment the incarnation and return it. Raises ``StorageFailed``, ``StoreTombstoned``."""
        with self._write_lock:
            if self._ban_reason is not None:
                raise StoreTombstoned(self.path, self._ban_reason)
            with storage_errors(f"writing the incarnation in {self.path}"):
                if self._closed:
                    raise OSError(errno.EBADF, "the directory is closed; another process may use it")
                self._write_incarnation(self.incarnation + 1)
            self.incarnation += 1
            return self.incarnation

    def mark_stopped(self) -> None:
        """Replace the incarnation file, so that restoring a copy made while the node ran is detected.

        Close the log first. Raises ``StorageFailed``.
        """
        with self._write_lock:
            if self._ban_reason is None:
                with storage_errors(f"marking {self.path} as stopped"):
                    self._write_incarnation(self.incarnation)

    def _write_incarnation(self, number: int) -> None:
        incarnation = Incarnation(number, read_inodes(self._fs, self.path))
        write_incarnation(self._fs, self.path, self.identity.store_id, incarnation)

    def tombstone(self, reason: str, code: str = "") -> None:
        """Permanently ban this store from starting, because the cluster has rejected it.

        ``reason`` and ``code`` come from the rejection. Raises ``StorageFailed``.
        """
        # On a full disk, write_tombstone enforces the ban by deleting the incarnation file instead. Keep the ban in
        # memory too, so that next_incarnation does not recreate that file.
        with self._write_lock:
            self._ban_reason = self._ban_reason or reason
            with storage_errors(f"marking {self.path} as unusable"):
                write_tombstone(self._fs, self.path, reason, code)

    def close(self) -> None:
        """Release the lock. Close the log first.

        If another thread is still writing ``incarnation.json``, the lock is held until the process exits. Otherwise
        that thread could overwrite a successor's incarnation with a stale one.
        """
        if self._write_lock.acquire(blocking=False):
            try:
                self._closed = True
                self._lock.release()
            finally:
                self._write_lock.release()


class DataDirectory(OpenDirectory):
    """A member's open data directory. Use ``open`` to create one.

    Attributes:
        recovered: the log contents at startup.
        log: the WAL, for the storage thread.
        snapshots: the snapshot store, whose newest snapshot covers all compacted entries.
        starts: every start of this store, and the latest start of each peer.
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
        snapshot_catchup_entries: int | None = None,
        kept_bytes: int = sys.maxsize,
    ) -> DataDirectory:
        """Lock the directory, replay its log and increment its incarnation.

        Args:
            name, cluster_id, store_id: the expected identity; None matches any value.
            fs: defaults to the real file system.
            segment_bytes: the size of new segments.
            snapshot_catchup_entries: how many entries covered by the snapshot to retain; None disables compaction at
                startup.
            kept_bytes: the maximum total size of those entries.

        Raises ``NotInitialised``, ``DataDirectoryLocked``, ``WrongIdentity``, ``StoreTombstoned``, ``CopiedDirectory``,
        ``IncompatibleVersion``, ``CorruptStore``, ``LostEntries``, ``StorageFailed``.
        """
        fs = fs or RealFileSystem()
        path = path.rstrip("/") or "/"
        with _open_store(fs, path) as (lock, identity):
            check_identity(identity, path, name=name, cluster_id=cluster_id, store_id=store_id)
            check_tombstone(fs, path)
            if fs.exists(f"{path}/{INITIALISING_FILE}"):
                fs.unlink(f"{path}/{INITIALISING_FILE}")
            saved = read_incarnation(fs, path, identity.store_id)
            check_not_copied(fs, path, identity, saved)
            # Verify the newest snapshot first, because opening the log may delete entries that it covers.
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
                directory = cls(fs, path, lock, identity, saved.number, log, recovered, snapshots)
                if snapshot_catchup_entries is not None:
                    directory._compact(snapshot_catchup_entries, kept_bytes)
                log.allocate_mark()
                # The start must be durable before the node votes or acknowledges anything.
                directory.starts.record_start(directory.start_id)
                # This also fsyncs the directory, which persists any entries that an earlier process left unsynced.
                directory.next_incarnation()
                cleanup.pop_all()
        return directory

    def _compact(self, snapshot_catchup_entries: int, kept_bytes: int) -> None:
        """Compact at startup, in case the previous process exited because its log filled the disk."""
        tail, snapshot = self.recovered, self.snapshots.newest
        if snapshot is not None:
            view = LogStore(tail.entries, base_index=tail.base_index, base_term=tail.base_term)
            self.log.compact(view.compaction_index(snapshot.index, snapshot_catchup_entries, kept_bytes))


def _reconcile(path: str, log: Wal, recovered: RecoveredLog, snapshots: SnapshotStore) -> RecoveredLog:
    """Check the log against the newest snapshot, and complete an interrupted snapshot installation.

    A local snapshot covers only entries that were already in the log. A received one is installed in two steps: publish
    the snapshot, then reset the log. A crash in between leaves the old log, which may end before the snapshot's index
    or have a conflicting entry there.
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
        # A full disk is fatal at startup: there is no retry loop yet.
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)) from error
    return RecoveredLog(hard_state, [], recovered.torn_tail, snapshot.index, snapshot.term)


def must_install(path: str, recovered: RecoveredLog, snapshot: Snapshot | None, *, received: bool) -> bool:
    """Return whether the snapshot has yet to be installed. Raises ``CorruptStore`` if it contradicts the log."""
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
            f"snapshot entry {snapshot.index} of term {snapshot.term} is not in the log, which ends at "
            f"{recovered.last_index}",
        )
    if snapshot.index <= recovered.hard_state.commit:
        raise CorruptStore(
            path, 0, f"committed entry {snapshot.index} conflicts with snapshot term {snapshot.term}"
        )
    return True


def make_directories(fs: FileSystem, path: str) -> None:
    """Like ``mkdir -p``, but make each directory durable before creating the next."""
    parent = path.rpartition("/")[0] or ("/" if path.startswith("/") else ".")
    if not fs.exists(path):
        make_directories(fs, parent)
        with suppress(FileExistsError):  # lost a race with another node on this machine
            fs.mkdir(path)
    # Sync even if the directory exists: its creator may have crashed before syncing.
    fs.fsync_dir(parent)


def acquire_lock(fs: FileSystem, path: str) -> Lock:
    """Lock the directory. Raises ``DataDirectoryLocked``, ``NoFileLocks``, ``OSError``."""
    try:
        return fs.lock(f"{path}/{LOCK_FILE}")
    except LockHeld as conflict:
        raise DataDirectoryLocked(f"{path}/{LOCK_FILE}", conflict.pid) from None
    except LocksUnsupported as error:
        raise NoFileLocks(path, str(error)) from error


def check_empty(fs: FileSystem, path: str) -> None:
    """Check that a store can be created in this directory. Raises ``AlreadyInitialised``, ``OSError``."""
    names = fs.listdir(path)
    if IDENTITY_FILE in names:
        raise AlreadyInitialised(path, f"it belongs to {read_identity(fs, path)}")
    unexpected = [name for name in names if name not in (LOCK_FILE, LOST_AND_FOUND)]
    if unexpected and INITIALISING_FILE not in names:
        raise AlreadyInitialised(path, f"it is not empty (found {unexpected[0]!r})")


def check_initialised(fs: FileSystem, path: str) -> None:
    """Check that the directory contains a complete store. Raises ``NotInitialised``, ``OSError``."""
    if not fs.exists(path):
        raise NotInitialised(path, "it does not exist")
    names = fs.listdir(path)
    if IDENTITY_FILE in names:
        return
    if INITIALISING_FILE in names:
        raise NotInitialised(path, "its first start did not finish")
    unexpected = [name for name in names if name not in (LOCK_FILE, LOST_AND_FOUND)]
    raise NotInitialised(
        path, f"it has no {IDENTITY_FILE} (found {unexpected[0]!r})" if unexpected else "it is empty"
    )


def _clear_partial_init(fs: FileSystem, path: str) -> None:
    """Clean up after an interrupted initialisation, leaving an empty log directory."""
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
    """Return whether the directory contains a worker or member store. Raises ``StorageFailed``."""
    with storage_errors(f"opening {path}"):
        return RealFileSystem().exists(f"{path}/{IDENTITY_FILE}")


def ensure_empty_directory(path: str) -> None:
    """Create the directory if necessary, and check that a store can be created in it later.

    Raises ``AlreadyInitialised``, ``StorageFailed``.
    """
    fs = RealFileSystem()
    with storage_errors(f"creating {path}"):
        make_directories(fs, path)
        check_empty(fs, path)


def init_worker(path: str, identity: Identity, key: bytes) -> None:
    """Durably create a worker's store.

    Args:
        path: a new, empty or partially initialised directory.
        identity: the new identity, whose store id must never have been used before.
        key: the worker's private key.

    Raises ``AlreadyInitialised``, ``DataDirectoryLocked``, ``StorageFailed``.
    """
    fs = RealFileSystem()
    with _create_store(fs, path, identity):
        replace_file(fs, path, CERTIFICATE_FILE, key)


class WorkerDirectory(OpenDirectory):
    """A worker's open data directory. Use ``open`` to create one."""

    @classmethod
    def open(cls, path: str, *, name: str | None = None, cluster_id: int | None = None) -> WorkerDirectory:
        """Lock the directory and increment its incarnation. See ``DataDirectory.open`` for the arguments.

        Raises ``NotInitialised``, ``DataDirectoryLocked``, ``WrongIdentity``, ``StoreTombstoned``, ``CopiedDirectory``,
        ``IncompatibleVersion``, ``CorruptStore``, ``StorageFailed``.
        """
        fs = RealFileSystem()
        with _open_store(fs, path) as (lock, identity):
            check_identity(identity, path, name=name, cluster_id=cluster_id, worker=True)
            check_tombstone(fs, path)
            saved = read_incarnation(fs, path, identity.store_id)
            check_not_copied(fs, path, identity, saved)
            directory = cls(fs, path, lock, identity, saved.number)
            directory.next_incarnation()
        return directory

    def nodes(self) -> tuple[Member, ...]:
        """Return the saved member list. It is empty until a leader is first found, or if it cannot be read."""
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
        except (OSError, ValueError, KeyError, TypeError) as error:
            logging.getLogger(__name__).warning(
                "cannot read %s; using the members in the join file: %s", path, error
            )
            return ()

    def save_nodes(self, nodes: Sequence[Member]) -> None:
        """Save the member list. Blocks on disk I/O. Raises ``StorageFailed``."""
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
        # Take the lock, because a cancelled call may still be writing the temporary file.
        with storage_errors(f"writing {self.path}/{NODES_FILE}"), self._write_lock:
            replace_file(self._fs, self.path, NODES_FILE, data)
