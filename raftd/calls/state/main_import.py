"""Imports the submitter's main file in an interpreter."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import update_wrapper
from importlib import import_module
from traceback import walk_stack
from types import ModuleType
from typing import Any

from raftd.environment.runtime_env import Setup

HINT = (
    "each process imports your main file, except for the code under its guard\n"
    'try: move that code under if __name__ == "__main__"; install its packages with project=;'
    ' or skip the import with mp_context=multiprocessing.get_context("fork"), which a Pool takes as context='
)

_DESTRUCTIVE_FUNCTIONS = {
    "builtins": ("open",),
    "io": ("open",),
    "os": ("open", "remove", "rename", "replace", "rmdir", "truncate", "unlink"),
    "shutil": ("rmtree",),
}

# Every process imports modules anyway, and the other two touch only files that they have created.
_TRUSTED_MODULES = frozenset(("importlib._bootstrap", "multiprocessing.heap", "tempfile"))


def import_main(main: ModuleType, setup: Setup) -> None:
    """Run the main file's top level. Unless the user chose "spawn", stop it before it destroys a file."""
    is_requested = setup.snapshot is None
    source = b"".join(setup.source.splitlines(keepends=True)[: setup.line_count])
    main.__name__ = "__mp_main__"
    try:
        code = compile(source, str(main.__file__), "exec", dont_inherit=True)
        with nullcontext() if is_requested else _FileGuard().installed():
            exec(code, vars(main))
    except (Exception, SystemExit) as error:
        if not is_requested:
            # Avoid `add_note`: the class may forbid attribute assignment.
            vars(error).setdefault("__notes__", []).append(HINT)
        raise


class _FileGuard:
    """Patches the functions that destroy a file. An audit hook would stay, and slow down ``id`` and ``deepcopy``."""

    def __init__(self) -> None:
        self._is_active = False
        self._created: set[str | bytes] = set()

    @contextmanager
    def installed(self) -> Iterator[None]:
        originals = [
            (module := import_module(module_name), name, getattr(module, name))
            for module_name, names in _DESTRUCTIVE_FUNCTIONS.items()
            for name in names
        ]
        for module, name, function in originals:
            setattr(module, name, update_wrapper(_Guarded(self, function), function))
        self._is_active = True
        try:
            yield
        finally:
            self._is_active = False  # modules may have imported the patched functions by name
            for module, name, function in originals:
                setattr(module, name, function)

    def check(self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Raise RuntimeError if a call would destroy a file that the import has not created."""
        if not self._is_active:
            return
        first, second, *_ = *args, *kwargs.values(), None, None
        is_move = function.__name__ in ("rename", "replace")
        for argument in (first, second) if is_move else (first,):
            if not isinstance(argument, str | bytes | os.PathLike):
                continue
            path = os.path.abspath(argument)
            # Lenient: the function itself reports an inaccessible path.
            if not os.path.lexists(path):
                self._created.add(path)
            elif path not in self._created and _destroys(function, path, args[1:], kwargs):
                modules = {frame.f_globals.get("__name__") for frame, _ in walk_stack(sys._getframe())}
                if _TRUSTED_MODULES.isdisjoint(modules):
                    raise RuntimeError(f"every process would overwrite or delete {os.fsdecode(argument)}")


class _Guarded:
    """Wraps a built-in function. Like that, and unlike a Python function, it is not bound as a method."""

    def __init__(self, guard: _FileGuard, function: Callable[..., Any]) -> None:
        self._guard, self._function = guard, function

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        self._guard.check(self._function, args, kwargs)
        return self._function(*args, **kwargs)


def _destroys(function: Callable[..., Any], path: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    if function.__name__ != "open":
        return True
    mode = args[0] if args else kwargs.get("flags", kwargs.get("mode", ""))
    if not os.path.isfile(path):  # Lenient: it may be a device, such as /dev/null
        return False
    if isinstance(mode, int):
        return bool(mode & os.O_TRUNC and os.path.getsize(path))  # lock files are empty
    return "w" in mode
