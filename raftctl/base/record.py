"""The base class of the values that the SDK takes and returns."""

from __future__ import annotations

from dataclasses import make_dataclass
from functools import cache
from typing import Any, dataclass_transform

from msgspec import Struct, field


@cache
def _mirror_dataclass(record: type[Struct]) -> Any:
    """Return a dataclass with the same fields."""
    return make_dataclass(record.__name__, record.__struct_fields__)


class _DataclassAttribute:
    """An attribute of a record that dataclasses have. It is computed when it is first used."""

    def __set_name__(self, _: type, name: str) -> None:
        self._name = name

    def __get__(self, _: object, record: type[Struct]) -> Any:
        return getattr(_mirror_dataclass(record), self._name)


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
class Record(Struct, frozen=True):
    """An immutable value. ``dataclasses.replace`` returns a copy with other values in some fields.

    Records are structs of msgspec, which are faster to create and to convert than dataclasses. But the documentation
    promises that ``dataclasses.replace`` and ``dataclasses.asdict`` work, so they have the attributes that these read.

    A module of records does not contain ``from __future__ import annotations``. Otherwise, the types of the fields are
    strings, and `raftd.wire.proto_mapper` must compile each of them before it can convert the first record.
    """

    __dataclass_fields__ = _DataclassAttribute()
    __dataclass_params__ = _DataclassAttribute()


class ReadResult(Record):
    """A value with the field `read`, which says how fresh it is. Two answers are equal if only `read` differs."""

    def _comparison_key(self) -> tuple[object, ...]:
        return tuple([getattr(self, name) for name in self.__struct_fields__ if name != "read"])

    def __eq__(self, other: object) -> bool:
        return type(self) is type(other) and self._comparison_key() == other._comparison_key()

    def __hash__(self) -> int:
        return hash(self._comparison_key())
