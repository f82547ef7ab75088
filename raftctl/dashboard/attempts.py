"""All attempts, as rows of numbers that are small enough to send 100,000 of them to a page."""

from __future__ import annotations

from raftctl.base.identifiers import parse_id
from raftctl.client.models import Task
from raftctl.client.reads.history import OUTCOMES, AttemptHistory

Row = tuple[int, ...]

COLUMNS = ("task", "attempt", "node", "slot", "started", "ended", "outcome", "job", "index", "name")
"""The values of a row, in this order.

``task`` is 17 for t17, and ``job`` is 3 for j3, or 0. ``node`` and ``name`` are positions in the list of texts.
``started`` and ``ended`` are milliseconds since 1970; ``ended`` is 0 while the attempt runs. ``outcome`` is a position
in `OUTCOME_NAMES`. ``index`` is -1 if the task belongs to no array.
"""

OUTCOME_NAMES = tuple(str(OUTCOMES[number]) for number in range(len(OUTCOMES)))

_NUMBERS = {outcome: number for number, outcome in OUTCOMES.items()}


class AttemptTable:
    """All attempts of a history and of the changes after it, each once.

    Attributes:
        texts: the names of nodes and tasks. The table only adds texts at the end, so their positions stay valid.
    """

    def __init__(self, history: AttemptHistory | None = None) -> None:
        self._rows: dict[Row, Row] = {}
        self.texts: list[str] = []
        if history is not None:
            columns = (
                history.task_ids, history.numbers, history.nodes, history.slots, history.started_at_ms,
                history.ended_at_ms, history.outcomes, history.job_ids, history.array_indexes, history.names,
            )  # fmt: skip
            self._rows = {row[:2]: row for row in zip(*columns, strict=True)}
            self.texts = list(history.texts)
        self._positions = {text: position for position, text in enumerate(self.texts)}
        self._taken_texts_count = 0

    def __len__(self) -> int:
        return len(self._rows)

    def columns(self) -> dict[str, list[int]]:
        """Return all attempts by column."""
        columns = [list(column) for column in zip(*self._rows.values(), strict=True)]
        return dict(zip(COLUMNS, columns or [[] for _ in COLUMNS], strict=True))

    def update(self, task: Task) -> list[Row]:
        """Take over the attempts of a task. Return the rows that are new or have changed."""
        changed = []
        for row in self._rows_of(task):
            if self._rows.get(row[:2]) != row:
                self._rows[row[:2]] = row
                changed.append(row)
        return changed

    def take_new_texts(self) -> list[str]:
        """Return the texts that were added since the last call."""
        new = self.texts[self._taken_texts_count :]
        self._taken_texts_count = len(self.texts)
        return new

    def _rows_of(self, task: Task) -> list[Row]:
        """Return the attempts that have begun. The others still wait for their slot, or were withdrawn."""
        return [
            (
                parse_id(task.task_id),
                one.number,
                self._position(one.node),
                one.slot,
                one.started_at_ms or one.occupied_at_ms or 0,
                one.ended_at_ms or 0,
                _NUMBERS[one.outcome],
                parse_id(task.job_id) if task.job_id else 0,
                -1 if task.array_index is None else task.array_index,
                self._position(task.name or task.kind),
            )
            for one in task.attempts
            if one.started_at_ms or one.occupied_at_ms
        ]

    def _position(self, text: str) -> int:
        position = self._positions.setdefault(text, len(self.texts))
        if position == len(self.texts):
            self.texts.append(text)
        return position
