"""What each released format contains, and a check that a command contains nothing newer.

While a cluster is upgraded, some of its nodes still have an old version, which ignores fields that it does not know. So
until the last node has been upgraded, newer fields must have their defaults (docs/internals/formats.md).

``formats/N.json`` lists the records and enums of format N, each with its fields or values. The format that is being
developed has no such file yet.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from functools import cache
from pathlib import Path

from msgspec import Struct
from msgspec.structs import fields

from raftd.base.formats import FORMAT
from raftd.scheduler.state.commands import SetSettings
from raftd.scheduler.state.model import Settings

_SETTING_NAMES = Settings.__struct_fields__

DIRECTORY = Path(__file__).parent / "formats"


@cache
def released_schema(number: int) -> Mapping[str, Sequence[str]]:
    """Return the records and enums of a released format by name.

    Each field or value is described by a text that begins with its name and a space.
    """
    schema: dict[str, list[str]] = json.loads((DIRECTORY / f"{number}.json").read_text(encoding="utf-8"))
    return schema


def check_compatible(commands: Sequence[object], number: int) -> None:
    """Refuse commands that nodes which only know this format would not understand.

    Raises:
        ValueError: a command uses something newer.
    """
    if number < FORMAT and (newer := next(newer_features(commands, number), None)):
        raise ValueError(
            f"{newer} is newer than format {number}, which the cluster uses until all nodes have been upgraded"
        )


def newer_features(value: object, number: int) -> Iterator[str]:
    """Yield the names of all newer records, enum values, and fields without their default in a value."""
    if isinstance(value, tuple):
        for part in value:
            yield from newer_features(part, number)
    elif isinstance(value, SetSettings):
        known = _names(Settings, number)
        yield from (
            f"the setting {name}" for name, _ in value.changes if name in _SETTING_NAMES and name not in known
        )
    elif isinstance(value, Enum):
        if value.name not in _names(type(value), number):
            yield f"{type(value).__name__}.{value.name}"
    elif isinstance(value, Struct):
        kind = type(value)
        if kind.__name__ not in released_schema(number):
            yield kind.__name__
            return
        for name in _names(kind, number):
            yield from newer_features(getattr(value, name), number)
        for name, default in _newer_fields(kind, number):
            if getattr(value, name) != default:
                yield f"{kind.__name__}.{name}"


@cache
def _names(kind: type, number: int) -> tuple[str, ...]:
    return tuple(text.partition(" ")[0] for text in released_schema(number).get(kind.__name__, ()))


@cache
def _newer_fields(kind: type[Struct], number: int) -> tuple[tuple[str, object], ...]:
    known = _names(kind, number)
    return tuple((field.name, field.default) for field in fields(kind) if field.name not in known)
