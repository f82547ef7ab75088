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
from itertools import pairwise
from typing import TypeAlias

from raftctl.client import models
from raftctl.client.models import Explanation
from tests.verification.workload.ledger import END, Ledger

Edges: TypeAlias = Mapping[str, Sequence[str]]
"""Task id -> ids of its dependencies."""

_DEPENDENCY_WAIT = re.compile(r"(t\d+) \((\w+)\) to (?:succeed|finish)")
_NEVER = 1 << 62
"""A log index beyond all real ones."""
_MAX_NAMED = 10
"""An explanation names at most this many dependencies and counts the rest."""


@dataclass(frozen=True, slots=True)
class ProgressSample:
    """Job progress from one response. `source` is the request type: ``wait`` or ``info``."""

    source: str
    job_id: str
    index: int
    total: int
    pending: int
    running: int
    succeeded: int
    failed: int
    cancelled: int

    @staticmethod
    def from_response(source: str, job: models.Job) -> ProgressSample:
        """Convert a job returned by the SDK."""
        assert job.read is not None
        return ProgressSample(
            source,
            job.job_id,
            job.read.applied_index,
            job.total,
            job.pending,
            job.running,
            job.succeeded,
            job.failed,
            job.cancelled,
        )


@dataclass(frozen=True, slots=True)
class ExplanationSample:
    """A task explanation from one response.

    Attributes:
        index: the applied index at which it was valid.
        waits_for: the dependencies that it names, each with its state.
        waits_count: the number of wait reasons.
    """

    task_id: str
    index: int
    state: models.TaskState
    summary: str
    waits_for: tuple[tuple[str, str], ...]
    waits_count: int

    @staticmethod
    def from_response(explanation: Explanation) -> ExplanationSample:
        """Extract the audited fields from an `AsyncClient.explain` response."""
        waits_for = tuple(
            match.groups() for wait in explanation.waits if (match := _DEPENDENCY_WAIT.fullmatch(wait))
        )
        pairs = tuple((task_id, state) for task_id, state in waits_for)
        return ExplanationSample(
            explanation.task.task_id,
            explanation.read.applied_index,
            explanation.task.state,
            explanation.summary,
            pairs,
            len(explanation.waits),
        )


def audit_progress(
    expected: Mapping[str, int],
    tasks: Sequence[models.Task],
    edges: Edges,
    counts: Sequence[ProgressSample],
    explanations: Sequence[ExplanationSample],
) -> list[str]:
    """Return a message for each missing task, unsuccessful task and inaccurate response.

    Args:
        expected: job id -> task count.
        tasks: the final task records.
        counts: the job progress responses.
        explanations: the task explanation responses.
    """
    finish_indexes = {task.task_id: task._changed_index for task in tasks if task.state.terminal}
    by_job: defaultdict[str, list[int]] = defaultdict(list)
    for task in tasks:
        success_index = task._changed_index if task.state is models.TaskState.SUCCEEDED else _NEVER
        by_job[task.job_id or ""].append(success_index)
    return [
        *_check_completion(expected, tasks),
        *_check_counts(expected, {job_id: sorted(indexes) for job_id, indexes in by_job.items()}, counts),
        *_check_explanations(finish_indexes, edges, explanations),
    ]


def _check_completion(expected: Mapping[str, int], tasks: Sequence[models.Task]) -> Iterator[str]:
    for job_id, count in expected.items():
        task_ids = {task.task_id for task in tasks if task.job_id == job_id}
        if len(task_ids) != count:
            yield f"{job_id} has {len(task_ids)} tasks, not {count}"
    for task in tasks:
        if task.state is not models.TaskState.SUCCEEDED:
            yield f"{task.task_id} is {task.state}: {task.reason}"


def _check_counts(
    expected: Mapping[str, int], finish_indexes: Mapping[str, list[int]], counts: Sequence[ProgressSample]
) -> Iterator[str]:
    previous: dict[tuple[str, str], ProgressSample] = {}
    for sample in counts:
        total = sample.pending + sample.running + sample.succeeded + sample.failed + sample.cancelled
        if not sample.total == total == expected[sample.job_id]:
            yield f"the counts add up to {total}: {sample}"
        last = previous.get((sample.source, sample.job_id), sample)
        if sample.succeeded < last.succeeded or sample.index < last.index:
            yield f"the counts decreased: {last}, then {sample}"
        previous[sample.source, sample.job_id] = sample
        succeeded_count = bisect_right(finish_indexes[sample.job_id], sample.index)
        if sample.succeeded != succeeded_count or sample.failed or sample.cancelled:
            yield f"{succeeded_count} had succeeded by then: {sample}"


def _check_explanations(
    finish_indexes: Mapping[str, int], edges: Edges, explanations: Sequence[ExplanationSample]
) -> Iterator[str]:
    for sample in explanations:
        if sample.state.terminal != (finish_indexes.get(sample.task_id, _NEVER) <= sample.index):
            yield (
                f"{sample.task_id} finished at {finish_indexes.get(sample.task_id)}, "
                f"but the explanation has another state: {sample}"
            )
        if sample.state is not models.TaskState.PENDING:
            continue
        unmet = {
            dependency
            for dependency in edges.get(sample.task_id, ())
            if finish_indexes.get(dependency, _NEVER) > sample.index
        }
        reported = {task_id for task_id, _ in sample.waits_for}
        if not reported <= unmet:
            yield f"{sample.task_id} no longer waits for {sorted(reported - unmet)}: {sample}"
        if len(reported) < min(len(unmet), _MAX_NAMED):
            yield f"{sample.task_id} also waits for {sorted(unmet - reported)}: {sample}"
        if any(state not in ("pending", "running") for _, state in sample.waits_for):
            yield f"{sample.task_id} waits for finished tasks: {sample}"
        if unmet and not sample.summary.startswith(f"{sample.task_id} is waiting for t"):
            yield f"{sample.task_id} has unmet dependencies that the summary omits: {sample}"


def audit_executions(tasks: Sequence[models.Task], edges: Edges, ledger: Ledger) -> list[str]:
    """Find tasks that did not run to completion, ran twice concurrently, or started before their dependencies."""
    violations: list[str] = []
    for task in tasks:
        executions = ledger.get(task.task_id, [])
        completed_tokens = [execution.token for execution in executions if execution.final_event == END]
        last = task.last_attempt
        # Only the last attempt counts: a task is rerun if its node dies just after an attempt completes.
        if last is None or last.fencing_token not in completed_tokens:
            violations.append(f"{task.task_id} did not complete its last attempt: {completed_tokens}")

        for earlier, later in pairwise(executions):
            if earlier.lines[-1].position > later.lines[0].position:
                violations.append(f"attempts of {task.task_id} overlap: {earlier.token} and {later.token}")

        recorded_tokens = {attempt.fencing_token for attempt in task.attempts}
        unknown = [execution.token for execution in executions if execution.token not in recorded_tokens]
        if unknown:
            violations.append(f"{task.task_id} ran, but is not recorded: {unknown}")

    for task_id, dependencies in edges.items():
        first = min((execution.lines[0].position for execution in ledger.get(task_id, ())), default=0)
        late = [
            dependency
            for dependency in dependencies
            if any(run.lines[-1].position > first for run in ledger.get(dependency, ()))
        ]
        if late:
            violations.append(f"{task_id} ran before {late} had finished")
    return violations
