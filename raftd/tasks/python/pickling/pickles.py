"""Picklers for calls, results and ``__main__`` definitions.

Code from the main program is pickled by value, and code from importable modules by reference. Plain ``pickle.loads``
reads the output.

This module takes several milliseconds to import, so clients defer that until the first call.
"""

from __future__ import annotations

import copyreg
import gc
import io
import pickle
import sys
import threading
import time
import warnings
from collections import ChainMap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import Enum
from functools import cached_property, partial
from types import CellType, CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, ClassVar, ForwardRef, NamedTuple, TypeAlias, is_typeddict
from weakref import WeakKeyDictionary

from raftd.base.instances import is_instance
from raftd.errors import InvalidArguments
from raftd.tasks import cloudpickle
from raftd.tasks.environment.runtime_env import SENT_ON_USE, ModuleObjects, own_places
from raftd.tasks.python import type_hints
from raftd.tasks.python.pickling import pickling_time
from raftd.tasks.python.pickling.pickle_parts import known_part
from raftd.tasks.python.reporting import shared_objects
from raftd.tasks.python.state import library_settings, main_program, module_index, random_generators
from raftd.tasks.python.state.generation import ENUM_INTERNALS
from raftd.tasks.python.state.module_index import INDEX, has_identity, owner_of
from raftd.tasks.python.state.module_objects import NESTED, STATELESS, TABLE, Table
from raftd.tasks.python.state.object_state import (
    CACHED_FUNCTION_TYPE,
    SCALAR_TYPES,
    held_values,
    is_stateless,
)
from raftd.tasks.python.state.stamps import Home, Stamp, Stamps

MAIN_NAMES = ("__main__", "__mp_main__")
"""The main module's names. multiprocessing children use the second."""

OF_MODULE = frozenset(("__builtins__", "__file__", "__loader__", "__name__", "__package__", "__spec__"))
"""Standard module attributes, which the node sets on ``__main__`` itself."""

_DYNAMIC_LOOKUPS = frozenset(("eval", "exec", "globals"))
"""A function that uses one of these builtins may access any global."""


_RECONSTRUCTORS = frozenset(
    value
    for module in (cloudpickle, main_program)
    for value in vars(module).values()
    if type(value) is FunctionType
)
"""Always pickled by reference. Listing them saves a 3 us lookup in cloudpickle."""


# --- reducers that extend or correct cloudpickle ----------------------------------------------------------------------


def _reduce_code(code: CodeType) -> tuple[Any, ...]:
    """Preserve ``co_filename`` for remote tracebacks. cloudpickle 3.1.3+ replaces it with ``<dynamic-code>``."""
    factory, values = cloudpickle.code_reduce(code)
    if "<dynamic-code>" not in values:
        return factory, values
    position = values.index("<dynamic-code>")
    return factory, (*values[:position], code.co_filename, *values[position + 1 :])


def _reduce_cached_function(function: Any) -> Any:
    """Pickle an ``lru_cache`` wrapper like any other function, instead of always by reference."""
    origin = cloudpickle.lookup_module_and_qualname(function)
    if origin is not None and not (
        origin[0].__name__ in MAIN_NAMES or cloudpickle.is_registered_pickle_by_value(origin[0])
    ):
        return function.__reduce__()
    tracker_id = cloudpickle.get_or_create_tracker_id(function)
    return main_program.cached_function, (function.__wrapped__, function.cache_parameters(), tracker_id)


def _reduce_cached_property(value: cached_property[Any]) -> tuple[Any, ...]:
    """Omit the lock that Python 3.11 adds."""
    return cached_property, (value.func,), {"attrname": value.attrname}


def _reduce_weak_keys(value: WeakKeyDictionary[Any, Any]) -> tuple[Any, ...]:
    """Support ``functools.singledispatch``, which uses this type for its cache."""
    return WeakKeyDictionary, (dict(value),)


def _reduce_lazy_import(value: Any) -> tuple[Any, ...]:
    """Repeat a ``lazy import`` statement (Python 3.15), so that neither side imports the module before it is used."""
    target = repr(value).split("'")[1]  # there is no public accessor
    if target in gc.get_referents(value):  # a from-import holds only the last name
        # All of a package's lazily imported submodules share one variable.
        name = target.partition(".")[0]
        siblings = [module for module in sorted(vars(sys)["lazy_modules"]) if module.startswith(f"{name}.")]
        statement = f"lazy import {', '.join([*siblings, target] if target != name else [name])}"
    else:
        parent, _, name = target.rpartition(".")
        statement = f"lazy from {parent if parent.strip('.') else f'{parent}.'} import {name}"
    namespace = {"__package__": vars(sys.modules["__main__"]).get("__package__")}
    return eval, (f"exec({statement!r}) or globals()[{name!r}]", namespace)


def _is_named_sentinel(value: Any) -> bool:
    """Return whether a value is a ``sentinel("NAME")`` (Python 3.15, or its backport) from ``__main__``."""
    cls = type(value)
    is_sentinel = cls.__name__ == "sentinel" and cls.__module__ in ("builtins", "typing_extensions")
    return is_sentinel and value.__module__ in MAIN_NAMES


def _reduce_named_sentinel(value: Any) -> tuple[Any, ...]:
    """Pickle a named sentinel by value. Each process binds the first copy that it receives."""
    name = value.__name__
    key = name if vars(sys.modules["__main__"]).get(name) is value else f"<sentinel {id(value)}>"
    cls: Any = type(value)
    factory = cls if repr(value) == name else partial(cls, repr=repr(value))
    return main_program.define, (key, _DeferredCall(factory, (name,))), (None, {"__module__": "__main__"})


def _reduce_class(cls: type) -> tuple[Any, ...]:
    """Pickle a class by value, adding what cloudpickle drops: slots, qualified name, annotations and enum attributes.

    Without ``__slots__``, instances would keep their state in a ``__dict__`` that the original class does not have.
    """
    reduced: tuple[Any, ...] = cloudpickle.dynamic_class_reduce(cls)
    main_program.is_original.setdefault(cls, True)
    if type_hints.HAS_LAZY_ANNOTATIONS and "__annotations__" not in vars(cls):
        reduced[2][0].pop("__annotations_cache__", None)
        reduced[2][0]["__annotate__"] = partial(type_hints.annotate, type_hints.evaluate(cls))
    if reduced[0] is cloudpickle.make_skeleton_class:
        metaclass, name, bases, namespace, *rest = reduced[1]
        if is_typeddict(cls) and dict in bases:  # Python 3.11 does not record the declared bases
            reduced = reduced[0], (metaclass, name, (), namespace, *rest), *reduced[2:]
        namespace["__qualname__"] = cls.__qualname__
        if "__slots__" in vars(cls) and not issubclass(cls, tuple):  # NamedTuple adds them itself
            namespace["__slots__"] = vars(cls)["__slots__"]
    elif issubclass(cls, Enum):
        reduced[2][0][main_program.MEMBERS] = {
            name: {key: value for key, value in vars(member).items() if key not in ENUM_INTERNALS}
            for name, member in cls.__members__.items()
        }
    return *reduced[:-1], main_program.set_attributes


_NAMED_TYPES = FunctionType, type, CACHED_FUNCTION_TYPE


def _is_resolvable(value: Any, names: Mapping[str, object]) -> bool:
    """Return whether a ``__main__`` function or class is reachable from `names` by its qualified name."""
    if not issubclass(type(value), _NAMED_TYPES) or value.__module__ not in MAIN_NAMES:
        return False
    name, *inner = value.__qualname__.split(".")
    target = names.get(name)
    for part in inner:
        target = getattr(target, part, None)
    return target is value


def _is_importable_hint(hint: Any) -> bool:
    """Return whether the receiver can look up a ``typing`` object by name. Those in ``__main__`` are definitions."""
    module = sys.modules.get(hint.__module__)
    is_attribute = getattr(module, "__dict__", {}).get(hint.__name__) is hint
    return module is not None and is_attribute and not cloudpickle.is_registered_pickle_by_value(module)


BufferCallback: TypeAlias = Callable[[pickle.PickleBuffer], bool]
Reducers: TypeAlias = Mapping[type, Callable[[Any], Any]]
_extra_reducers: ContextVar[Reducers | None] = ContextVar("reducers", default=None)


@contextmanager
def using(reducers: Reducers) -> Iterator[None]:
    """Extend the ``dispatch_table`` of every pickler that this thread creates inside the block."""
    token = _extra_reducers.set(reducers)
    try:
        yield
    finally:
        _extra_reducers.reset(token)


def _is_sdk_class(cls: type) -> bool:
    """Return whether ``raftctl`` exports this class from an internal module, which another version may not have."""
    module = str(cls.__module__)
    return (
        module.startswith(("raftctl.", "raftd."))
        and not module.startswith(("raftd.errors", "raftd.tasks"))
        and getattr(sys.modules.get("raftctl"), cls.__name__, None) is cls
    )


class _Pickler(cloudpickle.ExtensiblePickler):
    dispatch_table: ClassVar = ChainMap(
        {
            **cloudpickle.DISPATCH_TABLE,
            CodeType: _reduce_code,
            CACHED_FUNCTION_TYPE: _reduce_cached_function,
            cached_property: _reduce_cached_property,
            WeakKeyDictionary: _reduce_weak_keys,
        },
        copyreg.dispatch_table,
    )

    def __init__(self, file: Any, buffer_callback: BufferCallback | None = None) -> None:
        if reducers := _extra_reducers.get():
            self.__dict__["dispatch_table"] = {**self.dispatch_table, **reducers}
        super().__init__(file, buffer_callback=buffer_callback)
        cloudpickle.sync_by_value_modules()

    def reducer_override(self, value: Any) -> Any:
        if issubclass(type(value), type):
            if _is_sdk_class(value):
                return getattr, (sys.modules["raftctl"], value.__name__)
            reduced = super().reducer_override(value)
            is_copied = reduced is not NotImplemented and reduced[-1] is cloudpickle.class_setstate
            return _reduce_class(value) if is_copied else reduced
        if type_hints.is_named_hint(value):
            return value.__name__ if _is_importable_hint(value) else type_hints.reduce_named_hint(value)
        if type(value) is ForwardRef and type_hints.HAS_LAZY_ANNOTATIONS:
            return type_hints.reduce_forward_ref(value)
        if is_stateless(value):
            # A module's sentinel, such as ``dataclasses.MISSING``, is compared by identity.
            for module, name in INDEX.find([value]):
                return getattr, (sys.modules[module], name)
        if type(value).__name__ == "ArrayImpl" and type(value).__module__.startswith("jax"):
            return library_settings.load_jax_array, value.__reduce__()
        if type(value) is main_program.LAZY_IMPORT_TYPE:
            return _reduce_lazy_import(value)
        return super().reducer_override(value)

    def reduce_function_by_value(self, function: FunctionType) -> tuple[Any, ...]:
        """Add what cloudpickle drops: lazy annotations and type parameters."""
        if type_hints.HAS_LAZY_ANNOTATIONS:
            reduced = super().reduce_function_by_value(type_hints.EvaluatedFunction(function))
            if values := reduced[2][1].pop("__annotations__"):
                reduced[2][1]["__annotate__"] = partial(type_hints.annotate, values)
        else:
            reduced = super().reduce_function_by_value(function)
        if parameters := getattr(function, "__type_params__", ()):
            reduced[2][1]["__type_params__"] = parameters
        return tuple(reduced)


# --- calls ------------------------------------------------------------------------------------------------------------


class _DeferredCall:
    """A placeholder that unpickles as ``function(*args)``."""

    def __init__(self, function: Any, args: tuple[Any, ...] = ()) -> None:
        self._call = function, args

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


_LOCKS: dict[type, Any] = {type(factory()): factory for factory in (threading.Lock, threading.RLock)}
"""Global locks are recreated in each process, as in a process pool."""

_DISPATCHED_TYPES = frozenset((CodeType, CellType, ModuleType))
"""Frequent types that only need the dispatch table. Listing them skips all other checks."""

_GLOBALS = _DeferredCall(main_program.variables, (False,))
_ALL_GLOBALS = _DeferredCall(main_program.variables, (True,))

_MAX_MEMO_BYTES = 512 * 1024
"""A variable is searched for module objects if the pickler's memo is this small, which means about 10,000 objects."""


def stamp(value: Any) -> str:
    """Return a fingerprint that changes whenever the value does. Pickling errors propagate."""
    return _inspect(value)[0].digest


def stamp_homes(homes: Iterable[Home]) -> Stamps:
    """Return the current stamps of these module attributes."""
    stamps: Stamps = {}
    for home in homes:
        try:
            stamps[home] = _inspect(module_index.object_at(home))[0]
        except (Exception, SystemExit):  # it has become unpicklable, which is a change too
            stamps[home] = Stamp("")
    return stamps


def _inspect(value: Any) -> tuple[Stamp, Mapping[Home, Any]]:
    """Return a value's stamp, and the module objects within it, which may include the value itself."""
    # The first three cases are fast paths.
    if type(value) in SCALAR_TYPES and sys.getsizeof(value) < 100:
        return Stamp(repr(value)), {}
    if _is_main_function(value) and not any(_function_state(value)):
        return Stamp(_function_id(value)), {}
    if type(value) is ModuleType and cloudpickle.should_pickle_by_reference(value):
        return Stamp(f"module {value.__name__}"), {}
    from raftd.base.digests import digest_of  # lazy: a task's Python may not have blake3

    digests: list[str] = []

    def write(data: Any) -> None:
        view = pickle.PickleBuffer(data).raw()  # needed for Fortran-ordered arrays
        digests.append(digest_of(view) if (part := known_part(view)) is None else part.digest)

    def list_contents() -> list[Any]:
        is_small = sys.getsizeof(pickler) <= _MAX_MEMO_BYTES  # copying a memo takes longer than pickling
        return [item for _, item in pickler.memo.copy().values()] if is_small else [value, owner_of(value)]

    pickler = _FingerprintPickler(SimpleNamespace(write=write), owner_of(value))
    pickler.dump(value)
    digest = digest_of("".join(digests).encode())[:32]
    is_annotate = type(value) is partial and value.func is type_hints.annotate  # added by `_reduce_class`
    found = {} if is_annotate else INDEX.find_within(value, digest, list_contents)
    generator_id, state = pickler.generator_id, ""
    if generator_id and random_generators.is_generator(owner_of(value)):
        digest, state = f"{generator_id} {getattr(value, '__name__', '')}", digest
    for module, name in found:  # a variable must be reassigned when its object gains or loses a home
        digest += f"{NESTED}{module}.{name}"
    return Stamp(digest, generator_id, state), found


def _is_main_function(value: object) -> bool:
    return type(value) is FunctionType and value.__globals__ is vars(sys.modules["__main__"])


def _is_empty_global(value: Any) -> bool:
    """Return whether a value is the main program's ``object()``, or a global instance without attributes of its own."""
    cls = type(value)
    if cls.__module__ in MAIN_NAMES and cls.__base__ is object and "__reduce__" not in vars(cls):
        variables = vars(sys.modules["__main__"])
        return object.__getstate__(value) is None and id(value) in map(id, list(variables.values()))
    return cls is object and not INDEX.find([value])


def _reduce_shared(value: Any, copy: Any) -> tuple[Any, ...]:
    """Give all of a generation's variables its first copy of an instance, even after a call has set attributes."""
    return main_program.define, (f"<{cloudpickle.get_or_create_tracker_id(type(value))} {id(value)}>", copy)


def _function_id(function: FunctionType) -> str:
    return f"{function.__name__}.{cloudpickle.get_or_create_tracker_id(function.__code__)}"


def _function_state(function: FunctionType) -> tuple[Any, ...]:
    return function.__defaults__, function.__kwdefaults__, vars(function), function.__closure__


class _FingerprintPickler(_Pickler):
    """Pickles for hashing only. Classes and globals are omitted, because they have their own stamps."""

    def __init__(self, file: Any, root: Any) -> None:
        super().__init__(file)
        self._root = root
        self.generator_id = ""  # see `Stamp`

    def reducer_override(self, value: Any) -> Any:
        if value is str or type(value) in _DISPATCHED_TYPES:  # ``str`` is the callable of the results below
            return NotImplemented
        if (
            type_hints.is_named_hint(value)
            or type_hints.is_annotate_function(value)
            or _is_named_sentinel(value)
        ):
            return str, (id(value),)
        if _is_main_function(value):
            return str, (_function_id(value),), _function_state(value)
        if issubclass(type(value), type) and value.__module__ in MAIN_NAMES:
            return str, (cloudpickle.get_or_create_tracker_id(value),)
        if random_generators.is_generator(value):
            for home in INDEX.find([value], reread=()):
                # A process uses its module's generator. SciPy's distributions, for example, hold NumPy's.
                if value is not self._root or module_index.is_per_process(home, value):
                    return str, (".".join(home),)
            self.generator_id = self.generator_id or random_generators.get_id(value)
        return (str, (id(value),)) if _is_empty_global(value) else super().reducer_override(value)


class _ArgumentScanner(_FingerprintPickler):
    """Finds the instances that a call holds as data, and not only through a function or class."""

    def __init__(self, call: object) -> None:
        super().__init__(SimpleNamespace(write=lambda _: None), call)
        self.ids: set[int] = set()
        self.dump(call)

    def reducer_override(self, value: Any) -> Any:
        self.ids.add(id(value))
        return (str, ()) if _is_main_function(value) else super().reducer_override(value)


_NOT_PICKLABLE = (
    "{what} cannot be pickled: {error}\n"
    "try: move it and the code that uses it into an imported module; "
    "or set it to None, and create it in RaftExecutor(initializer=FUNCTION){spawn}"
)
_MEMMAP_WARNING = (
    "calls get a copy of the memmap {}, so their writes are lost\n"
    "try: open the file in the function, or with mode='r' if the calls only read it"
)
_TENSOR_WARNING = (
    "calls get a copy of a PyTorch tensor or model in shared memory, so their updates to it are lost\n"
    "try: return the updates; or pass tensor.clone() or copy.deepcopy(model) if the calls only read it"
)
_ARRAY_WARNING = (
    "calls get a copy of a NumPy array in shared memory, so their writes are lost\n"
    "try: return the updates; or set array.flags.writeable = False if the calls only read it"
)


def _shared_memory_warning(value: Any) -> str:
    """Return the warning for copying a tensor or writable array that is backed by shared memory; otherwise empty."""
    if is_instance(value, "torch", "Tensor"):
        with suppress(RuntimeError, ValueError):  # sparse and uninitialized tensors have no storage
            return _TENSOR_WARNING if value.is_cpu and value.is_shared() else ""  # always true for CUDA
    elif is_instance(value, "numpy", "ndarray") and value.flags.writeable:
        if is_instance(value, "numpy", "memmap"):
            return _MEMMAP_WARNING.format(value.filename) if value.mode in ("r+", "w+") else ""
        owner = value.base.obj if isinstance(value.base, memoryview) else value.base
        # SharedMemory is an mmap, and multiprocessing.Array keeps its memory in `_wrapper`.
        is_shared = is_instance(owner, "mmap", "mmap") or hasattr(owner, "_wrapper")
        return _ARRAY_WARNING if is_shared else _shared_memory_warning(owner)
    return ""


class CallPickler(_Pickler):
    """Pickles calls for interpreters that mirror this process's ``__main__`` (``main_program.enter``)."""

    def __init__(self, file: Any, call: object = None) -> None:
        super().__init__(file)
        self._call = call  # what it will pickle, if its arguments must be copies
        self._argument_ids: set[int] | None = None
        # Memoized by id, because several functions may use the same large value.
        self._stamps: dict[int, tuple[object, Stamp, Mapping[Home, Any]]] = {}
        self.carried: Stamps = {}  # the values so far that processes keep between calls
        self.homes: set[Home] = set()  # those in all tables so far
        self.main: dict[str, Any] = vars(sys.modules["__main__"])
        # cloudpickle substitutes this placeholder for the globals dict.
        self.globals_ref[id(self.main)] = _GLOBALS

    def reducer_override(self, value: Any) -> Any:
        """See ``pickle.Pickler.reducer_override``."""
        if isinstance(value, FunctionType):
            if value in _RECONSTRUCTORS:
                return NotImplemented  # pickle by reference
            if type_hints.is_annotate_function(value):
                return type_hints.reduce_annotate_function(value)
            is_main = value.__module__ in MAIN_NAMES
            return self.reduce_function_by_value(value) if is_main else self.reduce_function(value)
        if type(value) in _DISPATCHED_TYPES:
            return NotImplemented
        if issubclass(type(value), type):
            if value.__module__ not in MAIN_NAMES:
                return super().reducer_override(value)
            factory, values, (attributes, _), *_ = reduced = _reduce_class(value)
            is_top_level = self.is_attribute(value)
            if not (is_top_level or _is_resolvable(value, self.main)):
                return reduced
            # Skip metadata such as ``__dataclass_fields__``, which is large and never holds user state.
            stateful = {name: item for name, item in attributes.items() if name[:2] != "__" or callable(item)}
            stamps = self._fingerprint_all(stateful, "the attribute {} of the class {}", value)
            path = value.__name__ if is_top_level else value.__qualname__
            self._record_carried(stateful, f"{path}.")
            # A protocol's subclass gains an `__init__` when it is first instantiated.
            self.carried[f"{path}.__dict__"] = Stamp(" ".join(sorted(stateful.keys() - {"__init__"})))
            if not is_top_level:
                return reduced
            if table := self.build_table(stateful.values()):
                stamps[TABLE] = table
            return factory, values, (attributes, stamps), None, None, main_program.set_class
        if type(value) is _DeferredCall:
            return value.__reduce__()  # skip the slow dispatch table lookup
        if _is_empty_global(value):
            return self._reduce_empty_global(value)
        if _is_named_sentinel(value):
            return _reduce_named_sentinel(value)
        if hasattr(type(value), "__array__"):
            self._warn_if_shared(value)
        return super().reducer_override(value)

    def _reduce_empty_global(self, value: Any) -> Any:
        """Keep an instance's identity among globals and defaults. An argument is a copy, unless it is a sentinel."""
        sentinel = main_program.sentinel, (type(value), id(value))
        if type(value) is object:
            return sentinel
        if self._is_argument(value):
            return sentinel if is_stateless(value) else NotImplemented
        return _reduce_shared(value, _DeferredCall(*sentinel))

    def _is_argument(self, value: Any) -> bool:
        if self._argument_ids is None:
            self._argument_ids = _ArgumentScanner(self._call).ids
        return id(value) in self._argument_ids

    def _as_variable(self, value: Any) -> Any:
        """Return what to pickle for a global or default, which must be shared even if it is also an argument."""
        is_both = (
            type(value).__module__ in MAIN_NAMES and _is_empty_global(value) and self._is_argument(value)
        )
        return _DeferredCall(*_reduce_shared(value, value)) if is_both else value

    def _warn_if_shared(self, array: Any) -> None:
        """Warn when copying an array or tensor that a forked process pool would share."""
        if (warning := _shared_memory_warning(array)) and type(array) not in self.dispatch_table:
            warnings.warn(warning, RuntimeWarning, stacklevel=1)

    def _fingerprint_all(self, values: Mapping[str, Any], label: str, owner: Any) -> dict[str, Any]:
        """Return each variable's stamp by name. Raises a ``PicklingError`` that names any unpicklable variable."""
        for name, value in values.items():
            if id(value) in self._stamps:
                continue
            start_s = time.thread_time()
            try:
                self._inspect(value)
            except InvalidArguments:  # it already has a better hint
                raise
            except Exception as error:  # custom pickling code can raise anything
                label = label.format(name, owner.__qualname__)
                if shared_objects.holds_any(value):
                    # The usual advice would silently give each process its own.
                    message = f"{label} is or holds a multiprocessing lock, queue, value, array or manager"
                    raise pickle.PicklingError(
                        f"{message}, which calls cannot share\ntry: {shared_objects.HINT}"
                    ) from error
                spawn = main_program.spawn_advice()
                raise pickle.PicklingError(
                    _NOT_PICKLABLE.format(what=label, error=error, spawn=spawn)
                ) from error
            pickling_time.record(name, label, owner.__qualname__, time.thread_time() - start_s)
        return {name: self._stamps[id(value)][1].digest for name, value in values.items()}

    def _record_carried(self, values: Mapping[str, Any], prefix: str = "") -> None:
        for name, value in values.items():
            self.carried[prefix + name] = self._stamps[id(value)][1]

    def _inspect(self, value: Any) -> tuple[object, Stamp, Mapping[Home, Any]]:
        if id(value) not in self._stamps:
            self._stamps[id(value)] = value, *_inspect(value)
        return self._stamps[id(value)]

    def build_table(self, variables: Iterable[Any], others: Sequence[Any] = ()) -> Table:
        """Return the table of the module objects within `variables`, and of those among `others`."""
        found: dict[Home, Any] = {}
        for value in (*variables, *INDEX.find(others).values()) if others else variables:
            if type(value) not in SCALAR_TYPES:
                found.update(self._inspect(value)[2])
        if not found:
            return ()
        self.homes.update(found)
        return [(home, item, self._stamp_state(home, item)) for home, item in found.items()]

    def _stamp_state(self, home: Home, value: Any) -> str | None:
        if type(value) is object or module_index.is_per_process(home, value):
            return None
        self.carried[home] = state = self._inspect(value)[1]
        return STATELESS if is_stateless(value) else state.digest

    def is_attribute(self, value: Any) -> bool:
        """Return whether a function or class is an attribute of ``__main__``."""
        return self.main.get(value.__name__) is value

    def reduce_function_by_value(self, function: FunctionType) -> tuple[Any, ...]:
        """Reduce a function that is pickled by value."""
        factory, (code, variables, *rest), state, *_, setter = super().reduce_function_by_value(function)
        setter = main_program.set_function if self.is_attribute(function) else setter
        if function.__globals__ is self.main:
            captured = state[1]["__globals__"]
            for name, value in list(captured.items()):
                if name in OF_MODULE:
                    del captured[name]
                elif type(value) in _LOCKS:
                    captured[name] = _DeferredCall(_LOCKS[type(value)])
            if not _DYNAMIC_LOOKUPS.isdisjoint(cloudpickle.extract_code_globals(code)):
                variables = _ALL_GLOBALS
        reduced = self._add_globals(function, (factory, (code, variables, *rest)), state, setter)
        # Only stamped variables are searched for nested objects, because that requires pickling them.
        stamps, values = state[1].get("_stamps", {}), list(state[1]["__globals__"].values())
        stamped, others = (values, []) if stamps else ([], values)
        state[1]["__globals__"] = dict(
            zip(state[1]["__globals__"], map(self._as_variable, values), strict=True)
        )
        if function.__defaults__:
            state[1]["__defaults__"] = tuple(map(self._as_variable, function.__defaults__))
        if keywords := function.__kwdefaults__:
            state[1]["__kwdefaults__"] = {name: self._as_variable(item) for name, item in keywords.items()}
        if table := self.build_table(stamped, others + held_values(function)):
            state[1]["_stamps"] = {**stamps, TABLE: table}
            if reduced[-1] is cloudpickle.function_setstate:  # which would not look for the table
                return *reduced[:2], ((), state), None, None, main_program.set_defined_function
        return reduced

    def _add_globals(self, function: FunctionType, call: Any, state: Any, setter: Any) -> tuple[Any, ...]:
        """Build a function's reduce tuple, adding stamps so that the interpreter can keep unchanged globals.

        Args:
            call: the reconstructor and its arguments.
            state: the function's state, including the globals that it uses.
            setter: the state setter.
        """
        if function.__globals__ is self.main:
            label = "the global variable {}, which the function {} uses,"
            used = dict(state[1]["__globals__"])
            # Send all aliases of an object together, or they would end up bound to different copies.
            captured = state[1]["__globals__"]
            if ids := {id(item) for item in captured.values() if type(item) not in _ATOMIC_TYPES}:
                captured.update({name: item for name, item in self.main.copy().items() if id(item) in ids})
            state[1]["_stamps"] = self._fingerprint_all(captured, label, function)
            self._record_carried(used)
            if setter is not main_program.set_function:
                state, setter = ((), state), main_program.set_defined_function
        if setter is main_program.set_function:
            [tracker_id] = self._fingerprint_all(
                {"": function}, "a default or closure of {1}", function
            ).values()
            self._record_carried({function.__name__: function})
            call = cloudpickle.lookup_class_or_track, (tracker_id, _DeferredCall(*call))
        return *call, state, None, None, setter


class NamePickler(CallPickler):
    """Pickles calls for interpreters that import the main script and therefore have their own globals."""

    def reducer_override(self, value: Any) -> Any:
        """Pickle ``__main__`` functions and classes by reference, if a qualified name can reach them."""
        if _is_resolvable(value, self.main):
            return value.__qualname__
        return super().reducer_override(value)

    def _reduce_empty_global(self, value: Any) -> Any:
        return NotImplemented  # an ordinary copy

    def _add_globals(self, function: FunctionType, call: Any, state: Any, setter: Any) -> tuple[Any, ...]:
        if function.__globals__ is self.main:
            state[1]["__globals__"] = {}
        return *call, state, None, None, setter


# --- results ----------------------------------------------------------------------------------------------------------


class _ResultPickler(_Pickler):
    """Pickles results for the submitter whose ``__main__`` this interpreter mirrors."""

    def reducer_override(self, value: Any) -> Any:
        """Pickle the submitter's own definitions by reference.

        Unpickling a class by value would overwrite the attributes of the submitter's original.
        """
        if issubclass(type(value), type) and value.__module__ in MAIN_NAMES and "<" not in value.__qualname__:
            # A nested class can arrive without its enclosing class.
            main_program.load_if_possible(value.__qualname__.split(".")[:-1][:1])
        if (
            _is_resolvable(value, main_program.generation.shared)
            and sys.modules["__main__"] is main_program.MAIN
        ):
            return value.__qualname__
        return super().reducer_override(value)


_ATOMIC_TYPES = SCALAR_TYPES | {FunctionType, ModuleType, type}
"""Types for which aliasing does not matter, so that receiving a value twice is harmless."""


class WithReducers(NamedTuple):
    """Wraps a result that needs extra reducers. The caller receives only `value`."""

    value: object
    reducers: Reducers


def dump_result(value: object, buffer_callback: BufferCallback | None = None) -> bytes:
    """Pickle a call's result. See ``pickle.Pickler`` for `buffer_callback`."""
    if type(value) in SCALAR_TYPES:
        return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)  # ten times faster than creating a pickler
    if type(value) is WithReducers:
        with using(value.reducers):
            return dump_result(value.value, buffer_callback)
    buffer = io.BytesIO()
    _ResultPickler(buffer, buffer_callback).dump(value)
    return buffer.getvalue()


# --- definitions ------------------------------------------------------------------------------------------------------

MAX_DEFINITION_BYTES = 64 * 1024
"""The size limit for a pickled definition. Picklers also flush to their file at this size."""

_CHEAP_PACKAGES = {*sys.stdlib_module_names, *MAIN_NAMES, "numpy", "raftd"}
"""Packages whose small objects are quick to pickle. Other objects, such as Keras models, can take seconds."""


class _TooExpensiveError(Exception):
    """A definition is too large, or potentially too slow, to pickle."""


class _LimitedBuffer(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + len(data) > MAX_DEFINITION_BYTES:
            raise _TooExpensiveError
        return super().write(data)


class _DefinitionPickler(CallPickler):
    """Pickles one ``__main__`` attribute, referring to other top-level functions and classes by name."""

    def __init__(self, file: _LimitedBuffer, definition: Any, *, is_needed: bool) -> None:
        super().__init__(file)
        self._definition = definition
        self._is_needed = is_needed

    def reducer_override(self, value: Any) -> Any:
        """Reject objects that are too expensive to pickle."""
        if isinstance(value, FunctionType) or issubclass(type(value), type):
            if value is not self._definition and value.__module__ in MAIN_NAMES and self.is_attribute(value):
                is_class = not isinstance(value, FunctionType)
                tracker_id = cloudpickle.get_or_create_tracker_id(value) if is_class else ""
                return main_program.attribute, (value.__name__, tracker_id)
        elif value is self._definition and type_hints.is_named_hint(value):
            if value.__module__ in MAIN_NAMES and self.is_attribute(value):
                factory, arguments, *state = type_hints.reduce_named_hint(value)
                return main_program.define, (value.__name__, _DeferredCall(factory, arguments)), *state
        else:
            try:
                _check_cost(value, is_needed=self._is_needed)
            except _TooExpensiveError:
                self.homes.update(INDEX.find([value]))
                raise
        return super().reducer_override(value)

    def _warn_if_shared(self, array: Any) -> None:
        """Do not warn: definitions are sent even if no call uses them."""

    def _add_globals(self, function: FunctionType, call: Any, state: Any, setter: Any) -> tuple[Any, ...]:
        """Refer to the function's globals by name, since each has its own definition."""
        if function.__globals__ is self.main:
            names = tuple(state[1]["__globals__"])
            state[1]["__globals__"] = {}
            return *call, (names, state), None, None, main_program.set_defined_function
        return *call, state, None, None, setter


def _is_code(value: object) -> bool:
    return isinstance(value, FunctionType | type) or type_hints.is_named_hint(value)


def _check_cost(value: object, *, is_needed: bool) -> None:
    """Raise `_TooExpensiveError` if an object is large or may be slow to pickle.

    Args:
        is_needed: whether it is part of a function or class, which every call serializes regardless of cost.
    """
    package = type(value).__module__.partition(".")[0]
    # For NumPy arrays. Ask the class first, because an instance's ``__getattr__`` can raise anything.
    size_bytes = getattr(value, "nbytes", None) if hasattr(type(value), "nbytes") else None
    if (
        isinstance(value, io.IOBase)  # cloudpickle would read the whole file
        or not (is_needed or package in _CHEAP_PACKAGES or own_places(sys.modules[package]))
        or (size_bytes if isinstance(size_bytes, int) else sys.getsizeof(value)) > MAX_DEFINITION_BYTES
    ):
        raise _TooExpensiveError


class Definition(NamedTuple):
    """A pickled ``__main__`` attribute, its stamp, and the homes of the module objects within it."""

    data: bytes
    stamp: str
    homes: AbstractSet[Home]


def dump_definition(value: object) -> Definition:
    """Pickle a ``__main__`` attribute. The data is empty if it is too expensive or unpicklable."""
    if type(value) in _LOCKS:
        value = _DeferredCall(_LOCKS[type(value)])
    buffer = _LimitedBuffer()
    pickler = _DefinitionPickler(buffer, value, is_needed=_is_code(value))
    try:
        _check_cost(value, is_needed=_is_code(value))
        pickler.dump(value)
        if not _is_code(value) and (table := pickler.build_table([value])):
            pickler.dump(table)  # with the same memo
        return Definition(buffer.getvalue(), pickler._inspect(value)[1].digest, pickler.homes)
    except (Exception, SystemExit):  # custom pickling code can raise anything
        return Definition(b"", "", pickler.homes)


class _TablePickler(_DefinitionPickler):
    """Pickles a module object for interpreters, which unpickle it even if no call refers to it."""

    def reducer_override(self, value: Any) -> Any:
        """Reject objects whose copy would affect the original, such as the owner of a directory, or a singleton."""
        cls = type(value)
        if has_identity(value) and (hasattr(cls, "__del__") or isinstance(cls.__new__, FunctionType)):
            raise pickle.PicklingError(f"copying a {cls.__name__} has side effects")
        return super().reducer_override(value)


def find_homes(variables: Iterable[Any]) -> set[Home]:
    """Return the homes of the values in ``__main__``. One search for all of them is much faster than one for each."""
    # Skip the executor, so that a program without other objects never builds the index.
    values = [value for value in variables if not _is_sdk_class(type(value))]
    return set(INDEX.find(values, reread=[value for value in values if type(value) is ModuleType]))


def dump_module_objects(homes: Iterable[Home], previous: ModuleObjects) -> tuple[ModuleObjects, Stamps]:
    """Return ``MainProgram.module_objects``, extended by these objects, and the stamps of those that it has gained."""
    tables = {module: dict(objects) for module, objects in previous.items()}
    stamps: Stamps = {}
    for (module, name), value in INDEX.find(map(module_index.object_at, homes), reread=()).items():
        if type(value) is not object and not module_index.is_per_process((module, name), value):
            objects = tables.setdefault(module, {})
            if objects.get(name, SENT_ON_USE) == SENT_ON_USE:
                objects[name] = _dump_table((module, name), value, stamps)
    if not tables:
        return {}, {}
    importers = [*INDEX.list_watched(), *(module.partition(".")[0] for module in tables)]
    return {module: {} for module in importers} | tables, stamps


def _dump_table(home: Home, value: Any, stamps: Stamps) -> bytes:
    """Pickle a module object's table. A library's object holds settings, whereas the user's may be a slow model."""
    is_library = not own_places(sys.modules[home[0]])
    buffer = _LimitedBuffer()
    try:
        _check_cost(value, is_needed=is_library)
        # Stamps have no size limit, so first find out whether it is large.
        _TablePickler(_LimitedBuffer(), None, is_needed=is_library).dump(value)
        pickler = _DefinitionPickler(buffer, None, is_needed=is_library)
        pickler.dump((pickler.build_table([value]),))
    except (Exception, SystemExit):  # a call that uses the object carries it, or reports the error
        return SENT_ON_USE
    stamps.update(pickler.carried)
    # With the state of an unseeded generator, all processes would draw the same numbers.
    return SENT_ON_USE if random_generators.is_generator(owner_of(value)) else buffer.getvalue()
