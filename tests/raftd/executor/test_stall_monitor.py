"""Tests for detecting stalled attempts, whose processes are all blocked and use no CPU time."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from raftd.errors import Unavailable
from raftd.executor.slot_states import AttemptState
from raftd.executor.stall_monitor import StallMonitor
from raftd.scheduler.state.model import AttemptOutcome
from raftd.slot.resource_limits import sleeping_trees_cpu_ms
from tests.raftd.executor.fakes import Rig, assignment, token
from tests.raftd.executor.slot_processes import with_test_kinds
from tests.support.waiting import eventually, wait_until

WAITS = "print('up', flush=True); import signal; signal.pause()"
WORKS = "print('up', flush=True)\nwhile True: sum(range(1000))"


@pytest.fixture
def outer_pid(request: pytest.FixtureRequest) -> Iterator[int]:
    """Start a process whose child runs the test's code, and yield the parent's pid."""
    outer = f"import subprocess, sys; subprocess.run([sys.executable, '-S', '-c', {request.param!r}])"
    with subprocess.Popen(
        [sys.executable, "-S", "-c", outer], stdout=subprocess.PIPE, start_new_session=True
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"up\n"
        yield process.pid
        os.killpg(process.pid, signal.SIGKILL)


async def test_stalled_attempt_fails_with_that_reason(tmp_path: Path) -> None:
    async with Rig(tmp_path, stall_timeouts_ms={"shell": 600}) as rig:
        end = await rig.run(assignment(1, "shell", sys.executable, "-S", "-c", WAITS))
        assert end.outcome is AttemptOutcome.FAILED
        assert end.reason == "stopped because it used no CPU time for 0.6 s"
        assert rig.output(1) == b"up\n"
        assert rig.output(1, "stderr") == f"raftd: {end.reason}\n".encode()
        # The slot is free again. Tasks of a kind without a stall timeout may be idle.
        assert (await rig.run(assignment(2, "sleep", "1.5"))).outcome is AttemptOutcome.SUCCEEDED


async def test_task_that_waits_for_a_blob_is_not_stalled(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"stall_timeouts_ms": {"test-puts": 800}, "task_env": with_test_kinds()}
    async with Rig(tmp_path, kinds=("test-puts",), **settings) as rig:
        rig.store.pending_errors = [Unavailable("no majority")] * 5  # the retries take 2.5 s
        assert (await rig.run(assignment(1, "test-puts", "bytes"))).outcome is AttemptOutcome.SUCCEEDED


async def test_a_program_that_waits_for_its_reader_is_not_stalled(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"slots": 2, "output_limit_bytes": 50_000, "unread_output_bytes": 100_000}
    async with Rig(tmp_path, stall_timeouts_ms={"shell": 600}, **settings) as rig:
        busy = replace(assignment(1, "shell", "head", "-c", "9000000", "/dev/zero"), complete_output=True)
        rig.leader.start(busy)
        await eventually(lambda: rig.find_running(token(1)), 30, "the task to run")
        await eventually(lambda: len(rig.output(1)) >= 100_000, 30, "the program to wait for its reader")
        waits = assignment(2, "shell", sys.executable, "-S", "-c", WAITS, slot=1)
        assert (await rig.run(waits)).outcome is AttemptOutcome.FAILED, "it has waited for the same time"
        assert rig.find_running(token(1))


@pytest.mark.parametrize("outer_pid", [WAITS], indirect=True)
async def test_only_attempts_of_kinds_with_a_timeout_are_stalled(outer_pid: int) -> None:
    patient, hasty = AttemptState(assignment(1, "sleep"), "1.1"), AttemptState(assignment(2, "shell"), "1.2")
    running = {patient: outer_pid}
    checks: list[int] = []
    stalled: list[AttemptState] = []

    def look() -> dict[AttemptState, int]:
        checks.append(len(running))
        return running

    watch = asyncio.create_task(StallMonitor({"shell": 60}, look, stalled.append).run())
    await eventually(lambda: len(checks) > 100, 30, "more checks than fit into the timeout")
    assert not stalled
    running[hasty] = outer_pid
    await eventually(lambda: stalled, 30, "the attempt to be found")
    assert stalled[0] is hasty
    watch.cancel()


@pytest.mark.parametrize("outer_pid", [WAITS], indirect=True)
def test_cpu_time_of_a_waiting_tree_is_constant(outer_pid: int) -> None:
    def is_constant() -> bool:
        used = sleeping_trees_cpu_ms([outer_pid])
        return bool(used) and used == sleeping_trees_cpu_ms([outer_pid])

    # The inner process may still import modules at first. Then the two times in ``is_constant`` are different.
    wait_until(is_constant, 30, "both processes to wait")
    os.killpg(outer_pid, signal.SIGSTOP)  # as when a node is suspended with its slots
    wait_until(lambda: not sleeping_trees_cpu_ms([outer_pid]), 30, "the processes to be stopped")


@pytest.mark.parametrize("outer_pid", [WORKS], indirect=True)
def test_tree_with_a_runnable_thread_is_left_out(outer_pid: int) -> None:
    os.setpriority(os.PRIO_PGRP, outer_pid, 19)
    # The process that runs WORKS now has the lowest priority, so it may have to wait for a CPU. But it is ready to run,
    # so it is not stalled.
    assert [sleeping_trees_cpu_ms([outer_pid]) for _ in range(20)] == [{}] * 20


def test_ended_process_is_not_stalled() -> None:
    with subprocess.Popen(["true"]) as process:
        process.wait()
    assert sleeping_trees_cpu_ms([process.pid]) == {}
