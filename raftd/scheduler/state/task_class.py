"""Scheduling classes group the tasks that have the same placement constraints."""

from __future__ import annotations

from collections.abc import Set as AbstractSet

from msgspec.structs import replace

from raftd.scheduler.state.model import Task, TaskSpec
from raftd.spec.encoding import Record
from raftd.spec.resources import Resources

_TIME_STEPS_MS = (86_400_000, 3_600_000, 600_000, 60_000, 10_000)

WorkloadKey = tuple[str, int | str]
"""An owner, and a job id or submitter id. The latter is empty if the client sent none."""


class TaskClass(Record):
    """A scheduling class: the constraints on where and when a task can start. Each class has its own queue.

    Attributes:
        resources: the task's requests, with memory rounded up.
        time_ms: run timeout plus grace period, rounded up; 0 without a run timeout.
        python: for Python calls, the version that pickled them.
        submitter_id: for Python calls, ``TaskSpec.submitter_id``, so that excluding a node for one program does not
            affect others.
        grace_ms: ``TaskSpec.grace_ms``, which decides when a worker with a time limit stops the task.
        avoided: names of excluded nodes. Set only by the planner (``planning.exclusions``).
    """

    kind: str
    require: tuple[tuple[str, str], ...] = ()
    slots: int = 1
    resources: Resources | None = None
    owner: str = ""
    time_ms: int = 0
    python: str = ""
    submitter_id: str = ""
    grace_ms: int = 0
    avoided: frozenset[str] = frozenset()

    def avoiding(self, names: AbstractSet[str]) -> TaskClass:
        """Return the class with these nodes added to ``avoided``; the same object if none is new."""
        return self if names <= self.avoided else replace(self, avoided=self.avoided.union(names))


def classify(spec: TaskSpec) -> TaskClass:
    """Return a spec's scheduling class."""
    time_ms = spec.run_timeout_ms and _quantize(spec.run_timeout_ms + spec.grace_ms)
    resources = spec.resources
    if resources is not None and resources.memory_mib:
        resources = replace(resources, memory_mib=resources.reserved_mib)
    if spec.kind == "python" and spec.args:
        return TaskClass(
            spec.kind,
            spec.require,
            spec.slots,
            resources,
            spec.owner,
            time_ms,
            spec.args[0],
            spec.submitter_id,
            spec.grace_ms,
        )
    return TaskClass(
        spec.kind, spec.require, spec.slots, resources, spec.owner, time_ms, grace_ms=spec.grace_ms
    )


def workload_key(task: Task | TaskSpec) -> WorkloadKey:
    """Return the owner, and the job or program, that a task belongs to."""
    spec, job_id = (task.spec, task.job_id) if isinstance(task, Task) else (task, None)
    return spec.owner, job_id if job_id and spec.kind != "python" else spec.submitter_id


def _quantize(time_ms: int) -> int:
    """Round up by at most a second or 10%, so that many distinct timeouts map to few classes."""
    step_ms = next((step_ms for step_ms in _TIME_STEPS_MS if 10 * step_ms <= time_ms), 1_000)
    return -(-time_ms // step_ms) * step_ms
