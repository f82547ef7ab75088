"""Describes the current record schema, and fakes an older format for rolling upgrade tests."""

from __future__ import annotations

import json
from collections.abc import Iterator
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
from raftd.scheduler.state.members import Genesis
from raftd.scheduler.state.model import RequestRecord, Task

ROOTS = (Batch, Genesis, MembershipChange, Slice, Task, RequestRecord, Entry)
"""The root types of all stored records. Wire messages are defined in ``protos/``."""


def describe() -> dict[str, list[str]]:
    """Return all records with their fields, and all enums with their values, as in ``formats/N.json``."""
    found: dict[str, list[str]] = {}
    waiting = list(inspect.multi_type_info(ROOTS))
    while waiting:
        one = waiting.pop()
        if isinstance(one, inspect.EnumType):
            found[one.cls.__name__] = [f"{value.name} {value.value}" for value in one.cls]
        elif isinstance(one, inspect.StructType) and one.cls.__name__ not in found:
            found[one.cls.__name__] = []
            if one.tag is not None:
                found[f"tag of {one.cls.__name__}"] = [str(one.tag)]
            for field in one.fields:
                # The header's defaults are the current format and version.
                has_default = field.default is not NODEFAULT and one.cls.__name__ != "Header"
                default = f" = {field.default!r}" if has_default else ""
                found[one.cls.__name__].append(f"{field.name} {name_of(field.type)}{default}")
        waiting += parts_of(one)
    return dict(sorted(found.items()))


def parts_of(one: inspect.Type) -> list[inspect.Type]:
    match one:
        case inspect.StructType():
            return [field.type for field in one.fields]
        case inspect.UnionType():
            return list(one.types)
        case inspect.TupleType():
            return list(one.item_types)
        case inspect.VarTupleType():
            return [one.item_type]
        case inspect.DictType():
            return [one.key_type, one.value_type]
        case inspect.Metadata():
            return [one.type]
    return []


def name_of(one: inspect.Type) -> str:
    match one:
        case inspect.StructType() | inspect.EnumType():
            return str(one.cls.__name__)
        case inspect.Metadata():
            return name_of(one.type)
        case inspect.UnionType():
            return " | ".join(map(name_of, one.types))
    inner = ", ".join(map(name_of, parts_of(one)))
    return type(one).__name__.removesuffix("Type").lower() + (f"[{inner}]" if inner else "")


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
