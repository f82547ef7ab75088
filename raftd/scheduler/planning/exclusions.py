"""Steering a *workload* (a job, or one program's calls) away from the nodes on which it fails.

Such a node is a black hole: it fails every task immediately, always has a free slot, and would drain the queue. Bad
inputs fail too, so a node is judged by its *streak* of consecutive failures:

- It is *suspect* once its streak is more than twice as long as any that has ended in a success. It becomes the last
  choice for the workload, gets no prefetched tasks, and retries wait briefly for another node.
- After ``MAX_FAILURES`` failures as a suspect, it is *excluded*, with exponential backoff.
- A node that cannot load a call because a module is missing is excluded immediately.

Spark's ``excludeOnFailure`` has a fixed threshold, which would keep excluding healthy nodes in a sweep where half of
the inputs are bad. Excluding a node for all work would let one user's bad inputs take it from everyone.

This state is not replicated; a new leader relearns it. All times are cluster times.
See docs/guide/failures.md for the whole failure policy.
"""

from __future__ import annotations

from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from raftd.scheduler.attach.messages import AttemptFinished
from raftd.scheduler.planning.machine_sizes import MachineSizes
from raftd.scheduler.rules.crashes import MAX_OOM_MACHINES, crash_signature
from raftd.scheduler.rules.occupy_vacate import is_exempt_requeue
from raftd.scheduler.state.capacity import can_run
from raftd.scheduler.state.model import Attempt, AttemptOutcome, Node, Task, TaskSpec
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.task_class import TaskClass, WorkloadKey, classify, workload_key
from raftd.spec.reasons import Reason, ReasonCode, code_of

MAX_FAILURES = 3
MAX_TOLERANCE = 32
FIRST_BACKOFF_MS = 2_000
MAX_BACKOFF_MS = 60_000
BACKOFF_FACTOR = 4
RECENT_SUCCESS_MS = 10_000

MIN_CRASH_WAIT_MS = 5_000
"""A crashed task waits for another node for as long as the attempt ran, but at least this long."""

MAX_WORKLOADS = 1_000
"""Beyond this, the workload with the oldest failure is evicted."""

MAX_UNCHARGED_ATTEMPTS = 10
"""A call fails after this many missing-module errors, even if untried nodes remain."""

MAX_MODULES = 16
"""Maximum number of modules tracked per program. Tasks can report arbitrary names, and each slows down planning."""

_FAILURE_CODES = (ReasonCode.ALL_CALLS_FAILED, ReasonCode.DISK_ERROR)
"""These count against a node whatever the outcome."""
_FAILURES = (AttemptOutcome.FAILED, AttemptOutcome.TIMED_OUT, AttemptOutcome.CRASHED)
_RETURNS = (AttemptOutcome.NOT_STARTED, AttemptOutcome.CANCELLED)


@dataclass(slots=True)
class _Streak:
    """A workload's consecutive failures on one node, and its latest backoff."""

    failures: int = 0
    backoff_ms: int = FIRST_BACKOFF_MS
    until_ms: int = 0


@dataclass(slots=True)
class _Workload:
    """A workload's results since its first failure.

    Attributes:
        tolerance: the longest streak that is attributed to bad inputs.
        succeeded_ms: the last success, by node.
        missing: module -> node -> expiry. Modules are in LRU order.
    """

    tolerance: int = 0
    streaks: dict[str, _Streak] = field(default_factory=dict)
    succeeded_ms: dict[str, int] = field(default_factory=dict)
    missing: dict[str, dict[str, int]] = field(default_factory=dict)

    def record_success(self, node: str, now_ms: int) -> None:
        self.succeeded_ms[node] = now_ms
        if streak := self.streaks.pop(node, None):
            self.tolerance = min(max(self.tolerance, 2 * streak.failures), MAX_TOLERANCE)

    def record_failure(self, node: str, now_ms: int) -> None:
        streak = self.streaks.setdefault(node, _Streak())
        streak.failures += 1
        if streak.failures >= self.tolerance + MAX_FAILURES and now_ms >= streak.until_ms:
            if 0 < streak.until_ms - streak.backoff_ms < max(self.succeeded_ms.values(), default=0):
                streak.backoff_ms = min(BACKOFF_FACTOR * streak.backoff_ms, MAX_BACKOFF_MS)
            streak.until_ms = now_ms + streak.backoff_ms

    def drop_deleted_nodes(self, state: State) -> None:
        """Bound the tables by the cluster size. A pool's workers keep arriving under new names."""
        tables: list[dict[str, Any]] = [self.streaks, self.succeeded_ms, *self.missing.values()]
        for table in tables:
            if len(table) > len(state.nodes):
                for name in [name for name in table if name not in state.nodes]:
                    del table[name]

    def suspects(self) -> set[str]:
        return {node for node, streak in self.streaks.items() if streak.failures > self.tolerance}

    def excludes(self, suspect: str, task: Task | TaskSpec, now_ms: int) -> bool:
        streak = self.streaks[suspect]
        retry_wait_ms = min(streak.failures * FIRST_BACKOFF_MS, MAX_BACKOFF_MS)
        if isinstance(task, Task) and task.failures and now_ms < task.not_before_ms + retry_wait_ms:
            return True
        # A nearly full disk passes its probe, and would use up the task's crash limit within seconds.
        for attempt in task.attempts_since_retry if isinstance(task, Task) else ():
            is_recent = now_ms < attempt.finished_at_ms + MAX_BACKOFF_MS
            if is_recent and attempt.node == suspect and code_of(attempt.reason) == ReasonCode.DISK_ERROR:
                return True
        return streak.failures >= self.tolerance + MAX_FAILURES and now_ms < streak.until_ms

    def nodes_missing_modules(
        self,
        state: State,
        task: Task | TaskSpec,
        task_class: TaskClass,
        unusable: AbstractSet[str],
        now_ms: int,
    ) -> frozenset[str]:
        """Return the nodes to avoid. If no node has every module, the task's own come first, then the latest."""
        missing: frozenset[str] = frozenset()
        own = missed_modules(task) if self.missing and isinstance(task, Task) else ()
        latest_first = reversed(self.missing)
        for module in sorted(latest_first, key=lambda name: name not in own):
            # Ignore a module that is missing on all remaining nodes: it cannot help to place the call.
            names = missing | _unexpired(self.missing[module], now_ms)
            if any(_other_nodes(state, task_class, names | unusable, now_ms)):
                missing = names
        return missing

    def record_missing_module(
        self, state: State, task: Task, report: AttemptFinished, now_ms: int
    ) -> AttemptFinished:
        """Rewrite a missing-module failure as NOT_STARTED if another node can try; otherwise name the nodes."""
        module = _missing_module(report.reason)
        expiry_ms = self.missing[module] = self.missing.pop(module, {})
        expiry_ms[task.attempts[-1].node] = now_ms + MAX_BACKOFF_MS
        if len(self.missing) > MAX_MODULES:
            del self.missing[next(iter(self.missing))]
        missing_on = _unexpired(expiry_ms, now_ms)
        # Earlier attempts may have failed on a different module.
        tried = {
            attempt.node for attempt in task.attempts_since_retry if _missing_module(attempt.reason)
        } | missing_on
        # The attempt history is truncated, so subtract unrelated requeues from the total instead of counting.
        unrelated = sum(_is_unrelated_requeue(state, attempt) for attempt in task.attempts_since_retry)
        uncharged_attempts = task.uncharged_attempts - task.input_waits - unrelated
        if uncharged_attempts + 1 < MAX_UNCHARGED_ATTEMPTS and any(
            _other_nodes(state, classify(task.spec), tried, now_ms)
        ):
            return replace(report, outcome=AttemptOutcome.NOT_STARTED, result=None, blob_locations=())
        missing_on |= {
            attempt.node for attempt in task.attempts_since_retry if _missing_module(attempt.reason) == module
        }
        reason = report.reason and report.reason.wrapped(
            ReasonCode.MISSING_MODULE,
            nodes=", ".join(sorted(missing_on)),
            other_nodes=", ".join(sorted(tried - missing_on)),
        )
        return replace(report, reason=reason)


class Exclusions:
    """The leader's exclusion table. Only workloads that have had a failure are tracked."""

    def __init__(self) -> None:
        self._workloads: dict[WorkloadKey, _Workload] = {}

    def observe(self, state: State, report: AttemptFinished, now_ms: int) -> AttemptFinished:
        """Record an attempt's result, and return the report to commit."""
        has_failed = report.outcome in _FAILURES or (report.reason and report.reason.code in _FAILURE_CODES)
        task = state.tasks.get(report.task_id) if has_failed or self._workloads else None
        if task is None or (attempt := task.current) is None or attempt.token != report.token:
            return report
        key, workloads = workload_key(task), self._workloads
        if key in workloads:
            workloads[key].drop_deleted_nodes(state)
        if has_failed:
            workload = workloads[key] = workloads.pop(key, _Workload())
            if len(workloads) > MAX_WORKLOADS:
                del workloads[next(iter(workloads))]
            module = _missing_module(report.reason)
            if module and report.outcome is AttemptOutcome.FAILED and task.spec.kind == "python":
                return workload.record_missing_module(state, task, report, now_ms)
            workload.record_failure(attempt.node, now_ms)
        elif key in workloads and report.outcome is AttemptOutcome.SUCCEEDED:
            workloads[key].record_success(attempt.node, now_ms)
        return report

    def missing_modules(self, task: Task, now_ms: int) -> dict[str, set[str]]:
        """Map each module that a task's program found missing to the nodes that recently lacked it."""
        workload = self._workloads.get(workload_key(task), _Workload())
        return {module: _unexpired(expiry_ms, now_ms) for module, expiry_ms in workload.missing.items()}

    def last_resorts(self, task: Task) -> set[str]:
        """Return the nodes that a task should use only if no other has capacity."""
        # A node that returned the task will probably do so again, for example because its version cannot decode it.
        nodes = {
            attempt.node
            for attempt in task.attempts_since_retry
            if attempt.outcome in (*_FAILURES, AttemptOutcome.NOT_STARTED)
            and code_of(attempt.reason) != ReasonCode.INPUT_UNREADABLE
        }
        # Read errors are often transient. Once a node comes up twice, give the earlier ones another chance.
        for attempt in reversed(task.attempts_since_retry):
            if code_of(attempt.reason) == ReasonCode.INPUT_UNREADABLE:
                if attempt.node in nodes:
                    break
                nodes.add(attempt.node)
        workload = self._workloads and self._workloads.get(workload_key(task))
        return nodes | workload.suspects() if workload else nodes

    def restrict(
        self,
        state: State,
        task: Task | TaskSpec,
        task_class: TaskClass,
        unusable: AbstractSet[str],
        now_ms: int,
    ) -> tuple[TaskClass, TaskClass]:
        """Set ``avoided`` in a task's class to the nodes to skip. At least one feasible node always remains.

        Args:
            task: a task, or the spec of one that is being submitted.
            unusable: names of nodes that must receive no tasks.

        Returns:
            The class without the excluded nodes, and a stricter one that also skips the suspect nodes.
        """
        if not self._workloads or (workload := self._workloads.get(key := workload_key(task))) is None:
            return task_class, task_class
        missing = workload.nodes_missing_modules(state, task, task_class, unusable, now_ms)
        suspects = workload.suspects()
        # A node that is busy with other work is no alternative: it may stay busy for hours.
        if suspects and not any(
            now_ms < workload.succeeded_ms.get(node.name, 0) + RECENT_SUCCESS_MS
            or not node.occupants
            or any(workload_key(state.tasks[task_id]) == key for task_id in node.occupants)
            for node in _other_nodes(state, task_class, missing | suspects | unusable, now_ms)
        ):
            suspects.clear()
        excluded = {name for name in suspects if workload.excludes(name, task, now_ms)}
        return replace(task_class, avoided=missing | excluded), replace(
            task_class, avoided=missing | suspects
        )

    def restrict_rerun(
        self, state: State, task: Task, task_class: TaskClass, unusable: AbstractSet[str], now_ms: int
    ) -> TaskClass:
        """Add the nodes that a crashed task must skip to ``avoided``, in a class from ``restrict``.

        At least one feasible node remains, except while an OOM victim waits for an exclusion to expire.
        """
        names = set()
        for attempt in task.attempts_since_retry:
            run_ms = attempt.finished_at_ms - (attempt.started_at_ms or attempt.finished_at_ms)
            if crash_signature(attempt.reason) and now_ms < attempt.finished_at_ms + max(
                run_ms, MIN_CRASH_WAIT_MS
            ):
                names.add(attempt.node)
        if task.oom_limits:
            sizes = MachineSizes(state)
            too_small = sizes.too_small(task, unusable, now_ms)
            # A large machine that is excluded is worth waiting for, but not one that lacks a module.
            workload = self._workloads.get(workload_key(task), _Workload())
            unrestricted = replace(task_class, avoided=frozenset())
            missing = workload.nodes_missing_modules(state, task, unrestricted, unusable, now_ms)
            if too_small and any(_other_nodes(state, unrestricted, too_small | missing | unusable, now_ms)):
                task_class = task_class.avoiding(too_small)
            # Staying on the machines that it has throttled lets a victim's limits converge.
            if len(task.oom_limits) == MAX_OOM_MACHINES:
                throttled = {limit.machine for limit in task.oom_limits}
                machines = throttled | sizes.larger_than(throttled)
                names.update(node.name for node in state.nodes.values() if node.machine not in machines)
        if names and any(_other_nodes(state, task_class, names | unusable, now_ms)):
            return task_class.avoiding(names)
        return task_class


def missed_modules(task: Task) -> set[str]:
    """Return the modules that a task's attempts found missing."""
    return {module for attempt in task.attempts_since_retry if (module := _missing_module(attempt.reason))}


def _missing_module(reason: Reason | None) -> str:
    """Return the uninstalled module that kept an attempt's calls from starting, or ""."""
    return "" if reason is None else reason.truncated().get("module")


def _is_unrelated_requeue(state: State, attempt: Attempt) -> bool:
    """Return whether an attempt can count in ``Task.uncharged_attempts``, but not for a module or as exempt."""
    code = code_of(attempt.reason)
    is_exempt = code == ReasonCode.NO_DISK_SPACE or is_exempt_requeue(state, attempt.reason)
    if attempt.stopping is not None or is_exempt or _missing_module(attempt.reason):
        return False
    return attempt.outcome in _RETURNS or code == ReasonCode.OUT_OF_MEMORY


def _unexpired(expiry_ms: dict[str, int], now_ms: int) -> set[str]:
    return {name for name in expiry_ms if expiry_ms[name] > now_ms}


def _other_nodes(state: State, task_class: TaskClass, skip: AbstractSet[str], now_ms: int) -> Iterator[Node]:
    return (
        node for name, node in state.nodes.items() if name not in skip and can_run(node, task_class, now_ms)
    )
