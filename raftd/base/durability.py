"""Helpers that make files survive a power failure.

A file is *durable* once its contents, its directory entry and any new parent directories are synced. To write a whole
file, use ``raftd.base.replacing``. docs/internals/formats.md#durability lists what is synced, and when.

A failed sync raises ``OSError``. Users choose most of these paths, so a target that does not support syncing is not an
error, except in ``sync_fd`` and ``full_fsync``.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftd.base.paths import exists

_UNSUPPORTED = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY)


def sync_fd(fd: int) -> None:
    """Flush a file's data to stable storage. macOS needs F_FULLFSYNC, because its fsync stops at the drive's cache."""
    if sys.platform == "darwin":
        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
    else:
        os.fdatasync(fd)


def full_fsync(fd: int) -> None:
    """Like ``os.fsync``, but flush the drive's cache on macOS too."""
    os.fsync(fd)
    if sys.platform == "darwin":
        sync_fd(fd)


def sync_file(fd: int, path: Path) -> None:
    """Sync a file's contents and attributes, but not its directory entry. ``path`` names it in errors."""
    with _if_supported(path):
        full_fsync(fd)


def sync_in_place(fd: int, path: Path) -> None:
    """Sync a file that was opened as ``path``, and its directory entry. Skip devices and pipes."""
    if stat.S_ISREG(os.fstat(fd).st_mode):
        sync_file(fd, path)
        with suppress(FileNotFoundError):  # its directory has been moved or deleted since
            sync_directory(path.resolve().parent)


def sync_directory(path: Path) -> None:
    """Make a directory's entries durable."""
    try:
        with _open_directory(path) as fd:
            sync_file(fd, path)
    except PermissionError:  # a write-only directory cannot be opened
        sync_file_systems([path])


def make_directories(path: Path, mode: int = 0o777) -> None:
    """Like ``mkdir -p``, but sync each new directory's entry. ``mode`` applies only to the last one."""
    missing = []
    for directory in (path, *path.parents):
        with suppress(FileNotFoundError):
            directory.stat()
            break
        missing.append(directory)
    path.mkdir(mode, parents=True, exist_ok=True)
    for directory in missing:
        sync_directory(directory.parent)


def remove_file(path: Path) -> None:
    """Durably delete a file, if it exists."""
    with suppress(FileNotFoundError):
        path.unlink()
        sync_directory(path.parent)


def sync_file_systems(directories: Iterable[Path]) -> None:
    """Sync each file system that holds one of the directories, once. For many files, this beats an fsync each."""
    by_device = {}
    for directory in directories:
        # Resolving each directory of a deep tree would take quadratic time.
        for path in [directory] if exists(directory) else directory.resolve().parents:
            with suppress(FileNotFoundError, NotADirectoryError):  # moved since, or never created
                by_device[path.stat().st_dev] = path
                break
    if not all(map(_try_syncfs, by_device.values())):
        os.sync()


def _try_syncfs(directory: Path) -> bool:
    """Sync one file system. Return False if ``syncfs`` is unavailable or the directory is write-only."""
    with suppress(PermissionError), _if_supported(directory), _open_directory(directory) as fd:
        _syncfs(fd)
        return True
    return False


def _syncfs(fd: int) -> None:
    import ctypes  # lazy: slow to import

    syncfs = getattr(ctypes.CDLL(None, use_errno=True), "syncfs", None)  # Linux only
    if syncfs is None or syncfs(fd) != 0:
        code = errno.ENOSYS if syncfs is None else ctypes.get_errno()
        raise OSError(code, os.strerror(code))


@contextmanager
def _open_directory(path: Path) -> Iterator[int]:
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield fd
    finally:
        os.close(fd)


@contextmanager
def _if_supported(path: Path) -> Iterator[None]:
    """Ignore errors that mean "cannot be synced", and attach ``path`` to the others."""
    try:
        yield
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            error.filename = str(path)
            raise
