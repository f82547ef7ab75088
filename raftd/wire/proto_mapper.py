"""Conversion between records and protobuf messages that have the same fields.

``ProtoMapper`` matches the fields by name. So if you add a field to a record and to its message, no further code is needed.
If you forget one side, the first conversion fails and names the field. `validate_mappers` finds such fields in a test.

The type of the record's field determines how its value is converted:

    int, float, bool, str, bytes    unchanged; zero and empty become the default value of the record's field
    TaskId, JobId                   a string with a letter: t17, j3
    another record, or a dataclass  the message that mirrors it
    tuple[X, ...]                   a repeated field
    tuple[tuple[str, X], ...]       a map; sorted by name when it is decoded
    Mapping[str, X]                 a map
    an enum                         the enum value with the same name, or a string: the name in lower case
    bytes | a record                a message with a oneof of the two
    X | None                        None is an absent field; absent and zero are decoded to None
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

from raftd.errors import InvalidRequest, UnknownFormat

R = TypeVar("R", bound=Struct)
M = TypeVar("M", bound=Message)

Convert = Callable[[Any], Any]


class _Field(NamedTuple):
    """A field of a record, and the corresponding field of the message.

    Attributes:
        type: the type of the record's field.
        counterpart: the descriptor of the message's field.
        default: the value of the record's field if the message does not have the field, or `NODEFAULT`.
    """

    name: str
    type: Any
    counterpart: Any
    default: Any

    @property
    def path(self) -> str:
        """The name of the message's field."""
        name: str = self.counterpart.name
        return name

    def encoding(self, convert: Convert | None) -> str:
        """Return Python code that computes the message's field from the record ``value``; None leaves the field out."""
        found, call = f"value.{self.name}", f"convert_{self.name}(found)"
        has_presence = self.counterpart.has_presence
        if convert is None:
            return found if has_presence else f"{found} or None"
        return f"{call} if (found := {found}){' is not None' if has_presence else ''} else None"

    def decoding(self, convert: Convert | None) -> str:
        """Return Python code that computes the record's field from the message ``value``."""
        found, default = f"value.{self.path}", f"default_{self.name}"
        result = found if convert is None else f"convert_{self.name}({found})"
        if self.default is NODEFAULT:
            return result
        if self.counterpart.has_presence:
            return f"{result} if value.HasField({self.path!r}) else {default}"
        if convert is None:
            return f"{found} or {default}"
        return f"convert_{self.name}(found) if (found := {found}) else {default}"


class ProtoMapper(Generic[R, M]):
    """Converts between a record type and a message type.

    A record can contain other records. For each of them, a ``ProtoMapper`` without further arguments is created
    automatically. If an inner record needs arguments such as ``names``, create its ``ProtoMapper`` before the outer one.

    Args:
        record: the type of the records.
        message: the generated message class.
        names: names of fields in the message that differ from those in the record.
        only_record: fields that the message does not have.
        only_message: fields that the record does not have; None allows any.

    Attributes:
        record: the type of the records.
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
        self._renamed, self._apart, self._only_message = names or {}, set(only_record), only_message
        self._functions: dict[tuple[str, ...], Convert] = {}
        _MAPPERS[record, message.DESCRIPTOR.full_name] = self

    @cached_property
    def fields(self) -> tuple[_Field, ...]:
        """The fields that both sides have, compared on first use: a command uses few of all the mirrors.

        Raises:
            TypeError: a field is missing on one side, or the types of a field do not match.
        """
        paths = self._message.DESCRIPTOR.fields_by_name
        fields = []
        for found in _fields_of(self.record):
            if found.name in self._apart:
                continue
            path = self._renamed.get(found.name, found.name.rstrip("_"))
            if path not in paths:
                raise TypeError(
                    f"{self.record.__name__}.{found.name} has no counterpart in {self._message.__name__}"
                )
            default = None if found.required and NoneType in get_args(found.type) else found.default
            fields.append(_Field(found.name, found.type, paths[path], default))
        if self._only_message is not None:
            missing = set(paths) - {field.path for field in fields} - {*self._only_message}
            if missing:
                raise TypeError(f"{self.record.__name__} lacks {sorted(missing)} of {self._message.__name__}")
        return tuple(fields)

    @property
    def paths(self) -> frozenset[str]:
        """The names of those fields of the message that the record also has."""
        return frozenset(field.path for field in self.fields)

    def to_message(self, value: R, **given: Any) -> M:
        """Return the message for a record. Values in ``given`` replace those of the record."""
        message: M = self.function("message", *given)(value, *given.values())
        return message

    def values(self, value: R, **given: Any) -> dict[str, Any]:
        """Return the fields that ``to_message`` would set, as a dict. The caller can add fields of other records."""
        fields: dict[str, Any] = self.function("dict", *given)(value, *given.values())
        return fields

    def from_message(self, message: M, **given: Any) -> R:
        """Return the record for a message. Values in ``given`` replace those of the message.

        Raises:
            InvalidRequest: an id is malformed.
            UnknownFormat: this version does not know a value of an enum.
        """
        record: R = self.function("record", *given)(message, *given.values())
        return record

    def function(self, made: str, *given: str) -> Convert:
        """Return a compiled function that converts a value.

        A loop over the fields would take 1.5 times as long. Conversions are a tenth of a leader's CPU time.

        Args:
            made: what the compiled function returns: ``record``, ``message``, or ``dict`` for the message's fields.
            given: names of fields whose values are further arguments of the compiled function.
        """
        function = self._functions.get((made, *given))
        if function is None:
            encodes = made != "record"
            names: dict[str, Any] = {"record": self.record, "message": self._message}
            fields = {name: name for name in given}
            for field in self.fields:
                name = field.path if encodes else field.name
                if name not in given:
                    convert = _converter_of_field(field, names, encodes=encodes)
                    fields[name] = field.encoding(convert) if encodes else field.decoding(convert)
                    names[f"convert_{field.name}"], names[f"default_{field.name}"] = convert, field.default
            arguments = ", ".join(
                f"**{{{name!r}: {expression}}}" if iskeyword(name) else f"{name}={expression}"
                for name, expression in fields.items()
            )
            source = f"lambda {', '.join(('value', *given))}: {made}({arguments})"
            function = self._functions[made, *given] = eval(source, names)
        return function


_MAPPERS: dict[tuple[type[Any], str], ProtoMapper[Any, Any]] = {}
"""All mirrors, by record type and full name of the message. A mirror finds the mirrors of inner records here."""


def validate_mappers() -> int:
    """Compare all records and messages for which a `ProtoMapper` exists. Return how many fields they have in common.

    Raises:
        TypeError: a field is missing on one side, or the types of a field do not match.
    """
    compared: set[ProtoMapper[Any, Any]] = set()
    # The converters of inner records add further mirrors.
    while new := [mirror for mirror in _MAPPERS.values() if mirror not in compared]:
        compared.update(new)
        for field in (field for mirror in new for field in mirror.fields):
            for encodes in (True, False):
                _converter(field.type, field.counterpart, encodes=encodes)
    return sum(len(mirror.fields) for mirror in compared)


def _fields_of(record: type[Any]) -> Iterable[structs.FieldInfo]:
    """Return the fields of a record or a dataclass. The defaults of a dataclass are not used."""
    if issubclass(record, Struct):
        return structs.fields(record)
    return [structs.FieldInfo(name, name, kind) for name, kind in get_type_hints(record).items()]


def _converter_of_field(field: _Field, names: dict[str, Any], *, encodes: bool) -> Convert | None:
    """Return the same as `_converter`, but compile the conversion of an inner message only when it is first used.

    Most inner messages are absent from the few messages that a short command converts.

    Args:
        names: the global names of the function that calls the converter. At its first use, the converter replaces
            itself there with the compiled converter.
    """
    if field.counterpart.message_type is None:
        return _converter(field.type, field.counterpart, encodes=encodes)

    def first_use(value: Any) -> Any:
        convert = _converter(field.type, field.counterpart, encodes=encodes)
        assert convert is not None, "a message always needs a converter"
        names[f"convert_{field.name}"] = convert
        return convert(value)

    return first_use


def _converter(kind: Any, field: Any, *, encodes: bool) -> Convert | None:
    """Return the function that encodes or decodes the values of a field. None if both sides contain the same value.

    Args:
        kind: the type of the record's field.
        field: the descriptor of the message's field.
    """
    origin, parts = get_origin(kind), get_args(kind)
    if origin is Annotated:
        letter = (kind.__metadata__[0].extra or {}).get("letter")
        if letter is None:
            return None
        return (lambda number: f"{letter}{number}") if encodes else (lambda text: parse_id(text, letter))
    if origin in (Union, UnionType):
        parts = tuple(part for part in parts if part is not NoneType)
        if len(parts) > 1:
            return _oneof_converter(parts, field, encodes=encodes)
        return _converter(parts[0], field, encodes=encodes)
    if origin is tuple and get_origin(parts[0]) is tuple:  # tuple[tuple[str, X], ...]
        convert = _map_converter(get_args(parts[0])[1], field, encodes=encodes)
        if convert is dict and not encodes:  # `dict` would call the slow method `keys` of the map
            return lambda found: tuple([(name, found[name]) for name in sorted(found)])
        return convert if encodes else lambda found: tuple(sorted(convert(found).items()))
    if origin is tuple:
        one = _converter(parts[0], field, encodes=encodes)
        if one is None:
            return None if encodes else tuple
        return (
            (lambda values: [one(value) for value in values])
            if encodes
            else (lambda found: tuple([one(value) for value in found]))
        )
    if origin is not None:  # Mapping[str, X]
        return _map_converter(parts[1], field, encodes=encodes)
    if issubclass(kind, Struct) or is_dataclass(kind):
        return _mirror_of(kind, _class_of(field)).function("message" if encodes else "record")
    return _enum_converter(kind, field, encodes=encodes) if issubclass(kind, Enum) else None


def _mirror_of(record: type[Any], message: type[Message]) -> ProtoMapper[Any, Any]:
    return _MAPPERS.get((record, message.DESCRIPTOR.full_name)) or ProtoMapper(record, message)


def _class_of(field: Any) -> type[Message]:
    if field.message_type is None:
        raise TypeError(f"{field.full_name} is not a message")
    return GetMessageClass(field.message_type)


def _map_converter(kind: Any, field: Any, *, encodes: bool) -> Convert:
    """Return the function that converts a dict, or pairs of names and values, to or from a map.

    Args:
        kind: the type of the values.
    """
    convert = _converter(kind, field.message_type.fields_by_name["value"], encodes=encodes)
    return (
        dict if convert is None else lambda found: {name: convert(one) for name, one in dict(found).items()}
    )


class _Members(dict[Any, Any]):
    """The members of an enum, by number or name. For a value that does not exist, return UNKNOWN if the enum has it."""

    def __init__(self, enum: type[Enum], members: Mapping[Any, Enum]) -> None:
        super().__init__(members)
        self._enum = enum

    def __missing__(self, found: object) -> Enum:
        if "UNKNOWN" in self._enum.__members__:
            return self._enum["UNKNOWN"]
        raise UnknownFormat(f"this version does not know the {self._enum.__name__} {found!r}")


def _enum_converter(enum: type[Enum], field: Any, *, encodes: bool) -> Convert:
    if field.enum_type is None:
        if encodes:
            return lambda member: member.name.lower()
        return _Members(enum, {member.name.lower(): member for member in enum}).__getitem__
    # The values of a protobuf enum start with its name, such as TASK_STATE_PENDING.
    prefix = "".join(f"_{char}" if char.isupper() else char for char in field.enum_type.name)[1:].upper()
    numbers = {name: value.number for name, value in field.enum_type.values_by_name.items()}
    known = {
        numbers[f"{prefix}_{member.name}"]: member for member in enum if f"{prefix}_{member.name}" in numbers
    }
    unnamed = set(numbers.values()) - set(known) - {0}
    if unnamed:
        raise TypeError(f"{enum.__name__} lacks {sorted(unnamed)} of {field.enum_type.name}")
    return (
        {member: number for number, member in known.items()}.__getitem__
        if encodes
        else _Members(enum, known).__getitem__
    )


def _oneof_converter(parts: tuple[Any, ...], field: Any, *, encodes: bool) -> Convert:
    """Return the function that converts values of a union type to or from a message with a oneof of the same types."""
    message = _class_of(field)
    (oneof,) = message.DESCRIPTOR.oneofs
    ways: dict[type, tuple[str, Convert | None]] = {}
    back: dict[str, Convert | None] = {}
    for part in parts:
        path = next(one for one in oneof.fields if (one.message_type is not None) == issubclass(part, Struct))
        convert = _converter(part, path, encodes=encodes)
        ways[part] = path.name, convert
        back[path.name] = convert

    def to_message(value: Any) -> Message:
        name, encode = ways[type(value)]
        return message(**{name: value if encode is None else encode(value)})

    def from_message(found: Any) -> Any:
        name = found.WhichOneof(oneof.name)
        decode = back.get(name)
        return (
            None if name is None else getattr(found, name) if decode is None else decode(getattr(found, name))
        )

    return to_message if encodes else from_message


def parse_id(text: str, letter: str) -> int:
    """Return the number of an id such as t17 or j3. The number alone is accepted too.

    Raises:
        InvalidRequest: the text is not such an id.
    """
    digits = text.removeprefix(letter)
    if not digits.isdecimal() or len(digits) > 18:
        what = "task" if letter == "t" else "job"
        raise InvalidRequest(f"{text!r} is not a {what} id", try_=f"ids look like {letter}17")
    return int(digits)
