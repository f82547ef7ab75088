"""Error reporting that the CLI and the SDK share: multi-line details, and messages and hints for OS errors."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path

from raftd.errors import RaftdError

_DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)

_DISK_FULL_HINT = "free some disk space, then retry"
_ERRNO_HINTS = {
    errno.ENOSPC: _DISK_FULL_HINT,
    errno.EDQUOT: _DISK_FULL_HINT,
    errno.EMFILE: "raise the open file limit with ulimit -n, then retry",
}


@contextlib.contextmanager
def attach_filename(path: Path) -> Iterator[None]:
    """Attach `path` to any OSError from the block, so that a failed write shows which disk is full."""
    try:
        yield
    except OSError as error:
        error.filename = str(path)
        raise


def format_os_error(error: OSError) -> str:
    """Format an OSError as ``file: reason``."""
    # All file writes use `attach_filename`, so a write error without a file name came from stdout.
    fallback = "standard output" if error.errno in (*_DISK_FULL_ERRNOS, errno.EIO, errno.EPIPE) else ""
    filename = error.filename or fallback
    if error.errno == errno.ENOENT and not filename:  # raised by os.getcwd
        return "the current directory no longer exists"
    return f"{filename}: {error.strerror or error}" if filename else str(error.strerror or error)


def is_disk_full(error: OSError) -> bool:
    """Return whether the error indicates a full disk or an exceeded quota."""
    return error.errno in _DISK_FULL_ERRNOS


def hint_for_message(message: str) -> str:
    """Return the hint for an OS error quoted in another program's message, or an empty string."""
    return next((hint for code, hint in _ERRNO_HINTS.items() if os.strerror(code) in message), "")


def hint_for_os_error(error: OSError) -> str:
    """Return the hint for an OSError, or an empty string."""
    return _ERRNO_HINTS.get(error.errno or 0, "")


class DetailedError(RaftdError):
    """An error that summarizes several failures. The CLI prints `details` below the message, one per line."""

    details: tuple[str, ...] = ()
