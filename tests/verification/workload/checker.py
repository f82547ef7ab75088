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
from tests.verification.workload.history import TaskView
from tests.verification.workload.ledger import END, START, Ledger

MAX_GROWTH = 1.1


@dataclass(frozen=True, slots=True)
class Sample:
    """A node's resource usage at one point in the run. `age_s` is the time since its process was first seen."""

    at_s: float
    node: str
    age_s: float
    memory_mib: float
    disk_mib: float


class Checker:
    """Calls `on_violation` for each invalid or contradictory observation. Thread-safe; does no I/O."""

    def __init__(self, violation: Callable[[str], None]) -> None:
        self._violation = violation
        self._lock = threading.Lock()
        self._expected: set[str] = set()
        self._ends: dict[str, TaskView] = {}
        self._announced: set[str] = set()
        self._runs: dict[int, str] = {}
        self._counts: Counter[str] = Counter()

    def count(self, what: str, number: int = 1) -> None:
        """Increment a report counter."""
        with self._lock:
            self._counts[what] += number

    def figures(self) -> str:
        """Summarize what has been checked so far."""
        with self._lock:
            counts = {"tasks ended": len(self._ends), "scheduled runs": len(self._runs), **self._counts}
        return ", ".join(f"{count:,} {what}" for what, count in counts.items())

    def acknowledged(self, task_ids: Iterable[str]) -> None:
        """Expect these new tasks to finish."""
        with self._lock:
            for task_id in task_ids:
                if task_id in self._expected:
                    self._violation(f"two requests got the id {task_id}")
                self._expected.add(task_id)

    def scheduled(self, task_id: str, date_ms: int) -> None:
        """Expect a scheduled run to finish, and to be the only one for its fire time."""
        with self._lock:
            self._expected.add(task_id)
            if (first := self._runs.setdefault(date_ms, task_id)) != task_id:
                self._violation(f"two runs for the date {date_ms}: {first} and {task_id}")

    def ended(self, task: TaskView, *, by_watch: bool = False) -> None:
        """Check a finished task. Reads may report it repeatedly, but the watch only once."""
        with self._lock:
            if by_watch:
                if task.task_id in self._announced:
                    self._violation(f"ended twice: {task}")
                self._announced.add(task.task_id)
            first = self._ends.setdefault(task.task_id, task)
            if (first.state, _successes(first)) != (task.state, _successes(task)):
                self._violation(f"different ends: {first}, then {task}")
            elif task.state is not TaskState.SUCCEEDED or len(_successes(task)) != 1:
                self._violation(f"did not succeed once: {task}")

    def file(self, name: str, expected: bytes, found: bytes | Exception) -> None:
        """Check the result of reading a file."""
        self.count("files read")
        if isinstance(found, Exception):
            self._violation(f"unreadable file: {name}: {found!r}")
        elif found != expected:
            self._violation(f"wrong file: {name} has {len(found)} bytes, which begin with {found[:20]!r}")
        else:
            self.count("bytes read", len(found))

    def paused(self, job_id: str, before: set[FencingToken], after: set[FencingToken]) -> None:
        """Check that a job started no attempts while it was paused."""
        self.count("pauses of jobs")
        if after - before:
            self._violation(f"started while paused: {job_id} has the new attempts {sorted(after - before)}")

    def backup(
        self, backup: BackupContents, task_ids: Iterable[str], outputs: Mapping[str, tuple[str, str]]
    ) -> None:
        """Check that a backup contains everything acknowledged before it started.

        Args:
            task_ids: acknowledged tasks that cannot have expired.
            outputs: task id -> (name, digest) of the output file, for tasks that had succeeded.
        """
        self.count("backups")
        tasks: dict[str, model.Task] = {}
        for task in backup.tasks:
            if f"t{task.id}" in tasks:
                self._violation(f"duplicate task in backup: t{task.id}")
            tasks[f"t{task.id}"] = task
        for task_id in task_ids:
            self.count("tasks checked in backups")
            if task_id not in tasks:
                self._violation(f"task missing from backup: {task_id}")
            elif task_id in outputs:
                self.count("files checked in backups")
                task, (name, digest) = tasks[task_id], outputs[task_id]
                files = {file: ref.digest for file, ref in task.output_files}
                if task.state is not model.TaskState.SUCCEEDED:
                    self._violation(f"wrong state in backup: {task_id} is {task.state.name}")
                elif files != {name: digest} or digest not in backup.blobs:
                    self._violation(f"wrong or missing file in backup: {task_id}:{name}")

    def finish(self, ledger: Ledger) -> None:
        """Check that all tasks finished, with outcomes that match the ledger."""
        for task_id in sorted(self._expected - self._ends.keys()):
            self._violation(f"lost: {task_id} was acknowledged, but has not ended")
        for task_id in sorted(ledger.keys() - self._expected):
            self._violation(f"ran, but was not acknowledged: {task_id}")
        for task_id in sorted(self._expected & self._ends.keys()):
            executions = ledger.get(task_id, [])
            self.count("repeated programs", len(executions[1:]))
            lines = sorted((line.place, line.token) for one in executions for line in one.lines)
            tokens = [token for _, token in lines]
            if tokens != sorted(tokens):
                self._violation(f"two attempts at once: {task_id}: {tokens}")
            last = [(one.token, [line.what for line in one.lines]) for one in executions[-1:]]
            if last != [(token, [START, END]) for token in _successes(self._ends[task_id])]:
                self._violation(f"the ledger contradicts the end of {task_id}: {last}")

    def growth(self, what: str, samples: Sequence[Sample], for_s: float, *, enforced: bool) -> list[str]:
        """Check for leaks by comparing mean usage in the run's last two quarters. Return report lines."""
        quarters = [[one for one in samples if int(4 * one.at_s / for_s) == number] for number in (2, 3)]
        if not all(quarters):
            if enforced:
                self._violation(f"too few samples of {what}")
            return []
        lines = []
        for name in ("memory", "disk"):
            before, last = (fmean(getattr(one, f"{name}_mib") for one in part) for part in quarters)
            lines.append(f"{name} of {what}: {before:.1f} MiB in the third quarter, {last:.1f} in the last")
            if enforced and last > MAX_GROWTH * before:
                self._violation(f"growth: {lines[-1]}")
        return lines


def _successes(task: TaskView) -> list[FencingToken]:
    return [one.token for one in task.attempts if one.outcome is AttemptOutcome.SUCCEEDED]
