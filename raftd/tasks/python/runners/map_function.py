"""Reuses a map's unpickled function for its later items.

A function's pickle includes its globals, which `main_program` discards unless their stamps have changed. Loading it
again therefore has no effect while the function and everything that pickles install are as the last load left them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from operator import is_
from pathlib import PosixPath
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, NamedTuple

from raftd.tasks.python.state import main_program
from raftd.tasks.python.state.object_state import CACHED_FUNCTION_TYPE, SCALAR_TYPES, held_values

_MAX_CONTENTS = 100  # bounds the cost per item, and ends reference cycles
_IMMUTABLE_TYPES = SCALAR_TYPES | {PosixPath, range}
_INSTALLERS = b"raftd.tasks."  # a pickle can install globals only through a function in this package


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


class ChunkFunction:
    """Provides the function for each call of a chunk, and skips the checks of `load_once` that cannot fail.

    Within a task, what pickles install changes only if a call deletes a global, or its arguments bring their own. The
    function itself changes only through a value that it holds, such as a variable of its closure.

    Args:
        load: returns the result of `load_once`.
    """

    def __init__(self, load: Callable[[], Any]) -> None:
        self._load = load
        self._globals = vars(main_program.MAIN)
        self._names: list[str] = []  # those of the globals, after the last load
        self._contents: list[Any] | None = None  # likewise; None if the next call must load

    def get(self, arguments: bytes) -> Any:
        """Return the function for the call with these pickled arguments, which have yet to be loaded."""
        contents = self._contents
        if contents and self._names == list(self._globals) and (len(contents) == 1 or _is_current(contents)):
            function = contents[0]
        else:
            function, last = self._load(), _Cache.last
            self._names = list(self._globals)
            self._contents = _list_contents(function) if last and last[1] is function else None
        if _INSTALLERS in arguments:
            self._contents = None
        return function


def _is_current(contents: list[Any]) -> bool:
    """Return whether a result of `_list_contents` still holds."""
    current = _list_contents(contents[0])
    return current is not None and len(current) == len(contents) and all(map(is_, current, contents))


def _take_snapshot(function: object) -> _Snapshot | None:
    """Return what a load determines, or None like `_list_contents`."""
    if (contents := _list_contents(function)) is None:
        return None
    objects, stamps = main_program.installed_state()
    contents += objects
    return _Snapshot(list(map(id, contents)), contents, stamps)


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
        elif type(value) is FunctionType and value.__globals__ is vars(main_program.MAIN) and not vars(value):
            contents += held_values(value)
        else:
            return None
        if len(contents) > _MAX_CONTENTS:
            return None
    return contents


def _is_persistent(value: Any) -> bool:
    """Return whether every load yields this same object, and leaves its state alone."""
    if type(value) is ModuleType:
        return sys.modules.get(value.__name__) is value
    if (
        issubclass(type(value), (FunctionType, type))
        and main_program.generation.shared.get(value.__name__) is value
    ):
        return True
    if type(value) in (FunctionType, BuiltinFunctionType):  # another module's is pickled by reference
        module = sys.modules.get(value.__module__, main_program.MAIN)
        return module is not main_program.MAIN and vars(module).get(value.__qualname__) is value
    return type(value) is CACHED_FUNCTION_TYPE
