"""Checks the arguments of the SDK against their annotations, and converts those whose meaning is clear.

One item stands for a list, any iterable for a tuple, a path for its text, and a word for a member of an enum. Anything
else raises a TypeError that names the argument. It does not show the value, which may be a secret.
"""

import functools
import inspect
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from numbers import Integral, Real
from types import NoneType, UnionType
from typing import TYPE_CHECKING, Any, Generic, TypeVar, Union, cast, get_args, get_origin, get_type_hints

from msgspec.structs import force_setattr

from raftctl.base.record import Record

T = TypeVar("T")
Given = TypeVar("Given")
Method = TypeVar("Method", bound=Callable[..., Any])

_LISTS = (tuple, Iterable, Sequence, Collection)
_UNIONS = (UnionType, Union)
_SIMILAR: dict[type, tuple[Any, Callable[[Any], object]]] = {
    bool: (Integral, bool),
    int: (Integral, int),
    float: (Real, float),
    str: (os.PathLike, os.fsdecode),
    bytes: (bytearray | memoryview, bytes),
}
_EXAMPLES = {"mem": "'8G'", "array": "range(3), or ArrayRange.each(values)"}

_annotations = functools.cache(get_type_hints)


class Coerced(Generic[T, Given]):
    """Tells type checkers that a field of a record has the type `T`, and that its constructor also takes `Given`."""

    if TYPE_CHECKING:

        def __get__(self, record: object, owner: type | None = None) -> T: ...
        def __set__(self, record: object, value: T | Given) -> None: ...

    else:

        def __class_getitem__(cls, types: tuple[type, type]) -> type:
            return types[0]


class _Wrong(Exception):
    """A value, or an item of it, has a wrong type. The argument is this value or item."""


def _convert(value: Any, wanted: Any) -> Any:
    if type(value) is wanted or wanted is Any:
        return value
    kind, parts = get_origin(wanted) or wanted, get_args(wanted)
    if kind in _UNIONS:
        if type(value) in parts:
            return value
        for part in parts[1:]:
            with suppress(_Wrong):
                return _convert(value, part)
        return _convert(value, parts[0])
    if kind in _LISTS and parts[0] is not Any:
        is_one = isinstance(value, str | bytes) or not isinstance(value, Iterable)
        return tuple([_convert(item, parts[0]) for item in ((value,) if is_one else value)])
    if kind is Mapping and isinstance(value, Mapping):
        return {_convert(key, parts[0]): _convert(item, parts[1]) for key, item in value.items()}
    if isinstance(value, kind):
        return value
    if kind in _SIMILAR and isinstance(value, _SIMILAR[kind][0]):
        return _SIMILAR[kind][1](value)
    if issubclass(kind, StrEnum) and isinstance(value, str):
        if value not in list(kind):
            raise ValueError(f"{value!r} is not a {kind.__name__}; try: one of {', '.join(kind)}")
        return kind(value)
    raise _Wrong(value)


def _words(wanted: Any) -> str:
    kind, parts = get_origin(wanted) or wanted, get_args(wanted)
    if kind in _UNIONS:
        return " or ".join(map(_words, parts))
    if kind in _LISTS and parts:
        return f"a list of {_words(parts[0])}"
    if kind is Mapping:
        return f"a dict from {_words(parts[0])} to {_words(parts[1])}"
    return "None" if kind is NoneType else str(kind.__name__).replace("ArraySpec", "ArrayRange")


def coerce_argument(function: str, name: str, value: object, wanted: Any) -> Any:
    """Return the argument `name` of a function with the type `wanted`.

    Raises:
        TypeError: it cannot be converted.
        ValueError: it is a word that the enum does not have.
    """
    try:
        return _convert(value, wanted)
    except _Wrong as wrong:
        [found] = wrong.args
    ids = (
        [one for one in ("task_id", "job_id") if getattr(found, one, None)] if "str" in _words(wanted) else []
    )
    advice = f"its {' or '.join(ids)}" if ids else _EXAMPLES.get(name)
    raise TypeError(
        f"{function}: {name} must be {_words(wanted)}, {'not' if found is value else 'but it contains'} "
        f"{_words(type(found))}{f'; try: {advice}' if advice else ''}"
    )


def coerce_fields(record: Record) -> None:
    """Convert all fields of a new record, in its ``__post_init__``. Raises like `coerce_argument`."""
    kind: type = type(record)
    for name, wanted in _annotations(kind).items():
        if type(value := getattr(record, name)) is not wanted:
            force_setattr(record, name, coerce_argument(kind.__name__, name, value, wanted))


def validate_call(method: Method) -> Method:
    """Return a method that converts its arguments first. It reads the annotations only when it is called."""
    code = method.__code__
    title = method.__qualname__.removesuffix(".__init__").rpartition(".")[2]
    names = code.co_varnames[1 : code.co_argcount]
    has_rest = code.co_flags & inspect.CO_VARARGS
    rest = code.co_varnames[code.co_argcount + code.co_kwonlyargcount] if has_rest else ""

    def call(self: object, /, *args: Any, **kwargs: Any) -> Any:
        types = _annotations(method)
        first = [
            coerce_argument(title, name, value, types[name]) for name, value in zip(names, args, strict=False)
        ]
        further = args[len(names) :]
        if rest:  # cancel(ids) means cancel(*ids)
            wanted = cast(Any, Iterable)[types[rest]]
            further = coerce_argument(title, rest, further[0] if len(further) == 1 else further, wanted)
        named = {
            name: coerce_argument(title, name, value, types.get(name, Any)) for name, value in kwargs.items()
        }
        return method(self, *first, *further, **named)

    async def wait(self: object, /, *args: Any, **kwargs: Any) -> Any:
        return await call(self, *args, **kwargs)

    return cast(Method, functools.wraps(method)(wait if inspect.iscoroutinefunction(method) else call))


def validate_methods(*, exclude: str = "") -> Callable[[type[T]], type[T]]:
    """Return a decorator that applies `validate_call` to the public methods of a class, except the one with this name."""

    def decorate(cls: type[T]) -> type[T]:
        for name, member in list(vars(cls).items()):
            if inspect.isfunction(member) and not name.startswith("_") and name != exclude:
                setattr(cls, name, validate_call(member))
        return cls

    return decorate
