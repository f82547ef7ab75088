"""Writes the pickles of calls, results, and definitions of a main program.

They contain the code of what the main program defines, and only the names of what is in modules. ``pickle.loads`` reads
them.

Importing this module takes some milliseconds, so clients do it with the first call.
"""

from __future__ import annotations

import copyreg
import io
import pickle
import sys
import threading
from collections import ChainMap
from collections.abc import Set as AbstractSet
from functools import _lru_cache_wrapper, cached_property
from types import CodeType, FunctionType
from typing import Any, ClassVar
from weakref import WeakKeyDictionary

from raftd.tasks import cloudpickle, main_program
from raftd.tasks.surroundings import own_places

MAIN_NAMES = ("__main__", "__mp_main__")
"""The names of the main program's module. In the children of multiprocessing, it has the second one."""

OF_MODULE = frozenset(("__builtins__", "__file__", "__loader__", "__name__", "__package__", "__spec__"))
"""Attributes that every module has. The node sets those of ``__main__`` itself."""

_LOOKUPS = frozenset(("eval", "exec", "globals"))
"""A function that uses one of these may need any global variable."""


def by_value_modules() -> AbstractSet[str]:
    """Return the modules that the user has registered with ``cloudpickle.register_pickle_by_value``."""
    users = sys.modules.get("cloudpickle.cloudpickle")  # it may be another version than ours
    found: AbstractSet[str] = getattr(users, "_PICKLE_BY_VALUE_MODULES", frozenset())
    return found


_RESTORING = frozenset(
    value
    for module in (cloudpickle, main_program)
    for value in vars(module).values()
    if type(value) is FunctionType
)
"""The functions that restore objects. Pickles contain only their names; cloudpickle takes 3 us to find that out."""


# --- types that cloudpickle cannot pickle, or not as well as needed ---------------------------------------------------


def _reduce_code(code: CodeType) -> tuple[Any, ...]:
    """Keep the name of the file.

    From version 3.1.3 on, cloudpickle replaces it by ``<dynamic-code>``. Then a remote traceback would not say in which
    file the error is.
    """
    create, values = cloudpickle._code_reduce(code)
    if "<dynamic-code>" not in values:
        return create, values
    position = values.index("<dynamic-code>")
    return create, (*values[:position], code.co_filename, *values[position + 1 :])


def _reduce_cached_function(function: Any) -> Any:
    """Write a function with a ``functools.lru_cache`` like other functions, and not always only its name."""
    found = cloudpickle._lookup_module_and_qualname(function)
    if found is not None and not (
        found[0].__name__ in MAIN_NAMES or cloudpickle._is_registered_pickle_by_value(found[0])
    ):
        return function.__reduce__()
    tracker_id = cloudpickle._get_or_create_tracker_id(function)
    return main_program.cached_function, (function.__wrapped__, function.cache_parameters(), tracker_id)


def _reduce_cached_property(value: cached_property[Any]) -> tuple[Any, ...]:
    """Leave out the lock that Python 3.11 adds."""
    return cached_property, (value.func,), {"attrname": value.attrname}


def _reduce_weak_keys(value: WeakKeyDictionary[Any, Any]) -> tuple[Any, ...]:
    """``functools.singledispatch`` has such a cache."""
    return WeakKeyDictionary, (dict(value),)


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle has no types
    dispatch_table: ClassVar = ChainMap(
        {
            **cloudpickle.Pickler._dispatch_table,
            CodeType: _reduce_code,
            _lru_cache_wrapper: _reduce_cached_function,
            cached_property: _reduce_cached_property,
            WeakKeyDictionary: _reduce_weak_keys,
        },
        copyreg.dispatch_table,
    )

    def __init__(self, file: Any) -> None:
        super().__init__(file)
        cloudpickle._PICKLE_BY_VALUE_MODULES = by_value_modules()


# --- calls ------------------------------------------------------------------------------------------------------------


class _NewLock:
    """Stands for a lock among the global variables. Each process has its own, as in a process pool."""

    def __init__(self, lock: object) -> None:
        self._create = threading.RLock if isinstance(lock, type(threading.RLock())) else threading.Lock

    def __reduce__(self) -> tuple[Any, ...]:
        return self._create, ()


_LOCKS = type(threading.Lock()), type(threading.RLock())


class _Variables:
    """Stands for the global variables of the main program.

    Attributes:
        complete: see `main_program.variables`.
    """

    def __init__(self, *, complete: bool) -> None:
        self.complete = complete


_VARIABLES = _Variables(complete=False)
_ALL_VARIABLES = _Variables(complete=True)


class CallPickler(_Pickler):
    """Writes calls for interpreters that have entered the main program of this process."""

    def __init__(self, file: Any) -> None:
        super().__init__(file)
        self.main: dict[str, Any] = vars(sys.modules["__main__"])
        # cloudpickle writes these instead of the dictionaries with these ids.
        self.globals_ref[id(self.main)] = _VARIABLES

    def reducer_override(self, value: Any) -> Any:
        """See ``pickle.Pickler.reducer_override``."""
        if isinstance(value, FunctionType):
            if value in _RESTORING:
                return NotImplemented  # pickle writes its name
            is_main = value.__module__ in MAIN_NAMES
            return self._dynamic_function_reduce(value) if is_main else self._function_reduce(value)
        if issubclass(type(value), type) and value.__module__ in MAIN_NAMES:
            *reduced, finish = cloudpickle._dynamic_class_reduce(value)
            return *reduced, main_program.set_class if self.is_attribute(value) else finish
        if type(value) is _Variables:
            return main_program.variables, (value.complete,)
        return super().reducer_override(value)

    def is_attribute(self, value: Any) -> bool:
        """Return whether a function or class is an attribute of ``__main__``."""
        return self.main.get(value.__name__) is value

    def _dynamic_function_reduce(self, function: FunctionType) -> tuple[Any, ...]:
        """Return how to write a function whose code must be sent."""
        create, (code, variables, *rest), state, *_, finish = super()._dynamic_function_reduce(function)
        if function.__globals__ is self.main:
            used = state[1]["__globals__"]
            for name, value in list(used.items()):
                if name in OF_MODULE:
                    del used[name]
                elif type(value) in _LOCKS:
                    used[name] = _NewLock(value)
            if not _LOOKUPS.isdisjoint(cloudpickle._extract_code_globals(code)):
                variables = _ALL_VARIABLES
        if self.is_attribute(function):
            finish = main_program.set_function
        return create, (code, variables, *rest), state, None, None, finish


# --- results ----------------------------------------------------------------------------------------------------------


class _ResultPickler(_Pickler):
    """Writes results for the main program that this interpreter has entered."""

    def reducer_override(self, value: Any) -> Any:
        """Write only the names of what the main program has itself.

        If the code of a class were sent, the main program would change its own class.
        """
        if (
            (isinstance(value, FunctionType) or issubclass(type(value), type))
            and value.__module__ in MAIN_NAMES
            and main_program.is_shared(value)
        ):
            return value.__qualname__
        return super().reducer_override(value)


_SIMPLE = frozenset((int, float, complex, bool, str, bytes, type(None)))


def dump_result(value: object) -> bytes:
    """Return the pickled result of a call."""
    if type(value) in _SIMPLE:
        return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)  # creating a pickler takes ten times as long
    buffer = io.BytesIO()
    _ResultPickler(buffer).dump(value)
    return buffer.getvalue()


# --- definitions ------------------------------------------------------------------------------------------------------

DEFINITION_BYTES = 64 * 1024
"""The maximum size of a pickled definition. Picklers write to their file whenever they have this much."""

_CHEAP = {*sys.stdlib_module_names, *MAIN_NAMES, "numpy", "raftd"}
"""Packages whose objects can be pickled quickly if they are small. Others may take seconds, such as Keras models."""


class _NotSentError(Exception):
    """A definition is too large, or it may take long to pickle it."""


class _LimitedBuffer(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + len(data) > DEFINITION_BYTES:
            raise _NotSentError
        return super().write(data)


class _DefinitionPickler(CallPickler):
    """Writes one attribute of ``__main__``. It refers to other functions and classes there by their names."""

    def __init__(self, file: _LimitedBuffer, definition: object) -> None:
        super().__init__(file)
        self._definition = definition
        self._is_code = isinstance(definition, FunctionType | type)

    def reducer_override(self, value: Any) -> Any:
        """Refuse objects that are large, or that may take long."""
        if isinstance(value, FunctionType) or issubclass(type(value), type):
            if value is not self._definition and value.__module__ in MAIN_NAMES and self.is_attribute(value):
                is_class = not isinstance(value, FunctionType)
                tracker_id = cloudpickle._get_or_create_tracker_id(value) if is_class else ""
                return main_program.attribute, (value.__name__, tracker_id)
        else:
            _check_cost(value, is_needed=self._is_code)
        return super().reducer_override(value)

    def _dynamic_function_reduce(self, function: FunctionType) -> tuple[Any, ...]:
        """Write only the names of the global variables that a function uses. They have their own definitions."""
        create, values, state, *_, finish = super()._dynamic_function_reduce(function)
        if function.__globals__ is self.main:
            names = tuple(state[1]["__globals__"])
            state[1]["__globals__"] = {}
            return create, values, (names, state), None, None, main_program.set_defined_function
        return create, values, state, None, None, finish


def _check_cost(value: object, *, is_needed: bool) -> None:
    """Raise `_NotSentError` if an object is large, or if it may take long to pickle it.

    Args:
        is_needed: whether it belongs to a function or class. Calls contain these completely, however long that takes.
    """
    package = type(value).__module__.partition(".")[0]
    size_bytes = getattr(value, "nbytes", None)  # numpy has it
    if (
        isinstance(value, io.IOBase)  # cloudpickle would read the whole file
        or not (is_needed or package in _CHEAP or own_places(sys.modules[package]))
        or (size_bytes if isinstance(size_bytes, int) else sys.getsizeof(value)) > DEFINITION_BYTES
    ):
        raise _NotSentError


def dump_definition(value: object) -> bytes | None:
    """Return a pickled attribute of ``__main__``; None if it is large or cannot be pickled."""
    buffer = _LimitedBuffer()
    if type(value) in _LOCKS:
        value = _NewLock(value)
    try:
        _check_cost(value, is_needed=isinstance(value, FunctionType | type))
        _DefinitionPickler(buffer, value).dump(value)
    except (Exception, SystemExit):  # pickling runs code of the user's classes, which can raise anything
        return None
    return buffer.getvalue()
