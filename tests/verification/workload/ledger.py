"""Parser for the ledger, the file in which tasks record their own execution.

`plugin` documents the line format. `audit` compares the ledger with the cluster's records.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

from raftctl.client.models import FencingToken

START, BEAT, END, FAIL, DIE, STOP = "start", "beat", "end", "fail", "die", "stop"
LAST_WORDS = (END, FAIL, DIE, STOP)


@dataclass(frozen=True, slots=True)
class Line:
    """A ledger line. `position` is its line number, which reflects write order."""

    place: int
    what: str
    task_id: str
    attempt: int
    token: FencingToken
    time_ns: int
    pid: int


@dataclass(slots=True)
class Execution:
    """The ledger lines written by one attempt."""

    attempt: int
    token: FencingToken
    lines: list[Line] = field(default_factory=list)

    @property
    def last_word(self) -> str:
        """The attempt's final ledger event, or an empty string if it was killed."""
        return self.lines[-1].what if self.lines[-1].what in LAST_WORDS else ""


Ledger = dict[str, list[Execution]]
"""Task id -> its executions, in start order."""


def load(path: Path) -> Ledger:
    """Read a ledger file."""
    return read(path.read_text(encoding="utf-8") if path.exists() else "")


def read(text: str) -> Ledger:
    """Parse a ledger's contents."""
    executions: dict[tuple[str, FencingToken], Execution] = {}
    found: defaultdict[str, list[Execution]] = defaultdict(list)
    for place, text_line in enumerate(text.splitlines()):
        what, task_id, attempt, token, time_ns, pid = text_line.split()
        epoch, counter = map(int, token.split("."))
        line = Line(place, what, task_id, int(attempt), FencingToken(epoch, counter), int(time_ns), int(pid))
        execution = executions.get((task_id, line.token))
        if execution is None:
            execution = executions[task_id, line.token] = Execution(line.attempt, line.token)
            found[task_id].append(execution)
        execution.lines.append(line)
    return dict(found)
