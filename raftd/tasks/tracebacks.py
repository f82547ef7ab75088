"""Formats a failed call's traceback, without raftd's frames and without source lines that did not run."""

import re
import warnings
from collections.abc import Iterator
from functools import lru_cache
from traceback import FrameSummary, TracebackException, walk_tb
from types import CodeType, FrameType

from raftd.tasks import source_lines
from raftd.tasks.runtime_env import is_installed

INTERNAL_MODULE = re.compile(r"'raft(d|ctl)[.']")
"""Matches the quoted name of one of our modules."""


def format_traceback(error: BaseException) -> str:
    """Return an exception's traceback, including chained and grouped exceptions."""
    summary = TracebackException.from_exception(error, compact=True, lookup_lines=False)
    _hide_stale_lines(summary, error)
    own_files = {frame.f_code.co_filename for frame, _ in walk_tb(error.__traceback__) if _is_internal(frame)}
    summary.stack[:] = [entry for entry in summary.stack if entry.filename not in own_files]
    return "".join(summary.format())


def _is_internal(frame: FrameType) -> bool:
    return INTERNAL_MODULE.match(repr(frame.f_globals.get("__name__"))) is not None


def _hide_stale_lines(root: TracebackException, root_error: BaseException) -> None:
    pending: list[tuple[TracebackException | None, BaseException | None]] = [(root, root_error)]
    while pending:
        summary, error = pending.pop()
        if summary is None or error is None:
            continue
        frames = zip(summary.stack, walk_tb(error.__traceback__), strict=False)  # see `sys.tracebacklimit`
        for index, (entry, (frame, _)) in enumerate(frames):
            if not _is_internal(frame) and _is_source_stale(frame):
                summary.stack[index] = FrameSummary(entry.filename, entry.lineno, entry.name, line="")
        pending += (summary.__cause__, error.__cause__), (summary.__context__, error.__context__)
        if isinstance(error, BaseExceptionGroup):
            pending += zip(summary.exceptions or (), error.exceptions, strict=False)


def _is_source_stale(frame: FrameType) -> bool:
    """Return whether a frame is in the user's Python code, and the available source does not compile to that code."""
    file = frame.f_code.co_filename
    if not file.endswith(".py") and frame.f_globals.get("__name__") != "__main__":
        return False  # such as a template or Cython
    try:
        return not is_installed(file) and frame.f_code not in _compile_all(source_lines.load(file))
    except Exception:  # an edit can make the compiler raise almost anything
        return True


@lru_cache(maxsize=32)
def _compile_all(source: str) -> frozenset[CodeType]:
    """Return a module's code objects. They compare by content and position, but not by file name."""
    with warnings.catch_warnings(action="ignore"):  # the import has already shown them
        return frozenset(_walk_code(compile(source, "<source>", "exec", dont_inherit=True)))


def _walk_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _walk_code(constant)
