"""Tests for how a node honors GPU, memory and grace period requests, and reports usage."""

import os
import re
from pathlib import Path
from typing import Any

import pytest

from raftd.base.capacity import AMD, NVIDIA
from raftd.base.reason_messages import describe_reason
from raftd.scheduler.state.model import AttemptOutcome
from raftd.slot.syscalls import is_running, process_id, process_table
from raftd.spec.resources import MIB
from tests.raftd.executor.fakes import WAIT_S, assignment, token
from tests.raftd.slot.assignments import call
from tests.raftd.slot.small_node import PID, Node, function, program
from tests.support.waiting import eventually


async def test_a_task_sees_only_its_gpus(tmp_path: Path) -> None:
    given = {NVIDIA: "7", "HIP_VISIBLE_DEVICES": "7", "CUDA_DEVICE_ORDER": "PCI_BUS_ID"}
    printing = assignment(0, "shell", "env")
    at_start = call(0, Path("/proc/self/environ").read_text)
    async with Node(
        tmp_path, gpu_variable=AMD, inline_result_bytes=1 << 18, reported_result_bytes=1 << 18
    ) as node:
        for gpus, one, wanted in (
            (("1", "3"), printing, {f"{AMD}=1,3"}),
            (("1",), at_start, {f"{AMD}=1"}),
            (
                ("1",),
                call(0, lambda: [f"{name}={value}" for name, value in os.environ.items()]),
                {f"{AMD}=1"},
            ),
            ((), printing, {f"{name}={value}" for name, value in given.items()}),
        ):
            found = await node.result(one, gpus=gpus, env=given)
            lines = found.split("\0") if isinstance(found, str) else found
            assert {line for line in lines if re.match(r"\w+_DEVICE\w+=", line)} == wanted


async def test_an_idle_interpreter_ends_before_another_process_gets_its_gpu(tmp_path: Path) -> None:
    with_child = call(0, lambda: (os.getpid(), os.spawnlp(os.P_NOWAIT, "sleep", "sleep", "1000")))
    async with Node(tmp_path) as node:
        pids = await node.result(with_child, gpus=("0",))
        other = await node.result(PID, gpus=("1",), slot=1)
        assert await node.result(PID, gpus=("0",)) == pids[0]
        node.leader.start(node.next(assignment(0, "shell", "sleep", "1000")))  # so its own slot is busy
        code = f"""from pathlib import Path
for pid in {pids}:
    try: print(Path(f"/proc/{{pid}}/statm").read_text().split()[0])
    except OSError: print(0)"""
        assert await node.result(program(code), gpus=("0",), slot=1) == ["0", "0"]
        assert await node.result(PID, gpus=("1",), slot=1) == other


async def test_interpreters_that_share_a_gpu_stay_until_one_gets_all_of_it(tmp_path: Path) -> None:
    half: dict[str, Any] = {"gpus": ("0",), "shares_gpu": True}
    os.mkfifo(fifo := tmp_path / "fifo")
    async with Node(tmp_path) as node:
        node.leader.start(node.next(call(0, fifo.read_text), **half))
        await node.result(call(0, fifo.write_text, ""), **half, slot=1)
        assert (await node.leader.wait_for_end(token(1))).outcome is AttemptOutcome.SUCCEEDED
        pids = [await node.result(PID, **half, slot=slot) for slot in (0, 1, 0, 1)]
        assert pids[:2] == pids[2:]
        assert await node.result(PID, gpus=("0",)) == pids[0]
        assert not is_running(process_id(pids[1]))


async def test_idle_interpreters_end_if_their_memory_is_needed(tmp_path: Path) -> None:
    async with Node(tmp_path) as node:
        older, newer = await node.result(PID, mib=200), await node.result(PID, mib=100)
        for mib, left in ((200, {older, newer}), (400, {newer}), (500, set())):
            await node.result(assignment(0, "shell", "true"), mib=mib, slot=1)
            assert {older, newer} & process_table().keys() == left
        assert await node.result(PID, mib=200) != older


SHARES = """import mmap, os, threading
kept = b"x" * (150 << 20)
mapped = mmap.mmap(-1, 1 << 30)
children = [os.fork() or os._exit(threading.Event().wait(0.7)) for _ in range(4)]  # for several checks
threads = [threading.Thread(target=threading.Event().wait, args=(0.1,)) for _ in range(32)]
for thread in threads: thread.start()
for thread in threads: thread.join()
for child in children: os.waitpid(child, 0)
del kept"""

GROWS = """import os, signal
os.fork()
kept = b"x" * (30 << 20)
signal.pause()"""


@pytest.mark.ci
@pytest.mark.parametrize("make", [program, function])
async def test_only_memory_that_is_really_used_counts(tmp_path: Path, make: Any) -> None:
    async with Node(tmp_path) as node:
        end = await node.run(node.next(make(SHARES), mib=400))
        assert (end.outcome, describe_reason(end.reason)) == (AttemptOutcome.SUCCEEDED, "")
        assert end.stats.usage is not None
        assert 150 * MIB < end.stats.usage.peak_memory_bytes < 250 * MIB
        assert end.stats.usage.cpu_ms > 0

        end = await node.run(node.next(make("pass"), mib=400))
        assert end.stats.usage is not None
        assert end.stats.usage.peak_memory_bytes < 100 * MIB, "each attempt has its own peak"

        end = await node.run(node.next(make(GROWS), mib=56))
        assert end.outcome is AttemptOutcome.FAILED
        assert re.fullmatch(
            r"used (more than )?\d+M, requested 56M, and may need more",
            describe_reason(end.reason),
        )
        assert end.stats.usage is not None
        assert end.stats.usage.peak_memory_bytes > 56 * MIB
        assert end.started_at_ms


async def test_a_function_that_leaves_too_much_in_its_interpreter_fails(tmp_path: Path) -> None:
    async with Node(tmp_path) as node:
        end = await node.run(node.next(function("import os; os.kept = b'x' * (60 << 20)"), mib=56))
        assert (end.outcome, end.result) == (AttemptOutcome.FAILED, None)
        await node.result(PID, mib=56)


async def test_programs_are_measured_also_without_a_limit(tmp_path: Path) -> None:
    async with Node(tmp_path) as node:
        failed = await node.run(node.next(program("b'x' * (60 << 20); raise SystemExit(3)")))
        small = await node.run(node.next(assignment(0, "shell", "true")))
        assert failed.stats.usage is not None
        assert 60 * MIB < failed.stats.usage.peak_memory_bytes < 100 * MIB
        assert small.stats.usage is not None
        assert small.stats.usage.peak_memory_bytes == 0, "the kernel reports the memory of the slot"
        assert (await node.run(node.next(PID))).stats.usage is None


async def test_the_child_of_a_shell_gets_the_grace_period(tmp_path: Path) -> None:
    child = "trap 'sleep 0.9; echo saved; exit' TERM; echo up; while :; do sleep 0.1; done"
    async with Node(tmp_path, stop_grace_ms=0) as node:
        one = assignment(0, "shell", "sh", "-c", 'sh -c "$1"; echo never', "sh", child)
        node.leader.start(node.next(one, grace_ms=60_000))
        await eventually(lambda: node.find_running(token(1)) and node.output(1), WAIT_S, "the child to start")
        node.leader.stop(token(1))
        assert (await node.leader.wait_for_end(token(1))).outcome is AttemptOutcome.CANCELLED
        assert node.output(1) == b"up\nsaved\n"


@pytest.mark.parametrize("from_driver", [True, False])
async def test_a_task_learns_its_memory_and_the_order_of_gpus(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, from_driver: bool
) -> None:
    monkeypatch.delenv("CUDA_DEVICE_ORDER", raising=False)
    monkeypatch.setenv(NVIDIA, "1")
    if from_driver:
        monkeypatch.delenv(NVIDIA)
    read = call(0, lambda: (os.getenv("RAFTD_MEMORY_MIB"), os.getenv("CUDA_DEVICE_ORDER")))
    async with Node(tmp_path) as node:
        found = await node.result(read, mib=400, gpus=("1",), env={"CUDA_DEVICE_ORDER": "FASTEST_FIRST"})
        assert found == ("400", "PCI_BUS_ID" if from_driver else None)
        assert await node.result(read) == (None, None)


@pytest.mark.ci
@pytest.mark.parametrize("garbage_mib", [10, 60])
async def test_a_call_is_not_charged_for_earlier_garbage(tmp_path: Path, garbage_mib: int) -> None:
    litter = function(f"cycle = [b'x' * ({garbage_mib} << 20)]; cycle.append(cycle)")
    async with Node(tmp_path) as node:
        for _ in range(240 // garbage_mib):
            await node.result(litter, mib=garbage_mib + 50)
