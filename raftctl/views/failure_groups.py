"""Groups failed tasks by similar reasons: ``5 x ValueError: negative price (97, 194, ...)``.

Reasons match if they differ only in numbers, ids, paths and file names, that is, in tokens with a digit, a slash or a
file extension. Codes and exit statuses must be equal, because they identify distinct errors.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from raftctl.base.durations import format_duration
from raftctl.base.record import Record
from raftctl.client.models import Attempt, Task
from raftctl.client.reasons import suggest_memory
from raftd.spec.reasons import ReasonCode

_DELIMITERS = r"\s'\"`()\[\]{}<>,:;="
_VARIABLE_TOKEN = (
    rf"(?<![^{_DELIMITERS}])"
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
        first = shorten_reason(self.tasks[0])
        return first if first == self.reason else f"e.g. {first}"


def shorten_reason(task: Task | Attempt) -> str:
    """Return a reason's first line. Exit status 1 is uninformative, so the last line of stderr stands for it."""
    fields, line = task.reason_fields, task.reason.strip().partition("\n")[0]
    if (
        task.reason_code == ReasonCode.EXIT_STATUS
        and fields.keys() == {"status", "stderr"}
        and fields["status"] == "1"
    ):
        return fields["stderr"] + line.partition(f": {fields['stderr']}")[2]  # with the node's note, if any
    return line


def suggest_mem_flag(tasks: Iterable[Task]) -> str:
    """Return `` --mem SIZE`` if any of the tasks exceeded its memory request, or an empty string."""
    size = suggest_memory(tasks)
    return f" --mem {size}" if size else ""


def suggest_timeout_flag(tasks: Iterable[Task]) -> str:
    """Return `` --run-timeout`` with twice the longest timeout that the tasks exceeded, or an empty string."""
    exceeded_ms = [task.run_timeout_ms for task in tasks if task.reason_code == ReasonCode.RUN_TIMEOUT]
    return f" --run-timeout {format_duration(2 * max(exceeded_ms))}" if exceeded_ms else ""


def group_failures(tasks: Iterable[Task]) -> list[FailureGroup]:
    """Group tasks by similar failure reasons, largest group first."""
    templates: dict[tuple[str, ...], list[str]] = {}
    members: dict[tuple[str, ...], list[Task]] = {}
    for task in tasks:
        parts = re.split(_VARIABLE_TOKEN, shorten_reason(task))  # variable tokens are at odd indexes
        key = (task.reason_code or "", task.reason_fields.get("status", ""), *parts[::2])
        members.setdefault(key, []).append(task)
        template = templates.setdefault(key, parts)
        for position in range(1, len(parts), 2):
            if parts[position] != template[position]:
                template[position] = "…"
    groups = [FailureGroup("".join(templates[key]), tuple(parts)) for key, parts in members.items()]
    return sorted(groups, key=lambda group: -len(group.tasks))
