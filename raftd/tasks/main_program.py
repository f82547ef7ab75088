"""The ``__main__`` of an interpreter that runs functions of a program.

Usually the main file of the program is not executed again. Instead, functions and classes of the main program become
attributes of ``__main__`` when they arrive with a call. Everything else that the program has defined is unpickled when
it is first used (``MainProgram.definitions``), because that can import modules which most calls do not need.

Each call contains the global variables that its function uses, and a stamp of each value. A variable is assigned only
if its stamp differs from the last one. So what a function or initializer has done to it stays, until the program
changes it.

With the start method "spawn", `set_up` imports the main file instead, and calls contain only names.

``raftd.tasks.pickles`` writes pickles that name the functions of this module.
"""

from __future__ import annotations

import os
import pickle
import re
import sys
from _thread import get_ident
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from importlib import import_module
from importlib.machinery import ModuleSpec
from pathlib import Path
from traceback import walk_tb
from types import FunctionType, ModuleType, TracebackType
from typing import Any, BinaryIO

from raftd.tasks import cloudpickle
from raftd.tasks.surroundings import SETUP, SETUP_FAILED, MainProgram, Setup, entered, note_main

MAIN = ModuleType("__main__")
"""``enter`` makes this module the ``__main__`` of the interpreter."""

_variables: dict[str, Any] = vars(MAIN)
_definitions: dict[str, bytes] = {}  # as in `MainProgram`
_loading: set[tuple[str, int]] = set()  # the definitions that are being unpickled, and the threads that do it
_stamps: dict[str, str | None] = {}  # of the values that the program has sent last, by name

NO_BYTECODE = "-B"
"""The only option of an interpreter that has the same effect if it is set later."""

MEMBERS = "_attributes_of_members"
"""The state of a pickled enum has the attributes of its members under this name."""

shared: dict[str, object] = {}
"""The functions and classes that have the same name in the submitter's ``__main__``."""


def enter(program: MainProgram, directory: Path | None) -> None:
    """Make this interpreter look like the one that runs the main program of a submitter.

    Call this again when the program has defined more. If a setting is the same as before, functions keep their own.

    Args:
        program: the main program.
        directory: contains copies of the program's files; None if the interpreter uses the original files.
    """
    previous = entered()[1] or MainProgram()
    if program is previous:
        return
    new = program.definitions
    for name in _definitions.keys() | new.keys():
        # The program has changed or deleted it, and no call has brought the new value yet.
        if _definitions.get(name) != new.get(name) and _update_stamp(name, program.stamps.get(name)):
            _variables.pop(name, None)
            shared.pop(name, None)
    _definitions.clear()
    _definitions.update(new)
    sys.argv = [os.fsdecode(argument) for argument in program.argv]
    sys.dont_write_bytecode = NO_BYTECODE in program.options
    if directory is None and os.access(program.executable, os.X_OK):
        # Programs that a function starts with this interpreter need the packages of the submitter.
        sys.executable = program.executable
    if program.recursion_limit != previous.recursion_limit:
        sys.setrecursionlimit(program.recursion_limit)
    if program.authkey != previous.authkey and program.authkey:
        import_module("multiprocessing").current_process().authkey = program.authkey
    if program.decimal_context not in (b"", previous.decimal_context):
        import decimal  # not at the top, because few programs need it

        decimal.setcontext(pickle.loads(program.decimal_context))
    for name in program.extensions:
        with suppress(ImportError):  # this node lacks the package, so functions that need it will fail anyway
            import_module(name)
    _variables.pop("__file__", None)
    MAIN.__spec__ = ModuleSpec(program.module, None) if program.module else None
    if program.file:
        MAIN.__file__ = _find_copy(program.file, directory)
        if not program.module and not os.path.exists(MAIN.__file__):
            # The start methods "spawn" and "forkserver" of multiprocessing execute the main file, but not if the module
            # has this name.
            MAIN.__spec__ = ModuleSpec("__main__", None)
    MAIN.__package__ = None if MAIN.__spec__ is None else MAIN.__spec__.parent
    # Children of multiprocessing have the second name, too.
    sys.modules["__main__"] = sys.modules["__mp_main__"] = MAIN
    note_main(program)


def _find_copy(file: str, directory: Path | None) -> str:
    """Return the path of a copy of this file in the directory, or the path of the file itself if there is none.

    Copies have the same path relative to a directory that contains the original file, which may have any depth.
    """
    parts = Path(file).parts[1:]
    candidates = (directory.joinpath(*parts[start:]) for start in range(len(parts))) if directory else ()
    return next((str(copy) for copy in candidates if copy.is_file()), file)


# --- before the first call --------------------------------------------------------------------------------------------


def set_up() -> None:
    """Import the main file and run the initializer, if the executor wants this. Call this before each call.

    Both happen only once. But the slot resets the directory and the environment for each call, so changes to these are
    repeated.

    Raises:
        BrokenProcessPool: one of them has failed, now or before. Its exception is the cause.
    """
    if SETUP.env is None and SETUP.error is None:
        _run_setup((entered()[1] or MainProgram()).setup)
    if (error := SETUP.error) is not None:
        from concurrent.futures.process import BrokenProcessPool  # not at the top, because it takes 20 ms

        raise BrokenProcessPool(f"{SETUP_FAILED}: {type(error).__name__}: {error}") from error
    if SETUP.env:
        os.environ.update(SETUP.env)
    for name in SETUP.unset:
        os.environ.pop(name, None)
    if SETUP.cwd:
        os.chdir(SETUP.cwd)


def _run_setup(setup: Setup) -> None:
    env, cwd = dict(os.environ), os.getcwd()
    SETUP.is_running = True
    try:
        if setup.source:
            MAIN.__name__ = "__mp_main__"
            exec(compile(setup.source, _variables["__file__"], "exec", dont_inherit=True), _variables)
        if setup.initializer:
            function, args, kwargs = load(setup.initializer)
            function(*args, **kwargs)
    except (Exception, SystemExit) as error:  # others mean that the attempt ends; the next one begins again
        add_advice(error)
        SETUP.error = error
    else:
        SETUP.env = dict(os.environ.items() - env.items())
        SETUP.unset = tuple(env.keys() - os.environ.keys())
        SETUP.cwd = "" if os.getcwd() == cwd else os.getcwd()
    finally:
        SETUP.is_running = False


# --- unpickling -------------------------------------------------------------------------------------------------------


def load(data: bytes | BinaryIO) -> Any:
    """Unpickle a call or a definition, from bytes or from a file.

    Raises:
        ImportError: a module has called ``sys.exit`` when it was imported, for example because of a wrong option.
        Exception: unpickling runs code of the user, which can raise anything.
    """
    try:
        return pickle.loads(data) if isinstance(data, bytes) else pickle.load(data)
    except SystemExit as error:
        name = _imported_module(error.__traceback__)
        raise ImportError(f"{name} has called sys.exit({error.code!r}) when it was imported") from error


def missing_module(error: BaseException) -> str:
    """Return the module for lack of which a call could not begin; empty if `error` has another cause.

    The call has not begun if the error comes from `set_up`, or if only code of raftd and raftctl has led to `load`.
    """
    cause = SETUP.error or error
    if not isinstance(cause, ModuleNotFoundError):
        return ""
    for frame, _ in walk_tb(error.__traceback__):
        if frame.f_code in (load.__code__, set_up.__code__):
            return cause.name or str(cause)
        if not str(frame.f_globals.get("__name__")).startswith(("raftd.", "raftctl.")):
            break
    return ""


def spawn_advice() -> str:
    """Return the end of an advice, which names "spawn"; empty if the program has no main file that can be imported."""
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
    """Add a note to the exception of a call if its probable cause is that the main file has not run here."""
    names = {frame.f_code.co_name for frame, _ in walk_tb(error.__traceback__)}
    cannot_copy = not names.isdisjoint(("_make_skeleton_class", "_make_skeleton_enum", "_class_setstate"))
    cannot_import = {"load", "<module>"} <= names and not isinstance(error, ImportError | SyntaxError)
    is_django = type(error).__name__ in ("AppRegistryNotReady", "ImproperlyConfigured")
    if (cannot_copy or cannot_import or is_django) and not (entered()[1] or MainProgram()).setup.source:
        note = (
            "your main program has not run in the process of this call\n"
            f"try: define classes in a module, and make settings in RaftExecutor(initializer=FUNCTION){spawn_advice()}"
        )
        # Not `add_note`: the class may refuse that its attributes are set.
        vars(error).setdefault("__notes__", []).append(note)


def _imported_module(trace: TracebackType | None) -> str:
    """Return the name of the module whose import has raised an exception."""
    name = "a module"
    while trace is not None:
        if trace.tb_frame.f_code.co_name == "<module>":
            name = trace.tb_frame.f_globals["__name__"]
        trace = trace.tb_next
    return name


def _load_definition(name: str) -> Any:
    """Return something that the main program has defined. This is ``__main__.__getattr__``."""
    key = name, get_ident()
    if name not in _definitions or key in _loading:
        raise AttributeError(f"module '__main__' has no attribute {name!r}")
    _loading.add(key)
    try:
        value = load(_definitions[name])
    finally:
        _loading.discard(key)
    return _variables.setdefault(name, shared.setdefault(name, value))


_variables["__getattr__"] = _load_definition


def variables(complete: bool) -> dict[str, Any]:
    """Return the global variables for functions of the main program.

    Args:
        complete: unpickle all definitions first, because the function looks up variables in a way that does not call
            ``__main__.__getattr__``, such as ``globals()[name]``.
    """
    if complete:
        load_if_possible(_definitions)
    return _variables


def load_if_possible(names: Iterable[str]) -> None:
    """Load definitions that a function may need.

    If one cannot be loaded, ignore it: for example, it may need a module that is not installed on this node.
    """
    for name in names:
        if name in _definitions and name not in _variables:
            with suppress(Exception):
                getattr(MAIN, name)


def _load_annotations(value: Any) -> None:
    """Load what the annotations of a function or class name, so that ``typing.get_type_hints`` finds it.

    This is necessary if annotations are texts, for example after ``from __future__ import annotations``.
    """
    for annotation in value.__annotations__.values():
        if type(annotation) is str:
            load_if_possible(_names_in(annotation))


@lru_cache(maxsize=1000)
def _names_in(annotation: str) -> list[str]:
    return re.findall(r"[^\W\d]\w*", annotation)


def attribute(name: str, tracker_id: str) -> Any:
    """Return a function or class that is an attribute of ``__main__``.

    Args:
        tracker_id: cloudpickle's id of a class, to find classes that refer to each other; empty for functions.
    """
    cls = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(tracker_id)
    return getattr(MAIN, name) if cls is None else cls


def _update_stamp(name: str, stamp: str | None) -> bool:
    """Record the stamp of a value that the program has sent. Return whether it is new; None always is."""
    is_new = stamp is None or _stamps.get(name) != stamp
    _stamps[name] = stamp
    return is_new


def _select_changed(
    values: Mapping[str, Any], stamps: Mapping[str, str], present: Mapping[str, Any], prefix: str = ""
) -> dict[str, Any]:
    """Return the variables that must be assigned: the program has changed them, or they are not `present`."""
    return {
        name: value
        for name, value in values.items()
        if _update_stamp(prefix + name, stamps.get(name)) or name not in present
    }


def _set_globals(function: FunctionType, state: Any) -> None:
    """Assign the global variables in cloudpickle's state of a function, and remove them from it."""
    used, state[1]["__globals__"] = state[1]["__globals__"], {}
    if function.__globals__ is _variables:  # otherwise a decorator of another module has made the function
        used = _select_changed(used, state[1].pop("_stamps", {}), _variables)
    function.__globals__.update(used)


@cache
def sentinel(cls: type, number: int) -> object:
    """Return the copy of an empty object of the program. It is the same in all calls, and in variables that stay."""
    return object.__new__(cls)


def set_function(function: FunctionType, state: Any) -> None:
    """Finish a function that is an attribute of ``__main__``. If it is known, keep its defaults and closure."""
    _set_globals(function, state)
    name = state[1]["__name__"]
    if shared.get(name) is not function:
        cloudpickle._function_setstate(function, state)
        _variables[name] = shared[name] = function
        _load_annotations(function)


def set_attributes(cls: type, state: Any) -> None:
    """Finish the copy of a class."""
    members = state[0].pop(MEMBERS, {})
    cloudpickle._class_setstate(cls, state)
    for name, attributes in members.items():
        vars(getattr(cls, name)).update(attributes)


def set_class(cls: type, state: Any) -> None:
    """Finish a class that is an attribute of ``__main__``. Its attributes stay like global variables."""
    attributes, stamps = state
    set_attributes(cls, (_select_changed(attributes, stamps, vars(cls), f"{id(cls)}."), {}))
    _variables[cls.__name__] = shared[cls.__name__] = cls
    _load_annotations(cls)


def set_defined_function(function: FunctionType, state: tuple[Sequence[str], Any]) -> None:
    """Finish a function that belongs to a definition, or another one of the main program, such as a method.

    Args:
        state: the names of the definitions that the function uses, and its state without them.
    """
    names, rest = state
    _set_globals(function, rest)
    cloudpickle._function_setstate(function, rest)
    for name in names:
        # A function looks its global variables up in a way that does not call `__main__.__getattr__`.
        if name in _definitions and name not in _variables and (name, get_ident()) not in _loading:
            getattr(MAIN, name)
    _load_annotations(function)


def cached_function(function: Callable[..., Any], parameters: dict[str, Any], tracker_id: str) -> Any:
    """Return a function with a ``functools.lru_cache``; the same one, with its cache, if it has arrived before."""
    return cloudpickle._lookup_class_or_track(tracker_id, lru_cache(**parameters)(function))
