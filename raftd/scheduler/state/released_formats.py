"""Schemas of released formats, and what keeps newer fields from affecting a mixed-version cluster.

During a rolling upgrade, old nodes silently ignore unknown fields. New fields must therefore keep their defaults until
every node is upgraded, and a default must not change a record's size or digest (docs/internals/formats.md).

``formats/N.json`` lists the records and enums of format N with their fields and values. The format under development
has no such file yet.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import Enum
from functools import cache
from importlib.resources import files
from operator import attrgetter
from typing import Any, TypeVar, cast, get_args

from msgspec import Struct
from msgspec.structs import astuple, fields, replace

from raftd.base.formats import BASE_FORMAT, FORMAT
from raftd.errors import IncompatibleVersion
from raftd.scheduler.state.commands import SetSettings
from raftd.scheduler.state.model import Attempt, Task
from raftd.spec.encoding import encoded_bytes
from raftd.spec.settings import Placement, Settings

T = TypeVar("T")

_SETTING_NAMES = Settings.__struct_fields__
_MAX_CACHED_DIFFERENCES = 1_000

OLDER_SCHEMAS: Mapping[int, Mapping[str, Sequence[str]]] = {
    version: json.loads((files(__package__) / "formats" / f"{version}.json").read_bytes())
    for version in range(BASE_FORMAT, FORMAT)
}
"""The records and enums of each readable format before ``FORMAT``, by name.

Each field or value is described by a string that starts with its name and a space.
"""


def canonical_bytes(*values: object) -> int:
    """Return the total size of ``values`` in their canonical form. All replicated byte limits use this measure."""
    return encoded_bytes(*canonical(values))


@cache
def task_sizer() -> Callable[[Task], int]:
    """Return a faster ``canonical_bytes`` for one task, which rarely has to convert the task and its attempts.

    The difference between the canonical and the encoded size depends only on the newer fields. These have the same
    values in most tasks, so it is cached.
    """
    # `attrgetter` needs at least one name, even if a record has no newer fields.
    task_key = attrgetter("__class__", *(path for path in _newer_paths(Task) if path != "attempts"))
    attempt_key = attrgetter("__class__", *_newer_paths(Attempt))
    differences: dict[object, int] = {}

    def task_bytes(task: Task) -> int:
        size_bytes = encoded_bytes(task)
        key = (task_key(task), *map(attempt_key, task.attempts))
        difference = differences.get(key)
        if difference is None:
            if len(differences) >= _MAX_CACHED_DIFFERENCES:
                differences.clear()
            difference = differences[key] = canonical_bytes(task) - size_bytes
        return size_bytes + difference

    return task_bytes


def _newer_paths(cls: type[Struct]) -> Iterator[str]:
    """Yield the dotted paths of all the fields that can make a record's canonical form differ from its encoding."""
    if cls.__struct_config__.array_like:
        yield from (name for name, _ in _newer_fields(cls, min(OLDER_SCHEMAS)))
    for field in fields(cls):
        if isinstance(field.type, type) and issubclass(field.type, Struct):
            yield from (f"{field.name}.{path}" for path in _newer_paths(field.type))
        elif _has_newer_parts(field.type):
            yield field.name


def canonical(values: tuple[object, ...]) -> tuple[object, ...]:
    """Return ``values`` in a form that every version encodes identically, for sizes and digests. It cannot be decoded.

    A record has the fields of the base format, followed by a (name, value) pair for each newer field that differs from
    its default. This does not depend on the active format either, because sizes are added to running totals before a
    format switch and subtracted after it.
    """
    needs_conversion = any(map(_canonical_converter, map(type, values)))
    return tuple(map(_to_canonical, values)) if needs_conversion else values


def _to_canonical(value: object) -> object:
    cls: type = type(value)
    convert = _canonical_converter(cls)
    return value if convert is None else convert(value)


@cache
def _canonical_converter(cls: type) -> Callable[[Any], object] | None:
    """Return the function that converts a type's values, if they need one. Cached, because every task is measured."""
    if cls is tuple:
        return canonical
    if not issubclass(cls, Struct) or not _has_newer_parts(cls):
        return None
    newer = _newer_fields(cls, min(OLDER_SCHEMAS))
    nested = [
        (position, field.name) for position, field in enumerate(fields(cls)) if _has_newer_parts(field.type)
    ]
    base_count = len(cls.__struct_fields__) - len(newer)
    defaults = tuple(default for _, default in newer)
    tags = [] if cls.__struct_config__.tag is None else [cls.__struct_config__.tag]

    def convert_sparse(record: Struct) -> Struct:
        # Its encoding already omits defaults.
        return replace(record, **{name: _to_canonical(getattr(record, name)) for _, name in nested})

    def convert_array(record: Struct) -> Sequence[object]:
        values = astuple(record)
        parts = list(values)
        for position, _ in nested:
            parts[position] = _to_canonical(values[position])
        if values[base_count:] == defaults:
            return tags + parts[:base_count]
        pairs = zip(newer, values[base_count:], parts[base_count:], strict=True)
        changed = [(name, part) for (name, default), value, part in pairs if value != default]
        return [*tags, *parts[:base_count], *changed]

    return convert_array if cls.__struct_config__.array_like else convert_sparse


def reset_newer_fields(value: T, version: int) -> T:
    """Return ``value`` with the defaults of all fields that postdate format ``version``, at any depth.

    The leader applies this to what nodes report, so that a node can report a new field whatever the active format.
    """
    if version == FORMAT:
        return value
    if isinstance(value, tuple):
        return cast("T", tuple(reset_newer_fields(part, version) for part in value))
    if not isinstance(value, Struct) or type(value).__name__ not in OLDER_SCHEMAS[version]:
        return value
    names = _released_names(type(value), version)
    released = {name: reset_newer_fields(getattr(value, name), version) for name in names}
    return cast("T", replace(value, **released, **dict(_newer_fields(type(value), version))))


def check_compatible(commands: Sequence[object], version: int) -> None:
    """Raise ``IncompatibleVersion`` if a command uses a feature newer than format ``version``."""
    if version < FORMAT and (feature := next(newer_features(commands, version), None)):
        raise IncompatibleVersion(
            f"{feature} is not available until all nodes are upgraded: the cluster still uses format {version}",
            hint="finish the upgrade; to list the versions: raftctl version",
        )


def newer_features(value: object, version: int) -> Iterator[str]:
    """Yield the names of records, enum values and non-default fields in ``value`` that postdate format ``version``."""
    if isinstance(value, tuple):
        for part in value:
            yield from newer_features(part, version)
    elif isinstance(value, Enum):
        if value.name not in _released_names(type(value), version):
            yield f"{type(value).__name__}.{value.name}"
    elif isinstance(value, Struct):
        cls = type(value)
        if cls.__name__ not in OLDER_SCHEMAS[version]:
            yield cls.__name__
            return
        for name in _released_names(cls, version):
            yield from newer_features(getattr(value, name), version)
        for name, default in _newer_fields(cls, version):
            if getattr(value, name) != default:
                yield f"{cls.__name__}.{name}"
        if isinstance(value, SetSettings):
            yield from _newer_settings(value, version)


def _newer_settings(command: SetSettings, version: int) -> Iterator[str]:
    """Yield the settings and placement strategies that postdate a format. The command holds plain names and numbers."""
    for name, number in command.changes:
        if name in _SETTING_NAMES and name not in _released_names(Settings, version):
            yield f"the setting {name}"
        elif name == "placement" and number in list(Placement):
            yield from newer_features(Placement(number), version)


@cache
def _released_names(cls: type, version: int) -> tuple[str, ...]:
    return tuple(item.partition(" ")[0] for item in OLDER_SCHEMAS[version].get(cls.__name__, ()))


@cache
def _newer_fields(cls: type[Struct], version: int) -> tuple[tuple[str, object], ...]:
    """Return the name and default of each field that postdates a format. These are the record's last fields."""
    names = _released_names(cls, version)
    return tuple((field.name, field.default) for field in fields(cls) if field.name not in names)


def _has_newer_parts(annotation: object) -> bool:
    """Return whether a type is or can contain a record whose encoding has grown since the base format.

    A sparse record omits its defaults, so its own new fields do not count.
    """
    if isinstance(annotation, type) and issubclass(annotation, Struct):
        is_array = annotation.__struct_config__.array_like
        is_extended = is_array and bool(_newer_fields(annotation, min(OLDER_SCHEMAS)))
        return is_extended or any(_has_newer_parts(field.type) for field in fields(annotation))
    return any(map(_has_newer_parts, get_args(annotation)))
