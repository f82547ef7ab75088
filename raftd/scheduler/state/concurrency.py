"""Index entries for concurrency limits: named ones (``--limit``), and a job's own (``--max-running``).

A job's limit is not in its tasks' spec, or every job would be a class of its own, which each plan visits.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from raftd.scheduler.state.ordered_keys import OrderedKeys
from raftd.scheduler.state.task_class import TaskClass, WorkloadKey
from raftd.spec.limits import MAX_TIME_MS


@dataclass(slots=True)
class Limit:
    """A concurrency limit. Occupy starts an attempt only if all of the task's limits have headroom.

    Attributes:
        running: ids of the tasks that count towards it: those with a running or prefetched attempt.
    """

    maximum: int
    running: set[int] = field(default_factory=set, init=False)

    @property
    def headroom(self) -> int:
        """How many more attempts may start."""
        return self.maximum - len(self.running)


@dataclass(slots=True)
class NamedLimit(Limit):
    """A limit in ``Resources.limits``, and the unfinished tasks subject to it. They all specify the same maximum."""

    task_ids: OrderedKeys[int]


@dataclass(slots=True)
class Backlog:
    """The queue keys of a limited job's runnable tasks of one class.

    Attributes:
        admitted: the first ``Limit.headroom`` keys. Only these are also in ``Indexes.queue``.
        blocked: the rest. The planner never sees them, so they cost it nothing.
    """

    workload: WorkloadKey
    admitted: OrderedKeys[int]
    blocked: OrderedKeys[int]


@dataclass(slots=True)
class JobLimit(Limit):
    """A job's ``max_running``, and the tasks that wait for it.

    Attributes:
        deadlines: the job's counterpart to ``Indexes.queue_deadlines``.
        backlogs: one per class, so that a task that fits nowhere after ``retry --mem`` does not stall the others.
        min_deadline_ms: ``Job.min_queue_deadline_ms``.
        timer: its key in ``Indexes.job_deadlines``, if any.
    """

    job_id: int
    deadlines: OrderedKeys[int]
    backlogs: dict[TaskClass, Backlog] = field(default_factory=dict)
    min_deadline_ms: int = 0
    timer: int | None = None

    def postpone(self, deadline_ms: int) -> int:
        """Adjust a task's queue deadline, so that waiting for this limit does not count."""
        return max(deadline_ms, self.min_deadline_ms) if self.headroom else MAX_TIME_MS

    def spare(self, task_class: TaskClass) -> int:
        """Return the headroom that the admitted tasks of a class leave unused."""
        backlog = self.backlogs.get(task_class)
        return self.headroom - (len(backlog.admitted) if backlog else 0)
