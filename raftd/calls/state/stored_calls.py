"""Loads the calls of 1.x clients, such as queued jobs and schedules. Nothing writes this format.

Such a call carries its functions with the globals that they use, and installs them in ``__main__``. Each value has a
*stamp*, and is assigned only if that has changed, so that a call's changes persist. A *table* lists the copies of
modules' objects, each with its home and stamp. The main file's other small values are in ``MainProgram.definitions``.

The pickles call the public methods of `StoredCalls` by name (``raftd.tasks.pickled_names``).
"""

from __future__ import annotations

import io
import pickle
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from operator import is_not
from types import BuiltinMethodType, FunctionType, MethodType, ModuleType
from typing import Any, BinaryIO, TypeAlias

from raftd.calls import cloudpickle, type_hints
from raftd.calls.pickling import pickles
from raftd.calls.pickling.module_index import Home, read_variable
from raftd.calls.pickling.reconstructors import set_attributes
from raftd.calls.pickling.variable_pickles import has_identity, is_special
from raftd.calls.state.imported_objects import ImportedObjects, is_mismatched
from raftd.calls.state.pending_updates import PendingUpdates
from raftd.calls.state.restorer import forget_received_classes
from raftd.environment.runtime_env import MainProgram
from raftd.environment.setup_status import SETUP

_Table: TypeAlias = Sequence[tuple[Home, Any, str | None]]
"""The home, copy and stamp of each object. The stamp is None if each process keeps its own state."""

TABLE = ""  # the table's key among the stamps
STAMP_PREFIX = "generator:"  # starts the stamp of a random generator
NESTED = "@"  # in the stamp of a value that holds a module's object
STATELESS = "stateless"  # the stamp of an instance without attributes, which is pickled by reference
SENT_ON_USE = b""  # replaces the table of an object that travels only with the calls that refer to it


class StoredCalls:
    """What one interpreter has received from a 1.x client.

    Args:
        load: unpickles with the interpreter's error handling, and then calls `finish_load`.

    Attributes:
        version: changes whenever a global is assigned or discarded.
        received: the stamp of each module's object that has been given the client's state.
        unlinked: the tables of the pickle that is being loaded, each with the function that replaces its copies.
    """

    def __init__(
        self, main: ModuleType, objects: ImportedObjects, pending: PendingUpdates, load: Callable[..., Any]
    ) -> None:
        self.version = 0
        self.received: dict[Home, str] = {}
        self.unlinked: list[tuple[_Table, Callable[[dict[int, Any]], object]]] = []
        self._main, self._globals = main, vars(main)
        self._objects, self._pending, self._load = objects, pending, load
        self._program, self._generation = MainProgram(), ""
        self._stamps: dict[
            object, str | None
        ] = {}  # by a global's name, or by a class and its attribute's name
        self._unnamed: dict[object, Any] = {}
        self._from_definitions: set[str] = set()
        self._loading: set[str] = set()

    def enter(self, program: MainProgram, generation: str) -> None:
        """Discard what has changed, and queue the state of imported objects. A new generation starts over."""
        previous, self._program = self._program, program
        if program is not previous:
            self.version += 1
            for name, data in previous.definitions.items() ^ program.definitions.items():
                if name in self._stamps and self._stamps[name] != program.stamps.get(name, data):
                    self._globals.pop(name, None)
                    SETUP.shared.pop(name, None)
            self._pending.watch(program.module_objects)
            for module, tables in program.module_objects.items():
                for name, data in tables.items() - previous.module_objects.get(module, {}).items():
                    self._pending.add(module, partial(self._apply_table, (module, name), data))
        if generation != self._generation:
            self._generation = generation
            self._start_over()

    def _start_over(self) -> None:
        self.version += 1
        self._stamps = {
            key: stamp for key, stamp in self._stamps.items() if str(stamp).startswith(STAMP_PREFIX)
        }
        for name in self._globals.keys() - self._stamps.keys():
            if not is_special(name):
                del self._globals[name]
        self._unnamed.clear()
        SETUP.shared.clear()
        forget_received_classes()
        self._load_if_possible(sorted(self._from_definitions))

    def load_definition(self, name: str) -> None:
        """Bind one of ``MainProgram.definitions``, if it exists."""
        if name in self._globals or name not in self._program.definitions or name in self._loading:
            return
        self._loading.add(name)
        try:
            value = self._load(self._program.definitions[name], self._read_definition)
        finally:
            self._loading.discard(name)
        self._globals.setdefault(name, SETUP.shared.setdefault(name, value))
        self._stamps[name] = self._program.stamps.get(name)
        self._from_definitions.add(name)

    def _read_definition(self, data: bytes) -> Any:
        """Unpickle a value, which a second pickle with its table may follow."""
        file: BinaryIO = io.BytesIO(data)
        unpickler = pickle.Unpickler(file)
        value = unpickler.load()
        if file.tell() == len(data):
            return value
        return _relink(value, self._adopt(unpickler.load(), is_current=False), set())

    def _load_if_possible(self, names: Iterable[str]) -> None:
        for name in names:
            with suppress(Exception):  # such as a module that this node lacks
                self.load_definition(name)

    # --- modules' objects ---------------------------------------------------------------------------------------------

    def finish_load(self) -> None:
        """Replace the copies of modules' objects. Those in a cycle are complete only at the end of their pickle."""
        while self.unlinked:
            table, relink = self.unlinked.pop(0)
            relink(self._adopt(table, is_current=not self._loading))

    def _apply_table(self, home: Home, data: bytes) -> None:
        if data == SENT_ON_USE:
            self._objects.record_baseline(home, has_initializer=bool(self._program.setup.initializer))
            return
        with suppress(Exception):  # a call that refers to the object fails on its own copy
            self._adopt(self._load(data)[0], is_current=home not in self.received)

    def _adopt(self, table: _Table, *, is_current: bool) -> dict[int, Any]:
        """Update this process's objects, and return them by the ids of their copies."""
        originals: dict[int, Any] = {}
        for home, copy, stamp in table:
            with suppress(Exception, SystemExit):  # the module may need a file that only the client has
                import_module(home[0])
            if home[0] not in sys.modules or (stamp is not None and is_mismatched(home[0])):
                continue
            self._pending.run()
            original = read_variable(home)
            is_new = home not in self.received or (is_current and stamp != self.received[home])
            if stamp is not None and is_new:
                self.received[home] = stamp
                _relink(copy, originals, set())
                state = object.__new__(type(copy)) if stamp == STATELESS else copy
                self._objects.update(home, state, set(map(id, originals.values())))
                original = read_variable(home)
            if type(original) is type(copy):  # a redirected ``sys.stdout`` stays a copy
                _pair(copy, original, originals)
        return originals

    def _select_changed(
        self, values: Mapping[str, Any], stamps: Mapping[str, Any], owner: type | None
    ) -> dict[str, Any]:
        """Return the values to assign to the globals, or to a class."""
        namespace = self._globals if owner is None else vars(owner)
        changed = {}
        for name, value in values.items():
            key, stamp = name if owner is None else (owner, name), stamps.get(name)
            if stamp is None or self._stamps.get(key) != stamp or name not in namespace:
                self._stamps[key], changed[name] = stamp, value
        self.version += bool(changed)
        return changed

    def _set_globals(self, function: FunctionType, state: Any, *, is_new: bool) -> None:
        stamps = state[1].pop("_stamps", {})
        values, state[1]["__globals__"] = state[1]["__globals__"], {}
        if function.__globals__ is self._globals:  # not so for a wrapper from another module's decorator
            values = self._select_changed(values, stamps, None)
            self._from_definitions -= values.keys()
        function.__globals__.update(values)
        if TABLE in stamps:
            relink = partial(_relink_variables, function.__globals__.__setitem__, values, stamps)
            self.unlinked.append((stamps[TABLE], relink))
            if is_new:
                self.unlinked.append((stamps[TABLE], partial(_relink_function, function)))

    def _bind(self, name: str, definition: object) -> None:
        self._globals[name] = SETUP.shared[name] = definition
        self._from_definitions.discard(name)
        self._load_if_possible(type_hints.iter_annotation_names(definition))

    # --- reconstructors -----------------------------------------------------------------------------------------------

    def variables(self, complete: bool) -> dict[str, Any]:
        """Return the globals for the main file's functions. `complete` is for those that call ``globals()``."""
        if complete:
            self._load_if_possible(self._program.definitions)
        return self._globals

    def attribute(self, name: str, tracker_id: str) -> Any:
        """Resolve a reference to a function or class in ``__main__``."""
        cls = cloudpickle.DYNAMIC_CLASS_TRACKER_BY_ID.get(tracker_id)
        return getattr(self._main, name) if cls is None else cls

    def define(self, name: str, value: object) -> object:
        """Bind a global, or an object whose name is in angle brackets, before its state is unpickled."""
        if name.startswith("<"):
            return self._unnamed.setdefault(name, value)
        return SETUP.shared.setdefault(name, self._globals.setdefault(name, value))

    def sentinel(self, cls: type, object_id: int) -> object:
        """Return the counterpart of a client's sentinel. It is the same object until a call sets an attribute."""
        key = cls, object_id
        if key not in self._unnamed or object.__getstate__(self._unnamed[key]) is not None:
            self._unnamed[key] = object.__new__(cls)
        return self._unnamed[key]

    def set_function(self, function: FunctionType, state: Any) -> None:
        """Restore a top-level function. If it is already installed, keep its defaults and closure."""
        name = state[1]["__name__"]
        is_new = SETUP.shared.get(name) is not function
        self._set_globals(function, state, is_new=is_new)
        if is_new:
            cloudpickle.function_setstate(function, state)
            self._bind(name, function)

    def set_defined_function(self, function: FunctionType, state: tuple[Sequence[str], Any]) -> None:
        """Restore any other function, given the names of the definitions that it uses and its remaining state."""
        names, rest = state
        self._set_globals(function, rest, is_new=True)
        cloudpickle.function_setstate(function, rest)
        for name in names:
            self.load_definition(name)
        self._load_if_possible(type_hints.iter_annotation_names(function))

    def set_class(self, cls: type, state: Any) -> None:
        """Restore a top-level class. Its attributes are stamped like globals."""
        attributes, stamps = state
        changed = self._select_changed(attributes, stamps, cls)
        set_attributes(cls, (changed, {}))
        if TABLE in stamps:
            self.unlinked.append(
                (stamps[TABLE], partial(_relink_variables, partial(setattr, cls), changed, stamps))
            )
        self._bind(cls.__name__, cls)


def _pair(copy: Any, original: Any, originals: dict[int, Any]) -> None:
    """Let an object stand for its copy, and likewise its fields, for variables such as ``DB = CFG["db"]``."""
    originals[id(copy)] = original
    if type(copy) in (MethodType, BuiltinMethodType):
        originals[id(copy.__self__)] = original.__self__
    fields = _fields_of(original)
    for key, item in _fields_of(copy).items():
        if has_identity(item) and type(fields.get(key)) is type(item) and id(item) not in originals:
            _pair(item, fields[key], originals)


def _fields_of(value: Any) -> dict[Any, Any]:
    if isinstance(value, dict):
        return value
    return {} if pickles.is_definition(value) or not has_identity(value) else getattr(value, "__dict__", {})


def _relink_variables(
    assign: Callable[[str, Any], object],
    values: Mapping[str, Any],
    stamps: Mapping[str, str],
    originals: dict[int, Any],
) -> None:
    for name, value in values.items():
        is_nested = NESTED in stamps.get(name, "")  # the others may be large
        linked = _relink(value, originals, set()) if is_nested else originals.get(id(value), value)
        if linked is not value:
            assign(name, linked)


def _relink_function(function: FunctionType, originals: dict[int, Any]) -> None:
    function.__defaults__ = _relink(function.__defaults__, originals, set())
    _relink(function.__kwdefaults__, originals, set())
    for cell in function.__closure__ or ():
        if id(value := cloudpickle.get_cell_contents(cell)) in originals:
            cell.cell_contents = originals[id(value)]


def _relink(value: Any, originals: dict[int, Any], seen: set[int]) -> Any:
    """Replace the copies within a value, and return it. Mutable containers change in place."""
    if id(value) in originals:
        return originals[id(value)]
    link = partial(_relink, originals=originals, seen=seen)
    if type(value) in (MethodType, BuiltinMethodType):
        if (owner := link(value.__self__)) is not value.__self__:
            return (
                MethodType(value.__func__, owner)
                if type(value) is MethodType
                else getattr(owner, value.__name__)
            )
    elif isinstance(value, tuple):
        if any(map(is_not, items := list(map(link, value)), value)):
            return tuple.__new__(type(value), items)
    elif has_identity(value) and id(value) not in seen:
        seen.add(id(value))
        if type(value) is partial:
            state = link(value.func), link(value.args), link(value.keywords), vars(value)
            value.__setstate__(state)  # type: ignore[attr-defined]  # missing from the stubs
        elif type(value) is list:
            value[:] = map(link, value)
        elif type(value) is set or type(value) is dict:
            linked = type(value)(map(link, list(value.items()) if type(value) is dict else value))
            value.clear()
            value.update(linked)
        else:
            fields = _fields_of(value)
            fields.update({key: new for key, item in fields.items() if (new := link(item)) is not item})
    return value
