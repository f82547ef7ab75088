"""File format and state digests of the log replay corpus."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache
from hashlib import blake2b
from typing import Any, Literal

from msgspec import Struct, msgpack

from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.tables import unpack_request


class LogEntry(Struct, array_like=True):
    """An encoded log entry.

    Attributes:
        configuration: the voters, learners and outgoing voters after a membership change.
        digests: the digest of each table after this entry; empty unless it is a checkpoint.
        snapshot: the snapshot that the release wrote after this entry, if any.
    """

    index: int
    kind: Literal["bootstrap", "commands", "membership", "restore"]
    data: bytes
    configuration: tuple[tuple[int, ...], ...] = ()
    digests: dict[str, bytes] = {}
    snapshot: bytes = b""


class History(Struct, array_like=True):
    """The log of one cluster.

    Attributes:
        strings: the strings that the rules generated, as found in the states at the checkpoints.
    """

    name: str
    entries: list[LogEntry]
    strings: list[str]


def state_tables(state: State) -> dict[str, tuple[Struct, ...]]:
    """Return the records of each table, in a deterministic order."""
    frozen = state.freeze()
    requests = sorted(item for chunk in frozen.requests for item in chunk.items())
    return {
        "head": (frozen.head,),
        "nodes": frozen.nodes,
        "jobs": tuple(state.jobs.values()),
        "tasks": tuple(state.tasks.values()),
        "requests": tuple(unpack_request(*item) for item in requests),
        "blobs": tuple(sorted(state.blobs.values(), key=lambda blob: blob.ref.digest)),
        "blob_names": frozen.blob_names,
        "arrays": frozen.arrays,
    }


class StateHasher:
    """Digests the fields of a released format, and ignores fields that were added later.

    Args:
        schema: the contents of ``formats/N.json``.
    """

    def __init__(self, schema: Mapping[str, Sequence[str]]) -> None:
        self._fields = {name: [field.split()[0] for field in fields] for name, fields in schema.items()}
        self._cached_digest = cache(self._digest)  # most records do not change between checkpoints

    def digests(self, tables: Mapping[str, tuple[Struct, ...]]) -> dict[str, bytes]:
        """Return the digest of each table."""
        return {name: self._digest(records) for name, records in tables.items()}

    def _digest(self, value: Any) -> bytes:
        if not isinstance(value, tuple):
            value = [getattr(value, name) for name in self._fields[type(value).__name__]]
        parts = [self._cached_digest(part) if isinstance(part, (tuple, Struct)) else part for part in value]
        return blake2b(msgpack.encode(parts), digest_size=8).digest()
