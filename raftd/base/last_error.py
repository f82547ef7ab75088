"""The file in which a node tells ``raftctl`` why it has ended, or has refused to start (``raftd run --error-file``).

stderr says the same to people. Programs read only this file, so the wording of an error can change freely.
"""

import contextlib
from pathlib import Path

import msgspec

from raftd.base.bounded_read import decode, read_small
from raftd.errors import RaftdError, Remedy


class LastError(msgspec.Struct, frozen=True):
    """The fields of the ``RaftdError`` that has ended a process."""

    message: str
    try_: str = msgspec.field(default="", name="try")
    remedy: Remedy = Remedy.NONE


def encode(error: BaseException) -> bytes:
    """Return an exception as the JSON of a `LastError`."""
    if not isinstance(error, RaftdError):
        error = RaftdError(f"{type(error).__name__}: {error}")
    # A path in these texts need not be valid UTF-8.
    message, try_ = (text.encode(errors="backslashreplace").decode() for text in (error.message, error.try_))
    return msgspec.json.encode(LastError(message, try_, error.remedy))


def write(path: Path | None, error: BaseException) -> None:
    """Write an error to the file, if there is one."""
    if path is not None:
        with contextlib.suppress(OSError):  # a full disk must not hide the error itself, which goes to stderr
            path.write_bytes(encode(error))


def read(path: Path) -> LastError | None:
    """Return the error in a file; None if the node has written none, or only a part of it."""
    try:
        return decode(read_small(path), LastError)
    except (FileNotFoundError, ValueError):
        return None
