"""Describes the current record schema, and fakes an older format for rolling upgrade tests."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from msgspec import NODEFAULT, inspect

from raftd.base import formats
from raftd.codec import released_formats
from raftd.codec.snapshot import Slice
from raftd.raft.types import Entry
from raftd.scheduler.state.commands import Batch, MembershipChange
from raftd.scheduler.state.members import Bootstrap
from raftd.scheduler.state.model import RequestRecord, Task

ROOTS = (Batch, Bootstrap, MembershipChange, Slice, Task, RequestRecord, Entry)
"""The root types of all stored records. Wire messages are defined in ``protos/``."""


def describe() -> dict[str, list[str]]:
    """Return all records with their fields, and all enums with their values, as in ``formats/N.json``."""
    schema: dict[str, list[str]] = {}
    stack = list(inspect.multi_type_info(ROOTS))
    while stack:
        info = stack.pop()
        if isinstance(info, inspect.EnumType):
            schema[info.cls.__name__] = [f"{value.name} {value.value}" for value in info.cls]
        elif isinstance(info, inspect.StructType) and info.cls.__name__ not in schema:
            schema[info.cls.__name__] = []
            if info.tag is not None:
                schema[f"tag of {info.cls.__name__}"] = [str(info.tag)]
            for field in info.fields:
                # The header's defaults are the current format and version.
                has_default = field.default is not NODEFAULT and info.cls.__name__ != "Header"
                default = f" = {field.default!r}" if has_default else ""
                schema[info.cls.__name__].append(f"{field.name} {type_name(field.type)}{default}")
        stack += child_types(info)
    return dict(sorted(schema.items()))


def schema_of(number: int) -> Mapping[str, Sequence[str]]:
    """Return a format's schema. The newest format has no file until it is released."""
    return describe() if number == formats.FORMAT else released_formats.released_schema(number)


def child_types(info: inspect.Type) -> list[inspect.Type]:
    match info:
        case inspect.StructType():
            return [field.type for field in info.fields]
        case inspect.UnionType():
            return list(info.types)
        case inspect.TupleType():
            return list(info.item_types)
        case inspect.VarTupleType():
            return [info.item_type]
        case inspect.DictType():
            return [info.key_type, info.value_type]
        case inspect.Metadata():
            return [info.type]
    return []


def type_name(info: inspect.Type) -> str:
    match info:
        case inspect.StructType() | inspect.EnumType():
            return str(info.cls.__name__)
        case inspect.Metadata():
            return type_name(info.type)
        case inspect.UnionType():
            return " | ".join(map(type_name, info.types))
    inner = ", ".join(map(type_name, child_types(info)))
    return type(info).__name__.removesuffix("Type").lower() + (f"[{inner}]" if inner else "")


@contextmanager
def previous_format() -> Iterator[None]:
    """Pretend that this version also reads format ``FORMAT - 1``, which lacks ``UseFormat`` and ``Cancel.by``."""
    records = describe()
    del records["UseFormat"], records["Cancel"][-1]
    with TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        Path(directory, f"{formats.FORMAT - 1}.json").write_text(json.dumps(records), encoding="utf-8")
        patch.setattr(released_formats, "SCHEMA_DIR", Path(directory))
        patch.setattr(formats, "BASE_FORMAT", formats.FORMAT - 1)
        _clear_caches()
        try:
            yield
        finally:
            _clear_caches()


def _clear_caches() -> None:
    for function in (
        released_formats.released_schema,
        released_formats._released_names,
        released_formats._newer_fields,
    ):
        function.cache_clear()
