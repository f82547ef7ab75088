"""Counts executed bytecodes by role and function."""

from __future__ import annotations

import re
import sys
import sysconfig
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import raftd

ROLE: ContextVar[str] = ContextVar("role", default="client")
"""The role that is charged for the running code. Tasks and timers inherit it."""

_PROJECT = Path(raftd.__file__).parents[1]
_STANDARD_LIBRARY = Path(sysconfig.get_path("stdlib"))
_LOOP = re.compile(
    r"Handle._run|TimerHandle.__lt__|Base\w*EventLoop._?(run|process_events|stop|check_running).*"
)
"""Event loop functions that are shared by all roles."""

Tracer = Callable[[FrameType, str, Any], Any]


def _display_name(code: CodeType) -> str:
    """Return a function's display name, or an empty string if it is not counted.

    Third-party packages are excluded because their versions vary, as are tests and event loop overhead.
    """
    path = Path(code.co_filename)
    if path.is_relative_to(_PROJECT / "raftd") or path.is_relative_to(_PROJECT / "raftctl"):
        return f"{path.relative_to(_PROJECT)} {code.co_qualname}"
    if path.is_relative_to(_STANDARD_LIBRARY) and "site-packages" not in path.parts:
        is_loop = path.name == "selectors.py" or _LOOP.fullmatch(code.co_qualname)
        return "" if is_loop else f"{path.relative_to(_STANDARD_LIBRARY)} {code.co_qualname}"
    # Frozen modules such as `os`, and generated code such as the `__init__` of data classes.
    return f"{path} {code.co_qualname}" if code.co_filename.startswith("<") else ""


@contextmanager
def count_bytecodes() -> Iterator[Counter[str]]:
    """Yield a counter, keyed by ``ROLE FILE FUNCTION``, that is filled when the block exits."""
    counts: Counter[str] = Counter()
    cells: list[tuple[str, list[int]]] = []
    # Each value keeps its code object alive, so that the id in the key stays unique.
    tracers: dict[tuple[str, int], tuple[Tracer | None, CodeType]] = {}

    def make_tracer(code: CodeType) -> Tracer | None:
        if not (name := _display_name(code)):
            return None
        cell = [0]
        cells.append((f"{ROLE.get()} {name}", cell))

        def on_step(frame: FrameType, event: str, argument: Any) -> None:
            cell[0] += 1  # a return counts, too

        return on_step

    def on_call(frame: FrameType, event: str, argument: Any) -> Tracer | None:
        key = ROLE.get(), id(frame.f_code)
        if key not in tracers:
            tracers[key] = make_tracer(frame.f_code), frame.f_code
        if tracer := tracers[key][0]:
            frame.f_trace = tracer  # Python 3.13 needs this before the next line
            frame.f_trace_opcodes = True
            frame.f_trace_lines = False
        return tracer

    sys._getframe().f_trace_opcodes = True  # otherwise Python 3.12 reports no bytecodes
    sys.settrace(on_call)
    try:
        yield counts
    finally:
        sys.settrace(None)
    for name, (count,) in cells:
        counts[name] += count
