"""Renders failed tasks, individually or grouped by reason."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from rich.cells import cell_len, set_cell_size
from rich.text import Text

from raftctl.base.text import pluralize, sanitize
from raftctl.client.models import Task
from raftctl.views.failure_groups import FailureGroup, shorten_reason
from raftctl.views.titles import fit_task_titles
from raftd.spec.placeholders import format_values

MAX_GROUPS = 10
_MAX_EXAMPLES = 3


def render_rows(tasks: Sequence[Task], width: int, owner_width: int = 0) -> Iterator[Text]:
    """Yield a header and one row per failed task, truncated to `width` columns."""
    id_width = max(len("ID"), *(len(task.task_id) for task in tasks))
    node_width = max(len("NODE"), *(cell_len(_format_node(task)) for task in tasks))
    spare_width = width - id_width - node_width - owner_width - 4
    longest_title = max(len("TASK"), *(cell_len(sanitize(task.title)) for task in tasks))
    title_width = min(longest_title, max(spare_width * 2 // 5, 8))
    owner = set_cell_size("OWNER", owner_width)
    yield Text(f"{'ID':<{id_width}}  {'NODE':<{node_width}}  {owner}{'TASK':<{title_width}}  REASON", "dim")
    for task, title in zip(tasks, fit_task_titles(tasks, title_width), strict=True):
        line = Text(f"{task.task_id:<{id_width}}  {set_cell_size(_format_node(task), node_width)}  ")
        line.append(set_cell_size(sanitize(task.owner), owner_width))
        line.append(set_cell_size(title, title_width) + "  ")
        line.append(sanitize(shorten_reason(task)) or "-", style="red")
        line.truncate(width, overflow="ellipsis")
        yield line


def _format_node(task: Task) -> str:
    return "-" if task.last_attempt is None else task.last_attempt.node


def _format_failure_group(group: FailureGroup) -> str:
    return (
        f"{len(group.tasks)} x {sanitize(group.example) or 'no reason is shown'} ({_format_examples(group)})"
    )


def format_explanation_group(group: FailureGroup) -> str:
    """Format a group whose reasons are verb phrases, such as "is running on n3", as a sentence."""
    first = group.tasks[0]
    phrase = shorten_reason(first)
    if len(group.tasks) == 1:
        subject = first.task_id
    else:
        subject = "each" if phrase == group.reason else f"for example, {first.task_id}"
    return f"{pluralize(len(group.tasks), 'task')} ({_format_examples(group)}): {subject} {sanitize(phrase)}"


def format_groups(
    groups: Sequence[FailureGroup], format_group: Callable[[FailureGroup], str] = _format_failure_group
) -> list[str]:
    """Return one line per group, such as ``5 x ValueError: negative price (97, 194, 291, ...)``."""
    lines = [format_group(group) for group in groups]
    if len(lines) > MAX_GROUPS:
        return [*lines[:MAX_GROUPS], f"and {len(lines) - MAX_GROUPS} more reasons"]
    return lines


def _format_examples(group: FailureGroup) -> str:
    labels = [_format_label(task) for task in group.tasks[:_MAX_EXAMPLES]]
    return ", ".join([*labels, "..."] if len(group.tasks) > _MAX_EXAMPLES else labels)


def _format_label(task: Task) -> str:
    """Identify a task within its job by sweep values, array index or id."""
    if task.values:
        return sanitize(format_values(task.values))
    return task.task_id if task.array_index is None else str(task.array_index)
