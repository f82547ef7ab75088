"""Parser for the ledger, the file in which tasks record their own execution.

`plugin` documents the line format. `audit` compares the ledger with the cluster's records.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

from raftctl.client.models import FencingToken

START, BEAT, END, FAIL, DIE, STOP = "start", "beat", "end", "fail", "die", "stop"
FINAL_EVENTS = (END, FAIL, DIE, STOP)


@dataclass(frozen=True, slots=True)
class Line:
    """A ledger line. `position` is its line number, which reflects write order."""

    position: int
    kind: str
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
    def final_event(self) -> str:
        """The attempt's final ledger event, or an empty string if it was killed."""
        return self.lines[-1].kind if self.lines[-1].kind in FINAL_EVENTS else ""


Ledger = dict[str, list[Execution]]
"""Task id -> its executions, in start order."""


def load(path: Path) -> Ledger:
    """Read a ledger file."""
    return parse(path.read_text(encoding="utf-8") if path.exists() else "")


def parse(text: str) -> Ledger:
    """Parse a ledger's contents."""
    executions: dict[tuple[str, FencingToken], Execution] = {}
    ledger: defaultdict[str, list[Execution]] = defaultdict(list)
    for position, text_line in enumerate(text.splitlines()):
        kind, task_id, attempt, token, time_ns, pid = text_line.split()
        epoch, counter = map(int, token.split("."))
        line = Line(
            position, kind, task_id, int(attempt), FencingToken(epoch, counter), int(time_ns), int(pid)
        )
        execution = executions.get((task_id, line.token))
        if execution is None:
            execution = executions[task_id, line.token] = Execution(line.attempt, line.token)
            ledger[task_id].append(execution)
        execution.lines.append(line)
    return dict(ledger)
