"""An attempt that exceeds the node's memory limit fails with that reason, and its slot stays usable."""

from pathlib import Path

import pytest

from raftd.base.reason_messages import describe_reason
from raftd.scheduler.state.model import AttemptOutcome
from tests.raftd.executor.fakes import Rig, assignment
from tests.raftd.executor.slot_processes import (
    keeps_first_interpreter,
    shell,
    slot_pid,
    with_test_kinds,
)

KINDS = ("noop", "shell", "sleep", "python", "test-greedy", "test-greedy-isolated")
MIB = 1024 * 1024
ALLOCATE_300_MB = """import signal
data = bytearray(300_000_000)
for offset in range(0, len(data), 4096): data[offset] = 1
signal.pause()"""
RUN_IN_CHILD = """import subprocess, sys
subprocess.Popen([sys.executable, "-S", "-c", sys.argv[1]], start_new_session=True).wait()"""


def rig(directory: Path, limit_mib: int) -> Rig:
    return Rig(directory, kinds=KINDS, task_env=with_test_kinds(), task_memory_bytes=limit_mib * MIB)


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["test-greedy", "test-greedy-isolated"])
async def test_python_kind_over_the_limit_fails(tmp_path: Path, kind: str) -> None:
    async with rig(tmp_path, 100) as node:
        end = await node.run(assignment(1, kind, "held", str(110 * MIB)))
        assert end.outcome is AttemptOutcome.FAILED
        assert "task_memory_bytes" in describe_reason(end.reason)
        assert (await node.run(assignment(2))).outcome is AttemptOutcome.SUCCEEDED


async def test_limit_applies_per_attempt(tmp_path: Path) -> None:
    async with rig(tmp_path, 200) as node:
        for counter in range(1, 4):
            end = await node.run(assignment(counter, "test-greedy", "memory", str(100 * MIB)))
            assert end.outcome is AttemptOutcome.SUCCEEDED
        assert keeps_first_interpreter(node)


@pytest.mark.ci
async def test_limit_applies_to_the_whole_process_tree(tmp_path: Path) -> None:
    async with rig(tmp_path, 100) as node:
        pid = slot_pid(node)
        for attempt in (shell(1, ALLOCATE_300_MB), shell(2, RUN_IN_CHILD, ALLOCATE_300_MB)):
            end = await node.run(attempt)
            assert end.outcome is AttemptOutcome.FAILED
            assert "task_memory_bytes" in describe_reason(end.reason)
        assert (await node.run(assignment(3))).outcome is AttemptOutcome.SUCCEEDED
        assert slot_pid(node) == pid, "the slot keeps its process"
