"""The error file (``raftd run --error-file``), which tells ``raftctl`` why a node exited or failed to start.

Programs read this file instead of parsing stderr, so error messages can be reworded freely.
"""

import contextlib
from pathlib import Path

import msgspec

from raftd.base.bounded_read import decode, read_small
from raftd.errors import RaftdError, Remedy


class LastError(msgspec.Struct, frozen=True):
    """A fatal ``RaftdError`` in serialized form."""

    message: str
    hint: str = ""
    remedy: Remedy = Remedy.NONE


def encode(error: BaseException) -> bytes:
    """Encode an exception as ``LastError`` JSON."""
    if not isinstance(error, RaftdError):
        error = RaftdError(f"{type(error).__name__}: {error}")
    # Messages may contain paths that are not valid UTF-8.
    message, hint = (text.encode(errors="backslashreplace").decode() for text in (error.message, error.hint))
    return msgspec.json.encode(LastError(message, hint, error.remedy))


def write(path: Path | None, error: BaseException) -> None:
    """Write the error file, if one is configured."""
    if path is not None:
        with contextlib.suppress(OSError):  # a full disk must not mask the original error on stderr
            path.write_bytes(encode(error))


def read(path: Path) -> LastError | None:
    """Read an error file. Return None if it is missing or truncated."""
    try:
        return decode(read_small(path), LastError)
    except (FileNotFoundError, ValueError):
        return None
