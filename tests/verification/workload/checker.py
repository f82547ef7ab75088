"""Online checks for the mixed workload. Observations are checked on arrival, because tasks are soon evicted."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

from raftctl.client.models import AttemptOutcome, FencingToken, TaskState
from raftd.scheduler.state import model
from tests.raftd.backup.contents import BackupContents
from tests.verification.workload import checkpoints
from tests.verification.workload.history import TaskView
from tests.verification.workload.ledger import END, START, Ledger

MAX_GROWTH = 1.1
STDOUT = "<stdout>"
"""The name of a stored stdout among a task's outputs."""


@dataclass(frozen=True, slots=True)
class Sample:
    """A node's resource usage at one point in the run. `age_s` is the time since its process was first seen."""

    at_s: float
    node: str
    age_s: float
    memory_mib: float
    disk_mib: float


class OnlineChecker:
    """Calls `on_violation` for each invalid or contradictory observation. Thread-safe; does no I/O."""

    def __init__(self, on_violation: Callable[[str], None]) -> None:
        self._on_violation = on_violation
        self._lock = threading.Lock()
        self._expected: set[str] = set()
        self._finished: dict[str, TaskView] = {}
        self._planned_failures: dict[str, TaskView] = {}
        self._announced: set[tuple[str, TaskState]] = set()
        self._runs: dict[int, str] = {}
        self._counts: Counter[str] = Counter()

    def count(self, label: str, amount: int = 1) -> None:
        """Increment a report counter."""
        with self._lock:
            self._counts[label] += amount

    def summary(self) -> str:
        """Summarize what has been checked so far."""
        return ", ".join(f"{count:,} {label}" for label, count in self._totals().items())

    def _totals(self) -> dict[str, int]:
        with self._lock:
            return {
                "tasks finished": len(self._finished.keys() | self._planned_failures.keys()),
                "scheduled runs": len(self._runs),
                **self._counts,
            }

    def check_coverage(self, labels: Iterable[str]) -> None:
        """Check that none of these report counters is zero."""
        totals = self._totals()
        for label in labels:
            if not totals.get(label):
                self._on_violation(f"nothing completed: 0 {label}")

    def record_acknowledged(self, task_ids: Iterable[str]) -> None:
        """Expect these new tasks to succeed, and to write to the ledger."""
        with self._lock:
            for task_id in task_ids:
                if task_id in self._expected:
                    self._on_violation(f"duplicate task id: {task_id}")
                self._expected.add(task_id)

    def record_scheduled(self, task_id: str, wall_ms: int) -> None:
        """Expect a scheduled run to finish, and to be the only one for its fire time."""
        with self._lock:
            self._expected.add(task_id)
            if (first := self._runs.setdefault(wall_ms, task_id)) != task_id:
                self._on_violation(f"duplicate scheduled run: {first} and {task_id} at {wall_ms}")

    def check_finished(
        self, task: TaskView, *, by_watch: bool = False, planned_failure: TaskState | None = None
    ) -> None:
        """Check a finished task. Reads may report it repeatedly, but the watch only once.

        Args:
            planned_failure: an unsuccessful state that the workload causes, once. If the task was passed to
                `record_acknowledged`, it must still succeed after a retry.
        """
        with self._lock:
            if by_watch:
                if (task.task_id, task.state) in self._announced:
                    self._on_violation(f"finished twice: {task}")
                self._announced.add((task.task_id, task.state))
            if task.state is planned_failure:
                first = self._planned_failures.setdefault(task.task_id, task)
                if _outcomes(first) != _outcomes(task) or _successful_tokens(task):
                    self._on_violation(f"conflicting outcomes: {first}, then {task}")
                return
            first = self._finished.setdefault(task.task_id, task)
            if (first.state, _successful_tokens(first)) != (task.state, _successful_tokens(task)):
                self._on_violation(f"conflicting outcomes: {first}, then {task}")
            elif task.state is not TaskState.SUCCEEDED or len(_successful_tokens(task)) != 1:
                self._on_violation(f"did not succeed exactly once: {task}")

    def check_file(self, name: str, expected: bytes, actual: bytes | Exception) -> None:
        """Check the result of reading a file."""
        self.count("files read")
        if isinstance(actual, Exception):
            self._on_violation(f"unreadable file: {name}: {actual!r}")
        elif actual != expected:
            self._on_violation(
                f"wrong file: {name} has {len(actual)} bytes, which begin with {actual[:20]!r}"
            )
        else:
            self.count("bytes read", len(actual))

    def check_directory(self, label: str, expected: Mapping[str, bytes], actual: Mapping[str, bytes]) -> None:
        """Check that a directory has exactly these files, which are given by relative path."""
        for name in sorted(actual.keys() - expected.keys()):
            self._on_violation(f"unexpected file: {label}:{name}")
        for name, data in expected.items():
            self.check_file(f"{label}:{name}", data, actual.get(name, FileNotFoundError(name)))

    def check_pause(self, job_id: str, before: set[FencingToken], after: set[FencingToken]) -> None:
        """Check that a job started no attempts while it was paused."""
        self.count("job pauses")
        if after - before:
            self._on_violation(
                f"started while paused: {job_id} has the new attempts {sorted(after - before)}"
            )

    def check_backup(
        self, backup: BackupContents, task_ids: Iterable[str], outputs: Mapping[str, Mapping[str, str]]
    ) -> None:
        """Check that a backup contains everything acknowledged before it started.

        Args:
            task_ids: acknowledged tasks that cannot have expired.
            outputs: task id -> the digests of its output files and `STDOUT` by name, for tasks that had succeeded.
        """
        self.count("backups")
        tasks: dict[str, model.Task] = {}
        for task in backup.tasks:
            if f"t{task.id}" in tasks:
                self._on_violation(f"duplicate task in backup: t{task.id}")
            tasks[f"t{task.id}"] = task
            if task.checkpoint is not None:
                self.count("checkpoints checked in backups")
                if any(ref.digest not in backup.blobs for ref in task.checkpoint.refs):
                    self._on_violation(f"checkpoint missing from backup: t{task.id}")
        for task_id in task_ids:
            self.count("tasks checked in backups")
            if task_id not in tasks:
                self._on_violation(f"task missing from backup: {task_id}")
            elif task_id in outputs:
                self.count("files checked in backups")
                task = tasks[task_id]
                files = {file: ref.digest for file, ref in task.output_files}
                if task.stored_stdout is not None:
                    files[STDOUT] = task.stored_stdout.digest
                if task.state is not model.TaskState.SUCCEEDED:
                    self._on_violation(f"wrong state in backup: {task_id} is {task.state.name}")
                elif files != outputs[task_id] or not backup.blobs.issuperset(files.values()):
                    self._on_violation(f"wrong or missing file in backup: {task_id} has {files}")

    def check_checkpoints(self, journal: str) -> None:
        """Check every restore in the journal of the checkpointing tasks."""
        for task_id, lines in checkpoints.parse(journal).items():
            for violation in checkpoints.find_violations(task_id, lines):
                self._on_violation(violation)
            self.count("checkpoints saved", sum(line.event == checkpoints.SAVED for line in lines))
            restored_steps = [line.step for line in lines if line.event == checkpoints.RESTORED]
            self.count("resumed attempts", sum(step > 0 for step in restored_steps))

    def finish(self, ledger: Ledger) -> None:
        """Check that all tasks finished, with outcomes that match the ledger."""
        for task_id in sorted(self._expected - self._finished.keys()):
            self._on_violation(f"lost: {task_id} was acknowledged, but never finished")
        for task_id in sorted(ledger.keys() - self._expected):
            self._on_violation(f"ran, but was not acknowledged: {task_id}")
        for task_id in sorted((self._planned_failures.keys() & self._finished.keys()) - self._expected):
            self._on_violation(f"conflicting outcomes: {task_id} both failed and succeeded without a retry")
        for task_id in sorted(self._expected & self._finished.keys()):
            executions = ledger.get(task_id, [])
            if task_id not in self._planned_failures:
                self.count("re-executions", len(executions[1:]))
            lines = sorted(
                (line.position, line.token) for execution in executions for line in execution.lines
            )
            tokens = [token for _, token in lines]
            if tokens != sorted(tokens):
                self._on_violation(f"overlapping attempts: {task_id}: {tokens}")
            last = [
                (execution.token, [line.kind for line in execution.lines]) for execution in executions[-1:]
            ]
            if last != [(token, [START, END]) for token in _successful_tokens(self._finished[task_id])]:
                self._on_violation(f"outcome contradicts ledger: {task_id}: {last}")

    def check_growth(
        self, group: str, samples: Sequence[Sample], duration_s: float, *, enforced: bool
    ) -> list[str]:
        """Check for leaks by comparing mean usage in the run's last two quarters. Return report lines."""
        quarters = [
            [sample for sample in samples if int(4 * sample.at_s / duration_s) == quarter]
            for quarter in (2, 3)
        ]
        if not all(quarters):
            if enforced:
                self._on_violation(f"too few samples of {group}")
            return []
        lines = []
        for name in ("memory", "disk"):
            before, last = (fmean(getattr(sample, f"{name}_mib") for sample in part) for part in quarters)
            lines.append(f"{name} of {group}: {before:.1f} MiB in the third quarter, {last:.1f} in the last")
            if enforced and last > MAX_GROWTH * before:
                self._on_violation(f"growth: {lines[-1]}")
        return lines


def _outcomes(task: TaskView) -> dict[FencingToken, AttemptOutcome]:
    return {attempt.token: attempt.outcome for attempt in task.attempts}


def _successful_tokens(task: TaskView) -> list[FencingToken]:
    return [attempt.token for attempt in task.attempts if attempt.outcome is AttemptOutcome.SUCCEEDED]
