"""Formats a failed call's traceback, with the submitted source and without raftd's frames.

The files themselves may have been edited since the submission, or be missing on this node.

Lines are not verified by recompiling their file, because code that pytest has rewritten would lose them.
"""

import io
import linecache
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from importlib.util import decode_source
from traceback import TracebackException, walk_tb

INTERNAL_MODULE = re.compile(r"'raft(d|ctl)[.']")
"""Matches the quoted name of one of our modules."""

_sources: dict[str, bytes] = {}  # by normalized path


def add_sources(sources: Mapping[str, bytes]) -> None:
    """Give `format_traceback` these files. A function that is pickled by value runs without importing its module."""
    _sources.update({os.path.normpath(file): source for file, source in sources.items()})


def record_source(file: str, source: bytes) -> None:
    """Like `add_sources`, but also for the task's own use of ``traceback`` and ``inspect``."""
    add_sources({file: source})
    _cache_lines(file)


def format_traceback(error: BaseException) -> str:
    """Return an exception's traceback, including chained and grouped exceptions."""
    summary = TracebackException.from_exception(error, compact=True, lookup_lines=False)
    pending = [summary]
    while pending:
        current = pending.pop()
        for file in {entry.filename for entry in current.stack}:
            _cache_lines(file)  # a code object can spell its path differently, as in ./main.py
        pending += filter(None, [current.__cause__, current.__context__, *(current.exceptions or ())])
    own_files = {
        frame.f_code.co_filename
        for frame, _ in walk_tb(error.__traceback__)
        if INTERNAL_MODULE.match(repr(frame.f_globals.get("__name__")))
    }
    summary.stack[:] = [entry for entry in summary.stack if entry.filename not in own_files]
    return "".join(summary.format())


def _cache_lines(file: str) -> None:
    if source := _sources.get(os.path.normpath(file)):
        with suppress(SyntaxError, UnicodeDecodeError):  # not source code: the main file can be a .pyc
            lines = io.StringIO(decode_source(source)).readlines()
            linecache.cache[file] = 0, None, lines, file  # an entry without a modification time never expires
