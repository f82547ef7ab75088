"""An attempt that exceeds a resource limit fails with that reason, and its slot stays usable."""

import resource
import signal
from pathlib import Path
from typing import Any

import pytest

from raftd.scheduler.state.model import AttemptOutcome, BlobRef
from raftd.slot.resource_limits import NO_LIMITS, ProcessLimits, ResourceLimits, describe_status
from tests.raftd.executor.fakes import Rig, assignment, token
from tests.raftd.executor.slot_processes import (
    interpreters,
    keeps_first_interpreter,
    shell,
    slot_pid,
    wait_until_started,
    with_test_kinds,
)

KINDS = ("noop", "shell", "sleep", "python", "test-greedy", "test-greedy-isolated")
MIB = 1024 * 1024


def rig(directory: Path, limits: ResourceLimits = NO_LIMITS, **more: Any) -> Rig:
    made = Rig(directory, kinds=KINDS, task_env=with_test_kinds(), limits=limits, **more)
    made.leader.timeout_s = 80  # reaching a CPU limit takes long on a busy machine
    return made


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["test-greedy", "test-greedy-isolated"])
@pytest.mark.parametrize(
    ("limits", "what", "words"),
    [
        (
            ResourceLimits(cpu_ms=300),
            ("cpu", "0"),
            "exceeded this node's limit of 300 ms of CPU time (task_cpu_ms)",
        ),
        (
            ResourceLimits(memory_bytes=100 * MIB),
            ("held", str(110 * MIB)),
            "exceeded this node's limit of 104857600 bytes of memory (task_memory_bytes)",
        ),
        (
            ResourceLimits(file_bytes=10_000),
            ("file", "20000"),
            "exceeded this node's limit of 10000 bytes per file (task_file_bytes)",
        ),
    ],
)
async def test_python_kind_over_a_limit_fails(
    tmp_path: Path, kind: str, limits: ResourceLimits, what: tuple[str, str], words: str
) -> None:
    async with rig(tmp_path, limits) as one:
        end = await one.run(assignment(1, kind, *what))
        assert end.outcome is AttemptOutcome.FAILED
        assert words in end.reason
        assert (await one.run(assignment(2))).outcome is AttemptOutcome.SUCCEEDED


@pytest.mark.ci
async def test_task_that_ignores_the_cpu_limit_is_killed_by_the_kernel(tmp_path: Path) -> None:
    async with rig(tmp_path, ResourceLimits(cpu_ms=200)) as one:
        end = await one.run(assignment(1, "test-greedy", "deaf", "0"))
        assert end.outcome is AttemptOutcome.CRASHED
        assert end.reason.startswith(
            f"task process died: killed by signal {int(signal.SIGXCPU)} (SIGXCPU): "
            "exceeded this node's limit of 200 ms of CPU time (task_cpu_ms)"
        )
        assert (await one.run(assignment(2))).outcome is AttemptOutcome.SUCCEEDED


async def test_limits_apply_to_one_attempt_and_not_to_its_interpreter(tmp_path: Path) -> None:
    limits = ResourceLimits(cpu_ms=60_000, memory_bytes=200 * MIB, file_bytes=30_000)
    async with rig(tmp_path, limits) as one:
        before = resource.prlimit(slot_pid(one), resource.RLIMIT_CPU)
        for counter in range(1, 4):
            end = await one.run(assignment(counter, "test-greedy", "memory", str(100 * MIB)))
            assert (end.outcome, end.reason) == (AttemptOutcome.SUCCEEDED, "")
        assert keeps_first_interpreter(one)
        (pid,) = interpreters(one)
        for number in (resource.RLIMIT_CPU, resource.RLIMIT_FSIZE):
            assert resource.prlimit(pid, number) == before


async def test_file_limit_does_not_apply_to_results_and_blobs(tmp_path: Path) -> None:
    async with rig(tmp_path, ResourceLimits(file_bytes=1_000)) as one:
        end = await one.run(assignment(1, "test-greedy", "result", "50000"))
        assert isinstance(end.result, BlobRef)
        assert end.result.size_bytes == 50_000
        end = await one.run(assignment(2, "test-greedy", "put", "50000"))
        assert isinstance(end.result, bytes)
        assert len(one.store.blobs[end.result.decode()]) == 50_000


BURN = "while True: sum(range(1000))"
GROW = """import signal
kept = bytearray(300_000_000)
for at in range(0, len(kept), 4096): kept[at] = 1
signal.pause()"""
FAMILY = """import signal, subprocess
for _ in range(8): subprocess.Popen(["sleep", "1000"])
signal.pause()"""
PARENT = """import subprocess, sys
subprocess.Popen([sys.executable, "-S", "-c", sys.argv[1]], start_new_session=True).wait()"""
WRITE = """import signal; signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
open("large", "wb", buffering=0).write(b"x" * 10_000); open("large", "ab", buffering=0).write(b"x" * 10_000)"""


@pytest.mark.ci
@pytest.mark.parametrize(
    ("limits", "code", "words"),
    [
        (ResourceLimits(cpu_ms=400), BURN, "exceeded this node's limit of 400 ms of CPU time (task_cpu_ms)"),
        (
            ResourceLimits(memory_bytes=100 * MIB),
            GROW,
            "exceeded this node's limit of 104857600 bytes of memory (task_memory_bytes)",
        ),
        (
            ResourceLimits(processes=4),
            FAMILY,
            "exceeded this node's limit of 4 concurrent processes (task_processes)",
        ),
    ],
)
async def test_limits_apply_to_the_sum_of_a_process_tree(
    tmp_path: Path, limits: ResourceLimits, code: str, words: str
) -> None:
    async with rig(tmp_path, limits) as one:
        pid = slot_pid(one)
        for counter, attempt in ((1, shell(1, code)), (2, shell(2, PARENT, code))):
            end = await one.run(attempt)
            assert (counter, end.outcome, end.reason) == (counter, AttemptOutcome.FAILED, words)
        assert (await one.run(assignment(3))).outcome is AttemptOutcome.SUCCEEDED
        assert slot_pid(one) == pid, "the slot keeps its process"


async def test_program_over_the_file_limit_is_killed(tmp_path: Path) -> None:
    async with rig(tmp_path, ResourceLimits(file_bytes=10_000)) as one:
        end = await one.run(shell(1, WRITE))
        assert end.outcome is AttemptOutcome.FAILED
        assert end.reason.startswith(f"killed by signal {int(signal.SIGXFSZ)} (SIGXFSZ)")
        assert end.reason.endswith("exceeded this node's limit of 10000 bytes per file (task_file_bytes)")


@pytest.mark.parametrize("kind", ["test-greedy", "test-greedy-isolated"])
async def test_endless_output_fails(tmp_path: Path, kind: str) -> None:
    async with rig(tmp_path, output_limit_bytes=2_000, task_output_bytes=100_000) as one:
        end = await one.run(assignment(1, kind, "output", "1000000000000"))
        assert end.outcome is AttemptOutcome.FAILED
        assert end.reason.startswith(
            "exceeded this node's limit of 100000 bytes of output (task_output_bytes)"
        )
        assert one.output(1) == b"x" * 2_000
        assert (await one.run(assignment(2))).outcome is AttemptOutcome.SUCCEEDED


async def test_too_much_output_fails_also_if_the_task_has_ended(tmp_path: Path) -> None:
    async with rig(tmp_path, task_output_bytes=10_000) as one:
        for counter, amount in ((1, "10000"), (2, "11000")):
            await one.run(assignment(counter, "test-greedy", "output", amount))
        outcomes = [end.outcome for end in one.leader.ended]
        assert outcomes == [AttemptOutcome.SUCCEEDED, AttemptOutcome.FAILED]
        assert (await one.run(assignment(3, "sleep", "0.01"))).outcome is AttemptOutcome.SUCCEEDED


async def test_stop_decides_the_outcome_also_over_a_limit(tmp_path: Path) -> None:
    async with rig(tmp_path, ResourceLimits(cpu_ms=100), stop_grace_ms=100) as one:
        one.leader.start(assignment(1, "test-greedy", "deaf", "0"))
        await wait_until_started(one, 1)
        one.leader.stop(token(1))
        assert (await one.leader.wait_for_end(token(1))).outcome is AttemptOutcome.CANCELLED


def test_limit_is_named_for_the_exit_status_of_a_shell() -> None:
    limits = ResourceLimits(file_bytes=5)
    status = (128 + signal.SIGXFSZ) << 8
    assert describe_status(status, limits).endswith("bytes per file (task_file_bytes)")
    assert describe_status(status) == f"exit status {128 + signal.SIGXFSZ}"
    assert describe_status(signal.SIGKILL, limits) == "killed by signal 9 (SIGKILL)"


def test_process_limits_never_raise_a_limit_and_are_removed() -> None:
    numbers = (resource.RLIMIT_CPU, resource.RLIMIT_AS, resource.RLIMIT_FSIZE)
    before = [resource.getrlimit(number) for number in numbers]
    was = signal.getsignal(signal.SIGPROF)
    resource.setrlimit(resource.RLIMIT_FSIZE, (5_000_000, before[2][1]))
    process_limits = ProcessLimits(
        ResourceLimits(cpu_ms=10_000, memory_bytes=1 << 40, file_bytes=1 << 40), lambda *_: None
    )
    try:
        process_limits.apply()
        assert resource.getrlimit(resource.RLIMIT_FSIZE)[0] == 5_000_000
        assert resource.getrlimit(resource.RLIMIT_CPU)[0] > 0
        process_limits.remove()
        assert resource.getrlimit(resource.RLIMIT_FSIZE)[0] == 5_000_000
        assert signal.getitimer(signal.ITIMER_PROF) == (0.0, 0.0)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before[2])
        signal.signal(signal.SIGPROF, was)
    assert [resource.getrlimit(number) for number in numbers] == before
