"""Captures ``__main__`` and the interpreter settings, so that remote functions see the same main program."""

from __future__ import annotations

import decimal
import locale
import logging
import os
import pickle
import sys
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cache, lru_cache
from pathlib import Path
from types import FunctionType
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from raftctl.client.process.identity import new_submitter_id
from raftctl.client.program.modules import MODULE_TRACKER
from raftctl.client.serialization.parts import pickle_call
from raftd.base.paths import is_file
from raftd.tasks.environment.runtime_env import Forwarding, MainProgram, Setup, entered, is_installed
from raftd.tasks.python.state import library_settings
from raftd.tasks.python.state.stamps import Home, Stamps

if TYPE_CHECKING:
    from raftd.tasks.python.pickling.pickles import Definition

log = logging.getLogger(__name__)  # warnings go to stderr unless logging is configured

_NO_MAIN_FILE = (
    "cannot import the main file on the nodes (interactive session or __main__.py): its functions are sent,"
    " but its setup code does not run\ntry: RaftExecutor(initializer=FUNCTION)"
)

_HASH_SEED = os.environ.get("PYTHONHASHSEED", "")
"""Read at import time, because later changes to the variable do not affect this process."""

_VIRTUAL_ENV = os.path.realpath(sys.prefix) if is_file(Path(sys.prefix, "pyvenv.cfg")) else ""
"""Resolved at import time, because a deployment may repoint a symlink such as ``current`` to another release."""

_EXTENSIONS = ("raftctl.joblib",)
"""See `MainProgram.extensions`."""

_FLAGS = {"debug": "d", "optimize": "O", "dont_write_bytecode": "B", "verbose": "v", "bytes_warning": "b"}

_LEVEL_PROBE = logging.getLogger(f"{__name__}.probe")
"""Detects level changes without scanning all loggers: any ``setLevel`` clears every logger's private cache."""


def pin_to_virtual_env(path: str) -> str:
    """If a path is part of the virtual environment, return it under that environment's real path."""
    if _VIRTUAL_ENV and path.startswith(sys.prefix + os.sep) and is_installed(path):
        return _VIRTUAL_ENV + path.removeprefix(sys.prefix)
    return path


def _inherited_program() -> MainProgram | None:
    """In a call, return the program that submitted it. Nested calls must not require a remote machine's interpreter."""
    program = entered()[1]
    if program is None or program.executable == sys.executable or os.access(program.executable, os.X_OK):
        return program
    return replace(program, executable="")


class MainTracker:
    """Maintains a snapshot of the main program, picking up new definitions such as those from notebook cells.

    Attributes:
        version: counts the snapshots, including those that found no change.
        homes: those of the imported objects that ``__main__`` refers to. `Generations` adds their state.
    """

    def __init__(self) -> None:
        self.version = 0
        self.homes: set[Home] = set()
        # The size of ``__main__``, recursion limit, authkey, root handlers, `_epoch`, the cell and ``sys.argv``.
        self._cache_key: tuple[int, int, bytes, bool, int, object, list[str]] | None = None
        self._program = MainProgram()
        # The functions and classes in `_program.definitions`. Other values can be large and must not be kept alive.
        # Nor may the program's globals be: at exit, Python would not flush the files that they hold.
        self._code: dict[str, tuple[weakref.ref[Any], Definition]] = {}
        self._epoch = 0

    def invalidate(self) -> None:
        """Take a new snapshot for the next call. A new client does this, just as a new process pool forks again."""
        self._epoch += 1

    def refresh(self) -> MainProgram:
        """Return the current snapshot, which is the same object as long as nothing changes.

        This runs for every call, and takes about a microsecond unless there are new names. A redefined function is only
        detected with the next new name or notebook cell.
        """
        variables = vars(sys.modules["__main__"])
        settings = library_settings.read()
        has_handler = bool(logging.root.handlers)
        cell = "get_ipython" in variables and getattr(variables["get_ipython"](), "execution_count", None)
        key = len(variables), sys.getrecursionlimit(), _authkey(), has_handler, self._epoch, cell, sys.argv
        if key != self._cache_key or not getattr(_LEVEL_PROBE, "_cache", True):
            _LEVEL_PROBE.disabled = False  # ``dictConfig`` disables existing loggers
            _LEVEL_PROBE.isEnabledFor(logging.INFO)  # refills its cache
            key = (*key[:6], [*sys.argv])  # copied, because the program can mutate the list
            program = replace(
                _inherited_program() or self._describe(variables),
                authkey=key[2],
                forwarding=Forwarding(_log_levels(), has_handler),
                library_settings=settings,
            )
            if program != self._program:
                self._program = program
            self._cache_key = key
            self.version += 1
        if settings != self._program.library_settings:
            self._program = replace(self._program, library_settings=settings)
        return self._program

    def _describe(self, variables: Mapping[str, Any]) -> MainProgram:
        spec, file = variables.get("__spec__"), variables.get("__file__")
        from raftd.tasks.python.pickling.pickles import OF_MODULE, find_homes  # lazy: slow to import

        excluded_names = OF_MODULE.union(("__doc__",), _ipython_names(variables))
        variables = {name: value for name, value in dict(variables).items() if name not in excluded_names}
        homes = find_homes(variables.values())
        definitions = self._dump_definitions(variables)
        self.homes = homes.union(*(definition.homes for definition in definitions.values()))
        definitions = {name: definition for name, definition in definitions.items() if definition.data}
        return MainProgram(
            argv=tuple(os.fsencode(str(argument)) for argument in sys.argv),
            file=os.path.abspath(file) if file else "",
            module=spec.name if spec is not None else "",
            options=interpreter_options(),
            hash_seed=_hash_seed(),
            executable=pin_to_virtual_env(sys.executable or ""),
            virtual_env=_VIRTUAL_ENV,
            definitions={name: definition.data for name, definition in definitions.items()},
            stamps={name: definition.stamp for name, definition in definitions.items()},
            recursion_limit=sys.getrecursionlimit(),
            extensions=tuple(name for name in _EXTENSIONS if name in sys.modules),
            checksums=MODULE_TRACKER.checksums(),
        )

    def _dump_definitions(self, variables: Mapping[str, Any]) -> dict[str, Definition]:
        """Pickle the program's functions, classes, modules and constants."""
        from raftd.tasks.python.pickling.pickles import dump_definition

        definitions: dict[str, Definition] = {}
        code: dict[str, tuple[weakref.ref[Any], Definition]] = {}
        for name, value in variables.items():
            cached = self._code.get(name)
            is_code = isinstance(value, FunctionType | type)
            definitions[name] = (
                cached[1] if is_code and cached and cached[0]() is value else dump_definition(value)
            )
            if is_code and definitions[name].data:
                code[name] = weakref.ref(value), definitions[name]
        self._code = code
        return definitions


MAIN_TRACKER = MainTracker()


class ExecutorSetup:
    """The initialization that an executor's dedicated interpreters run before their first call.

    Args:
        imports_main: whether to import the main file, like the "spawn" start method.
        initializer: an optional function to call afterwards.
        initargs: the initializer's arguments.
        max_tasks: how many tasks an interpreter runs before it is replaced; None for no limit.

    Attributes:
        submitter_id: the submitter id for the executor's tasks.
        runs_code: whether there is an initializer or a main file to run.
        payload: the serialized setup and its blobs by digest, as of the last `pickle`.
    """

    def __init__(
        self,
        imports_main: bool,
        initializer: Callable[..., object] | None,
        initargs: Iterable[Any],
        max_tasks: int | None = None,
    ) -> None:
        self.submitter_id = new_submitter_id()
        # A task that was sent the main file has no pickled definitions, so its nested calls need the file too.
        inherited = (entered()[1] or MainProgram()).setup.source
        self._source = inherited or (_read_main_source() if imports_main else b"")
        self._initializer, self._initargs = initializer, tuple(initargs)
        self.imports_main = bool(self._source)
        self.runs_code = self.imports_main or initializer is not None
        self.payload: tuple[Setup, dict[str, bytes]] = Setup(self._source, keeps_env=True), {}
        self.max_tasks = max_tasks
        if max_tasks:
            # Lazy: it imports cloudpickle.
            from raftd.tasks.python.state.main_program import set_max_tasks_per_child

            self._initializer = set_max_tasks_per_child
            self._initargs = max_tasks, initializer, self._initargs

    def pickle(self) -> Stamps:
        """Update `payload` with the initializer's current globals, and return their stamps. Errors propagate."""
        stamps: Stamps = {}
        if self._initializer is not None:
            call = pickle_call(
                self._initializer,
                self._initargs,
                {},
                by_name=self.imports_main,
                stamps=stamps,
                is_initializer=True,
            )
            blobs = {digest: part.data for digest, part in call.parts.items()}
            self.payload = replace(self.payload[0], initializer=call.payload(), blobs=tuple(blobs)), blobs
        return stamps

    def release(self) -> None:
        """Drop the initializer after the last call. It would keep the program's globals alive at exit."""
        self._initializer, self._initargs = None, ()

    def add_to(self, main: MainProgram) -> MainProgram:
        """Return `main` with this setup attached."""
        main = replace(main, setup=self.payload[0])
        return (
            replace(main, definitions={}, stamps={}, module_objects={}, checksums={})
            if self._source
            else main
        )


def _read_main_source() -> bytes:
    """Return the main file's source, or empty bytes if ``multiprocessing`` would not import one."""
    main = sys.modules["__main__"]
    file = getattr(main, "__file__", "")
    # A __main__.py usually has no `__name__` guard, so importing it would rerun the program.
    if is_file(file) and os.path.basename(file) != "__main__.py":
        return Path(file).read_bytes()
    log.warning(_NO_MAIN_FILE)
    return b""


def _log_levels() -> dict[str, int]:
    """Return the levels that are set. Skip custom logger classes, whose libraries must create the logger first."""
    loggers = [
        item for item in logging.root.manager.loggerDict.copy().values() if type(item) is logging.Logger
    ]
    return {"": logging.root.level} | {logger.name: logger.level for logger in loggers if logger.level}


def _authkey() -> bytes:
    """Return the authentication key for ``multiprocessing`` managers, if that module is loaded."""
    if "multiprocessing.managers" not in sys.modules:
        return b""
    return bytes(sys.modules["multiprocessing.process"].current_process().authkey)


def _ipython_names(variables: Mapping[str, Any]) -> Collection[str]:
    """Return the names that IPython injected into ``__main__``, such as ``In`` and ``_5``."""
    shell = variables["get_ipython"]() if "get_ipython" in variables else None
    names: Collection[str] = getattr(shell, "user_ns_hidden", ())
    return names


def dump_decimal_context() -> bytes:
    """Return ``MainProgram.decimal_context`` for this thread."""
    return _dump_current_context(str(decimal.getcontext()))


@lru_cache(maxsize=16)
def _dump_current_context(_cache_key: str) -> bytes:
    context = decimal.getcontext().copy()
    context.clear_flags()  # they record earlier operations, and are no setting
    return pickle.dumps(context)


def _hash_seed() -> str:
    """Return ``PYTHONHASHSEED`` if it is in effect for this process."""
    is_used = _HASH_SEED.isdecimal() and not sys.flags.ignore_environment
    return _HASH_SEED if is_used else ""


@cache
def interpreter_options() -> tuple[str, ...]:
    """Return the command-line options that reproduce this interpreter's behaviour.

    They also cover environment variables such as ``PYTHONOPTIMIZE``. Options that only affect the module search path,
    such as ``-S`` and ``-I``, are omitted because paths differ on the nodes.

    ``multiprocessing`` uses ``subprocess._args_from_interpreter_flags``, which misses many ``-X`` options.
    """
    flags = sys.flags
    options = [f"-{letter * getattr(flags, name)}" for name, letter in _FLAGS.items() if getattr(flags, name)]
    implied = {
        "error::BytesWarning": flags.bytes_warning > 1,
        "default::BytesWarning": flags.bytes_warning == 1,
        "default": flags.dev_mode,
    }
    for warning in sys.warnoptions:
        if implied.get(warning):
            implied[warning] = False  # skip only one: the user may have set the same filter explicitly
        else:
            options.append(f"-W{warning}")
    x_options = dict(sys._xoptions)  # noqa: SLF001  # documented API
    if flags.dev_mode:
        x_options["dev"] = True
    if flags.warn_default_encoding:
        x_options["warn_default_encoding"] = True
    if flags.int_max_str_digits not in (-1, sys.int_info.default_max_str_digits):
        x_options["int_max_str_digits"] = str(flags.int_max_str_digits)
    # UTF-8 mode is also enabled when no locale is set, but Python then selects a UTF-8 locale, which a fork can adopt.
    if flags.utf8_mode and ("PYTHONUTF8" in os.environ or locale.getencoding() != "UTF-8"):
        x_options["utf8"] = True
    options += [f"-X{name}" if value is True else f"-X{name}={value}" for name, value in x_options.items()]
    return tuple(options)
