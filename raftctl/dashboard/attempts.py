"""A numeric encoding of attempts, compact enough to send 100,000 of them to a browser."""

from __future__ import annotations

from raftctl.base.identifiers import parse_id
from raftctl.client.models import Task
from raftctl.client.reads.history import OUTCOMES, AttemptHistory

Row = tuple[int, ...]

COLUMNS = ("task", "attempt", "node", "slot", "started", "finished", "outcome", "job", "index", "name")
"""The row layout.

``task`` and ``job`` are numeric ids (17 for t17; 0 for no job). ``node`` and ``name`` index the string table, and
``outcome`` indexes `OUTCOME_NAMES`. ``started`` and ``finished`` are Unix milliseconds; ``finished`` is 0 while
running. ``index`` is -1 outside job arrays.
"""

OUTCOME_NAMES = tuple(str(OUTCOMES[code]) for code in range(len(OUTCOMES)))

_OUTCOME_CODES = {outcome: code for code, outcome in OUTCOMES.items()}


class AttemptTable:
    """One row per attempt, initialized from a history and updated incrementally.

    Attributes:
        strings: the string table of node and task names. It is append-only, so indexes stay valid.
    """

    def __init__(self, history: AttemptHistory | None = None) -> None:
        self._rows: dict[Row, Row] = {}
        self.strings: list[str] = []
        if history is not None:
            columns = (
                history.task_ids, history.numbers, history.nodes, history.slots, history.started_at_ms,
                history.finished_at_ms, history.outcomes, history.job_ids, history.array_indexes, history.names,
            )  # fmt: skip
            self._rows = {row[:2]: row for row in zip(*columns, strict=True)}
            self.strings = list(history.strings)
        self._string_indexes = {text: index for index, text in enumerate(self.strings)}
        self._sent_string_count = 0

    def __len__(self) -> int:
        return len(self._rows)

    def to_columns(self) -> dict[str, list[int]]:
        """Return the table in columnar form."""
        columns = [list(column) for column in zip(*self._rows.values(), strict=True)]
        return dict(zip(COLUMNS, columns or [[] for _ in COLUMNS], strict=True))

    def update(self, task: Task) -> list[Row]:
        """Upsert a task's attempts, and return the new or changed rows."""
        changed_rows = []
        for row in self._build_rows(task):
            if self._rows.get(row[:2]) != row:
                self._rows[row[:2]] = row
                changed_rows.append(row)
        return changed_rows

    def take_new_strings(self) -> list[str]:
        """Return the strings interned since the last call."""
        strings = self.strings[self._sent_string_count :]
        self._sent_string_count = len(self.strings)
        return strings

    def _build_rows(self, task: Task) -> list[Row]:
        """Encode a task's started attempts, skipping prefetched and retracted ones."""
        return [
            (
                parse_id(task.task_id),
                attempt.number,
                self._intern(attempt.node),
                attempt.slot,
                attempt.started_at_ms or attempt.occupied_at_ms or 0,
                attempt.finished_at_ms or 0,
                _OUTCOME_CODES[attempt.outcome],
                parse_id(task.job_id) if task.job_id else 0,
                -1 if task.array_index is None else task.array_index,
                self._intern(task.name or task.kind),
            )
            for attempt in task.attempts
            if attempt.started_at_ms or attempt.occupied_at_ms
        ]

    def _intern(self, text: str) -> int:
        index = self._string_indexes.setdefault(text, len(self.strings))
        if index == len(self.strings):
            self.strings.append(text)
        return index
