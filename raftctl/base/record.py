"""Base classes for the SDK's immutable models."""

from __future__ import annotations

import dataclasses
from functools import cache
from typing import Any, dataclass_transform

from msgspec import Struct, field


@cache
def _mirror_dataclass(record: type[Struct]) -> Any:
    """Build a dataclass with the same fields as `record`."""
    return dataclasses.make_dataclass(record.__name__, record.__struct_fields__)


class _DataclassAttribute:
    """Descriptor that lazily delegates an attribute to the record's mirror dataclass."""

    def __set_name__(self, _: type, name: str) -> None:
        self._name = name

    def __get__(self, _: object, record: type[Struct]) -> Any:
        return getattr(_mirror_dataclass(record), self._name)


@dataclass_transform(frozen_default=True, field_specifiers=(field, dataclasses.field))
class Record(Struct, frozen=True):
    """An immutable value. Use ``dataclasses.replace`` to make a modified copy.

    Records are msgspec structs, which are faster to construct and convert than dataclasses. They emulate the dataclass
    protocol because ``dataclasses.replace`` and ``dataclasses.asdict`` are documented to work on them.

    Avoid ``from __future__ import annotations`` in modules that define records: `raftd.wire.proto_mapper` would have to
    compile every string annotation before converting the first record.
    """

    __dataclass_fields__ = _DataclassAttribute()
    __dataclass_params__ = _DataclassAttribute()


class ReadResult(Record):
    """A record with freshness metadata in its `read` field, which equality and hashing ignore."""

    def _comparison_key(self) -> tuple[object, ...]:
        return tuple([getattr(self, name) for name in self.__struct_fields__ if name != "read"])

    def __eq__(self, other: object) -> bool:
        return type(self) is type(other) and self._comparison_key() == other._comparison_key()

    def __hash__(self) -> int:
        return hash(self._comparison_key())
