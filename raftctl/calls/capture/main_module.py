"""Captures the Python settings and the identity of ``__main__``, so that remote functions see the same ones."""

from __future__ import annotations

import decimal
import locale
import logging
import os
import pickle
import sys
from collections.abc import Mapping
from functools import cache, lru_cache
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from raftd.base.paths import is_file
from raftd.calls.state import library_settings
from raftd.environment.runtime_env import Forwarding, MainProgram
from raftd.environment.submitted_code import entered
from raftd.environment.user_modules import is_installed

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
    """Maintains a description of the main program and its Python settings.

    Attributes:
        epoch: how often `invalidate` was called.
    """

    def __init__(self) -> None:
        self.epoch = 0
        # The recursion limit, authkey, root handlers, `epoch` and ``sys.argv``.
        self._cache_key: tuple[int, bytes, bool, int, list[str]] | None = None
        self._program = MainProgram()

    def invalidate(self) -> None:
        """Read the whole program again for the next call. A new client does this, as a new process pool forks again."""
        self.epoch += 1

    def refresh(self) -> MainProgram:
        """Return the description, which is the same object as long as nothing changes.

        This runs for every call, and takes about a microsecond.
        """
        variables = vars(sys.modules["__main__"])
        settings = library_settings.read()
        has_handler = bool(logging.root.handlers)
        key = sys.getrecursionlimit(), _authkey(), has_handler, self.epoch, sys.argv
        if key != self._cache_key or not getattr(_LEVEL_PROBE, "_cache", True):
            _LEVEL_PROBE.disabled = False  # ``dictConfig`` disables existing loggers
            _LEVEL_PROBE.isEnabledFor(logging.INFO)  # refills its cache
            key = (*key[:4], [*sys.argv])  # copied, because the program can mutate the list
            program = replace(
                _inherited_program() or self._describe(variables),
                authkey=key[1],
                forwarding=Forwarding(_log_levels(), has_handler),
                library_settings=settings,
            )
            if program != self._program:
                self._program = program
            self._cache_key = key
        if settings != self._program.library_settings:
            self._program = replace(self._program, library_settings=settings)
        return self._program

    def _describe(self, variables: Mapping[str, Any]) -> MainProgram:
        spec, file = variables.get("__spec__"), variables.get("__file__")
        return MainProgram(
            argv=tuple(os.fsencode(str(argument)) for argument in sys.argv),
            file=os.path.abspath(file) if file else "",
            module=spec.name if spec is not None else "",
            options=interpreter_options(),
            hash_seed=_hash_seed(),
            executable=pin_to_virtual_env(sys.executable or ""),
            virtual_env=_VIRTUAL_ENV,
            recursion_limit=sys.getrecursionlimit(),
            extensions=tuple(name for name in _EXTENSIONS if name in sys.modules),
        )


MAIN_TRACKER = MainTracker()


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
