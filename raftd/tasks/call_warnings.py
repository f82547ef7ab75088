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

_Sent: TypeAlias = tuple[str, tuple[tuple[str, str], ...], str, int]
"""The text, the modules and names of the category and its bases, the file, and the line."""

_ONCE = "raftctl.once"  # the module in the warnings of `warn_once`, whose file is their subject
_subjects: set[str] = set()  # those that this process has issued

_waiting: dict[_Sent, str] = {}  # the value is the name of the file's module
_issued: dict[
    _Sent, tuple[object, list[Any]]
] = {}  # the caller's list of filters at that time, and a copy of it


def collect() -> None:
    """Keep the warnings that this interpreter shows for `add_to`. Print each only once, as Python does."""
    show = warnings.showwarning
    printed: set[_Sent] = set()

    def keep(
        message: Any, category: type[Warning], filename: str, lineno: int, *rest: Any, **named: Any
    ) -> None:
        names = tuple((one.__module__, one.__name__) for one in category.__mro__)
        sent = str(message), names, filename, lineno
        if len(_waiting) < MAX_WARNINGS:
            stack = {
                frame.f_code.co_filename: frame.f_globals
                for frame, _ in traceback.walk_stack(sys._getframe())
            }
            _waiting[sent] = stack.get(filename, {}).get("__name__") or filename
        if sent not in printed:
            printed.add(sent)
            show(message, category, filename, lineno, *rest, **named)

    warnings.showwarning = keep


def warn_once(subject: str, text: str) -> None:
    """Send a warning that the caller issues only if no interpreter has warned it about this subject before."""
    _waiting[text, (("builtins", "UserWarning"),), f"<{subject}>", 1] = _ONCE


def add_to(result: bytes) -> bytes:
    """Return a pickled result or exception with the warnings that have not been sent."""
    if not _waiting:
        return result
    data = pickle.dumps({sent: _waiting.pop(sent) for sent in list(_waiting)})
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
    for sent, module in pickle.loads(memoryview(result)[len(MARK) + 4 :]).items():
        # Python's own registry is not enough: each ``catch_warnings`` in a library empties it.
        filters, copy = _issued.get(sent, (None, []))
        text, names, filename, lineno = sent
        if filename not in _subjects and (filters is not warnings.filters or copy != filters):
            category = _category(names)
            # Its constructor may need other arguments.
            warnings.warn_explicit(category.__new__(category, text), category, filename, lineno, module)
            _issued[sent] = warnings.filters, list(warnings.filters)
            if module == _ONCE:
                _subjects.add(filename)


def _category(names: tuple[tuple[str, str], ...]) -> type[Warning]:
    """Return a category. If it is not loaded here, or computes its text, return one with the same name and bases."""
    found = [getattr(sys.modules.get(module), name, None) for module, name in names] + [Warning]
    known = tuple(dict.fromkeys(one for one in found if isinstance(one, type) and issubclass(one, Warning)))
    if known[0].__name__ == names[0][1] and known[0].__str__ is Warning.__str__:
        return known[0]
    return type(names[0][1], known, {"__str__": Warning.__str__})
