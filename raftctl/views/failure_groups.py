"""Groups failed tasks by similar reasons: ``5 x ValueError: negative price (97, 194, ...)``.

Reasons match if they differ only in numbers, ids, paths and file names, that is, in tokens with a digit, a slash or a
file extension. Exit statuses must be equal, because they often identify distinct errors.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from raftctl.base.record import Record
from raftctl.client.models import Task
from raftd.scheduler.state.resources import parse_memory_mib

_DELIMITERS = r"\s'\"`()\[\]{}<>,:;="
_VARIABLE_TOKEN = (
    rf"(?<!exit status )(?<![^{_DELIMITERS}])"
    rf"([^{_DELIMITERS}]*(?:[0-9/]|\.(?!error)[a-z]+(?![^{_DELIMITERS}]))[^{_DELIMITERS}]*)"  # zlib.error is a class
)


class FailureGroup(Record):
    """Tasks that failed for the same reason.

    Attributes:
        reason: the shortened reason, with varying tokens replaced by ``…``.
        tasks: in input order.
    """

    reason: str
    tasks: tuple[Task, ...]

    @property
    def example(self) -> str:
        """The first task's shortened reason, prefixed with ``e.g.`` if the reasons vary."""
        first = shorten_reason(self.tasks[0].reason)
        return first if first == self.reason else f"e.g. {first}"


def shorten_reason(reason: str) -> str:
    """Return a reason's first line, which names the exception, without the uninformative ``exit status 1`` prefix."""
    return reason.strip().partition("\n")[0].removeprefix("exit status 1: ")


def suggest_mem_flag(tasks: Iterable[Task]) -> str:
    """Return the largest `` --mem SIZE`` suggested in the tasks' failure reasons, or an empty string."""
    pattern = r"(?a)may need more; try --mem (\d{1,4}(?:\.\d\d?)?[MGT])"
    sizes = [size for task in tasks for size in re.findall(pattern, task.reason)]
    return f" --mem {max(sizes, key=parse_memory_mib)}" if sizes else ""


def group_failures(tasks: Iterable[Task]) -> list[FailureGroup]:
    """Group tasks by similar failure reasons, largest group first."""
    templates: dict[tuple[str, ...], list[str]] = {}
    members: dict[tuple[str, ...], list[Task]] = {}
    for task in tasks:
        parts = re.split(_VARIABLE_TOKEN, shorten_reason(task.reason))  # variable tokens are at odd indexes
        key = tuple(parts[::2])
        members.setdefault(key, []).append(task)
        template = templates.setdefault(key, parts)
        for position in range(1, len(parts), 2):
            if parts[position] != template[position]:
                template[position] = "…"
    groups = [FailureGroup("".join(templates[key]), tuple(parts)) for key, parts in members.items()]
    return sorted(groups, key=lambda group: -len(group.tasks))
