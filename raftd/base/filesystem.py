"""The file system abstraction for the log and small blobs, and its ``os`` implementation.

``raftd.storage`` and ``raftd.blobs.packs`` access the disk only through these protocols, so the simulator can
substitute its own disk and inject a crash at any step.

Operations raise ``OSError``, which callers wrap in a typed error with context. Durability follows POSIX: data is
durable after ``File.sync``, and directory entries after ``fsync_dir``.
"""

from __future__ import annotations

import errno
import fcntl
import os
import sys
import time
from contextlib import closing, suppress
from typing import NamedTuple, Protocol

from raftd.base.durability import full_fsync, sync_fd
from raftd.base.fd_limits import wait_for_descriptor
from raftd.base.paths import lexists

_FS_IOC_GETVERSION = 0x8008_7601 if sys.maxsize > 1 << 32 else 0x8004_7601
_LOCK_WAIT_S = 1.0


class File(Protocol):
    """A file opened for positional writes."""

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        """Write all of ``data`` at ``offset``, or raise."""

    def sync(self) -> None:
        """Flush the file's data and size to stable storage. Never retry this after a failure."""

    def close(self) -> None:
        """Close the file. This does not make anything durable."""


class ReadableFile(Protocol):
    """A file opened for positional reads. It stays readable after it is unlinked."""

    def pread(self, length: int, offset: int) -> bytes:
        """Read ``length`` bytes at ``offset``, or fewer at EOF."""

    def close(self) -> None:
        """Close the file."""


class Lock(Protocol):
    """A file lock, held until it is released or the process exits."""

    def release(self) -> None:
        """Release the lock."""


class LockHeld(Exception):
    """Another process holds the lock; ``pid`` is its process id, 0 if unknown."""

    def __init__(self, pid: int) -> None:
        super().__init__(pid)
        self.pid = pid


class LocksUnsupported(Exception):
    """The file system does not support locks. The argument is the OS error message."""


class Inode(NamedTuple):
    """The identity of a file or directory within its file system.

    Attributes:
        number: the inode number, which may be reused after deletion.
        version: the inode generation, which distinguishes such reuses; 0 if unknown.
    """

    number: int
    version: int


class FileSystem(Protocol):
    """A file system. Paths are ``/``-separated strings."""

    def create(self, path: str) -> File:
        """Create an empty file and open it for writing. Raises ``FileExistsError`` if it exists."""

    def open(self, path: str) -> File:
        """Open an existing file for writing."""

    def open_read(self, path: str) -> ReadableFile:
        """Open an existing file for reading."""

    def read(self, path: str) -> bytes:
        """Return a file's contents."""

    def exists(self, path: str) -> bool:
        """Return whether the path exists."""

    def listdir(self, path: str) -> list[str]:
        """Return the names in a directory, sorted."""

    def mkdir(self, path: str) -> None:
        """Create a directory, but not its parents. Raises ``FileExistsError`` if it exists."""

    def rename(self, source: str, target: str) -> None:
        """Atomically rename ``source`` to ``target``, replacing an existing ``target``."""

    def unlink(self, path: str) -> None:
        """Remove a file."""

    def fsync_dir(self, path: str) -> None:
        """Flush the directory's entries to stable storage."""

    def available_bytes(self, path: str) -> int:
        """Return the free space at ``path``, ignoring quotas."""

    def inode(self, path: str) -> Inode:
        """Return an identity that survives a rename but not a copy."""

    def lock(self, path: str) -> Lock:
        """Lock a file exclusively, creating it if necessary. Raises ``LockHeld`` or ``LocksUnsupported``."""


class RealFile:
    """A ``File`` backed by a close-on-exec descriptor."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        written = os.pwrite(self._fd, data, offset)
        if written == len(data):
            return
        view = memoryview(data)
        while written < len(view):
            written += os.pwrite(self._fd, view[written:], offset + written)

    def sync(self) -> None:
        sync_fd(self._fd)

    def close(self) -> None:
        os.close(self._fd)


class RealReadableFile:
    """A ``ReadableFile`` backed by a close-on-exec descriptor."""

    def __init__(self, fd: int, path: str) -> None:
        self._fd = fd
        self._path = path

    def pread(self, length: int, offset: int) -> bytes:
        parts: list[bytes] = []
        try:
            while length and (part := os.pread(self._fd, length, offset)):
                parts.append(part)
                length -= len(part)
                offset += len(part)
        except OSError as error:
            error.filename = self._path
            raise
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def close(self) -> None:
        os.close(self._fd)


class RealLock:
    """An ``flock``. The kernel releases it when the process exits or crashes."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def release(self) -> None:
        os.close(self._fd)


class RealFileSystem:
    """The local file system.

    Calls block while file descriptors are exhausted, since that is transient and not a disk failure. The rest of the
    node sees a slow disk, so a leader steps down if it lasts too long.
    """

    def create(self, path: str) -> RealFile:
        return RealFile(_open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL))

    def open(self, path: str) -> RealFile:
        return RealFile(_open(path, os.O_RDWR))

    def open_read(self, path: str) -> RealReadableFile:
        return RealReadableFile(_open(path, os.O_RDONLY | os.O_NONBLOCK), path)  # a FIFO would block

    def read(self, path: str) -> bytes:
        try:
            with open(path, "rb", opener=_open) as file:
                return file.read()
        except OSError as error:
            error.filename = path  # a failed read does not name its file
            raise

    def exists(self, path: str) -> bool:
        return lexists(path)

    def listdir(self, path: str) -> list[str]:
        return sorted(wait_for_descriptor(lambda: os.listdir(path)))

    def mkdir(self, path: str) -> None:
        os.mkdir(path, 0o700)

    def rename(self, source: str, target: str) -> None:
        os.replace(source, target)

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def fsync_dir(self, path: str) -> None:
        fd = _open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            full_fsync(fd)
        finally:
            os.close(fd)

    def available_bytes(self, path: str) -> int:
        stats = os.statvfs(path)
        # A total size of 0 means that the file system does not report free space either.
        return stats.f_bavail * stats.f_frsize if stats.f_blocks else sys.maxsize

    def inode(self, path: str) -> Inode:
        fd = _open(path, os.O_RDONLY)
        try:
            return Inode(os.fstat(fd).st_ino, _inode_version(fd))
        finally:
            os.close(fd)

    def lock(self, path: str) -> RealLock:
        fd = lock_file(path, os.O_RDWR | os.O_CREAT, fcntl.LOCK_EX)
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
        return RealLock(fd)


BLOCK_BYTES = 4096


_CORRUPTION_ERRNOS = (errno.EIO, errno.EBADMSG, getattr(errno, "EUCLEAN", errno.EIO))
"""Errors that indicate a failing disk or a corrupt file system."""


class SalvageFileSystem(RealFileSystem):
    """Salvages data from a failing disk. It is read-only, so that it cannot make the corruption worse."""

    def exists(self, path: str) -> bool:
        """Treat a file whose metadata is unreadable as missing."""
        # Lenient: salvage reads whatever it can from a failing disk.
        return os.path.lexists(path)

    def read(self, path: str) -> bytes:
        """Return a file's contents, filling unreadable blocks with 0xff.

        A file that is too corrupt to open reads as empty.
        """
        blocks = []
        try:
            file = self.open_read(path)
        except OSError as error:
            if error.errno not in _CORRUPTION_ERRNOS:
                raise
            return b""
        with closing(file):
            for offset in range(0, os.stat(path).st_size, BLOCK_BYTES):
                try:
                    blocks.append(file.pread(BLOCK_BYTES, offset))
                except OSError as error:
                    if error.errno not in _CORRUPTION_ERRNOS:
                        raise
                    blocks.append(b"\xff" * BLOCK_BYTES)
        return b"".join(blocks)

    def create(self, path: str) -> RealFile:
        raise _read_only(path)

    def open(self, path: str) -> RealFile:
        raise _read_only(path)

    def mkdir(self, path: str) -> None:
        raise _read_only(path)

    def rename(self, source: str, target: str) -> None:
        raise _read_only(target)

    def unlink(self, path: str) -> None:
        raise _read_only(path)

    def lock(self, path: str) -> RealLock:
        """Take a shared lock, which excludes ``RealFileSystem.lock`` without writing to the file."""
        return RealLock(lock_file(path, os.O_RDONLY, fcntl.LOCK_SH))


def lock_file(path: str, flags: int, operation: int) -> int:
    """Open and lock a file, and return the descriptor. Raises ``LockHeld``, ``LocksUnsupported`` or ``OSError``.

    ``raftctl`` briefly takes a shared lock to test whether a node is running. That must not fail a starting node, so
    exclusive locks are retried for up to ``_LOCK_WAIT_S``.
    """
    deadline = time.monotonic() + _LOCK_WAIT_S
    while operation == fcntl.LOCK_EX and time.monotonic() < deadline:
        with suppress(LockHeld):
            return _lock(path, flags, operation)
        time.sleep(_LOCK_WAIT_S / 100)
    return _lock(path, flags, operation)


def _lock(path: str, flags: int, operation: int) -> int:
    fd = _open(path, flags)
    try:
        fcntl.flock(fd, operation | fcntl.LOCK_NB)
    except BlockingIOError:
        holder = os.pread(fd, 32, 0).decode("ascii", "replace").strip()
        os.close(fd)
        raise LockHeld(int(holder) if holder.isdigit() else 0) from None
    except OSError as error:
        os.close(fd)
        raise LocksUnsupported(error.strerror) from error
    except BaseException:
        os.close(fd)
        raise
    return fd


def _read_only(path: str) -> OSError:
    return OSError(errno.EROFS, os.strerror(errno.EROFS), path)


def _inode_version(fd: int) -> int:
    """Return the inode generation on ext4, XFS and Btrfs, and 0 elsewhere."""
    if sys.platform == "linux":
        with suppress(OSError):  # another file system
            return int.from_bytes(fcntl.ioctl(fd, _FS_IOC_GETVERSION, bytes(8))[:4], sys.byteorder)
    return 0


def _open(path: str, flags: int) -> int:
    return wait_for_descriptor(lambda: os.open(path, flags | os.O_CLOEXEC, 0o600))
