"""Shortcuts for tests with several dependent stages."""

from __future__ import annotations

from typing import Any

from raftd.scheduler.rules.received_files import input_files
from raftd.scheduler.state.commands import (
    Command,
    Submit,
)
from raftd.scheduler.state.model import AttemptOutcome, Condition, Dependency, TaskSpec, TaskState
from raftd.scheduler.state.replies import Rejection
from raftd.spec.arrays import ArrayRange
from raftd.spec.records import BlobRef
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, submission

SAMPLES = ArrayRange.each({"sample": list("abc")})


def each(job_id: int) -> Dependency:
    return Dependency(job_id, True, Condition.EACH)


def whole_job(job_id: int, condition: Condition = Condition.OK) -> Dependency:
    return Dependency(job_id, True, condition)


class Pipeline(SchedulerWorld):
    """A single-node cluster with shortcuts for submitting and running stages."""

    def __init__(self, settings: Settings | None = None) -> None:
        super().__init__(["n1"], slots=3, settings=settings)

    def command(self, *after: Dependency, array: ArrayRange | None = None, **fields: Any) -> Submit:
        return submission(self.new_request_id(), TaskSpec("noop", **fields), array, after)

    def add(self, *after: Dependency, array: ArrayRange | None = None, **fields: Any) -> int:
        return self.accept(self.command(*after, array=array, **fields)).first_task_id

    def add_stages(self, count: int) -> None:
        """Submit j1 with t1 to t3, then j2 with t4 to t6, and so on."""
        self.add(array=SAMPLES)
        for job_id in range(1, count):
            self.add(each(job_id), array=SAMPLES)

    def succeed(self, *task_ids: int) -> None:
        """Run tasks successfully. Each outputs the file `out`, whose digest starts with the task id."""
        for task_id in task_ids:
            self.occupy(task_id)
            ref = BlobRef(f"{task_id:03}".ljust(64, "0"), 1)
            self.vacate(task_id, locations=("n1", "n2", "n3"), output_files=(("out", ref),))

    def fail(self, *task_ids: int) -> None:
        for task_id in task_ids:
            self.run(task_id, AttemptOutcome.FAILED)

    def rejection_message(self, command: Command) -> str:
        reply = self.propose(command)
        assert isinstance(reply, Rejection), reply
        return reply.message

    def cancelled(self) -> list[int]:
        return [task.id for task in self.state.tasks.values() if task.state is TaskState.CANCELLED]

    def sources(self, task_id: int) -> dict[str, int]:
        """Return the id of the upstream task that produced each input file."""
        return {name: int(digest[:3]) for name, digest in input_files(self.task(task_id)).items()}
