"""Declarative mapping between records (msgspec structs) and protobuf messages.

``ProtoMapper`` matches fields by name, so a field added to both sides needs no conversion code. If one side is missing,
the first conversion fails and names the field. A test validates all mappers to catch this early.

The record field's type determines its protobuf representation:

    int, float, bool, str, bytes    unchanged; zero and empty decode to the record field's default
    TaskId, JobId                   a prefixed string: t17, j3
    a nested record or dataclass    a nested message
    tuple[X, ...]                   a repeated field
    tuple[tuple[str, X], ...]       a map, sorted by key when decoded
    Mapping[str, X]                 a map
    an enum                         the enum value of the same name, or the lowercase name as a string
    bytes | a record                a message with a oneof of the two
    X | None                        None is unset; unset and zero decode to None
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import is_dataclass
from enum import Enum
from functools import cached_property
from keyword import iskeyword
from types import NoneType, UnionType
from typing import Annotated, Any, Generic, NamedTuple, TypeVar, Union, get_args, get_origin, get_type_hints

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from msgspec import NODEFAULT, Struct, structs

from raftd.errors import IncompatibleVersion, InvalidRequest

R = TypeVar("R", bound=Struct)
M = TypeVar("M", bound=Message)

Converter = Callable[[Any], Any]


class _Field(NamedTuple):
    """A record field paired with its protobuf field.

    Attributes:
        type: the record field's type.
        descriptor: the protobuf field descriptor.
        default: the decoded value when the protobuf field is unset, or ``NODEFAULT``.
    """

    name: str
    type: Any
    descriptor: Any
    default: Any

    @property
    def path(self) -> str:
        """The protobuf field name."""
        name: str = self.descriptor.name
        return name

    def encode_source(self, convert: Converter | None) -> str:
        """Return a Python expression that encodes this field from the record ``value``. None means unset."""
        access, call = f"value.{self.name}", f"convert_{self.name}(found)"
        has_presence = self.descriptor.has_presence
        if convert is None:
            return access if has_presence else f"{access} or None"
        return f"{call} if (found := {access}){' is not None' if has_presence else ''} else None"

    def decode_source(self, convert: Converter | None) -> str:
        """Return a Python expression that decodes this field from the message ``value``."""
        access, default = f"value.{self.path}", f"default_{self.name}"
        result = access if convert is None else f"convert_{self.name}({access})"
        if self.default is NODEFAULT:
            return result
        if self.descriptor.has_presence:
            return f"{result} if value.HasField({self.path!r}) else {default}"
        if convert is None:
            return f"{access} or {default}"
        return f"convert_{self.name}(found) if (found := {access}) else {default}"


class ProtoMapper(Generic[R, M]):
    """Converts between a record type and a protobuf message type.

    Nested records get a default mapper automatically. If a nested record needs options such as ``names``, create its
    mapper before the outer one.

    Args:
        record: the record class.
        message: the generated message class.
        names: maps record field names to message field names, where they differ.
        only_record: fields that exist only in the record.
        only_message: fields that exist only in the message; None allows any.
    """

    def __init__(
        self,
        record: type[R],
        message: type[M],
        *,
        names: Mapping[str, str] | None = None,
        only_record: Iterable[str] = (),
        only_message: Iterable[str] | None = (),
    ) -> None:
        self.record = record
        self._message = message
        self._renamed, self._only_record, self._only_message = names or {}, set(only_record), only_message
        self._converters: dict[tuple[str, ...], Converter] = {}
        _MAPPERS[record, message.DESCRIPTOR.full_name] = self

    @cached_property
    def fields(self) -> tuple[_Field, ...]:
        """The mapped fields. Resolved lazily, because a CLI command uses only a few mappers.

        Raises:
            TypeError: a field is missing on one side, or its types do not match.
        """
        paths = self._message.DESCRIPTOR.fields_by_name
        fields = []
        for info in _record_fields(self.record):
            if info.name in self._only_record:
                continue
            path = self._renamed.get(info.name, info.name.strip("_"))
            if path not in paths:
                raise TypeError(
                    f"{self.record.__name__}.{info.name} has no counterpart in {self._message.__name__}"
                )
            default = None if info.required and NoneType in get_args(info.type) else info.default
            fields.append(_Field(info.name, info.type, paths[path], default))
        if self._only_message is not None:
            missing = set(paths) - {field.path for field in fields} - {*self._only_message}
            if missing:
                raise TypeError(f"{self.record.__name__} lacks {sorted(missing)} of {self._message.__name__}")
        return tuple(fields)

    @property
    def paths(self) -> frozenset[str]:
        """The protobuf names of the mapped fields."""
        return frozenset(field.path for field in self.fields)

    def to_message(self, value: R, **overrides: Any) -> M:
        """Encode a record. ``overrides`` take precedence over its fields."""
        message: M = self.get_converter("message", *overrides)(value, *overrides.values())
        return message

    def values(self, value: R, **overrides: Any) -> dict[str, Any]:
        """Like ``to_message``, but return the fields as a dict, so that the caller can merge several records."""
        fields: dict[str, Any] = self.get_converter("dict", *overrides)(value, *overrides.values())
        return fields

    def from_message(self, message: M, **overrides: Any) -> R:
        """Decode a message. ``overrides`` take precedence over its fields.

        Raises:
            InvalidRequest: an id is malformed.
            IncompatibleVersion: an enum value is unknown to this version.
        """
        record: R = self.get_converter("record", *overrides)(message, *overrides.values())
        return record

    def get_converter(self, target: str, *overrides: str) -> Converter:
        """Return a generated conversion function, compiling it on first use.

        Looping over the fields would take 1.5 times as long, and conversion is a tenth of a leader's CPU time.

        Args:
            target: the function's result: ``record``, ``message``, or a ``dict`` of message fields.
            overrides: fields whose values the function takes as extra arguments.
        """
        converter = self._converters.get((target, *overrides))
        if converter is None:
            encoding = target != "record"
            scope: dict[str, Any] = {"record": self.record, "message": self._message}
            fields = {name: name for name in overrides}
            for field in self.fields:
                name = field.path if encoding else field.name
                if name not in overrides:
                    convert = _lazy_converter(field, scope, encoding=encoding)
                    fields[name] = field.encode_source(convert) if encoding else field.decode_source(convert)
                    scope[f"convert_{field.name}"], scope[f"default_{field.name}"] = convert, field.default
            arguments = ", ".join(
                f"**{{{name!r}: {expression}}}" if iskeyword(name) else f"{name}={expression}"
                for name, expression in fields.items()
            )
            source = f"lambda {', '.join(('value', *overrides))}: {target}({arguments})"
            converter = self._converters[target, *overrides] = eval(source, scope)
        return converter


_MAPPERS: dict[tuple[type[Any], str], ProtoMapper[Any, Any]] = {}
"""Registry of mappers by (record type, full message name), used to resolve nested records."""


def _record_fields(record: type[Any]) -> Iterable[structs.FieldInfo]:
    """Return the fields of a struct or dataclass. Dataclass defaults are ignored."""
    if issubclass(record, Struct):
        return structs.fields(record)
    return [structs.FieldInfo(name, name, type_) for name, type_ in get_type_hints(record).items()]


def _lazy_converter(field: _Field, scope: dict[str, Any], *, encoding: bool) -> Converter | None:
    """Like ``_converter``, but defer compiling a nested message's converter until its first use.

    A short-lived CLI command converts few messages, and most of their nested messages are unset.

    Args:
        scope: the generated function's globals, where the stub replaces itself with the compiled converter.
    """
    if field.descriptor.message_type is None:
        return _converter(field.type, field.descriptor, encoding=encoding)

    def stub(value: Any) -> Any:
        convert = _converter(field.type, field.descriptor, encoding=encoding)
        assert convert is not None, "a message always needs a converter"
        scope[f"convert_{field.name}"] = convert
        return convert(value)

    return stub


def _converter(type_: Any, field: Any, *, encoding: bool) -> Converter | None:
    """Return the encoder or decoder for a field, or None if its values need no conversion.

    Args:
        type_: the record field's type.
        field: the protobuf field descriptor.
    """
    origin, args = get_origin(type_), get_args(type_)
    if origin is Annotated:
        letter = (getattr(type_.__metadata__[0], "extra", None) or {}).get("letter")
        if letter is None:
            return _converter(args[0], field, encoding=encoding)
        return (lambda number: f"{letter}{number}") if encoding else (lambda text: parse_id(text, letter))
    if origin in (Union, UnionType):
        args = tuple(arg for arg in args if arg is not NoneType)
        if len(args) > 1:
            return _oneof_converter(args, field, encoding=encoding)
        return _converter(args[0], field, encoding=encoding)
    if origin is tuple and get_origin(args[0]) is tuple:  # tuple[tuple[str, X], ...]
        convert = _map_converter(get_args(args[0])[1], field, encoding=encoding)
        if convert is dict and not encoding:  # `dict` would call the protobuf map's slow `keys` method
            return lambda items: tuple([(name, items[name]) for name in sorted(items)])
        return convert if encoding else lambda items: tuple(sorted(convert(items).items()))
    if origin is tuple:
        element = _converter(args[0], field, encoding=encoding)
        if element is None:
            return None if encoding else tuple
        return (
            (lambda values: [element(value) for value in values])
            if encoding
            else (lambda items: tuple([element(value) for value in items]))
        )
    if origin is not None:  # Mapping[str, X]
        return _map_converter(args[1], field, encoding=encoding)
    if issubclass(type_, Struct) or is_dataclass(type_):
        return _get_mapper(type_, _message_class(field)).get_converter("message" if encoding else "record")
    return _enum_converter(type_, field, encoding=encoding) if issubclass(type_, Enum) else None


def _get_mapper(record: type[Any], message: type[Message]) -> ProtoMapper[Any, Any]:
    return _MAPPERS.get((record, message.DESCRIPTOR.full_name)) or ProtoMapper(record, message)


def _message_class(field: Any) -> type[Message]:
    if field.message_type is None:
        raise TypeError(f"{field.full_name} is not a message")
    return GetMessageClass(field.message_type)


def _map_converter(type_: Any, field: Any, *, encoding: bool) -> Converter:
    """Return a converter between a protobuf map and a dict or key-value pairs. ``type_`` is the value type."""
    convert = _converter(type_, field.message_type.fields_by_name["value"], encoding=encoding)
    return (
        dict if convert is None else lambda items: {name: convert(item) for name, item in dict(items).items()}
    )


class _EnumLookup(dict[Any, Any]):
    """Enum members by number or name. Unrecognized keys fall back to UNKNOWN if the enum defines it."""

    def __init__(self, enum: type[Enum], members: Mapping[Any, Enum]) -> None:
        super().__init__(members)
        self._enum = enum

    def __missing__(self, key: object) -> Enum:
        if "UNKNOWN" in self._enum.__members__:
            return self._enum["UNKNOWN"]
        raise IncompatibleVersion(f"unsupported {self._enum.__name__} {key!r}")


def _enum_converter(enum: type[Enum], field: Any, *, encoding: bool) -> Converter:
    if field.enum_type is None:
        if encoding:
            return lambda member: member.name.lower()
        return _EnumLookup(enum, {member.name.lower(): member for member in enum}).__getitem__
    # Protobuf enum values are prefixed with the enum name, as in TASK_STATE_PENDING.
    prefix = "".join(f"_{char}" if char.isupper() else char for char in field.enum_type.name)[1:].upper()
    numbers = {name: value.number for name, value in field.enum_type.values_by_name.items()}
    members = {
        numbers[f"{prefix}_{member.name}"]: member for member in enum if f"{prefix}_{member.name}" in numbers
    }
    unmapped = set(numbers.values()) - set(members) - {0}
    if unmapped:
        raise TypeError(f"{enum.__name__} lacks {sorted(unmapped)} of {field.enum_type.name}")
    return (
        {member: number for number, member in members.items()}.__getitem__
        if encoding
        else _EnumLookup(enum, members).__getitem__
    )


def _oneof_converter(args: tuple[Any, ...], field: Any, *, encoding: bool) -> Converter:
    """Return a converter between a union type and a message with a matching oneof."""
    message = _message_class(field)
    (oneof,) = message.DESCRIPTOR.oneofs
    encoders: dict[type, tuple[str, Converter | None]] = {}
    decoders: dict[str, Converter | None] = {}
    for arg in args:
        case = next(arm for arm in oneof.fields if (arm.message_type is not None) == issubclass(arg, Struct))
        convert = _converter(arg, case, encoding=encoding)
        encoders[arg] = case.name, convert
        decoders[case.name] = convert

    def to_message(value: Any) -> Message:
        name, encode = encoders[type(value)]
        return message(**{name: value if encode is None else encode(value)})

    def from_message(value: Any) -> Any:
        name = value.WhichOneof(oneof.name)
        decode = decoders.get(name)
        return (
            None if name is None else getattr(value, name) if decode is None else decode(getattr(value, name))
        )

    return to_message if encoding else from_message


def parse_id(text: str, letter: str) -> int:
    """Parse an id such as t17 or j3 into its number. The prefix is optional.

    Raises:
        InvalidRequest: the id is malformed.
    """
    digits = text.removeprefix(letter)
    if not digits.isdecimal() or len(digits) > 18:
        noun = "task" if letter == "t" else "job"
        raise InvalidRequest(f"invalid {noun} id {text!r}", hint=f"an id such as {letter}17")
    return int(digits)
