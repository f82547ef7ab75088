"""Reuses a map's unpickled function for its later items, unless it has state, which each call must get anew."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from operator import is_
from pathlib import PosixPath
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

from raftd.calls import cloudpickle
from raftd.calls.pickling import pickles
from raftd.calls.pickling.module_index import SCALAR_TYPES
from raftd.calls.state.main_program import PROCESS

_MAX_CONTENTS = 100  # bounds the cost per item, and ends reference cycles
_IMMUTABLE_TYPES = SCALAR_TYPES | {PosixPath, range}


class _Cache:
    """Holds the most recent map's key, the version of the globals, and `_list_contents` of its function."""

    last: tuple[object, int, list[Any] | None] = None, 0, None


def load_once(key: object, load: Callable[[], Any]) -> Any:
    """Return the function that `load` unpickles, or an equivalent earlier copy. `key` identifies the pickle."""
    last_key, version, contents = _Cache.last
    if contents and key == last_key and version == PROCESS.version and _is_current(contents):
        return contents[0]
    function = load()
    _Cache.last = key, PROCESS.version, _list_contents(function)
    return function


def _is_current(contents: list[Any]) -> bool:
    """Return whether a result of `_list_contents` still holds."""
    if len(contents) == 1 and (type(contents[0]) is not FunctionType or not vars(contents[0])):
        return True
    current = _list_contents(contents[0])
    return current is not None and len(current) == len(contents) and all(map(is_, current, contents))


def _list_contents(function: object) -> list[Any] | None:
    """Return a callable and all that it holds, or None if it may have state that a call can change unnoticed."""
    contents: list[Any] = [function]
    for value in contents:  # it grows
        if type(value) in _IMMUTABLE_TYPES or _is_persistent(value):
            continue
        if type(value) is tuple:
            contents += value
        elif type(value) is partial and not vars(value):
            contents += value.func, *value.args, *value.keywords.values()
        elif pickles.is_main_function(value) and not vars(value):
            contents += *(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()
            contents += map(cloudpickle.get_cell_contents, value.__closure__ or ())
        else:
            return None
        if len(contents) > _MAX_CONTENTS:
            return None
    return contents


def _is_persistent(value: Any) -> bool:
    """Return whether every load yields this same object, and leaves its state alone."""
    if type(value) is ModuleType:
        return sys.modules.get(value.__name__) is value
    if pickles.is_resolvable(value):
        return True
    if type(value) in (FunctionType, BuiltinFunctionType, pickles.CACHED_FUNCTION_TYPE):
        module = sys.modules.get(value.__module__)  # another module's is pickled by reference
        return module is not None and vars(module).get(value.__qualname__) is value
    return False
