"""Errors of the command line: wrong arguments, a missing cluster, a timeout, a failure of the system.

They are subclasses of ``raftd.errors.RaftdError``, like the errors of nodes and of the SDK. The command line prints a
``RaftdError`` as ``error: ...`` and ``try: ...``. Any other exception is a bug, and the message says so.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path

from raftd.errors import ExitCode, RaftdError


class CliError(RaftdError):
    """A failure of a command.

    Args:
        exit_code: the exit code of ``raftctl`` if this error ends the command.

    Attributes:
        details: lines that are printed below the message, if several things have failed.
    """

    details: tuple[str, ...] = ()

    def __init__(self, message: str, try_: str = "", exit_code: ExitCode = ExitCode.ERROR) -> None:
        super().__init__(message, try_)
        self.exit_code = exit_code


class UsageError(CliError):
    """The command line is wrong. Exit code 2."""

    def __init__(self, message: str, try_: str = "") -> None:
        super().__init__(message, try_, ExitCode.USAGE)


# --- failures of the system ------------------------------------------------------------------------------------------

_DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)

_DISK_FULL_HINT = "free some disk space, then run the same command again"
_ERRNO_HINTS = {
    errno.ENOSPC: _DISK_FULL_HINT,
    errno.EDQUOT: _DISK_FULL_HINT,
    errno.EMFILE: "raise the limit of open files with ulimit -n, then run the same command again",
}
"""For some error numbers of the operating system: what the user can do."""


@contextlib.contextmanager
def attach_filename(path: Path) -> Iterator[None]:
    """Add this file's name to an OSError. Without it, the error of a write does not say which disk is full."""
    try:
        yield
    except OSError as error:
        error.filename = str(path)
        raise


def format_os_error(error: OSError) -> str:
    """Return what failed and why."""
    # All writes to files are inside `attach_filename`. So an error without a file name is about standard output.
    fallback = "standard output" if error.errno in (*_DISK_FULL_ERRNOS, errno.EIO, errno.EPIPE) else ""
    filename = error.filename or fallback
    if error.errno == errno.ENOENT and not filename:  # raised by os.getcwd
        return "the current directory does not exist any more"
    return f"{filename}: {error.strerror or error}" if filename else str(error.strerror or error)


def is_disk_full(error: OSError) -> bool:
    """Return whether the error means that the disk is full."""
    return error.errno in _DISK_FULL_ERRNOS


def hint_for_message(message: str) -> str:
    """Return what the user can do about an error that another program has reported; empty if this is not known.

    Args:
        message: the text from that program. It may contain an error of the operating system, such as "No space left on
            device".
    """
    return next((hint for code, hint in _ERRNO_HINTS.items() if os.strerror(code) in message), "")


def hint_for_os_error(error: OSError) -> str:
    """Return what the user can do about the error; empty if there is nothing."""
    return _ERRNO_HINTS.get(error.errno or 0, "")
