"""Base classes for replicated records, and their canonical MessagePack encoding."""

from __future__ import annotations

from typing import dataclass_transform

from msgspec import Struct
from msgspec.msgpack import Encoder


@dataclass_transform(frozen_default=True)
class Record(Struct, frozen=True, gc=False, array_like=True):
    """Base class for replicated values, which are immutable.

    The log and snapshots encode a record as an array of its fields in declaration order. Append new fields with a
    default, and never remove or reorder fields (docs/internals/formats.md); older versions ignore trailing fields. The
    garbage collector does not track records (``gc=False``), so field values must be immutable too: use tuples, not
    lists.
    """


class SparseRecord(Record, array_like=False, omit_defaults=True):
    """Base class for wide records whose fields mostly keep their defaults.

    These are encoded as maps that omit defaults, so never rename a field or change its default. msgspec detects
    defaults by identity: the encoding is canonical only if every default is None, False, empty or a small integer.
    Use it only for 16 or more fields: growing past 15 would enlarge the map header of every existing record.
    """


_encoder = Encoder()


def encode(value: object) -> bytes:
    """Encode a record or a tuple of records. Equal values produce identical bytes.

    Raises:
        OverflowError: an integer exceeds 64 bits.
    """
    # Encoder.encode over-allocates, which adds up across 100,000 stored tasks, so copy the result to its exact size.
    # Do not reuse a buffer between calls: backups call this function from a worker thread.
    return memoryview(_encoder.encode(value)).tobytes()


def encoded_bytes(*values: object) -> int:
    """Return the total size of ``values`` as this version encodes them.

    The state machine must use ``released_formats.canonical_bytes`` instead, which is the same in every version.
    """
    return sum(map(len, map(_encoder.encode, values)))
