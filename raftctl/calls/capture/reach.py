"""Finds the variables in the user's modules that calls can reach by name.

Code reaches the globals that it reads. It may pass a module around, so any attribute name counts for every module that
it has reached. That errs on the side of including a variable.
"""

from __future__ import annotations

import gc
import sys
from collections import defaultdict, deque
from collections.abc import Collection, Iterator
from itertools import islice
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from raftctl.calls.serialization.probes import list_globals
from raftd.calls import cloudpickle
from raftd.calls.pickling.module_index import SCALAR_TYPES, Home, namespace_of, read_variable
from raftd.calls.pickling.pickles import DYNAMIC_LOOKUPS, MAIN_NAMES

_MAX_OBJECTS = 1000  # per variable
_MAX_ROOTS = 1000
_REFLECTION = frozenset(("getattr", "hasattr", "attrgetter", "vars", "__dict__"))
_MODULE_LOOKUPS = frozenset(("import_module", "__import__", "modules"))


class Reach:
    """What the calls for one set of interpreters have been able to reach so far.

    Attributes:
        places: the variables that they may read.
        names: those variables' names, and every identifier in the calls' code.
    """

    def __init__(self) -> None:
        self.places: set[Home] = set()
        self.names: set[str] = set()
        self._attributes = {"__getattr__"}  # the names in that code, without its strings
        self._modules: set[str] = set()  # those whose attributes calls may read
        self._roots: dict[int, object] = {}  # by id
        self._expanded: set[Home] = set()  # the variables whose values have been searched

    def invalidate(self) -> None:
        """Search again for the next call, because the program may have new definitions."""
        self._roots.clear()
        self._expanded.clear()

    def add(self, references: dict[int, Any], modules: Collection[str]) -> bool:
        """Add what a call's functions and classes reach, in these modules. Return whether any of it is new."""
        if not modules or references.keys() <= self._roots.keys():
            return False
        if len(self._roots) > _MAX_ROOTS:
            self._roots.clear()
        search, count = _Search(modules), len(self.names) + len(self.places)
        values = [references[key] for key in references.keys() - self._roots.keys()]
        while values:
            for value in values:
                search.visit(value)
            self._merge(search)
            values = [read_variable(place) for place in self.places - self._expanded]
            self._expanded |= self.places
        self._roots |= references
        return len(self.names) + len(self.places) != count

    def _merge(self, search: _Search) -> None:
        self._attributes |= search.attributes
        self.names |= search.attributes | search.strings
        attributes = self._attributes if _REFLECTION.isdisjoint(self._attributes) else self.names
        reaches_any = not _MODULE_LOOKUPS.isdisjoint(attributes)
        self._modules |= search.reached_modules
        self._modules.update(
            module for module in search.modules if reaches_any or module.rpartition(".")[2] in attributes
        )
        self.places |= search.places
        for module in self._modules:
            self.places.update((module, name) for name in _read_namespace(module).keys() & attributes)
        self.names.update(name for _, name in self.places)


class _Search:
    """Collects the names in the user's code, and the variables and modules whose objects it comes across."""

    def __init__(self, modules: Collection[str]) -> None:
        self.modules = {*modules, *MAIN_NAMES}
        self.places: set[Home] = set()
        self.reached_modules: set[str] = set()
        self.attributes: set[str] = set()
        self.strings: set[str] = set()
        self._places_by_id: dict[int, list[Home]] = defaultdict(list)
        self._seen: dict[int, object] = {}
        for module in ("__main__", *modules):
            for name, value in _read_namespace(module).items():
                if type(value) not in SCALAR_TYPES and not str(name).startswith("__"):
                    self._places_by_id[id(value)].append((module, name))

    def visit(self, root: object) -> None:
        pending, budget = deque([root]), _MAX_OBJECTS
        while pending:
            value = pending.popleft()
            if type(value) not in SCALAR_TYPES and id(value) not in self._seen:
                self._seen[id(value)] = value
                self.places.update(self._places_by_id.get(id(value), ()))
                parts = list(islice(self._iter_parts(value), budget))
                budget -= len(parts)
                pending += parts

    def _iter_parts(self, value: Any) -> Iterator[object]:
        cls = type(value)
        if cls is CodeType:  # the main file's
            self._add_code(value, vars(sys.modules["__main__"]))
        elif cls is FunctionType:
            if value.__globals__.get("__name__") in self.modules:
                self._add_code(value.__code__, value.__globals__)
            yield from map(cloudpickle.get_cell_contents, value.__closure__ or ())
            yield from (value.__defaults__, value.__kwdefaults__, vars(value))
        elif issubclass(cls, type):
            for base in type.mro(value) if cls is type else value.__mro__:
                if base.__module__ in self.modules:
                    yield from (base, *vars(base).values())
        elif cls in (dict, list, tuple):  # `get_referents` would copy all items
            yield from list(islice(value.values() if cls is dict else value, _MAX_OBJECTS))
        elif issubclass(cls, ModuleType):
            self.reached_modules |= {namespace_of(value).get("__name__", "")} & self.modules
        elif cls is not FrameType:
            yield from gc.get_referents(value)

    def _add_code(self, code: CodeType, variables: dict[str, Any]) -> None:
        reads = {name for (_, name), is_read in list_globals(code).items() if is_read}
        self.places.update((variables["__name__"], name) for name in reads & variables.keys())
        names: set[str] = set()
        for inner in _iter_code(code):
            names.update(part for name in inner.co_names for part in name.split("."))  # as in an import
            self.strings.update(item for item in inner.co_consts if type(item) is str and item.isidentifier())
        self.attributes |= names
        is_dynamic = not DYNAMIC_LOOKUPS.isdisjoint(reads)
        if is_dynamic or not _REFLECTION.isdisjoint(
            names
        ):  # it may look up any variable of the modules at hand
            modules = [namespace_of(variables.get(name)) for name in reads]
            for namespace in [*modules, variables] if is_dynamic else modules:
                if (module := namespace.get("__name__")) in self.modules:
                    self.places.update((module, name) for name in namespace.copy() if str(name)[:2] != "__")


def _read_namespace(module: str) -> dict[str, Any]:
    return namespace_of(sys.modules.get(module)).copy()


def _iter_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _iter_code(constant)
