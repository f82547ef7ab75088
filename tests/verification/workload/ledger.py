"""Reader of the ledger, the file in which the tasks record their own execution.

`plugin` describes the lines. `audit` compares them with the cluster's records.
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
    """A line of the ledger. `place` is its line number; lines with higher numbers were written later."""

    place: int
    what: str
    task_id: str
    attempt: int
    token: FencingToken
    time_ns: int
    pid: int


@dataclass(slots=True)
class Execution:
    """The lines that one attempt has written to the ledger."""

    attempt: int
    token: FencingToken
    lines: list[Line] = field(default_factory=list)

    @property
    def last_word(self) -> str:
        """Return how the attempt ended, according to its last line in the ledger; empty if it was killed."""
        return self.lines[-1].what if self.lines[-1].what in LAST_WORDS else ""


Ledger = dict[str, list[Execution]]
"""Task -> its executions, in the order in which they began."""


def load(path: Path) -> Ledger:
    """Read a ledger file."""
    return read(path.read_text(encoding="utf-8") if path.exists() else "")


def read(text: str) -> Ledger:
    """Parse the lines of a ledger."""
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
