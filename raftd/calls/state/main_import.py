"""Imports the submitter's main file in an interpreter."""

from __future__ import annotations

import atexit
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import update_wrapper
from importlib import import_module
from traceback import walk_stack
from types import ModuleType
from typing import Any

from raftd.environment.runtime_env import Setup
from raftd.environment.submitted_code import entered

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

_IMPORTER = "importlib._bootstrap"

_THREAD_JOIN_S = 1.0
"""How long the import's threads may delay the exit. This counts towards the grace period."""

# Every process imports modules anyway, and the other two touch only files that they have created.
_TRUSTED_MODULES = frozenset((_IMPORTER, "multiprocessing.heap", "tempfile"))


def import_main(main: ModuleType, setup: Setup) -> None:
    """Run the main file's top level. Unless the user chose "spawn", keep it from harming the submitter."""
    is_requested = setup.snapshot is None
    source = b"".join(setup.source.splitlines(keepends=True)[: setup.line_count])
    main.__name__ = "__mp_main__"
    try:
        code = compile(source, str(main.__file__), "exec", dont_inherit=True)
        with ExitStack() as stack:
            if not is_requested:
                stack.enter_context(_FileGuard().installed())
                stack.enter_context(_with_daemon_threads())
                stack.enter_context(_without_exit_handlers(main))
                if (program := entered()[1]) and program.forwarding:
                    stack.enter_context(_without_log_handlers())
                stack.callback(_reseed)
            exec(code, vars(main))
    except (Exception, SystemExit) as error:
        if not is_requested:
            # Avoid `add_note`: the class may forbid attribute assignment.
            vars(error).setdefault("__notes__", []).append(HINT)
        raise


@contextmanager
def _patched(owner: object, name: str, replacement: Any) -> Iterator[None]:
    original = getattr(owner, name)
    setattr(owner, name, update_wrapper(replacement, original))
    try:
        yield
    finally:
        setattr(owner, name, original)


def _list_calling_modules() -> set[object]:
    return {frame.f_globals.get("__name__") for frame, _ in walk_stack(sys._getframe())}


@contextmanager
def _without_exit_handlers(main: ModuleType) -> Iterator[None]:
    """Skip the main file's. They would get the submitter's variables, and clean up what that still uses."""
    register, is_active = atexit.register, True

    def register_unless_main(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> object:
        is_main = (
            sys._getframe(1).f_globals is vars(main) or getattr(function, "__module__", "") == main.__name__
        )
        return function if is_active and is_main else register(function, *args, **kwargs)

    with _patched(atexit, "register", register_unless_main):
        yield
    is_active = False  # modules may have imported the patched function by name


@contextmanager
def _with_daemon_threads() -> Iterator[None]:
    """Join new threads only briefly at exit. The code that would stop them is under the guard, and never runs here."""
    start = threading.Thread.start
    threads: list[threading.Thread] = []

    def start_as_daemon(thread: threading.Thread) -> None:
        was_daemon, thread.daemon = thread.daemon, True
        start(thread)
        if not was_daemon:
            threads.append(thread)

    def join() -> None:
        deadline_s = time.monotonic() + _THREAD_JOIN_S
        for thread in threads:
            thread.join(deadline_s - time.monotonic())

    try:
        with _patched(threading.Thread, "start", start_as_daemon):
            yield
    finally:
        atexit.register(join)


@contextmanager
def _without_log_handlers() -> Iterator[None]:
    """Remove the main file's afterwards, and the root logger's, so that records reach the submitter's current ones."""
    import logging  # lazy: slots load this module

    add_handler = logging.Logger.addHandler
    added: list[tuple[logging.Logger, logging.Handler]] = []

    def add_and_record(logger: logging.Logger, hdlr: logging.Handler) -> None:
        add_handler(logger, hdlr)
        if logger is logging.root or _IMPORTER not in _list_calling_modules():
            added.append((logger, hdlr))

    with _patched(logging.Logger, "addHandler", add_and_record):
        yield
    for logger, handler in added:
        logger.removeHandler(handler)


def _reseed() -> None:
    """Reseed ``random``, as a fork does. A top-level seed would give all processes the same numbers."""
    if random := sys.modules.get("random"):
        random.seed()


class _FileGuard:
    """Patches the functions that destroy a file. An audit hook would stay, and slow down ``id`` and ``deepcopy``."""

    def __init__(self) -> None:
        self._is_active = False
        self._created: set[str | bytes] = set()

    @contextmanager
    def installed(self) -> Iterator[None]:
        # Import all modules first: ``shutil`` looks up the real functions in ``os.supports_dir_fd``.
        modules = {import_module(name): functions for name, functions in _DESTRUCTIVE_FUNCTIONS.items()}
        with ExitStack() as stack:
            for module, names in modules.items():
                for name in names:
                    stack.enter_context(_patched(module, name, _Guarded(self, getattr(module, name))))
            self._is_active = True
            try:
                yield
            finally:
                self._is_active = False  # modules may have imported the patched functions by name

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
            elif (
                path not in self._created
                and _destroys(function, path, args[1:], kwargs)
                and _TRUSTED_MODULES.isdisjoint(_list_calling_modules())
            ):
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
    truncates = mode & os.O_TRUNC if isinstance(mode, int) else "w" in mode
    if not truncates or not os.path.isfile(path):  # Lenient: it may be a device, such as /dev/null
        return False
    return not isinstance(mode, int) or bool(os.path.getsize(path))  # lock files are empty
