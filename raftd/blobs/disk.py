"""Blobs in files of their own: store, verify, read and evict them. Small ones are in ``packs`` instead.

These functions block; see ``local`` for coroutines.

::

    BLOBS/pinned/DIGEST      replicas that the cluster relies on; never evicted
    BLOBS/cache/DIGEST       copies for local use; if they need too much space, the least recently used are deleted
    BLOBS/temp/N             uploads in progress; removed at startup
    BLOBS/quarantine/DIGEST  corrupt copies, kept for inspection until the next start, or until the disk is full

The directory of a file says whether the blob is pinned, so this is known after a restart. An upload is verified and
synced before its file gets its final name, and is acknowledged after the directory was synced too. A blob is verified
again each time before it is read.

A file is *corrupt* if its bytes have the wrong digest, and *unreadable* if reading it fails. A read error may be
transient, so an unreadable file stays where it is. ``stat`` hides it until it has been verified again.

A cached copy that gets pinned also keeps its old name until the next start: a task may be about to open that path.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from io import FileIO
from pathlib import Path
from typing import BinaryIO

from raftd.base.digests import Hash
from raftd.base.fd_limits import is_exhausted
from raftd.base.stall_detection import record_progress
from raftd.blobs.download import Download
from raftd.blobs.ref import (
    DEFAULT_MAX_BLOB_BYTES,
    SMALL_BLOB_BYTES,
    BlobCorrupt,
    BlobUnreadable,
    ContentMismatch,
    check_content,
    check_digest,
    check_size,
    split_frames,
)
from raftd.errors import BlobNotFound, DiskFull, RaftdError, StorageError, Unavailable
from raftd.scheduler.state.model import BlobRef

log = logging.getLogger(__name__)

DEFAULT_CACHE_BYTES = 1024**3
HEADROOM_BYTES = 64 * 1024 * 1024
"""Blobs leave this much space on the disk free for the log. Without space for its log, a node cannot work."""
SYNC_INTERVAL_BYTES = 16 * 1024 * 1024
"""An upload is synced in steps of this size. One fsync of gigabytes would show no progress for minutes."""
EVICTION_GRACE_MS = 60_000
"""A cached copy that was used more recently than this is not evicted: a task may be about to open its path."""


@dataclass(frozen=True, slots=True)
class BlobStat:
    """A blob on this node."""

    ref: BlobRef
    pinned: bool


@dataclass(frozen=True, slots=True)
class _FileInfo:
    size_bytes: int
    pinned: bool
    used_ms: int
    is_unreadable: bool = False


def _monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


def sync_fd(fd: int) -> None:
    """Write a file's bytes to the medium. On macOS fsync only reaches the drive's cache, so F_FULLFSYNC is used."""
    if sys.platform == "darwin":
        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
    else:
        os.fsync(fd)


def sync_directory(path: Path) -> None:
    """Make the names in a directory durable."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


DISK_FULL_HINT = (
    "free space on the node's disk; for blobs and results: raftctl blob remove NAME, or raftctl task purge ID"
)


def storage_error(action: str, error: OSError) -> StorageError | Unavailable:
    """Return the error of this project for a failed disk operation."""
    if is_exhausted(error):
        return Unavailable(
            f"{action} failed: {error.strerror}",
            try_="wait until connections or files have been closed, and repeat this",
        )
    return StorageError(
        f"{action} failed: {error.strerror or error}", try_=DISK_FULL_HINT if _is_disk_full(error) else ""
    )


def write_error(action: str, error: OSError) -> StorageError | Unavailable:
    """Return the error of this project for a failed write.

    It is ``DiskFull`` if the disk is full, so that the caller can use another node.
    """
    if _is_disk_full(error):
        return DiskFull(f"{action} failed: {error.strerror}", try_=DISK_FULL_HINT)
    return storage_error(action, error)


def _is_disk_full(error: OSError) -> bool:
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


class Upload:
    """Receives one blob. Call ``commit`` or ``abort`` at the end. Several threads can use it.

    Args:
        path: the temporary file, created here.
        publish: function that moves the synced file to its final place. Its arguments are the path, the reference, and
            whether the blob is pinned.
        sync: writes a file descriptor's bytes to the medium.
        check_space: raises ``DiskFull`` unless this many further bytes may be written.
        digest: the expected digest, if known.
        size_bytes: the expected size, if known.
        limit_bytes: the largest allowed size.
    """

    def __init__(
        self,
        path: Path,
        publish: Callable[[Path, BlobRef, bool], None],
        sync: Callable[[int], None],
        check_space: Callable[[int], None],
        *,
        digest: str | None,
        size_bytes: int | None,
        limit_bytes: int,
    ) -> None:
        self._path = path
        self._publish = publish
        self._sync = sync
        self._check_space = check_space
        self._synced_bytes = 0
        self._limit_bytes = limit_bytes
        self._expected_digest = digest
        self._expected_bytes = size_bytes
        self._hash = Hash()
        self._fd: int | None = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        self._lock = threading.Lock()
        self.received_bytes = 0

    def write(self, frame: bytes) -> None:
        """Append a frame (a piece of the blob).

        Raises ``ContentMismatch`` if the blob is longer than announced, ``PayloadTooLarge``, ``DiskFull``,
        ``StorageError``.
        """
        with self._lock:
            if self._fd is None:
                raise ValueError("the upload has ended")
            self.received_bytes += len(frame)
            check_size(self.received_bytes, self._limit_bytes)
            if self._expected_bytes is not None and self.received_bytes > self._expected_bytes:
                raise ContentMismatch(f"received more than the announced {self._expected_bytes} bytes")
            self._hash.update(frame)
            view = memoryview(frame)
            self._check_space(len(frame))  # other uploads may have taken the space since this one began
            try:
                while view:
                    view = view[os.write(self._fd, view) :]
                if self.received_bytes - self._synced_bytes >= SYNC_INTERVAL_BYTES:
                    self._sync(self._fd)
                    self._synced_bytes = self.received_bytes
            except OSError as error:
                raise write_error("writing a blob", error) from error
            record_progress()

    def commit(self, *, pinned: bool) -> BlobRef:
        """Verify the blob and store it durably.

        Raises ``ContentMismatch``, ``DiskFull``, ``StorageError``.
        """
        with self._lock:
            if self._fd is None:
                raise ValueError("the upload has ended")
            ref = BlobRef(self._hash.digest(), self.received_bytes)
            check_content(ref, self._expected_digest, self._expected_bytes)
            try:
                self._sync(self._fd)
                # Even a failed close frees the descriptor, and another thread may reuse it before ``abort``.
                fd, self._fd = self._fd, None
                os.close(fd)
                self._publish(self._path, ref, pinned)
            except OSError as error:
                raise write_error(f"storing blob {ref.digest[:12]}", error) from error
            return ref

    def abort(self) -> None:
        """Discard the upload. Does nothing after a commit."""
        with self._lock:
            if self._fd is not None:
                os.close(self._fd)
                self._fd = None
            with suppress(FileNotFoundError):
                self._path.unlink()


class DiskBlobs:
    """The blobs of one data directory. Any thread may use it.

    Args:
        path: the ``blobs`` directory, created if necessary. Only one process may use it.
        cache_limit_bytes: the largest total size of the copies that are not pinned. Above it, the least recently used
            ones are deleted.
        max_blob_bytes: the largest blob that this node accepts.
        sync: writes a file descriptor's bytes to the medium.
        clock_ms: returns monotonic milliseconds, to know which copies were used recently.
        headroom_bytes: how much of the disk must stay free.
        free_bytes: returns the free space of the disk.
        open_file: opens a blob file for unbuffered reading.
    """

    def __init__(
        self,
        path: Path,
        *,
        cache_limit_bytes: int = DEFAULT_CACHE_BYTES,
        max_blob_bytes: int = DEFAULT_MAX_BLOB_BYTES,
        sync: Callable[[int], None] = sync_fd,
        clock_ms: Callable[[], int] = _monotonic_ms,
        headroom_bytes: int = HEADROOM_BYTES,
        free_bytes: Callable[[Path], int] = lambda path: shutil.disk_usage(path).free,
        open_file: Callable[[Path], BinaryIO] = FileIO,
    ) -> None:
        self._open_file = open_file
        self._free_bytes = free_bytes
        self._spare_bytes = headroom_bytes
        self.bad_replica_count = 0
        """How many corrupt, unreadable or missing files were found."""
        self.max_blob_bytes = max_blob_bytes
        self._sync = sync
        self._cache_limit_bytes = cache_limit_bytes
        self._clock_ms = clock_ms
        self._pinned = path / "pinned"
        self._cache = path / "cache"
        self._temp = path / "temp"
        self._quarantine = path / "quarantine"
        self._lock = threading.RLock()
        """Held during disk operations, which can take long. So the event loop must not wait for this lock."""
        self._files: dict[str, _FileInfo] = {}
        """The blobs on this node, by digest. Reading it needs no lock: it changes one entry at a time."""
        self._cached: dict[str, None] = {}
        """Unpinned blobs, least recently used first."""
        self.cached_bytes = 0
        self._latest_ns = 0
        """The latest modification time of all blob files."""
        self._upload_count = 0
        try:
            self._load(path)
        except OSError as error:
            raise storage_error(f"opening the blob store in {path}", error) from error

    # Storing blobs.

    def begin(self, *, digest: str | None = None, size_bytes: int | None = None) -> Upload:
        """Start an upload.

        Args:
            digest: the expected digest, if known.
            size_bytes: the expected size, if known.

        Raises ``BadDigest``, ``PayloadTooLarge``, ``DiskFull``, ``StorageError``.
        """
        self.check_upload(digest, size_bytes)
        with self._lock:
            self._upload_count += 1
            path = self._temp / str(self._upload_count)
        try:
            return Upload(
                path,
                self._publish,
                self._sync,
                partial(self._check_space, size_bytes),
                digest=digest,
                size_bytes=size_bytes,
                limit_bytes=self.max_blob_bytes,
            )
        except OSError as error:
            raise write_error("storing a blob", error) from error

    def check_upload(self, digest: str | None, size_bytes: int | None) -> None:
        """Raise the error with which ``begin`` would refuse an upload."""
        if digest is not None:
            check_digest(digest)
        if size_bytes is not None:
            self._check_space(size_bytes, check_size(size_bytes, self.max_blob_bytes))

    def _check_space(self, size_bytes: int | None, write_bytes: int) -> None:
        """Raise ``DiskFull`` unless a blob of this size may write further bytes. First delete what is not needed."""
        # A small file is the cached input of a task, such as its environment. Tasks should still start when large blobs
        # have filled the disk, so it may use half of the reserve.
        is_small = size_bytes is not None and size_bytes <= SMALL_BLOB_BYTES
        needed_bytes = write_bytes + self._spare_bytes // (2 if is_small else 1)
        try:
            if (missing_bytes := needed_bytes - self._free_bytes(self._temp)) <= 0:
                return
            with self._lock:
                for file in self._quarantine.iterdir():
                    file.unlink()
                self._evict(self.cached_bytes - missing_bytes)
            if needed_bytes > self._free_bytes(self._temp):
                raise DiskFull(
                    f"there is no space for a blob of {size_bytes or write_bytes} bytes", try_=DISK_FULL_HINT
                )
        except OSError as error:
            raise storage_error("making room for a blob", error) from error

    def put(
        self, data: bytes, *, digest: str | None = None, size_bytes: int | None = None, pinned: bool = True
    ) -> BlobRef:
        """Store bytes durably. The arguments are those of ``begin``. Raises like ``Upload``."""
        upload = self.begin(digest=digest, size_bytes=len(data) if size_bytes is None else size_bytes)
        try:
            for frame in split_frames(data):
                upload.write(frame)
            return upload.commit(pinned=pinned)
        finally:
            upload.abort()

    # Reading blobs.

    def open(self, digest: str) -> Download:
        """Open a blob for reading. The whole blob is verified before this returns.

        Raises ``BlobNotFound`` if the blob is missing, corrupt or unreadable, ``BadDigest``, ``StorageError``.
        """
        download, path = self._open(digest)
        self._touch(digest, path)
        return download

    def verify(self, digest: str) -> None:
        """Verify a blob. This does not count as a use, so unused blobs can be deleted. Raises like ``open``."""
        self._open(digest)[0].close()

    def _open(self, digest: str) -> tuple[Download, Path]:
        check_digest(digest)
        with self._lock:
            info = self._files.get(digest)
            if info is None:
                raise _not_found(digest)
            path = self._path_for(digest, info.pinned)
            try:
                file = self._open_file(path)
            except FileNotFoundError:
                self._quarantine_replica(digest, None)
                raise _not_found(digest) from None
            except OSError as error:
                if is_exhausted(error):
                    raise storage_error(f"reading blob {digest[:12]}", error) from error
                self._record_read(digest, error)
                raise BlobUnreadable(digest) from error
        download = Download(file, digest, self._quarantine_replica, self._record_read)
        self._record_read(digest, None)
        return download, path

    def _record_read(self, digest: str, error: OSError | None) -> None:
        """Mark a file as unreadable after an error, or as readable after it was verified."""
        with self._lock:
            if (info := self._files.get(digest)) is None:
                return
            self._files[digest] = replace(info, is_unreadable=error is not None)
            if error is not None and not info.is_unreadable:
                log.warning("cannot read blob %s; keeping it to retry later: %s", digest[:12], error)
                self.bad_replica_count += 1

    def read(self, digest: str) -> Iterator[bytes]:
        """Yield the frames (pieces) of a blob. Raises like ``open``."""
        with self.open(digest) as download:
            while frame := download.read():
                yield frame

    def path(self, digest: str) -> Path:
        """Verify a blob and return its path. A cached copy is not evicted for a minute.

        Raises like ``open``.
        """
        self.open(digest).close()
        with self._lock:
            info = self._files.get(digest)
            if info is None:
                raise _not_found(digest)
            return self._path_for(digest, info.pinned)

    def stat(self, digest: str) -> BlobStat | None:
        """Return the size of a blob and whether it is pinned; None if it is missing or unreadable. Does not block."""
        info = self._files.get(check_digest(digest))
        return (
            BlobStat(BlobRef(digest, info.size_bytes), info.pinned)
            if info and not info.is_unreadable
            else None
        )

    def is_unreadable(self, digest: str) -> bool:
        """Return whether the last read of a blob's file failed. Does not block."""
        return (info := self._files.get(digest)) is not None and info.is_unreadable

    def idle(self, for_ms: int) -> Iterable[tuple[str, int]]:
        """Return the blobs that were not used for this long, each with the time of its last use. Does not block."""
        cutoff_ms = self._clock_ms() - for_ms
        return [
            (digest, info.used_ms) for digest, info in self._files.copy().items() if info.used_ms <= cutoff_ms
        ]

    def list(self) -> list[BlobStat]:
        """Return every blob on this node, readable or not, sorted by digest. Does not block."""
        files = self._files.copy()
        return [
            BlobStat(BlobRef(digest, files[digest].size_bytes), files[digest].pinned)
            for digest in sorted(files)
        ]

    def total(self) -> tuple[int, int]:
        """Return the number of blobs on this node, and their size in bytes. Does not block."""
        files = self._files.copy()
        return len(files), sum([info.size_bytes for info in files.values()])

    # Changes of stored blobs.

    def pin(self, digest: str) -> BlobRef:
        """Verify a blob, and pin it so that it is never evicted. Raises like ``open``."""
        self.open(digest).close()
        return self._move(digest, pinned=True)

    def renew(self, digest: str) -> bool:
        """Let a pinned blob count as used just now. Return whether it is here, and pinned."""
        with self._lock:
            if (info := self._files.get(digest)) is None or not info.pinned:
                return False
            self._touch(digest, self._path_for(digest, pinned=True))
            return True

    def unpin(self, digest: str) -> None:
        """Turn a pinned replica into a cached copy, which may be evicted. Raises ``BlobNotFound``, ``StorageError``."""
        self._move(digest, pinned=False)
        with self._lock:
            self._evict(self._cache_limit_bytes)

    def delete_unchanged(self, blobs: Iterable[tuple[str, int]]) -> None:
        """Delete blobs, except those that were stored or read since ``idle`` returned them."""
        for digest, used_ms in blobs:
            with self._lock:
                if (info := self._files.get(digest)) is not None and info.used_ms == used_ms:
                    self.delete(digest)

    def delete(self, digest: str) -> bool:
        """Remove a blob, pinned or not. Return whether it was on this node."""
        check_digest(digest)
        with self._lock:
            info = self._files.get(digest)
            if info is None:
                return False
            self._update_index(digest, None)
            path = self._path_for(digest, info.pinned)
            try:
                (self._cache / digest).unlink(missing_ok=True)
                path.unlink(missing_ok=True)
                sync_directory(path.parent)
            except OSError as error:
                raise storage_error(f"removing blob {digest[:12]}", error) from error
            return True

    def _update_index(self, digest: str, info: _FileInfo | None) -> None:
        """Record that a blob was just used. If ``info`` is None, record that the blob is no longer on this node."""
        previous = self._files.get(digest)
        if previous is not None and not previous.pinned:
            del self._cached[digest]
            self.cached_bytes -= previous.size_bytes
        if info is None:
            self._files.pop(digest, None)
            return
        self._files[digest] = info
        if not info.pinned:
            self._cached[digest] = None
            self.cached_bytes += info.size_bytes

    def _load(self, path: Path) -> None:
        path.mkdir(parents=True, exist_ok=True, mode=0o700)
        for directory in (self._pinned, self._cache, self._temp, self._quarantine):
            directory.mkdir(exist_ok=True, mode=0o700)
        for leftover in self._temp.iterdir():
            leftover.unlink()
        self._empty_quarantine()
        sync_directory(path.parent)
        sync_directory(path)
        # An earlier process may have crashed before it synced this directory. Without this, a power failure could still
        # remove files that this process reports as stored.
        sync_directory(self._pinned)
        now_ms = self._clock_ms()
        files: list[tuple[int, str, _FileInfo]] = []
        for directory, pinned in ((self._cache, False), (self._pinned, True)):
            for file in directory.iterdir():
                try:
                    digest = check_digest(file.name)
                except RaftdError:
                    continue
                status = file.stat()
                # Without this, a worker that restarts often would never find an idle copy. The time of a pinned file
                # does not show its last use.
                age_ms = 0 if pinned else (time.time_ns() - status.st_mtime_ns) // 1_000_000
                used_ms = now_ms - max(age_ms, EVICTION_GRACE_MS)
                files.append((status.st_mtime_ns, digest, _FileInfo(status.st_size, pinned, used_ms)))
        self._latest_ns = max((row[0] for row in files), default=0)
        for _, digest, info in sorted(files, key=lambda row: (row[2].pinned, row[0], row[1])):
            if info.pinned and digest in self._files:
                (self._cache / digest).unlink()
            self._update_index(digest, info)
        self._evict(self._cache_limit_bytes)

    def _empty_quarantine(self) -> None:
        """Delete corrupt and replaced files, and pin the rest: 0.4.0 also quarantined files after a read error."""
        replaced = set(os.listdir(self._pinned))
        for file in self._quarantine.iterdir():
            if file.name in replaced or self._is_corrupt(file):
                file.unlink()
                continue
            with suppress(FileNotFoundError):  # a cached copy is newer, and has never failed
                os.replace(self._cache / file.name, file)
            os.replace(file, self._pinned / file.name)

    def _is_corrupt(self, file: Path) -> bool:
        try:
            Download(self._open_file(file), file.name).close()
        except (OSError, BlobNotFound) as error:
            return isinstance(error, BlobCorrupt)
        return False

    def _touch(self, digest: str, path: Path) -> None:
        with self._lock:
            info = self._files.get(digest)
            if info is None:
                return
            self._update_index(digest, replace(info, used_ms=self._clock_ms()))
            if not info.pinned:
                self._bump_mtime(path)

    def _bump_mtime(self, path: Path) -> None:
        """Give a file the latest modification time of all blobs. After a restart, the times show the order of use."""
        self._latest_ns = max(self._latest_ns + 1, time.time_ns())
        with suppress(OSError):
            os.utime(path, ns=(self._latest_ns, self._latest_ns))

    def _publish(self, temp: Path, ref: BlobRef, pinned: bool) -> None:
        with self._lock:
            old = self._files.get(ref.digest)
            # Replace an existing copy too, in its place: it may be damaged, and the new one was just verified.
            info = _FileInfo(ref.size_bytes, pinned if old is None else old.pinned, self._clock_ms())
            path = self._path_for(ref.digest, info.pinned)
            os.replace(temp, path)
            sync_directory(path.parent)
            self._update_index(ref.digest, info)
            if pinned:
                self._move(ref.digest, pinned=True)
            elif not info.pinned:
                self._bump_mtime(path)
            self._evict(self._cache_limit_bytes)

    def _move(self, digest: str, *, pinned: bool) -> BlobRef:
        check_digest(digest)
        with self._lock:
            info = self._files.get(digest)
            if info is None:
                raise _not_found(digest)
            if info.pinned != pinned:
                source, target = self._path_for(digest, info.pinned), self._path_for(digest, pinned)
                try:
                    if not (pinned and _link(source, target)):
                        os.replace(source, target)
                        source.unlink(
                            missing_ok=True
                        )  # if both were names of one file, ``replace`` has done nothing
                    sync_directory(target.parent)
                    sync_directory(source.parent)
                except OSError as error:
                    raise write_error(f"moving blob {digest[:12]}", error) from error
                self._update_index(digest, replace(info, pinned=pinned))
            return BlobRef(digest, info.size_bytes)

    def _evict(self, limit_bytes: int) -> None:
        cutoff_ms = self._clock_ms() - EVICTION_GRACE_MS
        if self.cached_bytes <= limit_bytes:
            return
        for digest in list(self._cached):
            if self._files[digest].used_ms <= cutoff_ms:
                self._path_for(digest, pinned=False).unlink(missing_ok=True)
                self._update_index(digest, None)
                if self.cached_bytes <= limit_bytes:
                    return

    def _quarantine_replica(self, digest: str, inode: int | None) -> None:
        """Forget a copy that is corrupt or missing, and move a corrupt file to quarantine.

        ``inode`` identifies the damaged file; it is None if the file is missing.
        """
        with self._lock:
            info = self._files.get(digest)
            if info is None:
                return
            path = self._path_for(digest, info.pinned)
            try:
                # A valid copy may have replaced the damaged file in the meantime.
                if path.exists() and path.stat().st_ino != inode:
                    return
                self._update_index(digest, None)
                self.bad_replica_count += 1
                with suppress(FileNotFoundError):
                    os.replace(path, self._quarantine / digest)
                (self._cache / digest).unlink(missing_ok=True)
                sync_directory(path.parent)
            except OSError as error:
                raise storage_error(f"moving blob {digest[:12]} to quarantine", error) from error

    def _path_for(self, digest: str, pinned: bool) -> Path:
        return (self._pinned if pinned else self._cache) / digest


def _link(source: Path, target: Path) -> bool:
    """Give a file a second name. Return False if the file system cannot do that."""
    try:
        os.link(source, target)
    except OSError:
        return False
    return True


def _not_found(digest: str) -> BlobNotFound:
    return BlobNotFound(f"blob {digest[:12]} is not on this node")
