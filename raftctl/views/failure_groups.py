"""Groups failed tasks whose reasons are alike: ``5 x ValueError: negative price (97, 194, ...)``.

Two reasons are alike if they differ only in numbers, ids, paths and names of files: in words that contain a digit or a
slash, or that end like ``a.png``. Exit statuses must be equal, because a status often has a meaning of its own.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from raftctl.base.record import Record
from raftctl.client.models import Task
from raftd.scheduler.state.resources import parse_memory_mib

_DELIMITERS = r"\s'\"`()\[\]{}<>,:;="  # the characters that separate words
_VARIABLE_TOKEN = (
    rf"(?<!exit status )(?<![^{_DELIMITERS}])"
    rf"([^{_DELIMITERS}]*(?:[0-9/]|\.(?!error)[a-z]+(?![^{_DELIMITERS}]))[^{_DELIMITERS}]*)"  # not zlib.error, which is a class
)


class FailureGroup(Record):
    """Tasks that have failed for the same reason.

    Attributes:
        reason: their reasons in `brief`. Words that are not the same in all of them are replaced by ``…``.
        tasks: in the order in which they were given.
    """

    reason: str
    tasks: tuple[Task, ...]

    @property
    def example(self) -> str:
        """The reason of the first task, in `brief`. It begins with ``e.g.`` if the others differ from it."""
        first = shorten_reason(self.tasks[0].reason)
        return first if first == self.reason else f"e.g. {first}"


def shorten_reason(reason: str) -> str:
    """Return what a list shows of a reason: its first line, which names the exception.

    ``exit status 1`` is left out if more is known, because most programs end with it after any error.
    """
    return reason.strip().partition("\n")[0].removeprefix("exit status 1: ")


def suggest_mem_flag(tasks: Iterable[Task]) -> str:
    """Return `` --mem 160M`` with the largest size that the reasons of these tasks advise; empty if none does."""
    pattern = r"(?a)may need more; try --mem (\d{1,4}(?:\.\d\d?)?[MGT])"
    sizes = [size for task in tasks for size in re.findall(pattern, task.reason)]
    return f" --mem {max(sizes, key=parse_memory_mib)}" if sizes else ""


def group_failures(tasks: Iterable[Task]) -> list[FailureGroup]:
    """Group tasks whose reasons are alike. The largest group comes first."""
    templates: dict[tuple[str, ...], list[str]] = {}
    members: dict[tuple[str, ...], list[Task]] = {}
    for task in tasks:
        parts = re.split(
            _VARIABLE_TOKEN, shorten_reason(task.reason)
        )  # the words that may differ have odd positions
        key = tuple(parts[::2])
        members.setdefault(key, []).append(task)
        template = templates.setdefault(key, parts)
        for position in range(1, len(parts), 2):
            if parts[position] != template[position]:
                template[position] = "…"
    groups = [FailureGroup("".join(templates[key]), tuple(parts)) for key, parts in members.items()]
    return sorted(groups, key=lambda group: -len(group.tasks))
