"""Reconstruction of the submitter's ``__main__`` module inside an interpreter.

By default the main script is not re-executed. Its functions and classes are installed in ``__main__`` as calls deliver
them. Its other definitions (``MainProgram.definitions``) are unpickled lazily, since they may import modules that most
calls do not need.

Each call carries the globals that its function uses, each with a *stamp*: a fingerprint of its value. A global is
reassigned only when its stamp changes, so mutations by a call or initializer persist. If the submitter changes one, it
starts a new generation (``raftd.tasks.python.state.generation``), in which all are reassigned. Copies of another
module's objects are then replaced by the originals (``raftd.tasks.python.state.module_objects``).

With the "spawn" start method, `set_up` imports the main script instead, and functions are pickled by reference.

Pickles written by ``raftd.tasks.python.pickling.pickles`` refer to this module's functions, so their names are frozen.
"""

from __future__ import annotations

import decimal
import io
import os
import pickle
import re
import sys
import types
from _thread import get_ident
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache, partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from pathlib import Path
from traceback import walk_tb
from types import FunctionType, ModuleType, TracebackType
from typing import Any, BinaryIO
from weakref import WeakKeyDictionary

from raftd.base.paths import is_file
from raftd.tasks import cloudpickle
from raftd.tasks.environment import tracebacks
from raftd.tasks.environment.env_changes import EnvChanges
from raftd.tasks.environment.import_hooks import when_imported
from raftd.tasks.environment.runtime_env import (
    NO_DECIMAL_CONTEXT,
    SENT_ON_USE,
    SETUP,
    MainProgram,
    Setup,
    entered,
    note_main,
    submitted_source,
)
from raftd.tasks.failure import safe_str
from raftd.tasks.pickled_names import pickled
from raftd.tasks.python import type_hints
from raftd.tasks.python.coroutines import invoke
from raftd.tasks.python.reporting import call_warnings, ignored_files, missing_files, missing_packages
from raftd.tasks.python.state import library_settings, module_objects, unsent_state
from raftd.tasks.python.state.generation import FIRST_GENERATION, NO_STAMP, Generation
from raftd.tasks.python.state.module_index import object_at, owner_of
from raftd.tasks.python.state.module_objects import TABLE, Link
from raftd.tasks.python.state.random_generators import is_generator

MAIN = ModuleType("__main__")
"""The module that ``enter`` installs as ``__main__``."""

generation = Generation(FIRST_GENERATION)
"""All that starting over discards. This module's other state belongs to the process."""

_globals: dict[str, Any] = vars(MAIN)
_loading: set[tuple[str, int]] = set()  # (name, thread id) of definitions being unpickled
_pending_objects: dict[str, dict[str, bytes]] = {}  # the part of `MainProgram.module_objects` not yet applied
_sentinels: dict[tuple[type, int], object] = {}

_NO_PROGRAM = MainProgram()

NO_BYTECODE = "-B"
"""The only Python option that can be applied equally well after startup."""

LAZY_IMPORT_TYPE = getattr(types, "LazyImportType", None)  # since Python 3.15

MEMBERS = "_attributes_of_members"
"""The key for per-member attributes in a pickled enum's state."""

is_original: WeakKeyDictionary[type, bool] = WeakKeyDictionary()
"""For each class that was pickled or unpickled by value, whether this process defined it."""


def enter(program: MainProgram, directory: Path | None, generation_name: str = FIRST_GENERATION) -> None:
    """Mirror the submitter's ``__main__`` and Python settings in this interpreter.

    Call this again when the submitter's definitions change. Where a setting is unchanged, a call's override persists.

    Args:
        directory: holds copies of the program's files, or None if the originals are used.
        generation_name: the task's ``GLOBALS_VARIABLE``.
    """
    global generation  # noqa: PLW0603  # pickles call this module's functions, so they cannot be methods
    previous = generation
    if generation_name != previous.name:
        generation = previous.start_over(generation_name, _globals)
    if program is not entered()[1]:
        _mirror(program, _get_program(), directory)
    if generation is not previous:
        load_if_possible(sorted(previous.loaded))
        generation.received_classes.clear()  # a definition can have attributes that are deleted by now


def _get_program() -> MainProgram:
    return entered()[1] or _NO_PROGRAM


def _mirror(program: MainProgram, previous: MainProgram, directory: Path | None) -> None:
    """Apply the differences between two snapshots."""
    for name in previous.definitions.keys() | program.definitions.keys():
        is_changed = previous.definitions.get(name) != program.definitions.get(name)
        # A call may have delivered the new value already.
        if is_changed and generation.update_stamp(name, program.stamps.get(name, NO_STAMP)):
            _globals.pop(name, None)
            generation.shared.pop(name, None)
    sys.argv = [os.fsdecode(argument) for argument in program.argv]
    sys.dont_write_bytecode = NO_BYTECODE in program.options
    if directory is None and os.access(program.executable, os.X_OK):
        # Subprocesses started with `sys.executable` need the submitter's packages.
        sys.executable = program.executable
    if program.recursion_limit != previous.recursion_limit:
        sys.setrecursionlimit(program.recursion_limit)
    if program.authkey != previous.authkey and program.authkey:
        import_module("multiprocessing").current_process().authkey = program.authkey
    if program.decimal_context not in (NO_DECIMAL_CONTEXT, previous.decimal_context):
        context = pickle.loads(program.decimal_context)
        # A new process needs no default context, and an initializer may still change `decimal.DefaultContext`.
        if previous is not _NO_PROGRAM or str(context) != str(decimal.DefaultContext):
            decimal.setcontext(context)
    for module, tables in program.module_objects.items():
        if tables != previous.module_objects.get(module):
            if module not in sys.modules and module not in _pending_objects:
                when_imported(module, partial(_on_import, module))
            _pending_objects[module] = tables
    unsent_state.expect(program.checksums)
    library_settings.apply(program.library_settings, previous.library_settings)
    for name in program.extensions:
        with suppress(ImportError):  # not installed here; calls that need it will fail anyway
            import_module(name)
    _globals.pop("__file__", None)
    MAIN.__spec__ = ModuleSpec(program.module, None) if program.module else None
    if program.file:
        MAIN.__file__ = _find_copy(program.file, directory)
        _record_source(program, previous, MAIN.__file__)
        # Lenient: the submitter's script need not be accessible.
        if not program.module and not os.path.exists(MAIN.__file__):
            # This spec name keeps multiprocessing's "spawn" and "forkserver" from executing the missing script.
            MAIN.__spec__ = ModuleSpec("__main__", None)
    MAIN.__package__ = None if MAIN.__spec__ is None else MAIN.__spec__.parent
    # multiprocessing sets the same alias in its children.
    sys.modules["__main__"] = sys.modules["__mp_main__"] = MAIN
    note_main(program)


def _record_source(program: MainProgram, previous: MainProgram, local_file: str) -> None:
    """Make tracebacks show the main file as it was first submitted. `local_file` is the result of `_find_copy`."""
    if program.file != previous.file:
        source = (
            submitted_source(program.file) if local_file == program.file else Path(local_file).read_bytes()
        )
        tracebacks.record_source(program.file, program.setup.source or source)


def _find_copy(file: str, directory: Path | None) -> str:
    """Locate the copy of ``file`` under ``directory``, falling back to the original path.

    The copied tree may be rooted at any ancestor of the original, so try every path suffix.
    """
    parts = Path(file).parts[1:]
    candidates = (directory.joinpath(*parts[start:]) for start in range(len(parts))) if directory else ()
    return next((str(copy) for copy in candidates if is_file(copy)), file)


# --- before the first call --------------------------------------------------------------------------------------------


def set_up() -> None:
    """Import the main script and run the initializer, if configured. Call this before every call.

    Both run only once. Their working directory is restored each time, because the slot resets it between calls.

    Raises:
        BrokenProcessPool: setup failed, now or earlier. The original exception is chained.
    """
    if not SETUP.is_done and SETUP.error is None:
        _run_setup(_get_program().setup)
    if (error := SETUP.error) is not None:
        from concurrent.futures.process import BrokenProcessPool  # lazy: costs 20 ms

        message = "the executor is broken, because an interpreter cannot be set up"
        raise BrokenProcessPool(f"{message}: {type(error).__name__}: {safe_str(error)}") from error
    if SETUP.cwd:
        os.chdir(SETUP.cwd)


@pickled
def set_max_tasks_per_child(
    count: int, initializer: Callable[..., object] | None, initargs: tuple[Any, ...]
) -> object:
    """Limit this interpreter to `count` tasks, then call the executor's initializer, which may be ``async``."""
    SETUP.max_tasks = count
    return None if initializer is None else invoke(initializer, *initargs)


def _run_setup(setup: Setup) -> None:
    cwd = os.getcwd()
    SETUP.is_running = True
    try:
        if setup.source:
            MAIN.__name__ = "__mp_main__"
            exec(compile(setup.source, _globals["__file__"], "exec", dont_inherit=True), _globals)
        if setup.initializer:
            function, args, kwargs = load(setup.initializer)
            invoke(function, *args, **kwargs)
    except (Exception, SystemExit) as error:  # anything else aborts the attempt; the next one retries
        add_advice(error)
        SETUP.error = error
    else:
        SETUP.is_done = True
        SETUP.cwd = "" if os.getcwd() == cwd else os.getcwd()
    finally:
        SETUP.is_running = False


# --- unpickling -------------------------------------------------------------------------------------------------------


_links: ContextVar[list[Link] | None] = ContextVar("links", default=None)
"""The links of the pickle being loaded. They wait until its end, because objects in a cycle are incomplete before."""

ENV_CHANGES = EnvChanges(is_unpickling=lambda: _links.get() is not None)


def load(data: bytes | BinaryIO, *, is_call: bool = True) -> Any:
    """Unpickle a call or definition from bytes or a file.

    Args:
        is_call: False for a definition or any other pickle whose copies of module objects may be outdated. It can be
            followed by a second pickle with their table.

    Raises:
        ImportError: a module called ``sys.exit`` at import time, for example while parsing options.
        Exception: unpickling runs user code, which can raise anything.
    """
    links: list[Link] = []
    token = _links.set(links)
    try:
        if not isinstance(data, bytes):
            value = pickle.load(data)
        else:
            value = pickle.loads(data) if is_call else _load_with_table(data)
        if _pending_objects and is_call:
            _apply_pending_objects()
        while links:
            links[0].apply(is_current=is_call)
            if is_call and _imported_pending_modules():  # the link has just imported their module
                _apply_pending_objects()
                links[0].apply(is_current=True)  # its copies may be newer
            del links[0]
        return value
    except SystemExit as error:
        name = _imported_module(error.__traceback__)
        raise ImportError(f"{name} called sys.exit({error.code!r}) on import") from error
    finally:
        _links.reset(token)
        ENV_CHANGES.revert()
        for link in links:  # there are none unless it failed
            _discard_link(link)


def load_call(loader: Callable[[Any], Any], source: object) -> Any:
    """Return ``loader(source)``, a function with its arguments, of which none is a global.

    An object that is both has one copy in the pickle. If the global has taken that, a second load provides another.
    """
    assigned_ids = generation.assigned_ids = set()
    _, args, kwargs = call = loader(source)
    if not assigned_ids or SETUP.is_running:  # an initializer may fill a global through its arguments
        return call
    return call if assigned_ids.isdisjoint(map(id, (*args, *kwargs.values()))) else loader(source)


def installed_state() -> tuple[list[object], object]:
    """Return all that decides what `load` assigns: objects to compare by identity, and stamps to compare by value."""
    stamps = generation.stamps.copy(), module_objects._stamps.copy(), list(_globals)
    return [entered()[1], generation, *generation.shared.values()], stamps


def _load_with_table(data: bytes) -> Any:
    file = io.BytesIO(data)
    unpickler = pickle.Unpickler(file)
    value = unpickler.load()
    if file.tell() == len(data):
        return value
    return module_objects.relink(value, module_objects.adopt(unpickler.load(), is_current=False), {})


def _defer_link(link: Link) -> None:
    if (links := _links.get()) is not None:  # plain ``pickle.loads`` keeps the copies
        links.append(link)


def _discard_link(link: Link) -> None:
    """Make the next call assign the variables again, since they may still hold copies."""
    prefix = f"{id(link.owner)}." if isinstance(link.owner, type) else ""
    for name in link.stamps:
        generation.update_stamp(prefix + name, NO_STAMP)
    name = link.owner.__name__
    if link.is_new and generation.shared.get(name) is link.owner:
        del generation.shared[name]


def _apply_pending_objects(finished: str = "") -> None:
    """Give the objects that ``__main__`` refers to the submitter's state, if their modules have been imported.

    This precedes any user code that could change them. It follows a call's imports, which may add to them too.

    Args:
        finished: a module whose code has run, although its import has not returned yet.
    """
    while modules := _imported_pending_modules() - _initializing_modules(finished):
        for module in sorted(modules):
            _apply_objects(module)


def _imported_pending_modules() -> set[str]:
    return _pending_objects.keys() & sys.modules.keys()


def _initializing_modules(finished: str) -> set[str]:
    specs = {name: getattr(sys.modules.get(name), "__spec__", None) for name in _imported_pending_modules()}
    return {
        name for name, spec in specs.items() if name != finished and getattr(spec, "_initializing", False)
    }


def _on_import(module: str) -> None:
    """Handle an import by a running function, rather than by `load`.

    First let the importing modules finish that the submitter has imported too, since the state includes their changes.
    """
    if _links.get() is None and not _initializing_modules(module):
        _apply_pending_objects(module)


def _apply_objects(module: str) -> None:
    tables = _pending_objects.pop(module, {})
    if not module_objects.accepts_state(module):
        return
    for name, data in tables.items():
        try:
            if data != SENT_ON_USE:
                module_objects.adopt(load(data, is_call=False)[0])
            elif _get_program().setup.initializer or is_generator(owner_of(object_at((module, name)))):
                module_objects.record_state((module, name))
        except Exception as error:
            # The call may not use the object. If it refers to it, its own copy fails too.
            call_warnings.warn_once(
                f"value of {module}.{name}",  # as in ``unsent_state``, which would repeat it
                f"calls do not see your program's changes to {module}.{name}, because it cannot be unpickled:"
                f" {type(error).__name__}: {error}\n"
                "try: make any changes in the function, or in RaftExecutor(initializer=FUNCTION)",
            )
        except BaseException:  # the attempt is aborted; the next one retries
            _pending_objects[module] = tables
            raise


def missing_module(error: BaseException) -> str:
    """Return the missing module that kept a call from starting, or "" if `error` has another cause.

    The call has not started if the traceback reaches `set_up` or `load` through raftd frames only.
    """
    cause = SETUP.error or error
    if not isinstance(cause, ModuleNotFoundError):
        return ""
    for frame, _ in walk_tb(error.__traceback__):
        if frame.f_code in (load.__code__, set_up.__code__):
            return cause.name or str(cause)
        if not str(frame.f_globals.get("__name__")).startswith("raftd."):
            break
    return ""


def spawn_advice() -> str:
    """Return a hint suffix that suggests "spawn", or "" if the program has no importable main script."""
    if os.path.basename(vars(sys.modules["__main__"]).get("__file__") or "") in (
        "",
        "<stdin>",
        "__main__.py",
    ):
        return ""
    return (
        "; or let each interpreter import the main file, with "
        'RaftExecutor(mp_context=multiprocessing.get_context("spawn"))'
    )


def add_advice(error: BaseException) -> None:
    """Attach a hint to an exception that probably occurred because the main script has not run here."""
    if not ignored_files.add_note(error):
        missing_files.add_note(error)
        missing_packages.add_note(error)
    names = {frame.f_code.co_name for frame, _ in walk_tb(error.__traceback__)}
    cannot_copy = not names.isdisjoint(cloudpickle.CLASS_RECONSTRUCTOR_NAMES)
    cannot_import = {"load", "<module>"} <= names and not isinstance(error, ImportError | SyntaxError)
    is_django = type(error).__name__ in ("AppRegistryNotReady", "ImproperlyConfigured")
    is_likely = cannot_copy or cannot_import or is_django or _is_unregistered_class(error, "load" in names)
    if is_likely and not _get_program().setup.source:
        note = f"your main program has not run in this call's process\ntry: {_setup_hint(is_django)}"
        # Avoid `add_note`: the class may forbid attribute assignment.
        vars(error).setdefault("__notes__", []).append(note)


def _setup_hint(is_django: bool) -> str:
    if is_django:
        hint = "set DJANGO_SETTINGS_MODULE, call django.setup() in the function, and import models only after that"
    elif SETUP.runs_jobs:
        hint = "define classes in a module, and do any setup at the top of the function's module"
    else:
        hint = "define classes in a module, and do any setup in RaftExecutor(initializer=FUNCTION)"
    return hint if SETUP.runs_jobs else hint + spawn_advice()


def _is_unregistered_class(error: BaseException, is_loading: bool) -> bool:
    """Return whether a library failed to look up a class of the main program by name, as Keras does for a layer."""
    text = " ".join(argument for argument in error.args if isinstance(argument, str))
    if not (is_loading or isinstance(error, KeyError) or re.search(r"(?i)regist|unknown|locate", text)):
        return False
    definitions = _get_program().definitions
    names = definitions.keys() & re.findall(r"\w+", text)
    # Inspect the pickles, since loading a definition could import modules.
    return any(set_class.__name__.encode() in definitions[name] for name in names)


def _imported_module(trace: TracebackType | None) -> str:
    """Return the name of the innermost module being imported in a traceback."""
    name = "a module"
    while trace is not None:
        if trace.tb_frame.f_code.co_name == "<module>":
            name = trace.tb_frame.f_globals["__name__"]
        trace = trace.tb_next
    return name


def _load_definition(name: str) -> Any:
    """Unpickle a definition on first access."""
    key, program = (name, get_ident()), _get_program()
    if name not in program.definitions or key in _loading:
        raise AttributeError(f"module '__main__' has no attribute {name!r}")
    _loading.add(key)
    try:
        value = load(program.definitions[name], is_call=False)
    finally:
        _loading.discard(key)
    if _links.get() is None:  # a running function may use the modules that this has imported
        _apply_pending_objects()
    value = generation.shared.setdefault(name, value)
    if _globals.setdefault(name, value) is value:
        generation.update_stamp(name, program.stamps.get(name, NO_STAMP))
        generation.loaded.add(name)
    return _globals[name]


def _get_attribute(name: str) -> Any:
    value = _load_definition(name)
    return value.resolve() if type(value) is LAZY_IMPORT_TYPE else value


_globals["__getattr__"] = _get_attribute


@pickled
def variables(complete: bool) -> dict[str, Any]:
    """Return the globals for functions defined in ``__main__``.

    Args:
        complete: load all definitions eagerly, for functions with dynamic lookups such as ``globals()[name]``, which
            bypass ``__main__.__getattr__``.
    """
    if complete:
        load_if_possible(_get_program().definitions)
    return _globals


def load_if_possible(names: Iterable[str]) -> None:
    """Load definitions that a function may need, ignoring failures such as a module missing on this node."""
    for name in names:
        if name not in _globals and name in _get_program().definitions:
            with suppress(Exception):
                _load_definition(name)


def _load_annotations(value: Any) -> None:
    """Load the definitions named in string annotations, so that ``typing.get_type_hints`` can resolve them.

    With ``from __future__ import annotations``, all annotations are strings.
    """
    if isinstance(hints := type_hints.evaluate(value), Exception):
        return  # raised if the call reads them
    for annotation in hints.values():
        for text in type_hints.iter_strings(annotation):
            load_if_possible(_names_in(text))


@lru_cache(maxsize=1000)
def _names_in(annotation: str) -> list[str]:
    return re.findall(r"[^\W\d]\w*", annotation)


@pickled
def attribute(name: str, tracker_id: str) -> Any:
    """Resolve a reference to a function or class in ``__main__``.

    Args:
        tracker_id: cloudpickle's class id, which resolves cyclic references between classes. Empty for functions.
    """
    cls = cloudpickle.DYNAMIC_CLASS_TRACKER_BY_ID.get(tracker_id)
    return getattr(MAIN, name) if cls is None else cls


@pickled
def define(name: str, value: object) -> object:
    """Bind a definition before its state is unpickled, so that the state can refer to it.

    Args:
        name: that of a global, or a key in angle brackets for an object that only needs to keep its identity.
    """
    return (generation.unnamed if name.startswith("<") else _globals).setdefault(name, value)


def _set_globals(function: FunctionType, state: Any, *, is_new: bool = True) -> None:
    """Move the globals from cloudpickle's function state into the function's namespace. See `Link` for `is_new`."""
    stamps = state[1].pop("_stamps", {})
    used_globals, state[1]["__globals__"] = state[1]["__globals__"], {}
    if function.__globals__ is _globals:  # not so for a wrapper from another module's decorator
        used_globals = generation.select_changed(used_globals, stamps, _globals)
    if TABLE in stamps:
        assigned = {name: stamps.get(name, NO_STAMP) for name in used_globals}
        _defer_link(Link(stamps[TABLE], function, assigned, is_new))
    function.__globals__.update(used_globals)


@pickled
def sentinel(cls: type, object_id: int) -> object:
    """Return the local counterpart of a submitter's sentinel. It is the same object until a call sets an attribute."""
    key = cls, object_id
    if key not in _sentinels or object.__getstate__(_sentinels[key]) is not None:
        _sentinels[key] = object.__new__(cls)
    return _sentinels[key]


@pickled
def set_function(function: FunctionType, state: Any) -> None:
    """Restore a top-level ``__main__`` function. If it is already installed, keep its defaults and closure."""
    name = state[1]["__name__"]
    _set_globals(function, state, is_new=generation.shared.get(name) is not function)
    if generation.shared.get(name) is not function:
        vars(function).clear()
        cloudpickle.function_setstate(function, state)
        _bind(name, function)


def _bind(name: str, value: FunctionType | type) -> None:
    _globals[name] = generation.shared[name] = value
    generation.loaded.discard(name)
    _load_annotations(value)


@pickled
def set_attributes(cls: type, state: Any) -> None:
    """Restore the state of a class that was pickled by value, unless it has returned to the process that defined it."""
    _restore_class(cls, state[0], set(state[0]))


def _restore_class(cls: type, attributes: dict[str, Any], names: Iterable[str]) -> None:
    """Assign a class's attributes. `names` also has those that the submitter has sent unchanged."""
    if is_original.setdefault(cls, False):
        return  # copied methods would be disconnected from their module's globals
    members = attributes.pop(MEMBERS, {})
    with generation.receive_class(cls, names):
        cloudpickle.class_setstate(cls, (attributes, {}))
    for name, values in members.items():
        vars(getattr(cls, name)).update(values)
    if cls.__qualname__ != cls.__name__:  # `set_class` does this for a top-level class, after binding it
        _load_annotations(cls)


@pickled
def set_class(cls: type, state: Any) -> None:
    """Restore a top-level ``__main__`` class. Its attributes are stamped and persist like globals."""
    attributes, stamps = state
    changed = generation.select_changed(attributes, stamps, vars(cls), f"{id(cls)}.")
    if TABLE in stamps:
        _defer_link(Link(stamps[TABLE], cls, {name: stamps.get(name, NO_STAMP) for name in changed}))
    _restore_class(cls, changed, attributes)
    _bind(cls.__name__, cls)


@pickled
def set_defined_function(function: FunctionType, state: tuple[Sequence[str], Any]) -> None:
    """Restore any other function from the main program, such as a method or one inside a definition.

    Args:
        state: the names of the definitions that the function uses, and its remaining state.
    """
    names, rest = state
    _set_globals(function, rest)
    cloudpickle.function_setstate(function, rest)
    for name in names:
        # Load eagerly, because global lookups bypass `__main__.__getattr__`.
        if (
            name not in _globals
            and name in _get_program().definitions
            and (name, get_ident()) not in _loading
        ):
            _load_definition(name)
    _load_annotations(function)


@pickled
def cached_function(function: Callable[..., Any], parameters: dict[str, Any], tracker_id: str) -> Any:
    """Reconstruct an ``lru_cache`` wrapper, reusing an earlier one so that its cache survives across calls."""
    wrapper = cloudpickle.lookup_class_or_track(tracker_id, lru_cache(**parameters)(function))
    generation.cached_functions[wrapper] = tracker_id
    return wrapper
