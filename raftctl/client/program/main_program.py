"""`MAIN_TRACKER`: the main program of this process, as functions see it on the cluster."""

from __future__ import annotations

import locale
import logging
import os
import pickle
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cache, cached_property
from pathlib import Path
from types import FunctionType
from typing import Any

from msgspec.structs import replace

from raftctl.client.parts import pickle_call
from raftctl.client.process.identity import new_program_id
from raftd.tasks.surroundings import MainProgram, Setup, entered

log = logging.getLogger(__name__)  # without other settings, Python prints its warnings to stderr

_NO_MAIN_FILE = (
    "interpreters cannot import the main file: this program is interactive, or a __main__.py. Calls contain its "
    "functions instead, without the settings that it has made\ntry: make these in RaftExecutor(initializer=FUNCTION)"
)

_HASH_SEED = os.environ.get("PYTHONHASHSEED", "")
"""The program can change the variable later, which has no effect on the program itself."""

_EXTENSIONS = ("raftctl.joblib",)
"""See `MainProgram.extensions`."""

_FLAGS = {"debug": "d", "optimize": "O", "dont_write_bytecode": "B", "verbose": "v", "bytes_warning": "b"}


class MainTracker:
    """Describes the main program, and notices when it defines more, as in a notebook."""

    def __init__(self) -> None:
        # The number of names in ``__main__``, the recursion limit, the authkey, and ``sys.argv``.
        self._cache_key: tuple[int, int, bytes, list[str]] | None = None
        self._program = MainProgram()
        # The functions and classes in `_program.definitions`. Do not keep other values: they can be large, and their
        # memory must be freed when the program no longer needs them.
        self._code: dict[str, object] = {}

    def refresh(self) -> MainProgram:
        """Return the main program. If nothing has changed, return the same object as before.

        This runs for each call of a function, and takes less than a microsecond if there are no new names. If a
        function replaces another one with the same name, this is noticed with the next new name. IPython adds a name
        for each cell.
        """
        variables = vars(sys.modules["__main__"])
        key = len(variables), sys.getrecursionlimit(), _authkey(), sys.argv
        if key != self._cache_key:
            key = (*key[:3], [*sys.argv])  # a copy, because the program can change the list
            program = replace(entered()[1] or self._describe(variables), authkey=key[2])
            if program != self._program:
                self._program = program
            self._cache_key = key
        return self._program

    def _describe(self, variables: Mapping[str, Any]) -> MainProgram:
        spec, file = variables.get("__spec__"), variables.get("__file__")
        definitions = self._dump_definitions(variables)
        return MainProgram(
            argv=tuple(os.fsencode(str(argument)) for argument in sys.argv),
            file=os.path.abspath(file) if file else "",
            module=spec.name if spec is not None else "",
            options=interpreter_options(),
            hash_seed=_hash_seed(),
            executable=sys.executable or "",
            definitions={name: data for name, (data, _) in definitions.items()},
            stamps={name: stamp for name, (_, stamp) in definitions.items()},
            recursion_limit=sys.getrecursionlimit(),
            decimal_context=_decimal_context(),
            extensions=tuple(name for name in _EXTENSIONS if name in sys.modules),
        )

    def _dump_definitions(self, variables: Mapping[str, Any]) -> dict[str, tuple[bytes, str]]:
        """Return the pickled functions, classes, modules and constants of the program, and their stamps."""
        # Not at the top, because it loads cloudpickle.
        from raftd.tasks.pickles import OF_MODULE, dump_definition

        excluded_names = OF_MODULE.union(("__doc__",), _ipython_names(variables))
        definitions: dict[str, tuple[bytes, str]] = {}
        code: dict[str, object] = {}
        previous = self._program
        for name, value in dict(variables).items():
            if name in excluded_names:
                continue
            is_code = isinstance(value, FunctionType | type)
            is_cached = is_code and self._code.get(name) is value
            data = (
                (previous.definitions[name], previous.stamps[name]) if is_cached else dump_definition(value)
            )
            if data is not None:
                definitions[name] = data
                if is_code:
                    code[name] = value
        self._code = code
        return definitions


MAIN_TRACKER = MainTracker()


class ExecutorSetup:
    """What the interpreters of an executor do before their first call. They run no calls of other executors.

    Args:
        imports_main: whether they import the main file, as with the start method "spawn".
        initializer: the function that they call then, if any.
        initargs: its arguments.

    Attributes:
        program: the name of the program in the executor's tasks.
    """

    def __init__(
        self, imports_main: bool, initializer: Callable[..., object] | None, initargs: Iterable[Any]
    ) -> None:
        self.program = new_program_id()
        # A function that has the main file has no definitions, so the functions that it submits need the file, too.
        inherited = (entered()[1] or MainProgram()).setup.source
        self._source = inherited or (_read_main_source() if imports_main else b"")
        self._initializer, self._initargs = initializer, tuple(initargs)

    @cached_property
    def payload(self) -> tuple[Setup, dict[str, bytes]]:
        """The setup, and the blobs that it reads, by digest.

        The first call pickles the initializer, so it sees the same global variables as in a pool, which forks then.
        """
        if self._initializer is None:
            return Setup(self._source), {}
        call = pickle_call(self._initializer, self._initargs, {}, by_name=bool(self._source))
        blobs = {digest: part.data for digest, part in call.parts.items()}
        return Setup(self._source, call.payload(), tuple(blobs)), blobs

    def add_to(self, main: MainProgram) -> MainProgram:
        """Return the main program with this setup. Raises what pickling the initializer raises."""
        main = replace(main, setup=self.payload[0])
        return replace(main, definitions={}, stamps={}) if self._source else main


def _read_main_source() -> bytes:
    """Return the content of the main file; empty if there is none that ``multiprocessing`` would import."""
    main = sys.modules["__main__"]
    file = getattr(main, "__file__", "")
    # A __main__.py usually does its work without looking at `__name__`, so importing it would run the program again.
    if os.path.isfile(file) and os.path.basename(file) != "__main__.py":
        return Path(file).read_bytes()
    log.warning(_NO_MAIN_FILE)
    return b""


def _authkey() -> bytes:
    """Return the secret of this program's managers, if it can have some."""
    if "multiprocessing.managers" not in sys.modules:
        return b""
    return bytes(sys.modules["multiprocessing.process"].current_process().authkey)


def _ipython_names(variables: Mapping[str, Any]) -> Collection[str]:
    """Return the names that IPython has added to the program, such as ``In`` and ``_5``."""
    shell = variables["get_ipython"]() if "get_ipython" in variables else None
    names: Collection[str] = getattr(shell, "user_ns_hidden", ())
    return names


def _decimal_context() -> bytes:
    """Return the pickled context of decimal calculations, if the program has changed it."""
    if "decimal" not in sys.modules:
        return b""
    from decimal import Context, getcontext

    context = getcontext()
    return b"" if str(context) == str(Context()) else pickle.dumps(context)


def _hash_seed() -> str:
    """Return ``PYTHONHASHSEED`` if it determines the hashes of this process."""
    is_used = _HASH_SEED.isdecimal() and not sys.flags.ignore_environment
    return _HASH_SEED if is_used else ""


@cache
def interpreter_options() -> tuple[str, ...]:
    """Return the options with which another interpreter behaves like this one.

    They also replace environment variables such as ``PYTHONOPTIMIZE``. Options that only determine where modules are
    found are left out, such as ``-S`` and ``-I``: nodes have other directories.

    ``multiprocessing`` uses ``subprocess._args_from_interpreter_flags``, but that leaves out many ``-X`` options.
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
            implied[warning] = False  # leave out only one: the user may have set the same filter
        else:
            options.append(f"-W{warning}")
    x_options = dict(sys._xoptions)
    if flags.dev_mode:
        x_options["dev"] = True
    if flags.warn_default_encoding:
        x_options["warn_default_encoding"] = True
    if flags.int_max_str_digits not in (-1, sys.int_info.default_max_str_digits):
        x_options["int_max_str_digits"] = str(flags.int_max_str_digits)
    # Without any locale, this mode is on, too. But Python then chooses a UTF-8 locale, which a fork can follow.
    if flags.utf8_mode and ("PYTHONUTF8" in os.environ or locale.getencoding() != "UTF-8"):
        x_options["utf8"] = True
    options += [f"-X{name}" if value is True else f"-X{name}={value}" for name, value in x_options.items()]
    return tuple(options)
