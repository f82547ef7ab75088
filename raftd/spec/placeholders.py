"""Placeholder expansion in the arguments, file names and titles of array tasks."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache

from raftd.spec.arrays import ArrayRange, Value


def _strip_extension(path: str) -> str:
    return re.sub(r"\.[^/.]*\Z", "", path)


def _dirname(path: str) -> str:
    return path.rstrip("/").rpartition("/")[0].rstrip("/") or ("/" if path.startswith("/") else ".")


MODIFIERS: dict[str, Callable[[str], str]] = {
    "": str,
    ".": _strip_extension,
    "/": lambda path: path.rpartition("/")[2],
    "//": _dirname,
    "/.": lambda path: _strip_extension(path.rpartition("/")[2]),
}
"""Path modifiers that may follow a placeholder's name, as in GNU parallel.

For ``in/a.txt``, ``{.}`` is ``in/a``, ``{/}`` is ``a.txt``, ``{//}`` is ``in``, and ``{/.}`` is ``a``.
"""


@lru_cache(64)
def placeholders(names: tuple[str, ...]) -> Mapping[str, tuple[str, str]]:
    """Map each valid placeholder to its (parameter name, modifier).

    Args:
        names: the array's parameter names. Without an unnamed parameter, ``{}`` is the array index.
    """
    return {f"{{{name}{mod}}}": (name, mod) for name in names or ("",) for mod in MODIFIERS} | {
        "{}": ("", "")
    }


def fill(text: str, index: int | None, values: Sequence[Value] = ()) -> str:
    """Expand placeholders: ``{lr}`` to the parameter ``lr``, and ``{}`` to the unnamed parameter or else the index.

    ``MODIFIERS`` apply, as in ``{.}`` and ``{lr.}``. Everything else is left intact, including ``${lr}`` and braces
    inside values.

    Args:
        index: the array index. None, for a task outside an array, disables expansion.
    """
    if index is None or "{" not in text:
        return text
    bindings = {"": str(index)} | {value.name: value.text for value in values}
    table = placeholders(tuple([value.name for value in values]))

    def substitute(match: re.Match[str]) -> str:
        name, mod = table[match[0]]
        return MODIFIERS[mod](bindings[name])

    return placeholder_regex(tuple(table)).sub(substitute, text)


def has_placeholder(text: str, array: ArrayRange) -> bool:
    """Return whether ``text`` contains any of the array's placeholders."""
    return any(placeholder in text for placeholder in placeholders(array.names))


@lru_cache(64)
def placeholder_regex(texts: tuple[str, ...]) -> re.Pattern[str]:
    """Compile a regex that matches these placeholders, but not shell variables such as ``${lr}``."""
    return re.compile(r"(?!(?<=\$)\{\w)(?:" + "|".join(map(re.escape, texts)) + ")")


def format_values(values: Sequence[Value]) -> str:
    """Format parameter values as a label, such as ``lr=0.1 depth=3``. A zipped row is shown as its first cell."""
    parts = []
    for position, value in enumerate(values, 1):
        if not value.zipped:
            starts_row = value.text and position < len(values) and values[position].zipped
            parts.append(value.text if starts_row or not value.name else f"{value.name}={value.text}")
    return " ".join(parts)
