"""Schemas of released formats, and the check that keeps newer features out of the log.

During a rolling upgrade, old nodes silently ignore unknown fields. New fields must therefore keep their defaults until
every node is upgraded (docs/internals/formats.md).

``formats/N.json`` lists the records and enums of format N with their fields and values. The format under development
has no such file yet.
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
    """Return a released format's records and enums by name.

    Each field or value is described by a string that starts with its name and a space.
    """
    schema: dict[str, list[str]] = json.loads((DIRECTORY / f"{number}.json").read_text(encoding="utf-8"))
    return schema


def check_compatible(commands: Sequence[object], number: int) -> None:
    """Raise ``ValueError`` if a command uses a feature newer than format ``number``."""
    if number < FORMAT and (newer := next(newer_features(commands, number), None)):
        raise ValueError(
            f"{newer} is newer than format {number}, which the cluster uses until all nodes have been upgraded"
        )


def newer_features(value: object, number: int) -> Iterator[str]:
    """Yield the names of records, enum values and non-default fields in ``value`` that postdate format ``number``."""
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
