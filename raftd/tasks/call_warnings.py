"""Carries the warnings of an interpreter to the program that has submitted the call.

Any code in the interpreter can use ``warnings.warn``. The warning travels with the next result or exception, and the
caller issues it again, with its own filters. Only texts are sent, so this never fails in a pickle or an import.
"""

from __future__ import annotations

import pickle
import sys
import traceback
import warnings
from typing import Any, TypeAlias

MAX_WARNINGS = 100
"""A call sends at most this many. The others are only in its output."""

MARK = pickle.PROTO + b"\x05" + pickle.NONE + pickle.POP + pickle.BINBYTES
"""Begins a result with warnings. They are a value that the pickle drops, so ``pickle.loads`` still reads the result."""

_Record: TypeAlias = tuple[str, tuple[tuple[str, str], ...], str, int]
"""The text, the modules and names of the category and its bases, the file, and the line."""

_ONCE = "raftctl.once"  # the module in the warnings of `warn_once`, whose file is their subject
_subjects: set[str] = set()  # those that this process has issued

_pending: dict[_Record, str] = {}  # the value is the name of the file's module
_issued: dict[
    _Record, tuple[object, list[Any]]
] = {}  # the caller's list of filters at that time, and a copy of it


def collect() -> None:
    """Keep the warnings that this interpreter shows for `add_to`. Print each only once, as Python does."""
    show = warnings.showwarning
    printed: set[_Record] = set()

    def capture(
        message: Any, category: type[Warning], filename: str, lineno: int, *args: Any, **kwargs: Any
    ) -> None:
        names = tuple((cls.__module__, cls.__name__) for cls in category.__mro__)
        record = str(message), names, filename, lineno
        if len(_pending) < MAX_WARNINGS:
            stack = {
                frame.f_code.co_filename: frame.f_globals
                for frame, _ in traceback.walk_stack(sys._getframe())
            }
            _pending[record] = stack.get(filename, {}).get("__name__") or filename
        if record not in printed:
            printed.add(record)
            show(message, category, filename, lineno, *args, **kwargs)

    warnings.showwarning = capture


def warn_once(subject: str, text: str) -> None:
    """Send a warning that the caller issues only if no interpreter has warned it about this subject before."""
    _pending[text, (("builtins", "UserWarning"),), f"<{subject}>", 1] = _ONCE


def add_to(result: bytes) -> bytes:
    """Return a pickled result or exception with the warnings that have not been sent."""
    if not _pending:
        return result
    data = pickle.dumps({record: _pending.pop(record) for record in list(_pending)})
    # This makes Python forget which warnings it has shown. The caller may have other filters for the next call.
    with warnings.catch_warnings():
        pass
    return b"".join((MARK, len(data).to_bytes(4, "little"), data, pickle.POP, result))


def issue(result: bytes) -> None:
    """Issue the warnings of a result in this process, each once until the filters change.

    Raises:
        Warning: a filter has the action "error".
    """
    if not result.startswith(MARK):
        return
    for record, module in pickle.loads(memoryview(result)[len(MARK) + 4 :]).items():
        # Python's own registry is not enough: each ``catch_warnings`` in a library empties it.
        filters, copy = _issued.get(record, (None, []))
        text, names, filename, lineno = record
        if filename not in _subjects and (filters is not warnings.filters or copy != filters):
            category = _resolve_category(names)
            # Its constructor may need other arguments.
            warnings.warn_explicit(category.__new__(category, text), category, filename, lineno, module)
            _issued[record] = warnings.filters, list(warnings.filters)
            if module == _ONCE:
                _subjects.add(filename)


def _resolve_category(names: tuple[tuple[str, str], ...]) -> type[Warning]:
    """Return a category. If it is not loaded here, or computes its text, return one with the same name and bases."""
    classes = [getattr(sys.modules.get(module), name, None) for module, name in names] + [Warning]
    bases = tuple(dict.fromkeys(cls for cls in classes if isinstance(cls, type) and issubclass(cls, Warning)))
    if bases[0].__name__ == names[0][1] and bases[0].__str__ is Warning.__str__:
        return bases[0]
    return type(names[0][1], bases, {"__str__": Warning.__str__})
