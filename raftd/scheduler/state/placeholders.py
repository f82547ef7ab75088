"""The texts of a task that contain its array index or its values: arguments, names of files, and its title."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache

from raftd.scheduler.state.file_names import from_utf8
from raftd.scheduler.state.model import ArraySpec, Task, TaskSpec, Value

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
"""What can follow the name in a placeholder, and the part of the value that it stands for, as in GNU parallel.

For ``in/a.txt``, ``{.}`` is ``in/a``, ``{/}`` is ``a.txt``, ``{//}`` is ``in``, and ``{/.}`` is ``a``.
"""


@lru_cache(64)
def placeholders(names: tuple[str, ...]) -> Mapping[str, tuple[str, str]]:
    """Return the placeholders for values with these names, each with its name and its key in ``MODIFIERS``.

    Args:
        names: the names of the parameters of an array. Without a parameter that has no name, ``{}`` is the index.
    """
    return {f"{{{name}{mod}}}": (name, mod) for name in names or ("",) for mod in MODIFIERS} | {
        "{}": ("", "")
    }


def fill(text: str, index: int | None, values: Sequence[Value] = ()) -> str:
    """Replace ``{lr}`` by the value with the name ``lr``, and ``{}`` by the value without a name.

    If there is no value without a name, ``{}`` is replaced by the array index. ``{.}``, ``{lr.}`` and the other
    ``MODIFIERS`` are replaced, too. All other text stays as it is, also ``${lr}`` and braces in the values.

    Args:
        index: the array index; None if the task is not part of an array. Then nothing is replaced.
    """
    if index is None or "{" not in text:
        return text
    texts = {"": str(index)} | {value.name: value.text for value in values}
    known = placeholders(tuple([value.name for value in values]))

    def substitute(match: re.Match[str]) -> str:
        name, mod = known[match[0]]
        return MODIFIERS[mod](texts[name])

    return placeholder_regex(tuple(known)).sub(substitute, text)


def has_placeholder(text: str, array: ArraySpec) -> bool:
    """Return whether a text differs between the tasks of an array."""
    return any(placeholder in text for placeholder in placeholders(array.names))


@lru_cache(64)
def placeholder_regex(texts: tuple[str, ...]) -> re.Pattern[str]:
    """Return the pattern that finds these placeholders. It leaves ``${lr}`` to the shell."""
    return re.compile(r"(?!(?<=\$)\{\w)(?:" + "|".join(map(re.escape, texts)) + ")")


def fill_all(texts: tuple[str, ...], task: Task) -> tuple[str, ...]:
    """Return texts of the task's spec with its array index or its values."""
    if task.array_index is None:
        return texts
    return tuple([fill(text, task.array_index, task.values) for text in texts])


def fill_one(text: str, task: Task) -> str:
    """Do the same as ``fill_all`` for one text."""
    return fill(text, task.array_index, task.values)


def task_args(task: Task) -> tuple[str, ...]:
    """Return the arguments of a task, with its array index or its values."""
    return fill_all(task.spec.args, task)


def format_values(values: Sequence[Value]) -> str:
    """Return what distinguishes a task from the others of its array: ``lr=0.1 depth=3``, or the first cell of a row."""
    parts = []
    for position, value in enumerate(values, 1):
        if not value.zipped:
            starts_row = value.text and position < len(values) and values[position].zipped
            parts.append(value.text if starts_row or not value.name else f"{value.name}={value.text}")
    return " ".join(parts)


def task_title(task: Task) -> str:
    """Return how a task is shown to people: its name, or its program and arguments, in at most ``MAX_TITLE_CHARS``.

    If this text would be the same for all tasks of an array, the index or the values follow: ``encode[7]``,
    ``convert a.png``, ``train lr=0.1 depth=3``. The command for a row of a table is often cut off in lists, so the
    first cell comes before it: ``liver: bwa mem ref.fa l7.fq``.
    """
    spec = task.spec
    parts = _title_parts(spec)
    filled = fill_all(parts, task)
    title = " ".join(filled)
    if task.array_index is not None and filled == parts:
        if task.values:
            title += f" {format_values(task.values)}"
        else:
            title += f"[{task.array_index}]" if spec.name else f" [{task.array_index}]"
    elif task.values and not spec.name and any(value.zipped for value in task.values):
        title = f"{format_values(task.values)}: {title}"
    return _truncate(title)


def array_title(spec: TaskSpec) -> str:
    """Return the title of an array: the name of its tasks, or their program and arguments with ``{}``."""
    return _truncate(" ".join(_title_parts(spec)))


def _title_parts(spec: TaskSpec) -> tuple[str, ...]:
    if spec.name:
        return (spec.name,)
    return spec.args if spec.kind == "shell" and spec.args else (spec.kind, *spec.args)


def _truncate(title: str) -> str:
    title = (
        from_utf8(title).encode(errors="backslashreplace").decode()
    )  # shows a byte that is not UTF-8 as \udce9
    return title if len(title) <= MAX_TITLE_CHARS else title[: MAX_TITLE_CHARS - 3] + "..."
