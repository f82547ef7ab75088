"""File tests that distinguish a missing file from an unreadable one.

Those of ``os.path`` and ``glob`` report a file as missing after any error, and so do those of ``pathlib`` since Python
3.14. One I/O error could then make us delete, overwrite or skip an intact file. These raise ``OSError`` instead.
``scripts/check`` enforces their use.
"""

import errno
import os
import stat

_Path = str | os.PathLike[str]

_MISSING_ERRNOS = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)

LOST_AND_FOUND = "lost+found"
"""A directory that only root can read, at the top of even a fresh ext4 volume."""


def current_directory() -> str:
    """Return the working directory, or an empty string if it was deleted."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def is_noexec(path: _Path) -> bool:
    """Return whether a path is known to be on a file system that is mounted with ``noexec``. Linux only."""
    try:
        return bool(os.statvfs(path).f_flag & getattr(os, "ST_NOEXEC", 0))
    except OSError:
        return False


def exists(path: _Path) -> bool:
    """Return whether a path exists. A broken symlink does not."""
    return _stat(path) is not None


def lexists(path: _Path) -> bool:
    """Return whether a path exists or is a broken symlink."""
    return _stat(path, follow_symlinks=False) is not None


def is_file(path: _Path) -> bool:
    """Return whether a path is a regular file, or a symlink to one."""
    status = _stat(path)
    return status is not None and stat.S_ISREG(status.st_mode)


def is_dir(path: _Path) -> bool:
    """Return whether a path is a directory, or a symlink to one."""
    status = _stat(path)
    return status is not None and stat.S_ISDIR(status.st_mode)


def is_symlink(path: _Path) -> bool:
    """Return whether a path is a symlink."""
    status = _stat(path, follow_symlinks=False)
    return status is not None and stat.S_ISLNK(status.st_mode)


def list_names(path: _Path) -> list[str]:
    """Return the sorted names in a directory, or nothing if there is no such directory."""
    try:
        with os.scandir(path) as entries:
            return sorted(entry.name for entry in entries)
    except OSError as error:
        if error.errno in _MISSING_ERRNOS:
            return []
        raise


def _stat(path: _Path, *, follow_symlinks: bool = True) -> os.stat_result | None:
    try:
        return os.stat(path, follow_symlinks=follow_symlinks)
    except ValueError:  # no file can have this name, for example because it contains a NUL
        return None
    except OSError as error:
        if error.errno in _MISSING_ERRNOS:
            return None
        raise
