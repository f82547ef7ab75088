"""The filters of a list of tasks that compare texts, and what they cost."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Callable

from raftd.scheduler.state.model import Task
from raftd.scheduler.state.placeholders import task_title

MAX_PATTERN_CHARS = 1_000

_TITLE_COST = 8
"""Making and searching the title of a task takes about as long as examining this many records."""


class Search:
    """Finds tasks by their names, and by the texts that lists show. An empty filter selects all.

    Args:
        name_pattern: the whole name. ``*`` stands for any text, and ``?`` for one character.
        text: a part of the title, the values or the reason, in any case. ``*`` stands for any text.
        shown: returns what the caller may see of a task. Otherwise it could guess hidden texts letter by letter.
    """

    def __init__(self, name_pattern: str, text: str, redact: Callable[[Task], Task]) -> None:
        self._pattern_chars = len(name_pattern)
        # fnmatch never backtracks to an earlier star. Sets of characters are left out: they can take long to compile.
        self._name = re.compile(fnmatch.translate(name_pattern.replace("[", "[[]") or "*"))
        self._parts = [part for part in text.casefold().split("*") if part]
        self._redact = redact

    def examine(self, task: Task) -> tuple[bool, int]:
        """Return whether a task matches, and how long that took, in units of examined records.

        The cost decides where a page ends. So it must not depend on hidden texts either.
        """
        cost = self._pattern_chars * len(task.spec.name) // 200
        if not self._name.match(task.spec.name):
            return False, cost
        if not self._parts:
            return True, cost
        task = self._redact(task)
        values = " ".join([f"{value.name}={value.text}" for value in task.values])
        reason = task.reason or (task.attempts[-1].reason if task.attempts else "")
        text = f"{task_title(task)}\n{values}\n{reason}".casefold()
        args = task.spec.args
        cost += _TITLE_COST + len(args) + len(self._parts) + (sum(map(len, args)) + len(text)) // 16
        position = 0
        for part in self._parts:
            if (position := text.find(part, position)) < 0:
                return False, cost
            position += len(part)
        return True, cost
