"""Explains a task's failure by the files that its client did not upload because git ignores them.

Their names are relative to the project or to an entry of ``sys.path``. Those of directories end with a slash.
"""

import re
import shlex
from collections.abc import Iterable, Sequence

_MAX_NAMES = 100
_MAX_NAME_CHARS = 100
_MAX_LISTED = 5

_MISSING_MODULE = r"No module named '?([\w.]+)|cannot import name '(\w+)' from '([\w.]+)'"
_MISSING_FILE = r"(?i)No such file|FileNotFound|can(?:not|'t) (?:open|access|cd)"
_MISSING_OBJECT = r"(?i)not found|does(?: not|n't) exist"
"""These may also be about a program, a key or a table."""


def select_names(names: Iterable[str]) -> tuple[str, ...]:
    """Return the names to send with a task. If there are many, prefer those near the top, and modules."""
    valid = (name for name in names if name.isprintable() and len(name) <= _MAX_NAME_CHARS)
    ranked = sorted(valid, key=lambda name: (not name.endswith(("/", ".py")), name.count("/"), name))
    return tuple(ranked[:_MAX_NAMES])


def explain_missing_module(error: str, names: Sequence[str]) -> tuple[str, str] | None:
    """Return the cause of an import error and what to try, if the module is among `names`."""
    for module, attribute, package in re.findall(_MISSING_MODULE, error)[-1:]:
        path = (module or f"{package}.{attribute}").replace(".", "/")
        for name in names:
            if re.search(rf"(^|/){path}(/|\.py|\.([\w-]+\.)?so)$", name):
                hint = (
                    f"git add -f {shlex.quote(name)}; for a function, import it at the start of your program"
                )
                return f"{name} was not uploaded, because git ignores it", hint
    return None


def explain_missing_file(
    error: str, names: Sequence[str], *, in_project: bool
) -> tuple[str, list[str]] | None:
    """Return the likely cause of an error about a missing file, and the names that it concerns.

    Those are the names in the error, or else a project's top-level directories, which a glob may have needed.
    """
    lines = "\n".join(
        line
        for line in error.splitlines()
        if re.search(_MISSING_FILE, line) or re.search(_MISSING_OBJECT, line)
    )
    mentioned = [
        name for name in names if re.search(rf"(?<![\w.-]){re.escape(name.rstrip('/'))}(?![\w-]|\.\w)", lines)
    ]
    suspects = top_directories(names) if in_project and re.search(_MISSING_FILE, lines) else []
    if missing := mentioned or suspects:
        return describe(missing), missing
    return None


def top_directories(names: Iterable[str]) -> list[str]:
    """Return the visible top-level directories among `names`."""
    return [name for name in names if re.fullmatch(r"[^./][^/]*/", name)]


def describe(names: Sequence[str]) -> str:
    """Return a sentence that says why these files are missing."""
    rest = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    return f"the upload omits {', '.join(names[:_MAX_LISTED])}{rest}, which git ignores"


def format_paths(option: str, names: Sequence[str]) -> str:
    """Return the command-line arguments that pass each of these files to an option."""
    return " ".join(f"{option} {shlex.quote(name.rstrip('/'))}" for name in names[:_MAX_LISTED])
