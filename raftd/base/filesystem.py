"""The file system operations of the log and of small blobs, and their implementation on top of ``os``.

``raftd.storage`` and ``raftd.blobs.packs`` access the disk only through these protocols, so that the simulator can
replace the disk and let it crash at every step.

Operations raise ``OSError``. Callers turn it into a typed error that says what they were doing. Durability follows
POSIX: bytes are durable after ``File.sync``, names after ``fsync_dir`` of their directory.
"""

from __future__ import annotations

import errno
import fcntl
import os
import sys
import time
from contextlib import suppress
from typing import NamedTuple, Protocol

from raftd.base.fd_limits import wait_for_descriptor

_FS_IOC_GETVERSION = 0x8008_7601 if sys.maxsize > 1 << 32 else 0x8004_7601
_LOCK_WAIT_S = 1.0


class File(Protocol):
    """A file opened for writing at offsets."""

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        """Write all of ``data`` at ``offset``, or raise."""

    def sync(self) -> None:
        """Wait until the bytes and the size of the file are on the medium. After an error, never call this again."""

    def close(self) -> None:
        """Close the file. This does not make anything durable."""


class ReadableFile(Protocol):
    """A file opened for reading in pieces. It stays readable when its name is removed."""

    def pread(self, length: int, offset: int) -> bytes:
        """Return ``length`` bytes from ``offset`` on, or fewer at the end of the file."""

    def close(self) -> None:
        """Close the file."""


class Lock(Protocol):
    """A lock on a file, held until it is released or the process ends."""

    def release(self) -> None:
        """Release the lock."""


class LockHeld(Exception):
    """Another process holds the lock; ``pid`` is its process id, 0 if unknown."""

    def __init__(self, pid: int) -> None:
        super().__init__(pid)
        self.pid = pid


class LocksUnsupported(Exception):
    """This disk has no file locks. Contains the system's error."""


class Inode(NamedTuple):
    """The identity of a file or directory within its file system.

    Attributes:
        number: the inode number. The system reuses it after the file was removed.
        version: distinguishes a new file from a removed one that had the same inode number; 0 if unknown.
    """

    number: int
    version: int


class FileSystem(Protocol):
    """A file system. Paths are strings with ``/``."""

    def create(self, path: str) -> File:
        """Create an empty file and open it for writing. Raises ``FileExistsError`` if the name is taken."""

    def open(self, path: str) -> File:
        """Open an existing file for writing."""

    def open_read(self, path: str) -> ReadableFile:
        """Open an existing file for reading."""

    def read(self, path: str) -> bytes:
        """Return the content of a file."""

    def exists(self, path: str) -> bool:
        """Return whether there is a file or directory of this name."""

    def listdir(self, path: str) -> list[str]:
        """Return the names in a directory, sorted."""

    def mkdir(self, path: str) -> None:
        """Create a directory whose parent exists. Raises ``FileExistsError`` if the name is taken."""

    def rename(self, source: str, target: str) -> None:
        """Atomically rename ``source`` to ``target``, replacing an existing ``target``."""

    def unlink(self, path: str) -> None:
        """Remove a file."""

    def fsync_dir(self, path: str) -> None:
        """Wait until the names in this directory are on the medium."""

    def available_bytes(self, path: str) -> int:
        """Return how many bytes are free for files in this directory. Quotas may allow less."""

    def inode(self, path: str) -> Inode:
        """Return an identity that survives a rename, and that differs in every copy of the file or directory."""

    def lock(self, path: str) -> Lock:
        """Lock a file for this process; create it if necessary. Raises ``LockHeld`` and ``LocksUnsupported``."""


class RealFile:
    """An open file descriptor, not inherited by child programs."""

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
    """An open file descriptor, not inherited by child programs."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def pread(self, length: int, offset: int) -> bytes:
        parts: list[bytes] = []
        while length and (part := os.pread(self._fd, length, offset)):
            parts.append(part)
            length -= len(part)
            offset += len(part)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def close(self) -> None:
        os.close(self._fd)


def sync_fd(fd: int) -> None:
    """Write a file's bytes to the medium.

    Uses ``fdatasync``; on macOS F_FULLFSYNC, because fsync there only reaches the drive's cache.
    """
    if sys.platform == "darwin":
        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
    else:
        os.fdatasync(fd)


class RealLock:
    """An ``flock``. The kernel releases it when the process ends, even after a crash."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def release(self) -> None:
        os.close(self._fd)


class RealFileSystem:
    """The file system of this machine.

    If this process has no free file descriptor, a call waits until there is one. This is not a fault of the disk, and
    it ends by itself. To the rest of the node it looks like a slow disk, so a leader steps down if it takes too long.
    """

    def create(self, path: str) -> RealFile:
        return RealFile(_open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL))

    def open(self, path: str) -> RealFile:
        return RealFile(_open(path, os.O_RDWR))

    def open_read(self, path: str) -> RealReadableFile:
        return RealReadableFile(_open(path, os.O_RDONLY | os.O_NONBLOCK))  # a named pipe would block

    def read(self, path: str) -> bytes:
        with os.fdopen(_open(path, os.O_RDONLY), "rb") as file:
            return file.read()

    def exists(self, path: str) -> bool:
        # Not ``os.path.lexists``, which reports a file as missing after any error.
        try:
            os.lstat(path)
        except (FileNotFoundError, NotADirectoryError):
            return False
        return True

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
            os.fsync(fd)
        finally:
            os.close(fd)

    def available_bytes(self, path: str) -> int:
        stats = os.statvfs(path)
        # A file system that reports a size of 0 does not know its free space either.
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
"""The errors of a damaged disk or file system."""


class SalvageFileSystem(RealFileSystem):
    """Reads what is left on a damaged disk. Every change fails, so that nothing can be damaged further."""

    def exists(self, path: str) -> bool:
        """Treat a file whose metadata is unreadable as missing."""
        return os.path.lexists(path)

    def read(self, path: str) -> bytes:
        """Return the content of a file. Blocks that the disk cannot read are filled with ones.

        If the file cannot even be opened because the disk or the file system is damaged, it counts as empty.
        """
        blocks = []
        try:
            file = self.open_read(path)
        except OSError as error:
            if error.errno not in _CORRUPTION_ERRNOS:
                raise
            return b""
        try:
            for offset in range(0, os.stat(path).st_size, BLOCK_BYTES):
                try:
                    blocks.append(file.pread(BLOCK_BYTES, offset))
                except OSError as error:
                    if error.errno not in _CORRUPTION_ERRNOS:
                        raise
                    blocks.append(b"\xff" * BLOCK_BYTES)
        finally:
            file.close()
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
        """Lock an existing file against ``RealFileSystem.lock``, without writing to it."""
        return RealLock(lock_file(path, os.O_RDONLY, fcntl.LOCK_SH))


def lock_file(path: str, flags: int, operation: int) -> int:
    """Open and lock a file. Return its descriptor. Raises ``LockHeld``, ``LocksUnsupported`` and ``OSError``.

    ``raftctl`` takes a shared lock for a moment, to see whether a node runs. This must not make a starting node fail.
    So wait up to ``_LOCK_WAIT_S`` for an exclusive lock.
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
    """Return ``Inode.version``. ext4, XFS and Btrfs support it; other file systems do not."""
    if not sys.platform.startswith("linux"):
        return 0
    try:
        result = fcntl.ioctl(fd, _FS_IOC_GETVERSION, bytes(8))
    except OSError:
        return 0
    return int.from_bytes(result[:4], sys.byteorder)


def _open(path: str, flags: int) -> int:
    return wait_for_descriptor(lambda: os.open(path, flags | os.O_CLOEXEC, 0o600))
