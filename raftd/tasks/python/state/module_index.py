"""Finds an object's *home*: the attribute of an importable module that holds it.

Searching all modules takes milliseconds, so a set of their attributes' ids, built on first use, first rules out most
objects. Every hit is verified, so a stale id is harmless. To keep up with new objects, the index reads:

- new and reloaded modules whenever ``sys.modules`` changes in size.
- the *watched* modules whenever a variable has a new value. These are the user's own modules and earlier homes.
- the modules that ``__main__`` has imported whenever the client takes a snapshot of it.
"""

from __future__ import annotations

import os
import sys
from _thread import RLock
from collections.abc import Callable, Collection, Iterable, Iterator
from types import BuiltinMethodType, CellType, FunctionType, MethodType, ModuleType
from typing import Any

from raftd.tasks import cloudpickle
from raftd.tasks.environment.runtime_env import OF_PROJECT, own_places
from raftd.tasks.python.state.random_generators import is_generator
from raftd.tasks.python.state.stamps import Home

METHOD_TYPES = MethodType, BuiltinMethodType

_CODE_TYPES = FunctionType, type, ModuleType, CellType, type(None)

_EXCLUDED_PACKAGES = (*OF_PROJECT, "builtins")  # which holds the REPL's ``_``

_PROCESS_MODULES = ("sys", "os", "posix")
"""Their attributes, such as ``sys.path``, describe a process."""

_MAX_CACHED_VALUES = 4096


def owner_of(value: Any) -> Any:
    """Return the instance that holds a bound method's state, or else `value` itself."""
    return value.__self__ if type(value) in METHOD_TYPES else value


def has_identity(value: Any) -> bool:
    """Exclude code, which is pickled by name, and immutable values, which hash by content."""
    cls: Any = type(owner_of(value))
    return cls.__hash__ in (None, object.__hash__) and not issubclass(cls, _CODE_TYPES)


def is_per_process(home: Home, value: Any) -> bool:
    """Return whether each process keeps its own state. A library's random generator must differ between processes."""
    return home[0] in _PROCESS_MODULES or (
        is_generator(owner_of(value)) and not own_places(sys.modules[home[0]])
    )


def _namespace(module: object) -> dict[str, Any]:
    """Like ``vars``, which would load a lazy module. ``sys.modules`` can also hold other objects."""
    return object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}


def _iter_modules() -> Iterator[tuple[str, ModuleType, dict[str, Any]]]:
    """Yield each importable module with its name and namespace, in the order in which their imports finished."""
    for name, module in sys.modules.copy().items():
        namespace = _namespace(module)
        if namespace.get("__spec__") is not None and name.partition(".")[0] not in _EXCLUDED_PACKAGES:
            yield name, module, namespace


def object_at(home: Home) -> Any:
    """Return the attribute's current value, or None if it no longer exists."""
    return _namespace(sys.modules.get(home[0])).get(home[1])


def iter_attributes(ids: set[int]) -> Iterator[tuple[Home, Any]]:
    """Yield every module attribute that holds one of these objects. A module precedes those that import from it."""
    for module, _, namespace in _iter_modules():
        if not ids.isdisjoint(map(id, list(namespace.values()))):
            for name, value in namespace.copy().items():
                if id(value) in ids and not name.startswith("__"):
                    yield (module, name), value


def _is_function(value: Any) -> bool:
    """Return whether an object stands for a function, like a NumPy ufunc or the result of a decorator."""
    try:
        object.__getattribute__(value, "__name__")  # a proxy's ``__getattr__`` can raise anything
    except AttributeError:
        return False
    return callable(value) and owner_of(value) is value


def _search(ids: set[int]) -> dict[int, Home]:
    """Return the homes of these objects by id."""
    homes: dict[int, Home] = {}
    for home, value in iter_attributes(ids):
        # Prefer a package to its submodules, which are often private and may differ in a node's version.
        is_better = id(value) not in homes or homes[id(value)][0].startswith(f"{home[0]}.")
        if is_better and not cloudpickle.is_registered_pickle_by_value(sys.modules[home[0]]):
            homes[id(value)] = home
    return homes


class _Index:
    """The index, which all threads share. It keeps no object alive."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Start over. A forked child must, because another thread may have been updating the index."""
        self._lock = RLock()  # reentrant, because a finalizer can submit a call
        self._ids: set[int] = set()
        self._homes: dict[int, Home] = {}
        self._module_count = 0
        self._specs: dict[str, object] = {}  # of the modules that have been read
        self._watched: set[str] = set()
        self._contents: dict[tuple[int, str], tuple[int, ...]] = {}  # the results of `find_within`

    def find(self, objects: Iterable[Any], reread: Iterable[ModuleType] | None = None) -> dict[Home, Any]:
        """Return those objects that have a home, including the instances of bound methods.

        Args:
            reread: unless None, first look for rebound attributes in these modules and the watched ones.
        """
        items = {
            id(item): item for value in objects if has_identity(value) for item in (value, owner_of(value))
        }
        if not items:
            return {}
        with self._lock:
            if len(sys.modules) != self._module_count:
                self._read_new_modules()
            if reread is not None:
                for module in (*reread, *map(sys.modules.get, self._watched)):
                    self._ids.update(map(id, list(_namespace(module).values())))
            ids = {key for key in items if key in self._ids and not _is_function(items[key])}
            if unknown := {key for key in ids if not self._is_current(key)}:
                self._add_homes(unknown)
            return self._resolve(ids & self._ids)

    def find_within(self, value: Any, digest: str, list_contents: Callable[[], list[Any]]) -> dict[Home, Any]:
        """Like `find` for the objects within `value`. The result is cached until its digest changes."""
        with self._lock:
            ids = self._contents.get((id(value), digest))
            if ids == ():
                return {}
            if ids and all(map(self._is_current, ids)):
                return self._resolve(ids)
            found = self.find(list_contents(), reread=())
            if len(self._contents) >= _MAX_CACHED_VALUES:
                self._contents.clear()
            self._contents[id(value), digest] = tuple(map(id, found.values()))
            return found

    def list_watched(self) -> list[str]:
        """Return the names of the user's own modules, and of those that have been a home."""
        with self._lock:
            return sorted(self._watched)

    def _read_new_modules(self) -> None:
        self._module_count = len(sys.modules)
        for name, module, namespace in _iter_modules():
            if self._specs.get(name) is not namespace["__spec__"]:
                self._ids.update(map(id, list(namespace.values())))
                self._specs[name] = namespace["__spec__"]
                if type(module) is ModuleType and own_places(module):
                    self._watched.add(name)

    def _add_homes(self, ids: set[int]) -> None:
        homes = _search(ids)
        self._ids -= ids - homes.keys()
        if homes:
            self._homes.update(homes)
            self._watched.update(module for module, _ in homes.values())
            self._contents.clear()  # a module may have been given an object that was already in use

    def _is_current(self, key: int) -> bool:
        return key in self._homes and id(object_at(self._homes[key])) == key

    def _resolve(self, ids: Collection[int]) -> dict[Home, Any]:
        return {home: object_at(home) for home in sorted(map(self._homes.__getitem__, ids))} if ids else {}


INDEX = _Index()
os.register_at_fork(after_in_child=INDEX.reset)
