"""Placeholder expansion in the arguments, file names and titles of array tasks."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache

from raftd.scheduler.state.model import Task, TaskSpec
from raftd.spec.arrays import ArraySpec, Value
from raftd.spec.file_names import NOUNSET_PREFIX, from_utf8

MAX_TITLE_CHARS = 256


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


def has_placeholder(text: str, array: ArraySpec) -> bool:
    """Return whether ``text`` contains any of the array's placeholders."""
    return any(placeholder in text for placeholder in placeholders(array.names))


@lru_cache(64)
def placeholder_regex(texts: tuple[str, ...]) -> re.Pattern[str]:
    """Compile a regex that matches these placeholders, but not shell variables such as ``${lr}``."""
    return re.compile(r"(?!(?<=\$)\{\w)(?:" + "|".join(map(re.escape, texts)) + ")")


def fill_all(texts: tuple[str, ...], task: Task) -> tuple[str, ...]:
    """Expand placeholders in several strings from a task's spec."""
    if task.array_index is None:
        return texts
    return tuple([fill(text, task.array_index, task.values) for text in texts])


def fill_one(text: str, task: Task) -> str:
    """Expand placeholders in one string from a task's spec."""
    return fill(text, task.array_index, task.values)


def task_args(task: Task) -> tuple[str, ...]:
    """Return a task's arguments with placeholders expanded."""
    return fill_all(task.spec.args, task)


def format_values(values: Sequence[Value]) -> str:
    """Format parameter values as a label, such as ``lr=0.1 depth=3``. A zipped row is shown as its first cell."""
    parts = []
    for position, value in enumerate(values, 1):
        if not value.zipped:
            starts_row = value.text and position < len(values) and values[position].zipped
            parts.append(value.text if starts_row or not value.name else f"{value.name}={value.text}")
    return " ".join(parts)


def task_title(task: Task) -> str:
    """Return a task's display title: its name or command line, truncated to ``MAX_TITLE_CHARS``.

    If all tasks in an array would share a title, the index or values are appended: ``encode[7]``, ``convert a.png``,
    ``train lr=0.1 depth=3``. Listings often truncate the command for a CSV row, so its first cell is prepended instead:
    ``liver: bwa mem ref.fa l7.fq``.
    """
    spec = task.spec
    parts = _title_parts(spec)
    expanded = fill_all(parts, task)
    title = " ".join(expanded)
    if task.array_index is not None and expanded == parts:
        if task.values:
            title += f" {format_values(task.values)}"
        else:
            title += f"[{task.array_index}]" if spec.name else f" [{task.array_index}]"
    elif task.values and not spec.name and any(value.zipped for value in task.values):
        title = f"{format_values(task.values)}: {title}"
    return _truncate(title)


def array_title(spec: TaskSpec) -> str:
    """Return an array's display title: the task name or command line, with placeholders unexpanded."""
    return _truncate(" ".join(_title_parts(spec)))


def _title_parts(spec: TaskSpec) -> tuple[str, ...]:
    if spec.name:
        return (spec.name,)
    if spec.kind == "shell" and spec.args:
        return (*spec.args[:-1], spec.args[-1].removeprefix(NOUNSET_PREFIX))
    return (spec.kind, *spec.args)


def _truncate(title: str) -> str:
    title = from_utf8(title).encode(errors="backslashreplace").decode()  # non-UTF-8 bytes show as \udce9
    return title if len(title) <= MAX_TITLE_CHARS else title[: MAX_TITLE_CHARS - 3] + "..."
