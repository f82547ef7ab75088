"""Human-readable output about failed tasks: a list with one line each, and groups of tasks with the same reason."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rich.cells import cell_len, set_cell_size
from rich.text import Text

from raftctl.base.text import sanitize
from raftctl.client.models import Task
from raftctl.client.placeholders import format_values
from raftctl.views.failure_groups import FailureGroup, shorten_reason

MAX_GROUPS = 10
"""How many groups are shown at most."""
_NAMED = 3
"""How many tasks of a group are named."""


def render_rows(tasks: Sequence[Task], width: int, owner_width: int = 0) -> Iterator[Text]:
    """Yield the column names, and each failed task as one line of at most `width` columns: what it was, and why."""
    ids = max(len("ID"), *(len(task.task_id) for task in tasks))
    nodes = max(len("NODE"), *(cell_len(_node(task)) for task in tasks))
    left = width - ids - nodes - owner_width - 4
    titles = min(max(len("TASK"), *(cell_len(sanitize(task.title)) for task in tasks)), max(left * 2 // 5, 8))
    owner = set_cell_size("OWNER", owner_width)
    yield Text(f"{'ID':<{ids}}  {'NODE':<{nodes}}  {owner}{'TASK':<{titles}}  REASON", style="dim")
    for task in tasks:
        line = Text(f"{task.task_id:<{ids}}  {set_cell_size(_node(task), nodes)}  ")
        line.append(set_cell_size(sanitize(task.owner), owner_width))
        line.append(set_cell_size(truncate_title(task, titles), titles) + "  ")
        line.append(sanitize(shorten_reason(task.reason)) or "-", style="red")
        line.truncate(width, overflow="ellipsis")
        yield line


def _node(task: Task) -> str:
    return "-" if task.last_attempt is None else task.last_attempt.node


def truncate_title(task: Task, width: int) -> str:
    """Return the title of a task in at most `width` columns. If it is part of an array, its value is always there."""
    title = sanitize(task.title)
    if cell_len(title) <= width:
        return title
    value = "" if task.array_index is None else f" {_value(task)}"
    if title.startswith(f"{value[1:]}: "):
        value = ""
    room = max(width - cell_len(value) - 1, 0)
    return set_cell_size(f"{set_cell_size(title, room)}…{value}", width)


def format_groups(found: Sequence[FailureGroup]) -> list[str]:
    """Return a line for each group, such as ``5 x ValueError: negative price (97, 194, 291, ...)``."""
    lines = [
        f"{len(one.tasks)} x {sanitize(one.example) or 'no reason is shown'} ({_names(one)})" for one in found
    ]
    if len(lines) > MAX_GROUPS:
        return [*lines[:MAX_GROUPS], f"and {len(lines) - MAX_GROUPS} more reasons"]
    return lines


def _names(found: FailureGroup) -> str:
    named = [_value(task) for task in found.tasks[:_NAMED]]
    return ", ".join([*named, "..."] if len(found.tasks) > _NAMED else named)


def _value(task: Task) -> str:
    """Return what distinguishes a task from the others of its job: its values, its index or its id."""
    if task.values:
        return sanitize(format_values(task.values))
    return task.task_id if task.array_index is None else str(task.array_index)
