"""Base classes for replicated records, and their canonical MessagePack encoding."""

from __future__ import annotations

from typing import dataclass_transform

from msgspec import Struct
from msgspec.msgpack import Encoder


@dataclass_transform(frozen_default=True)
class Record(Struct, frozen=True, gc=False, array_like=True):
    """Base class of all replicated values: immutable, and defined in one place.

    In the log and in snapshots, a record is encoded as the array of its fields in the order of their definition. So add
    a new field at the end, with a default, and never remove or reorder fields (docs/internals/formats.md). Versions
    without the field ignore it. The garbage collector does not track records (``gc=False``), so their fields must be
    immutable too: a tuple, not a list.
    """


class SparseRecord(Record, array_like=False, omit_defaults=True):
    """Base class of records with many fields that usually have their default values.

    The encoding is a map without the fields that have their defaults. So never rename a field or change its default.
    msgspec recognizes a default with ``is``. So equal records have equal encodings only if all defaults are None,
    False, empty or small numbers.
    """


_encoder = Encoder()


def encode(value: object) -> bytes:
    """Encode a record or a tuple of records; equal values have equal encodings.

    Raises:
        OverflowError: a number needs more than 64 bits.
    """
    # Encoder.encode over-allocates, which adds up across 100,000 stored tasks, so copy the result to its exact size.
    # Do not reuse a buffer between calls: backups call this function from a worker thread.
    return memoryview(_encoder.encode(value)).tobytes()


def encoded_bytes(*values: object) -> int:
    """Return the total size of the encodings of these values. All limits on memory count this size."""
    return sum(map(len, map(_encoder.encode, values)))
