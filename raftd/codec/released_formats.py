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
from raftd.spec.settings import Settings

_SETTING_NAMES = Settings.__struct_fields__

SCHEMA_DIR = Path(__file__).parent / "formats"


@cache
def released_schema(version: int) -> Mapping[str, Sequence[str]]:
    """Return a released format's records and enums by name.

    Each field or value is described by a string that starts with its name and a space.
    """
    schema: dict[str, list[str]] = json.loads((SCHEMA_DIR / f"{version}.json").read_text(encoding="utf-8"))
    return schema


def check_compatible(commands: Sequence[object], version: int) -> None:
    """Raise ``ValueError`` if a command uses a feature newer than format ``version``."""
    if version < FORMAT and (feature := next(newer_features(commands, version), None)):
        raise ValueError(
            f"{feature} is newer than format {version}, which the cluster uses until all nodes have been upgraded"
        )


def newer_features(value: object, version: int) -> Iterator[str]:
    """Yield the names of records, enum values and non-default fields in ``value`` that postdate format ``version``."""
    if isinstance(value, tuple):
        for part in value:
            yield from newer_features(part, version)
    elif isinstance(value, SetSettings):
        names = _released_names(Settings, version)
        yield from (
            f"the setting {name}" for name, _ in value.changes if name in _SETTING_NAMES and name not in names
        )
    elif isinstance(value, Enum):
        if value.name not in _released_names(type(value), version):
            yield f"{type(value).__name__}.{value.name}"
    elif isinstance(value, Struct):
        cls = type(value)
        if cls.__name__ not in released_schema(version):
            yield cls.__name__
            return
        for name in _released_names(cls, version):
            yield from newer_features(getattr(value, name), version)
        for name, default in _newer_fields(cls, version):
            if getattr(value, name) != default:
                yield f"{cls.__name__}.{name}"


@cache
def _released_names(cls: type, version: int) -> tuple[str, ...]:
    return tuple(item.partition(" ")[0] for item in released_schema(version).get(cls.__name__, ()))


@cache
def _newer_fields(cls: type[Struct], version: int) -> tuple[tuple[str, object], ...]:
    names = _released_names(cls, version)
    return tuple((field.name, field.default) for field in fields(cls) if field.name not in names)
