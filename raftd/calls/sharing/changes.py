"""An attempt's changes to its copy, which follow its pickled result. `find_conflicts` is sans-I/O."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, msgpack

from raftd.calls.sharing.entries import Entry, Kind
from raftd.spec.records import BlobRef

_MARK = b"RAFTDIR1"  # a pickle ends with a period, and its readers ignore what follows
_LENGTH_BYTES = 8


class Change(Struct, frozen=True, array_like=True):
    """What an attempt did to one name.

    Attributes:
        base: the `Entry.identity` that it started from.
        member: the archive entry with a file's contents, or with the appended bytes.
        mode: the permissions of a new directory, or of an existing file if the attempt changed them.
        target: a symlink's.
    """

    kind: Kind
    base: str = ""
    is_append: bool = False
    member: bytes = b""
    mode: int | None = None
    target: bytes = b""


class Report(Struct, frozen=True, omit_defaults=True):
    """An attempt's changes, or why it was discarded.

    Attributes:
        archive: the task's output that holds the files.
        origin: identifies the copy.
        previous_task: the last one that changed that copy. Its changes must be applied first.
        unshared: the names that it used although they are not shared.
        outside: a path that it used although that does not lead into the copy.
    """

    changes: dict[bytes, Change] = {}
    archive: BlobRef | None = None
    origin: str = ""
    previous_task: str = ""
    unshared: tuple[bytes, ...] = ()
    outside: bytes = b""


def add_report(result: bytes, report: Report) -> bytes:
    """Append a report to a pickled result or exception."""
    data = msgpack.encode(report)
    return b"".join((result, data, len(data).to_bytes(_LENGTH_BYTES, "little"), _MARK))


def has_report(data: bytes) -> bool:
    """Return whether a task's result ends with a report."""
    return data.endswith(_MARK)


def split_report(data: bytes) -> tuple[bytes, Report]:
    """Invert `add_report`. Raises ``msgspec.DecodeError``."""
    end = len(data) - len(_MARK) - _LENGTH_BYTES
    start = end - int.from_bytes(data[end : end + _LENGTH_BYTES], "little")
    return data[:start], msgpack.decode(data[start:end], type=Report)


def find_conflicts(changes: Mapping[str, Change], current: Mapping[str, Entry]) -> list[str]:
    """Return the names that have changed since the attempt saw them.

    Equal contents conflict too, or two increments of a counter would pass as one.
    """
    return sorted(name for name, change in changes.items() if _conflicts(change, current[name]))


def _conflicts(change: Change, current: Entry) -> bool:
    if change.is_append:
        return current.kind not in (Kind.FILE, Kind.MISSING)
    is_directory = change.kind is Kind.DIRECTORY or (
        change.kind is Kind.MISSING and change.base == "directory"
    )
    if is_directory and current.kind in (Kind.DIRECTORY, Kind.MISSING):
        return False
    return current.identity != change.base
