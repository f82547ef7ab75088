"""Checks that job progress and task explanations were accurate when the cluster reported them.

Each response carries a log index and describes the state just after that entry. For a job, it is the last entry that
changed the job.

A final task record carries the index at which the task finished, so every response with at least that index must treat
the task as finished.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from raftctl.client import models as m
from raftctl.client.models import Explanation
from tests.verification.workload.ledger import END, Ledger

Edges: TypeAlias = Mapping[str, Sequence[str]]
"""Task id -> ids of its dependencies."""

_ON_ANOTHER = re.compile(r"(t\d+) \((\w+)\) to (?:succeed|end)")
_MAX_NAMED = 10
"""An explanation names at most this many dependencies and counts the rest."""


@dataclass(frozen=True, slots=True)
class CountsTold:
    """Job progress from one response. `source` is the request type: ``wait`` or ``info``."""

    by: str
    job_id: str
    index: int
    total: int
    pending: int
    running: int
    succeeded: int
    failed: int
    cancelled: int

    @staticmethod
    def of(by: str, job: m.Job) -> CountsTold:
        """Convert a job returned by the SDK."""
        return CountsTold(
            by,
            job.job_id,
            job.changed_index,
            job.total,
            job.pending,
            job.running,
            job.succeeded,
            job.failed,
            job.cancelled,
        )


@dataclass(frozen=True, slots=True)
class Explained:
    """A task explanation from one response.

    Attributes:
        index: the applied index at which it was valid.
        waits_for: the dependencies that it names, each with its state.
        waits_count: the number of wait reasons.
    """

    task_id: str
    index: int
    state: m.TaskState
    summary: str
    waits_for: tuple[tuple[str, str], ...]
    waits_count: int

    @staticmethod
    def of(told: Explanation) -> Explained:
        """Extract the audited fields from an `AsyncClient.explain` response."""
        waits_for = tuple(found.groups() for wait in told.waits if (found := _ON_ANOTHER.fullmatch(wait)))
        pairs = tuple((task_id, state) for task_id, state in waits_for)
        return Explained(
            told.task.task_id, told.read.applied_index, told.task.state, told.summary, pairs, len(told.waits)
        )


def untruths(
    expected: Mapping[str, int],
    tasks: Sequence[m.Task],
    edges: Edges,
    counts: Sequence[CountsTold],
    explained: Sequence[Explained],
) -> list[str]:
    """Return a message for each missing task, unsuccessful task and inaccurate response.

    Args:
        expected: job id -> task count.
        tasks: the final task records.
        counts: the job progress responses.
        explanations: the task explanation responses.
    """
    ends = {task.task_id: task.changed_index for task in tasks if task.state.terminal}
    by_job: defaultdict[str, list[int]] = defaultdict(list)
    for task in tasks:
        if task.state is not m.TaskState.SUCCEEDED:
            by_job[task.job_id or ""].append(1 << 62)
            continue
        by_job[task.job_id or ""].append(task.changed_index)
    return [
        *_not_whole(expected, tasks),
        *_wrong_counts(expected, {job_id: sorted(found) for job_id, found in by_job.items()}, counts),
        *_wrong_explanations(ends, edges, explained),
    ]


def _not_whole(expected: Mapping[str, int], tasks: Sequence[m.Task]) -> Iterator[str]:
    for job_id, count in expected.items():
        found = {task.task_id for task in tasks if task.job_id == job_id}
        if len(found) != count:
            yield f"{job_id} has {len(found)} tasks, not {count}"
    for task in tasks:
        if task.state is not m.TaskState.SUCCEEDED:
            yield f"{task.task_id} is {task.state}: {task.reason}"


def _wrong_counts(
    expected: Mapping[str, int], ends: Mapping[str, list[int]], counts: Sequence[CountsTold]
) -> Iterator[str]:
    before: dict[tuple[str, str], CountsTold] = {}
    for told in counts:
        parts = told.pending + told.running + told.succeeded + told.failed + told.cancelled
        if not told.total == parts == expected[told.job_id]:
            yield f"the counts add up to {parts}: {told}"
        last = before.get((told.by, told.job_id), told)
        if told.succeeded < last.succeeded or told.index < last.index:
            yield f"the counts decreased: {last}, then {told}"
        before[told.by, told.job_id] = told
        so_far = bisect_right(ends[told.job_id], told.index)
        if told.succeeded != so_far or told.failed or told.cancelled:
            yield f"{so_far} had succeeded by then: {told}"


def _wrong_explanations(
    ends: Mapping[str, int], edges: Edges, explained: Sequence[Explained]
) -> Iterator[str]:
    never = 1 << 62
    for told in explained:
        if told.state.terminal != (ends.get(told.task_id, never) <= told.index):
            yield f"{told.task_id} ended at {ends.get(told.task_id)}, but the explanation has another state: {told}"
        if told.state is not m.TaskState.PENDING:
            continue
        unmet = {other for other in edges.get(told.task_id, ()) if ends.get(other, never) > told.index}
        said = {task_id for task_id, _ in told.waits_for}
        if not said <= unmet:
            yield f"{told.task_id} does not wait for {sorted(said - unmet)} any more: {told}"
        if len(said) < min(len(unmet), _MAX_NAMED):
            yield f"{told.task_id} also waits for {sorted(unmet - said)}: {told}"
        if any(state not in ("pending", "running") for _, state in told.waits_for):
            yield f"{told.task_id} waits for ended tasks: {told}"
        if unmet and not told.summary.startswith(f"{told.task_id} waits for t"):
            yield f"{told.task_id} waits for others, but the summary does not say so: {told}"


def ran_wrongly(tasks: Sequence[m.Task], edges: Edges, ran: Ledger) -> list[str]:
    """Find tasks that did not run to completion, ran twice concurrently, or started before their dependencies."""
    found: list[str] = []
    for task in tasks:
        ends = [one.token for one in ran.get(task.task_id, ()) if one.last_word == END]
        last = task.last_attempt
        # Only the last attempt counts: a task is rerun if its node dies just after an attempt completes.
        if last is None or last.fencing_token not in ends:
            found.append(f"{task.task_id} has not run to its end in its last attempt: {ends}")
        for one, other in zip(ran.get(task.task_id, ()), ran.get(task.task_id, ())[1:], strict=False):
            if one.lines[-1].place > other.lines[0].place:
                found.append(
                    f"two attempts of {task.task_id} at the same time: {one.token} and {other.token}"
                )
        known = {attempt.fencing_token for attempt in task.attempts}
        unknown = [one.token for one in ran.get(task.task_id, ()) if one.token not in known]
        if unknown:
            found.append(f"{task.task_id} ran, but is not recorded: {unknown}")
    for task_id, others in edges.items():
        first = min((one.lines[0].place for one in ran.get(task_id, ())), default=0)
        late = [one for one in others if any(run.lines[-1].place > first for run in ran.get(one, ()))]
        if late:
            found.append(f"{task_id} ran before {late} had ended")
    return found
