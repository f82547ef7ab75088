"""A node with limited resources, and tasks to run on it."""

import os
from pathlib import Path
from typing import Any

import cloudpickle
from msgspec.structs import replace

from raftd.base.reason_messages import describe_reason
from raftd.scheduler.state.attach import Assignment
from raftd.scheduler.state.model import AttemptOutcome
from raftd.spec.resources import MIB
from tests.raftd.executor.fakes import Rig, token
from tests.raftd.executor.slot_processes import shell
from tests.raftd.slot.assignments import call


class Node(Rig):
    """A node with two slots and 500 MiB."""

    def __init__(self, directory: Path, **overrides: Any) -> None:
        super().__init__(
            directory, slots=2, kinds=("python", "shell"), task_env=dict(os.environ), **overrides
        )
        self._count = 0

    def next(self, task: Assignment, mib: int = 0, **overrides: Any) -> Assignment:
        """Return the assignment with the next fencing token and these overrides."""
        self._count += 1
        memory = {"memory_bytes": mib * MIB, "node_memory_bytes": 500 * MIB}
        return replace(task, task_id=self._count, token=token(self._count), **memory, **overrides)

    async def result(self, task: Assignment, **overrides: Any) -> Any:
        end = await self.run(self.next(task, **overrides))
        assert (end.outcome, describe_reason(end.reason)) == (AttemptOutcome.SUCCEEDED, "")
        assert isinstance(end.result, bytes)
        return cloudpickle.loads(end.result) if task.kind == "python" else end.result.decode().split()


def function(code: str) -> Assignment:
    return call(0, exec, code, {})


def program(code: str) -> Assignment:
    return shell(0, code)


PID = call(0, os.getpid)
