"""Finds the variables in the user's modules that calls can reach by name.

It matches bare names and ignores scopes, so it errs on the side of including a variable.
"""

from __future__ import annotations

import gc
import sys
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from raftd.calls import cloudpickle
from raftd.calls.pickling.module_index import SCALAR_TYPES, namespace_of
from raftd.calls.pickling.pickles import DYNAMIC_LOOKUPS, MAIN_NAMES

_MAX_OBJECTS = 1000  # per variable
_MAX_ROOTS = 1000
_REFLECTION = DYNAMIC_LOOKUPS | {"getattr", "vars", "__dict__"}


class Reach:
    """The names that the calls for one set of interpreters have been able to reach so far."""

    def __init__(self) -> None:
        self.names: set[str] = set()
        self._roots: dict[int, object] = {}  # by id
        self._expanded: set[str] = set()  # the names whose values have been searched

    def invalidate(self) -> None:
        """Search again for the next call, because the program may have new definitions."""
        self._roots.clear()
        self._expanded.clear()

    def add(self, references: dict[int, Any], modules: Collection[str]) -> bool:
        """Add what a call's functions and classes reach, in these modules. Return whether there are new names."""
        if not modules or references.keys() <= self._roots.keys():
            return False
        if len(self._roots) > _MAX_ROOTS:
            self._roots.clear()
        search = _Search(modules)
        for key in references.keys() - self._roots.keys():
            search.visit(references[key])
        while names := search.names - self._expanded:
            self._expanded |= names
            for value in (value for name in names for value in search.values.get(name, ())):
                search.visit(value)
        self._roots |= references
        count = len(self.names)
        self.names |= search.names
        return len(self.names) != count


class _Search:
    """Collects the names in the user's code, and those of the variables whose objects it comes across."""

    def __init__(self, modules: Collection[str]) -> None:
        self.names: set[str] = set()
        self.values: dict[str, list[object]] = defaultdict(list)
        self._modules = {*modules, *MAIN_NAMES}
        self._names_by_id: dict[int, list[str]] = defaultdict(list)
        self._seen: dict[int, object] = {}
        for module in ("__main__", *modules):
            for name, value in namespace_of(sys.modules.get(module)).copy().items():
                if type(value) not in SCALAR_TYPES and not str(name).startswith("__"):
                    self.values[name].append(value)
                    self._names_by_id[id(value)].append(name)

    def visit(self, root: object) -> None:
        pending, budget = deque([root]), _MAX_OBJECTS
        while pending:
            value = pending.popleft()
            if type(value) not in SCALAR_TYPES and id(value) not in self._seen:
                self._seen[id(value)] = value
                self.names.update(self._names_by_id.get(id(value), ()))
                parts = list(islice(self._iter_parts(value), budget))
                budget -= len(parts)
                pending += parts

    def _iter_parts(self, value: Any) -> Iterator[object]:
        cls = type(value)
        if cls is CodeType:  # the main file's
            self._add_code(value, vars(sys.modules["__main__"]))
        elif cls is FunctionType:
            if value.__globals__.get("__name__") in self._modules:
                self._add_code(value.__code__, value.__globals__)
            yield from map(cloudpickle.get_cell_contents, value.__closure__ or ())
            yield from (value.__defaults__, value.__kwdefaults__, vars(value))
        elif issubclass(cls, type):
            for base in type.mro(value) if cls is type else value.__mro__:
                if base.__module__ in self._modules:
                    yield from (base, *vars(base).values())
        elif cls in (dict, list, tuple):  # `get_referents` would copy all items
            yield from list(islice(value.values() if cls is dict else value, _MAX_OBJECTS))
        elif not issubclass(cls, ModuleType | FrameType):
            yield from gc.get_referents(value)

    def _add_code(self, code: CodeType, variables: dict[str, Any]) -> None:
        names = set(_iter_names(code))
        self.names |= names
        if not _REFLECTION.isdisjoint(names):  # it may look up any variable of the modules at hand
            modules = [namespace_of(variables.get(name)) for name in names]
            for namespace in modules if DYNAMIC_LOOKUPS.isdisjoint(names) else [*modules, variables]:
                if namespace.get("__name__") in self._modules:
                    self.names.update(namespace.copy())


def _iter_names(code: CodeType) -> Iterable[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _iter_names(constant)
        elif type(constant) is str and constant.isidentifier():
            yield constant
