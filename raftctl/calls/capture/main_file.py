"""Decides how much of the main file an executor's interpreters import."""

from __future__ import annotations

import ast
import dis
import logging
import os
import sys
import threading
import warnings
from collections import Counter
from functools import cache
from pathlib import Path
from types import CodeType, FrameType
from typing import TYPE_CHECKING, NamedTuple, TypeGuard

from raftctl.calls.capture.writes import parse
from raftd.base.paths import is_file
from raftd.environment.user_modules import is_installed

if TYPE_CHECKING:
    from multiprocessing.context import BaseContext

log = logging.getLogger(__name__)  # warnings go to stderr unless logging is configured

_GUARD_TESTS = ("__name__ == '__main__'", "'__main__' == __name__")

_NO_MAIN_FILE = (
    "cannot import the main file on the nodes (interactive session or __main__.py): its functions are sent,"
    " but its setup code does not run\ntry: RaftExecutor(initializer=FUNCTION)"
)
_EDITED_MAIN_FILE = (
    "%s was edited after this program started, so the nodes cannot import it: its functions are sent,"
    " but its setup code does not run\ntry: run the program again"
)


class MainImport(NamedTuple):
    """The code to import. See ``Setup`` for the fields."""

    source: bytes = b""
    line_count: int | None = None


def chosen_start_method(context: BaseContext | None) -> str:
    """Return "fork" or "spawn", which includes "forkserver", if the program explicitly chose one; otherwise ""."""
    module = sys.modules.get("multiprocessing")
    if context is not None:
        method = context.get_start_method()
    elif module is None or not (method := module.get_start_method(allow_none=True)):
        return ""
    elif (
        method == module.get_all_start_methods()[0]
    ):  # the platform's default, which merely creating a lock sets
        return "fork" if method == "fork" and b"set_start_method" in read_source() else ""
    return "fork" if method == "fork" else "spawn"


def select_import(method: str) -> MainImport:
    """Return what to import with this result of `chosen_start_method`.

    The default imports a file whose guard is running, up to the end of that guard, since the rest has not run here.
    """
    file = _main_file()
    # A __main__.py usually has no guard, so importing it would rerun the program.
    source = b"" if method == "fork" or os.path.basename(file) == "__main__.py" else read_source()
    if method == "spawn":
        if not source:
            log.warning(_NO_MAIN_FILE)
        return MainImport(source)
    # An installed script, such as pytest, is not the user's program.
    if not source or is_installed(os.path.abspath(file)) or (frame := _find_top_level_frame()) is None:
        return MainImport()
    guards = _list_guards(source)
    if guards and _compile(source) != frame.f_code:
        log.warning(_EDITED_MAIN_FILE, file)
        return MainImport()
    running = (
        guard for guard in guards if guard.lineno <= frame.f_lineno <= (guard.body[-1].end_lineno or 0)
    )
    return next((MainImport(source, guard.end_lineno) for guard in running), MainImport())


def list_late_names(source: bytes) -> set[str]:
    """Return the main file's variables that its import may lack, or may give another definition."""
    from raftd.calls.pickling.pickles import is_resolvable  # lazy: it imports cloudpickle

    nodes = [node for guard in _list_guards(source) for node in ast.walk(guard)]
    definitions = ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef
    late = {node.name for node in nodes if isinstance(node, definitions)} | {
        node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
    }
    stores = _count_stores(source)
    for name, value in vars(sys.modules["__main__"]).copy().items():
        if is_resolvable(value):
            is_bound = stores["STORE_NAME", name] or stores["STORE_GLOBAL", name]
            # The import may take another branch, or ``global`` may have replaced the function. A class must be the
            # import's if at all possible, since its subclasses inherit from that.
            if not (is_bound if isinstance(value, type) else stores["STORE_NAME", name] == 1):
                late.add(name)
    return late


@cache
def _count_stores(source: bytes) -> Counter[tuple[str, str]]:
    """Count the top level's assignments by opcode and name. A name that any function declares uses STORE_GLOBAL."""
    instructions = dis.get_instructions(code) if (code := _compile(source)) else ()
    return Counter((item.opname, item.argval) for item in instructions if item.opname.startswith("STORE_"))


def is_script() -> bool:
    """Return whether the program has a main file, unlike a notebook."""
    return "__file__" in vars(sys.modules["__main__"])


def read_source() -> bytes:
    """Return the main file as of the first time that it was read, or empty bytes if there is none."""
    return _read(_main_file())


def _main_file() -> str:
    return vars(sys.modules["__main__"]).get("__file__") or ""


@cache
def _read(file: str) -> bytes:
    try:
        return Path(file).read_bytes() if is_file(file) else b""  # a pipe has nothing left to read
    except PermissionError:  # in a task, it may be another user's
        return b""


def _find_top_level_frame() -> FrameType | None:
    variables = vars(sys.modules["__main__"])
    frame = sys._current_frames().get(threading.main_thread().ident or 0)  # noqa: SLF001  # documented API
    outermost = None
    # A variable that still held this function's frame would be a cycle, which keeps the caller's executor alive.
    while frame is not None:
        if frame.f_globals is variables:
            outermost = frame
        frame = frame.f_back
    return outermost if outermost is not None and outermost.f_code.co_name == "<module>" else None


@cache
def _list_guards(source: bytes) -> list[ast.If]:
    """Return the top-level ``if __name__ == "__main__"`` statements."""
    return [node for node in parse(source) if is_guard(node)]


def is_guard(node: ast.AST) -> TypeGuard[ast.If]:
    """Return whether a statement is ``if __name__ == "__main__"``."""
    return isinstance(node, ast.If) and ast.unparse(node.test) in _GUARD_TESTS


@cache
def _compile(source: bytes) -> CodeType | None:
    try:
        with warnings.catch_warnings(action="ignore"):
            return compile(source, "", "exec", dont_inherit=True)
    except SyntaxError:
        return None
