"""Identifies a call across processes and deployments, to compare requests that have the same id.

A pickle cannot do that: it depends on hash seeds, object identity, line numbers and cloudpickle's random class ids.
A false match would drop a job, so only known types are accepted, and not their subclasses, which may have more state.

The cluster compares fingerprints from different client versions, so an accepted value's encoding must never change.
"""

from __future__ import annotations

import dataclasses
import hashlib
import sys
from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime, time, timedelta, tzinfo
from decimal import Decimal
from enum import Enum, Flag
from fractions import Fraction
from functools import cached_property, partial
from pathlib import PosixPath, PurePosixPath
from types import MethodType, NoneType
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from raftd.environment.submitted_code import entered
from raftd.errors import InvalidArguments

_SCALARS: Mapping[type, Callable[[Any], str]] = {
    int: hex,  # `str` limits the number of digits
    **dict.fromkeys((NoneType, bool, float, complex, str, range, Decimal, Fraction, UUID), str),
    **dict.fromkeys((date, timedelta, PosixPath, PurePosixPath), str),
}
"""Converts each type's values to text without losing information."""


def fingerprint(fn: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
    """Return a digest of a function's qualified name and its arguments' values.

    Raises:
        InvalidArguments: the callable or an argument cannot be compared.
    """
    try:
        return _digest((fn, args, kwargs))
    except RecursionError:
        raise _incomparable_error("an argument that contains itself or is nested too deeply") from None


def _digest(value: Any) -> bytes:
    cls = type(value)
    parts: Iterable[bytes]
    if cls in _SCALARS:
        parts = [_SCALARS[cls](value).encode(errors="surrogatepass")]
    elif cls in (bytes, bytearray):
        parts = [value]
    elif cls in (list, tuple):
        parts = [_digest(item) for item in value]
    elif cls in (set, frozenset):
        parts = sorted([_digest(item) for item in value])
    elif cls is dict:
        parts = sorted([_digest(item) for item in value.items()])
    else:
        cls, parts = object, [_digest(_describe(value))]
    return hashlib.sha256(b"".join([cls.__name__.encode(), b":", *parts])).digest()


def _describe(value: Any) -> tuple[object, ...]:
    """Return a tag and the simpler values that identify an object."""
    cls: Any = type(value)
    if cls in (datetime, time):
        return "time", value.replace(tzinfo=None).isoformat(), value.fold, value.tzinfo
    if isinstance(value, tzinfo) and (offset := value.utcoffset(None)) is not None:
        return "fixed offset", offset
    if cls is ZoneInfo and value.key:
        return "zone", value.key
    if isinstance(value, Enum):
        return "enum", cls, value.value if isinstance(value, Flag) else value.name
    if cls is partial:
        return "partial", value.func, value.args, value.keywords
    if cls is MethodType and getattr(value.__self__, value.__name__, None) == value:
        return "method", value.__self__, value.__name__
    if isinstance(value, tuple) and "_fields" in vars(cls):
        return "namedtuple", cls, tuple(value)
    if "__dataclass_fields__" in vars(cls) and cls.__new__ is object.__new__:  # not derived from a list, say
        fields = {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
        return "dataclass", cls, fields | _attributes(value)
    if "__pydantic_core_schema__" in vars(cls) and hasattr(cls, "model_extra"):
        return "pydantic", cls, _attributes(value), value.model_extra, value.__pydantic_private__
    if callable(value) and hasattr(value, "__qualname__"):
        return "global", *_global_name(value)
    raise _incomparable_error(f"an object of type {cls.__module__}.{cls.__qualname__}")


def _attributes(value: object) -> dict[str, object]:
    return {
        name: item
        for name, item in getattr(value, "__dict__", {}).items()
        if not isinstance(getattr(type(value), name, None), cached_property)
    }


def _global_name(value: Any) -> tuple[str, str]:
    """Return a function's or class's module and qualified name, provided that they lead back to it."""
    module = getattr(getattr(value, "__objclass__", value), "__module__", None) or ""  # `str.upper` has none
    found: Any = sys.modules.get(module)
    for name in value.__qualname__.split("."):
        found = getattr(found, name, None)
    # A nested call gets copies of the main file's definitions, which ``__main__`` does not hold.
    is_copy = (
        module in ("__main__", "__mp_main__") and entered()[1] is not None and "<" not in value.__qualname__
    )
    if found is not value and not is_copy:
        raise _incomparable_error(
            f"the {type(value).__name__} {value.__qualname__}, which has no importable name"
        )
    # multiprocessing renames the main module in the processes that it spawns.
    return _main_name() if module in ("__main__", "__mp_main__") else module, value.__qualname__


def _main_name() -> str:
    """Return the name that would import the main module, so that two scripts' functions differ."""
    if (program := entered()[1]) is not None:  # inside a call
        return program.module or PurePosixPath(program.file).stem
    main = sys.modules["__main__"]
    return main.__spec__.name if main.__spec__ else PurePosixPath(getattr(main, "__file__", "")).stem


def _incomparable_error(subject: str) -> InvalidArguments:
    return InvalidArguments(
        f"with a request_id, enqueue cannot compare {subject}",
        "a module-level function with plain data, such as ids, strings, lists, dicts and dataclasses",
    )
