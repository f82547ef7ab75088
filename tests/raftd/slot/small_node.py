"""A node with limited resources, and tasks to run on it."""

import os
from pathlib import Path
from typing import Any

import cloudpickle
from msgspec.structs import replace

from raftd.scheduler.attach.messages import Assignment
from raftd.scheduler.state.model import AttemptOutcome
from raftd.spec.reason_messages import describe_reason
from raftd.spec.resources import MIB
from tests.raftd.executor.fakes import ExecutorHarness, token
from tests.raftd.executor.slot_processes import program_task
from tests.raftd.slot.assignments import python_task


class SmallNode(ExecutorHarness):
    """A node with two slots and 500 MiB."""

    def __init__(self, directory: Path, **overrides: Any) -> None:
        super().__init__(
            directory, slots=2, kinds=("python", "shell"), task_env=dict(os.environ), **overrides
        )
        self._count = 0

    def prepare(self, task: Assignment, mib: int = 0, **overrides: Any) -> Assignment:
        """Return the assignment with the next fencing token and these overrides."""
        self._count += 1
        memory = {"memory_bytes": mib * MIB, "node_memory_bytes": 500 * MIB}
        return replace(task, task_id=self._count, token=token(self._count), **memory, **overrides)

    async def run_task(self, task: Assignment, **overrides: Any) -> Any:
        report = await self.run(self.prepare(task, **overrides))
        assert report.outcome is AttemptOutcome.SUCCEEDED
        assert describe_reason(report.reason) == ""
        assert isinstance(report.result, bytes)
        return cloudpickle.loads(report.result) if task.kind == "python" else report.result.decode().split()


def as_function(code: str) -> Assignment:
    """Return a ``python`` assignment that executes this source code."""
    return python_task(0, exec, code, {})


def as_program(code: str) -> Assignment:
    """Return a ``shell`` assignment that executes this source code."""
    return program_task(0, code)


GETPID_TASK = python_task(0, os.getpid)
