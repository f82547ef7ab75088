"""Runtime validation and coercion of SDK arguments, driven by their type annotations.

Only unambiguous values are coerced: a scalar or any iterable to a tuple, a path to a string, and a string to an enum
member. Anything else raises a TypeError that names the argument but omits its value, which may be a secret.
"""

import functools
import inspect
import math
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from enum import StrEnum
from numbers import Integral, Real
from types import NoneType, UnionType
from typing import (
    TYPE_CHECKING,
    Any,
    Generic,
    TypeAlias,
    TypeVar,
    Union,
    cast,
    get_args,
    get_origin,
    get_type_hints,
    overload,
)

from msgspec.structs import force_setattr

from raftctl.base.record import Record

T = TypeVar("T")
Input = TypeVar("Input")
Method = TypeVar("Method", bound=Callable[..., Any])

Duration: TypeAlias = float | timedelta
"""A number of seconds, or a ``timedelta``."""

_SEQUENCES = (tuple, Iterable, Sequence, Collection)
_UNIONS = (UnionType, Union)
_COERCIONS: dict[type, tuple[Any, Callable[[Any], object]]] = {
    bool: (Integral, bool),
    int: (Integral, int),
    float: (Real, float),
    str: (os.PathLike, os.fsdecode),
    bytes: (bytearray | memoryview, bytes),
}
_DURATION_HINT = "seconds, such as 300, or timedelta(minutes=5)"
_EXAMPLES = {"mem": "'8G'"}

_get_type_hints = functools.cache(get_type_hints)


@overload
def to_s(duration: Duration) -> float: ...
@overload
def to_s(duration: None) -> None: ...
def to_s(duration: Duration | str | None) -> float | None:
    """Convert a duration to seconds."""
    if duration is None:
        return None
    if isinstance(duration, str):
        raise TypeError(f"a duration must be float or timedelta, not str; try: {_DURATION_HINT}")
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


@overload
def to_ms(duration: Duration) -> int: ...
@overload
def to_ms(duration: None) -> None: ...
def to_ms(duration: Duration | None) -> int | None:
    """Convert a duration to milliseconds. Only zero yields 0, which often means "unlimited"."""
    if duration is None:
        return None
    seconds = to_s(duration)
    if not 0 <= seconds < math.inf:
        raise ValueError(f"invalid duration {seconds:g} s: expected a finite, non-negative value")
    return max(1, round(seconds * 1000)) if seconds else 0


def attribute_error(owner: object, name: str, default_hint: str) -> AttributeError:
    """Return the error for an unknown attribute, suggesting similar and related ones: ``jobs`` for ``list_jobs``."""
    from difflib import get_close_matches

    names = [other for other in dir(owner) if not other.startswith("_")]
    related = [other for other in names if other in name.split("_") or other.endswith(f"_{name}")]
    closest = get_close_matches(name, names, n=1, cutoff=0.8)
    hint = ", or ".join(dict.fromkeys(closest + related)) or default_hint
    return AttributeError(f"{type(owner).__name__!r} object has no attribute {name!r}; try: {hint}")


class Coerced(Generic[T, Input]):
    """Annotates a record field that has type `T` but also accepts `Input` in the constructor."""

    if TYPE_CHECKING:

        def __get__(self, record: object, owner: type | None = None) -> T: ...
        def __set__(self, record: object, value: T | Input) -> None: ...

    else:

        def __class_getitem__(cls, types: tuple[type, type]) -> type:
            return types[0]


class _TypeMismatch(Exception):
    """Coercion failed. ``args[0]`` is the offending value, which may be nested in the argument."""


def _coerce(value: Any, expected: Any) -> Any:
    if type(value) is expected or expected is Any:
        return value
    origin, args = get_origin(expected) or expected, get_args(expected)
    if origin in _UNIONS:
        if type(value) in args or (type(value) is int and float in args):
            return value
        for member in args[1:]:
            with suppress(_TypeMismatch):
                return _coerce(value, member)
        return _coerce(value, args[0])
    if origin in _SEQUENCES and args[0] is not Any:
        is_scalar = isinstance(value, str | bytes) or not isinstance(value, Iterable)
        return tuple([_coerce(item, args[0]) for item in ((value,) if is_scalar else value)])
    if origin is Mapping and isinstance(value, Mapping):
        return {_coerce(key, args[0]): _coerce(item, args[1]) for key, item in value.items()}
    # `Callable[..., T]` is a function for the cluster, which does await it.
    if origin is Callable and ... not in args and inspect.iscoroutinefunction(value):
        raise TypeError("an async callback would never be awaited; try: a function that creates a task")
    if isinstance(value, origin):
        return value
    if origin in _COERCIONS and isinstance(value, _COERCIONS[origin][0]):
        return _COERCIONS[origin][1](value)
    if issubclass(origin, StrEnum) and isinstance(value, str):
        if value not in list(origin):
            raise ValueError(f"{value!r} is not a {origin.__name__}; try: one of {', '.join(origin)}")
        return origin(value)
    raise _TypeMismatch(value)


def _format_type(expected: Any) -> str:
    origin, args = get_origin(expected) or expected, get_args(expected)
    if origin in _UNIONS:
        return " or ".join(map(_format_type, args))
    if origin in _SEQUENCES and args:
        return f"a list of {_format_type(args[0])}"
    if origin is Mapping:
        return f"a dict from {_format_type(args[0])} to {_format_type(args[1])}"
    return "None" if origin is NoneType else str(origin.__name__)


def coerce_argument(function: str, name: str, value: object, expected: Any) -> Any:
    """Coerce the argument `name` of `function` to the `expected` type.

    Raises:
        TypeError: the value cannot be coerced.
        ValueError: a string is not a member of the expected enum.
    """
    try:
        return _coerce(value, expected)
    except _TypeMismatch as mismatch:
        [actual] = mismatch.args
    hint = _DURATION_HINT if timedelta in get_args(expected) else _EXAMPLES.get(name)
    raise TypeError(
        f"{function}: {name} must be {_format_type(expected)}, {'not' if actual is value else 'but it contains'} "
        f"{_format_type(type(actual))}{f'; try: {hint}' if hint else ''}"
    )


def coerce_fields(record: Record) -> None:
    """Coerce a record's fields in place, from its ``__post_init__``. Raises like `coerce_argument`."""
    cls: type = type(record)
    for name, expected in _get_type_hints(cls).items():
        if type(value := getattr(record, name)) is not expected:
            force_setattr(record, name, coerce_argument(cls.__name__, name, value, expected))


def on_empty_list(make_result: Callable[[], object]) -> Callable[[Method], Method]:
    """Mark a coroutine method that selects everything if its ``*args`` are omitted.

    An empty list must select nothing, but looks the same once unpacked. `validate_call` therefore returns
    ``make_result()`` instead of calling the method.
    """

    async def skip() -> object:
        return make_result()

    def decorate(method: Method) -> Method:
        vars(method)["on_empty_list"] = skip
        return method

    return decorate


def validate_call(method: Method) -> Method:
    """Decorate a method to coerce its arguments. Annotations are evaluated lazily, on the first call."""
    code = method.__code__
    label = method.__qualname__.removesuffix(".__init__").rpartition(".")[2]
    names = code.co_varnames[1 : code.co_argcount]
    has_varargs = code.co_flags & inspect.CO_VARARGS
    varargs = code.co_varnames[code.co_argcount + code.co_kwonlyargcount] if has_varargs else ""
    skip = vars(method).get("on_empty_list")

    def wrapper(self: object, /, *args: Any, **kwargs: Any) -> Any:
        types = _get_type_hints(method)
        positional = [
            coerce_argument(label, name, value, types[name]) for name, value in zip(names, args, strict=False)
        ]
        extra = args[len(names) :]
        if varargs:  # treat cancel(ids) as cancel(*ids)
            expected = cast(Any, Iterable)[types[varargs]]
            extra = coerce_argument(label, varargs, extra[0] if len(extra) == 1 else extra, expected)
        keywords = {
            name: coerce_argument(label, name, value, types.get(name, Any)) for name, value in kwargs.items()
        }
        if skip is not None and len(args) > len(names) and not extra:
            return skip()
        return method(self, *positional, *extra, **keywords)

    async def async_wrapper(self: object, /, *args: Any, **kwargs: Any) -> Any:
        return await wrapper(self, *args, **kwargs)

    vars(async_wrapper)["eager"] = wrapper  # coerces when called, not when awaited
    return cast(
        Method, functools.wraps(method)(async_wrapper if inspect.iscoroutinefunction(method) else wrapper)
    )


def validate_methods(*, exclude: str = "") -> Callable[[type[T]], type[T]]:
    """Return a class decorator that applies `validate_call` to every public method except `exclude`."""

    def decorate(cls: type[T]) -> type[T]:
        for name, member in list(vars(cls).items()):
            if inspect.isfunction(member) and not name.startswith("_") and name != exclude:
                setattr(cls, name, validate_call(member))
        return cls

    return decorate
