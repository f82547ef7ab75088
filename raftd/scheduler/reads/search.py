"""Text search for task listings, with cost accounting."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Callable

from raftd.scheduler.state.model import Task
from raftd.scheduler.state.task_text import task_title
from raftd.spec.reason_messages import describe_reason

MAX_PATTERN_CHARS = 1_000

_TITLE_COST = 8
"""The approximate cost of rendering and searching a task title, in scanned records."""


class TaskMatcher:
    """Matches tasks by name and by displayed text. An empty filter matches everything.

    Args:
        name_pattern: a glob for the whole name, supporting ``*`` and ``?``.
        text: a case-insensitive substring of the title, values or reason, with ``*`` as a wildcard.
        redact: strips what the caller may not see. Otherwise search would be an oracle for guessing hidden text.
    """

    def __init__(self, name_pattern: str, text: str, redact: Callable[[Task], Task]) -> None:
        self._pattern_chars = len(name_pattern)
        # fnmatch never backtracks to an earlier star. Character classes are disabled: they can be slow to compile.
        self._name_regex = re.compile(fnmatch.translate(name_pattern.replace("[", "[[]") or "*"))
        self._substrings = [part for part in text.casefold().split("*") if part]
        self._redact = redact

    def match(self, task: Task) -> tuple[bool, int]:
        """Return whether a task matches, and the cost of the check in scanned records.

        The cost determines page boundaries, so it must not depend on redacted text either.
        """
        cost = self._pattern_chars * len(task.spec.name) // 200
        if not self._name_regex.match(task.spec.name):
            return False, cost
        if not self._substrings:
            return True, cost
        task = self._redact(task)
        values = " ".join([f"{value.name}={value.text}" for value in task.values])
        reason = task.reason or (task.attempts[-1].reason if task.attempts else None)
        text = f"{task_title(task)}\n{values}\n{describe_reason(reason)}".casefold()
        args = task.spec.args
        cost += _TITLE_COST + len(args) + len(self._substrings) + (sum(map(len, args)) + len(text)) // 16
        position = 0
        for part in self._substrings:
            if (position := text.find(part, position)) < 0:
                return False, cost
            position += len(part)
        return True, cost
