"""Generates commands from their record types, and requests from their protobuf descriptors.

The generator knows no specific command or request. A value is either *usual* (previously seen in a field of the same
name) or an edge case: empty, huge, negative or repeated.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum
from functools import cache
from random import Random
from types import NoneType, UnionType
from typing import Annotated, Any, TypeVar, Union, get_args, get_origin

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from msgspec import Struct
from msgspec.structs import FieldInfo, fields, replace

from raftd.scheduler.state.replicated import State

R = TypeVar("R", bound=Struct)

HINTS: dict[str, tuple[object, ...]] = {
    "kind": ("noop", "noop", "shell"),
    "cron": ("* * * * *",),
    "timezone": ("Europe/Berlin",),
    "eligibility": ("ready", "draining"),
    "role": ("submitter",),
}
"""Valid values that random strings would never hit. Add one if a new field is never set in an accepted command."""

_EDGE_CASES: dict[str, dict[type, tuple[Any, ...]]] = {
    "empty": {int: (0,), str: ("",), bytes: (b"",)},
    "negative": {int: (-1, -(2**31), -(2**63)), str: ("-1", "t-1", "../..", "\0", "[!"), bytes: (b"\xff",)},
    "huge": {
        int: (2**31 - 1, 2**32, 2**53, 2**63 - 1, 2**64 - 1),
        str: ("x" * 60_000, "{}" * 30_000, "\U0001f600" * 255, "\U0001f600" * 15_000, "9" * 5_000),
        bytes: (bytes(4_096), bytes(70_000)),
    },
}
_STYLES = ("usual", "usual", "usual", "empty", *_EDGE_CASES)
_CORPUS_SIZE = 6

cached_fields = cache(fields)


def strip_annotation(kind: Any) -> Any:
    return get_args(kind)[0] if get_origin(kind) is Annotated else kind


def walk_records(value: object) -> Iterator[Struct]:
    """Yield a record and all nested records."""
    if isinstance(value, Struct):
        yield value
        value = tuple(getattr(value, name) for name in value.__struct_fields__)
    if isinstance(value, tuple):
        for part in value:
            if isinstance(part, Struct | tuple):
                yield from walk_records(part)


@cache
def declared_fields(kind: Any) -> set[tuple[type, str]]:
    """Return the fields of a record type and of all nested record types."""
    if isinstance(kind, type) and issubclass(kind, Struct):
        direct_fields: set[tuple[type, str]] = {(kind, field.name) for field in cached_fields(kind)}
        return direct_fields.union(*(declared_fields(field.type) for field in cached_fields(kind)))
    return set[tuple[type, str]]().union(*map(declared_fields, get_args(kind)))


def populated_fields(command: Struct) -> set[tuple[type, str]]:
    """Return the fields with non-empty, non-default values in a command and its nested records."""
    return {
        (type(record), field.name)
        for record in walk_records(command)
        for field in cached_fields(type(record))
        if (value := getattr(record, field.name)) != field.default and (value or not field.required)
    }


def with_number(kind: Any, value: Any, number: int) -> Iterator[Any]:
    """Yield one copy of a value for each integer that its type declares, with that integer set to ``number``."""
    kind = strip_annotation(kind)
    parts = get_args(kind)
    if get_origin(kind) in (Union, UnionType):
        for part in parts:
            yield from with_number(part, value if type(value) is part else _minimal_value(part), number)
    elif get_origin(kind) is tuple:
        items = value or (_minimal_value(parts[0]),)
        for index, part in enumerate(part for part in parts if part is not Ellipsis):
            yield from (
                (*items[:index], item, *items[index + 1 :])
                for item in with_number(part, items[index], number)
            )
    elif kind is int:
        yield number
    elif issubclass(kind, Struct):
        for field in cached_fields(kind):
            for changed in with_number(field.type, getattr(value, field.name), number):
                yield replace(value, **{field.name: changed})


def _minimal_value(kind: Any) -> Any:
    kind = strip_annotation(kind)
    parts = get_args(kind)
    if get_origin(kind) is tuple:
        return () if parts[-1] is Ellipsis else tuple(map(_minimal_value, parts))
    if parts:
        return _minimal_value(parts[-1])
    if issubclass(kind, Struct):
        return kind(
            **{field.name: _minimal_value(field.type) for field in cached_fields(kind) if field.required}
        )
    if issubclass(kind, Enum):
        return next(iter(kind))
    # The string is valid both as a name and as a digest.
    return "a" * 64 if kind is str else kind()


class ValueGenerator:
    """Generates all values for one history."""

    def __init__(self, rng: Random, state: State) -> None:
        self._rng = rng
        self._state = state
        self._style = "usual"
        self._corpus: dict[str, list[tuple[Any, Any]]] = {}
        """Field name -> recent (type, value) pairs."""

    def add_to_corpus(self, value: object) -> None:
        """Add a record's values to the corpus of usual values."""
        for record in walk_records(value):
            for field in cached_fields(type(record)):
                if (field_value := getattr(record, field.name)) and field_value != field.default:
                    samples = self._corpus.setdefault(field.name, [])
                    del samples[:-_CORPUS_SIZE]
                    samples.append((field.type, field_value))

    # --- records ----------------------------------------------------------------------------------------------------

    def new(self, kind: type[R]) -> R:
        """Return a record with usual values."""
        self._style = "usual"
        return self._generate_record(kind)

    def mutate(self, record: R) -> R:
        """Return a copy of the record with one value mutated, at any depth."""
        self._style = self._rng.choice(_STYLES)
        return self._mutate_record(record)

    def _mutate_record(self, record: R) -> R:
        all_fields = cached_fields(type(record))
        if not all_fields:
            return record
        # Favour fields with many nested fields, but less than proportionally.
        weights = [1 + len(declared_fields(field.type)) ** 0.7 for field in all_fields]
        (field,) = self._rng.choices(all_fields, weights)
        return replace(record, **{field.name: self._mutate_value(getattr(record, field.name), field)})

    def _mutate_value(self, value: Any, field: FieldInfo) -> Any:
        rng = self._rng
        if isinstance(value, Struct) and rng.random() < 0.9:
            return self._mutate_record(value)
        if not value or not isinstance(value, tuple) or rng.random() < 0.2:
            return self._generate_value(field.type, field.name)
        index = rng.randrange(len(value))
        if isinstance(value[index], Struct) and rng.random() < 0.6:
            return *value[:index], self._mutate_record(value[index]), *value[index + 1 :]
        return *value, *[value[index]] * rng.choice((1, 2, 3))

    def _generate_record(self, kind: type[R]) -> R:
        optional = [field for field in cached_fields(kind) if not field.required]
        selected_fields = [field for field in optional if self._rng.random() < min(0.4, 2 / len(optional))]
        selected_fields += [field for field in cached_fields(kind) if field.required]
        return kind(**{field.name: self._generate_value(field.type, field.name) for field in selected_fields})

    def _generate_value(self, kind: Any, name: str) -> Any:
        rng = self._rng
        samples = [value for seen_kind, value in self._corpus.get(name, ()) if seen_kind == kind]
        if samples and self._style == "usual" and name not in HINTS and rng.random() < 0.6:
            return rng.choice(samples)
        kind = strip_annotation(kind)
        parts = get_args(kind)
        if get_origin(kind) in (Union, UnionType):
            return self._generate_value(rng.choice([part for part in parts if part is not NoneType]), name)
        if get_origin(kind) is tuple and parts[-1] is not Ellipsis:
            return tuple(self._generate_value(part, name) for part in parts)
        if get_origin(kind) is tuple:
            is_plain = not declared_fields(kind)
            return tuple(self._generate_list(lambda: self._generate_value(parts[0], name), is_plain=is_plain))
        if issubclass(kind, Struct):
            return self._generate_record(kind)
        return rng.choice(list(kind)) if issubclass(kind, Enum) else self._generate_primitive(kind, name)

    def _generate_list(self, make: Any, *, is_plain: bool) -> list[Any]:
        if self._style == "empty":
            return [] if is_plain or self._rng.random() < 0.4 else [make()]
        if self._rng.random() < 0.2:
            return [make()] * self._rng.choice((2, 3, 40 if is_plain else 4))
        return [make() for _ in range(self._rng.choice((1, 1, 2, 3)))]

    def _generate_primitive(self, kind: type, name: str) -> Any:
        rng = self._rng
        state = self._state
        if kind in (bool, float):
            return kind(rng.random() < 0.6)
        if self._style != "usual" and (self._style == "empty" or rng.random() < 0.7):
            return rng.choice(_EDGE_CASES[self._style][kind])
        if hints := [hint for hint in HINTS.get(name, ()) if isinstance(hint, kind)]:
            return rng.choice(hints)
        task_id = max(1, state.next_task_id - rng.choice((1, 1, 2, 3, 5, 8)))
        job_id = max(1, state.next_job_id - rng.choice((1, 1, 2, 3)))
        if kind is bytes:
            return rng.randbytes(rng.choice((1, 32)))
        if kind is int:
            if name.endswith(("task_id", "task_ids", "job_id", "job_ids")):
                return job_id if "job" in name else task_id
            return rng.choice((1, 1, 2, 3, 1_000, task_id, job_id, state.cluster_time_ms))
        source = rng.choice((f"t{task_id}", f"j{job_id}"))
        if name in ("id", "ids") or name.endswith(("task_id", "task_ids", "job_id")):
            if "job" in name:
                return f"j{job_id}"
            return f"t{task_id}" if "task" in name else source
        if name == "inputs":
            return source + rng.choice(("", ":a", ":*", ":{}/a"))
        digests = [record.ref.digest for record in state.blobs.values()] or ["ab" * 32]
        strings = ("a", "b", "{}", "{a}", f"r{rng.getrandbits(32)}", rng.choice(digests))
        return rng.choice(
            digests if "digest" in name or name == "parts" else (*strings, *list(state.nodes)[:2])
        )

    # --- messages ---------------------------------------------------------------------------------------------------

    def _fill(self, message: Message) -> None:
        """Set a random subset of a message's fields, mostly to usual values."""
        all_fields = message.DESCRIPTOR.fields
        for field in all_fields:
            if field.name == "kind" or self._rng.random() < min(0.9, 3 / len(all_fields)):
                outer = self._style
                is_edge_case = self._rng.random() < 0.15
                self._style = self._rng.choice(list(_EDGE_CASES)) if is_edge_case else outer
                self._set_field(message, field)
                self._style = outer

    def request(self, kind: type[Message]) -> Message:
        """Return a random message of this type."""
        self._style = "usual"
        return self._generate_message(kind)

    def _set_field(self, message: Message, field: Any) -> None:
        inner = field.message_type
        target = getattr(message, field.name)
        if inner is not None and inner.GetOptions().map_entry:
            key, value = inner.fields
            samples = [entries for _, entries in self._corpus.get(field.name, ()) if self._style == "usual"]
            # A list of records can have the same field name.
            samples = [entries for entries in samples if all(isinstance(entry, tuple) for entry in entries)]
            for name, usual in self._rng.choice(samples or [[(None, None)]]):
                if value.message_type is None:
                    item = self._generate_scalar(value, field.name, usual)
                    target[self._generate_scalar(key, field.name, name)] = item
        elif inner is not None and field.is_repeated:
            target.extend(
                self._generate_list(lambda: self._generate_message(GetMessageClass(inner)), is_plain=False)
            )
        elif inner is not None:
            target.SetInParent()
            self._fill(target)
        elif field.is_repeated:
            target.extend(
                self._generate_list(lambda: self._generate_scalar(field, field.name), is_plain=True)
            )
        else:
            setattr(message, field.name, self._generate_scalar(field, field.name))

    def _generate_message(self, kind: type[Message]) -> Message:
        message = kind()
        self._fill(message)
        return message

    def _generate_scalar(self, field: Any, name: str, usual: object = None) -> Any:
        """Return a value that the field can encode, preferring ``usual``."""
        if field.enum_type is not None and self._style == "usual":
            return self._rng.choice(field.enum_type.values).number
        kind, numbers = _SCALARS[field.cpp_type]
        kind = bytes if field.type == FieldDescriptor.TYPE_BYTES else kind
        value: Any = usual if isinstance(usual, kind) else self._generate_primitive(kind, name)
        return value if numbers is None else min(max(value, numbers.start), numbers.stop - 1)


_SCALARS: dict[int, tuple[type, range | None]] = {
    FieldDescriptor.CPPTYPE_STRING: (str, None),
    FieldDescriptor.CPPTYPE_BOOL: (bool, None),
    FieldDescriptor.CPPTYPE_DOUBLE: (float, None),
    FieldDescriptor.CPPTYPE_ENUM: (int, range(-(2**31), 2**31)),
    FieldDescriptor.CPPTYPE_INT32: (int, range(-(2**31), 2**31)),
    FieldDescriptor.CPPTYPE_INT64: (int, range(-(2**63), 2**63)),
    FieldDescriptor.CPPTYPE_UINT32: (int, range(2**32)),
    FieldDescriptor.CPPTYPE_UINT64: (int, range(2**64)),
}
