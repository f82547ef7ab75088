"""Finds an object's *home*: the variable of an imported module that holds it."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import lru_cache
from types import FunctionType, ModuleType
from typing import Any, TypeAlias

from raftd.calls import cloudpickle
from raftd.environment.user_modules import OF_PROJECT, own_modules, own_places

Home: TypeAlias = tuple[str, str]
"""The names of a module and of its variable."""

SCALAR_TYPES = frozenset((int, float, complex, bool, str, bytes, type(None)))

UNBOUND: Any = object()
"""Stands for the value of a variable that does not exist."""

_HOMELESS_TYPES = SCALAR_TYPES | {tuple, FunctionType, ModuleType, type}
_EXCLUDED_PACKAGES = (*OF_PROJECT, "builtins")  # which holds the REPL's ``_``

_library_homes: dict[int, Home] = {}  # by id. Each hit is verified, so a stale id is harmless
_indexed_specs: dict[str, object] = {}  # a reload replaces a module's spec


def namespace_of(module: object) -> dict[str, Any]:
    """Like ``vars``, which would load a lazy module. ``sys.modules`` can also hold other objects."""
    return object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}


def read_variable(home: tuple[Any, ...]) -> Any:
    """Return a module's variable, or `UNBOUND`. This imports nothing."""
    return namespace_of(sys.modules.get(home[0])).get(home[1], UNBOUND)


def find_in_libraries(value: object) -> Home | None:
    """Return an object's home among the installed modules."""
    _index_new_libraries(len(sys.modules))
    home = _library_homes.get(id(value))
    return home if home and read_variable(home) is value else None


@lru_cache(maxsize=1)
def _index_new_libraries(_module_count: int) -> None:
    for name, module in sys.modules.copy().items():
        spec = namespace_of(module).get("__spec__")
        if spec is _indexed_specs.get(name):
            continue
        if name.partition(".")[0] not in _EXCLUDED_PACKAGES and not own_places(module):
            for home, value in _iter_variables(name, module):
                known = _library_homes.setdefault(id(value), home)
                # Prefer a package to its submodules, which are often private and may differ in a node's version.
                if known[0].startswith(f"{name}.") or read_variable(known) is not value:
                    _library_homes[id(value)] = home
        _indexed_specs[name] = spec  # last, so that another thread does not skip an incomplete module


def iter_own_variables() -> Iterator[tuple[Home, Any]]:
    """Yield the objects in the user's modules. A module precedes those that import from it."""
    for name, module in _list_own_modules(len(sys.modules)).items():
        if not cloudpickle.is_registered_pickle_by_value(module):
            yield from _iter_variables(name, module)


def find_in_own_modules(value: object) -> Home | None:
    """Return an object's home among the user's modules."""
    return next((home for home, item in iter_own_variables() if item is value), None)


@lru_cache(maxsize=1)
def _list_own_modules(_module_count: int) -> dict[str, ModuleType]:
    return own_modules(sys.modules)


def _iter_variables(module_name: str, module: ModuleType) -> Iterator[tuple[Home, Any]]:
    for name, value in namespace_of(sys.modules.get(module_name, module)).copy().items():
        if type(value) not in _HOMELESS_TYPES and not str(name).startswith("__"):
            yield (module_name, name), value
