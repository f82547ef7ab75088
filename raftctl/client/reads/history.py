"""The history of all retained attempts, in columnar form.

Uses such as plotting need many rows, and one object per attempt would cost far more memory and time.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftctl.base.record import Record
from raftctl.client.models import AttemptOutcome
from raftd.pb import scheduler_pb2 as pb

OUTCOMES: dict[int, AttemptOutcome] = {
    number: AttemptOutcome(name.removeprefix("ATTEMPT_OUTCOME_").lower())
    if number
    else AttemptOutcome.RUNNING
    for name, number in pb.AttemptOutcome.items()
}
"""Decodes the values in `AttemptHistory.outcomes`."""


class AttemptRow(Record):
    """One attempt in an `AttemptHistory`.

    Attributes:
        number: the attempt number within its task, starting at 1.
        finished_at_ms: None while running. For a lost attempt, the time of the last contact with its node.
        name: the task name, or its kind if unnamed.
    """

    task_id: str
    number: int
    node: str
    slot: int
    started_at_ms: int
    finished_at_ms: int | None
    outcome: AttemptOutcome
    job_id: str | None
    array_index: int | None
    name: str


class AttemptHistory(Record):
    """Attempts as parallel arrays, with one position per attempt. Use `row` to decode one.

    Attributes:
        task_ids: numeric task ids: 17 for t17.
        numbers: attempt numbers within each task, starting at 1.
        nodes: node names, as indexes into `strings`.
        names: task names, as indexes into `strings`.
        finished_at_ms: finish times; 0 while running.
        outcomes: values of the ``AttemptOutcome`` enum in ``scheduler.proto``; 0 while running.
        job_ids: numeric job ids: 3 for j3; 0 outside a job.
        array_indexes: -1 outside a job array.
        next_index: the log index to pass to `TaskClient.watch` to continue this history.
    """

    task_ids: Sequence[int]
    numbers: Sequence[int]
    nodes: Sequence[int]
    slots: Sequence[int]
    started_at_ms: Sequence[int]
    finished_at_ms: Sequence[int]
    outcomes: Sequence[int]
    job_ids: Sequence[int]
    array_indexes: Sequence[int]
    names: Sequence[int]
    strings: tuple[str, ...]
    next_index: int

    def __len__(self) -> int:
        return len(self.task_ids)

    def row(self, position: int) -> AttemptRow:
        """Return the attempt at a position."""
        job_id, index = self.job_ids[position], self.array_indexes[position]
        return AttemptRow(
            task_id=f"t{self.task_ids[position]}",
            number=self.numbers[position],
            node=self.strings[self.nodes[position]],
            slot=self.slots[position],
            started_at_ms=self.started_at_ms[position],
            finished_at_ms=self.finished_at_ms[position] or None,
            outcome=OUTCOMES.get(self.outcomes[position], AttemptOutcome.RUNNING),
            job_id=f"j{job_id}" if job_id else None,
            array_index=None if index < 0 else index,
            name=self.strings[self.names[position]],
        )
