"""Reuses a map's unpickled function for its later items.

A function's pickle includes its globals, which `main_program` discards unless their stamps have changed. Loading it
again therefore has no effect while the function and everything that pickles install are as the last load left them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import _lru_cache_wrapper, partial
from pathlib import PosixPath
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from raftd.tasks.python.state import main_program
from raftd.tasks.python.state.object_state import SCALAR_TYPES, held_values

_MAX_CONTENTS = 100  # bounds the cost per item, and ends reference cycles
_IMMUTABLE_TYPES = SCALAR_TYPES | {PosixPath, range}


class _Snapshot(NamedTuple):
    """Compares equal for the same objects. The ids come first, so that user-defined ``__eq__`` never runs."""

    ids: list[int]
    objects: list[object]  # keeps the ids unique
    stamps: object


class _Cache:
    """Holds the most recent map's key and function, and the snapshot after loading it."""

    last: tuple[object, Any, _Snapshot] | None = None


def load_once(key: object, load: Callable[[], Any]) -> Any:
    """Return the function that `load` unpickles, or an equivalent earlier copy. `key` identifies the pickle."""
    if (last := _Cache.last) is not None:
        last_key, function, snapshot = last
        if key == last_key and _take_snapshot(function) == snapshot:
            return function
    function = load()
    loaded = _take_snapshot(function)
    _Cache.last = None if loaded is None else (key, function, loaded)
    return function


def _take_snapshot(function: object) -> _Snapshot | None:
    """Return what a load determines, or None if the callable may have state that a call can change unnoticed."""
    contents: list[Any] = [function]
    for value in contents:  # it grows
        if type(value) in _IMMUTABLE_TYPES or _is_persistent(value):
            continue
        if type(value) is tuple:
            contents += value
        elif type(value) is partial and not vars(value):
            contents += value.func, *value.args, *value.keywords.values()
        elif type(value) is FunctionType and value.__globals__ is vars(main_program.MAIN) and not vars(value):
            contents += held_values(value)
        else:
            return None
        if len(contents) > _MAX_CONTENTS:
            return None
    objects, stamps = main_program.installed_state()
    contents += objects
    return _Snapshot(list(map(id, contents)), contents, stamps)


def _is_persistent(value: Any) -> bool:
    """Return whether every load yields this same object, and leaves its state alone."""
    if type(value) is ModuleType:
        return sys.modules.get(value.__name__) is value
    if issubclass(type(value), (FunctionType, type)):
        return main_program.generation.shared.get(value.__name__) is value
    return type(value) is _lru_cache_wrapper
