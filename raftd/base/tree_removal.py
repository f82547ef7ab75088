"""Deletes directory trees that tasks have created.

``shutil.rmtree`` cannot: a tree may have read-only parts, such as Go's module cache, and may be deeper than the limits
on recursion, open descriptors and path length. Like ``rm -r``, this module keeps one directory open and returns to its
parent through ``..``.
"""

import errno
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_OPEN_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


class _Level(NamedTuple):
    """A directory on the way down from the root, with the entries that remain to be deleted."""

    name: str
    status: os.stat_result
    entries: list[str]


def remove_tree(path: Path, *, keep_name: str = "") -> list[OSError]:
    """Delete as much as possible of a tree or file, without following symlinks.

    Args:
        keep_name: the name of entries to skip. Their parents then fail with ``ENOTEMPTY``.

    Returns:
        The errors, children before parents, each with its full path. A missing file is not an error.
    """
    remover = _Remover()
    try:
        remover.visit(os.fspath(path))
        while remover.levels:
            if not (entries := remover.levels[-1].entries):
                remover.leave()
            elif (name := entries.pop()) != keep_name:
                remover.visit(name)
    except OSError as error:  # the way back up is lost
        remover.errors.append(OSError(error.errno, error.strerror, os.fspath(path)))
    finally:
        remover.switch_to(None)
    return remover.errors


class _Remover:
    """The position of a depth-first deletion."""

    def __init__(self) -> None:
        self.levels: list[_Level] = []
        self.errors: list[OSError] = []
        self._fd: int | None = None  # the last level's directory

    def visit(self, name: str) -> None:
        """Delete a file, or enter a directory."""
        try:
            status = os.stat(name, dir_fd=self._fd, follow_symlinks=False)
            if stat.S_ISDIR(status.st_mode):
                self._enter(name, status)
            else:
                os.unlink(name, dir_fd=self._fd)
        except OSError as error:
            self._record(error, name)

    def _enter(self, name: str, status: os.stat_result) -> None:
        if status.st_mode & stat.S_IRWXU != stat.S_IRWXU:
            with suppress(PermissionError):  # another user's directory may still be writable
                os.chmod(name, stat.S_IRWXU, dir_fd=self._fd)
        fd = os.open(name, _OPEN_FLAGS, dir_fd=self._fd)
        try:
            os.stat(os.curdir, dir_fd=fd)  # without search permission, `leave` could not open ".."
            self.levels.append(_Level(name, status, os.listdir(fd)))
        except OSError:
            os.close(fd)
            raise
        self.switch_to(fd)

    def leave(self) -> None:
        """Return to the parent, and delete the current directory. Raises ``OSError`` if it has been moved."""
        name = self.levels.pop().name
        parent = os.open(os.pardir, _OPEN_FLAGS, dir_fd=self._fd) if self.levels else None
        self.switch_to(parent)
        if parent is not None and not os.path.samestat(os.fstat(parent), self.levels[-1].status):
            raise OSError(errno.ESTALE, "A directory was moved during the deletion")
        try:
            os.rmdir(name, dir_fd=parent)
        except OSError as error:
            self._record(error, name)

    def switch_to(self, fd: int | None) -> None:
        """Replace the open directory."""
        if self._fd is not None:
            os.close(self._fd)
        self._fd = fd

    def _record(self, error: OSError, name: str) -> None:
        if error.errno != errno.ENOENT:
            path = os.sep.join([*(level.name for level in self.levels), name])
            self.errors.append(OSError(error.errno, error.strerror, path))
