"""Tests for cleanup after tasks that pollute or break the slot process."""

import asyncio
import io
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from fractions import Fraction
from pathlib import Path

import cloudpickle
import pytest
from msgspec.structs import replace

from raftd.base.reason_messages import describe_reason
from raftd.errors import Unavailable
from raftd.executor.supervisor_client import process_mark
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.slot.syscalls import descendants, find_marked, process_table, send_signal
from raftd.slot.work_dirs import WorkDir, remove_tree
from raftd.tasks.builtin import PYTHON_VERSION
from raftd.tasks.context import current_context
from raftd.tasks.runtime_env import RuntimeEnv
from tests.raftd.executor.fakes import WAIT_S, ExecutorHarness, make_assignment, token
from tests.raftd.executor.process_fixtures import ProcessTree
from tests.raftd.executor.slot_processes import (
    EXIT_ON_SIGTERM,
    PYTHON,
    has_first_interpreter,
    plugin_env,
    program_task,
    slot_pid,
    wait_until_started,
)
from tests.raftd.slot.assignments import make_harness, python_task, run_call, with_runtime_env
from tests.support.waiting import eventually, wait_until

NOBODY = 65_534  # user and group id

# Exits its main thread, so that /proc shows a zombie, while another thread keeps running.
ZOMBIE_MAIN_THREAD = """
import ctypes, os, pathlib, select, sys, threading

def work():
    status = pathlib.Path(f"/proc/{os.getpid()}/status")
    while "State:\\tZ" not in status.read_text():
        select.select([], [], [], 0.01)
    pathlib.Path(sys.argv[1]).write_text(str(os.getpid()))
    select.select([], [], [])

threading.Thread(target=work).start()
ctypes.CDLL(None).pthread_exit(None)
"""

WAIT_FOR_SIGNAL = """
import signal

print("up", flush=True)
signal.pause()
"""


async def test_progress_is_sanitized_before_sending(tmp_path: Path) -> None:
    def report_progress() -> None:
        import signal

        number: float = Fraction(1, 4)  # type: ignore[assignment]  # not a float, like NumPy's numbers
        current_context().progress(number, "x\udce9\nof many" + 1000 * "!")
        signal.pause()

    async with make_harness(tmp_path, progress_ms=10) as harness:
        harness.leader.start(python_task(1, report_progress))
        (progress,) = await eventually(
            lambda: next((beat.progress for beat in harness.leader.heartbeats if beat.progress), ()),
            WAIT_S,
            "a progress report",
        )
        assert progress.fraction == 0.25
        assert progress.message.encode().startswith(b"x? of many!!")

        harness.leader.stop(token(1))
        assert (await harness.leader.wait_for_report(token(1))).outcome is AttemptOutcome.CANCELLED


class UnprintableError(Exception):
    """An exception that cannot be converted to a string."""

    def __str__(self) -> str:
        raise ValueError("none")


async def test_setup_and_result_errors_do_not_crash_slot(tmp_path: Path) -> None:
    def exceed_file_limit() -> bytes:
        import resource

        _, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (50_000, hard))  # simulates a full disk
        return bytes(100_000)

    def occupy_next_workdir() -> None:
        (current_context().workdir.parent.parent / "1.3").mkdir()

    async with ExecutorHarness(
        tmp_path, kinds=("python", "shell", "test-text"), task_env=plugin_env()
    ) as harness:
        original_pid = slot_pid(harness)

        # The result cannot be written.
        report = await harness.run(python_task(1, exceed_file_limit))
        assert report.outcome is AttemptOutcome.FAILED
        assert describe_reason(report.reason) == "OSError: [Errno 27] File too large"
        assert not list((tmp_path / "work").rglob("*.result"))

        # The work directory cannot be created.
        await harness.run(python_task(2, occupy_next_workdir))
        report = await harness.run(make_assignment(3, "shell", "true"))
        assert report.outcome is AttemptOutcome.FAILED
        assert describe_reason(report.reason).startswith("FileExistsError")

        # The result cannot be encoded.
        report = await harness.run(make_assignment(4, "test-text"))
        assert report.outcome is AttemptOutcome.FAILED
        assert describe_reason(report.reason).startswith("UnicodeEncodeError")
        assert slot_pid(harness) == original_pid


async def test_closed_streams_and_unprintable_errors_do_not_crash_slot(tmp_path: Path) -> None:
    def close_streams() -> None:
        import sys

        print("hello")
        sys.stdout.close()
        sys.stderr.close()
        raise ValueError("boom")

    def replace_stdout() -> None:
        import io
        import sys

        sys.stdout = io.TextIOWrapper(sys.stdout.buffer, encoding="latin-1")
        print("done")

    def raise_unprintable() -> None:
        raise UnprintableError

    async with make_harness(tmp_path) as harness:
        report = await harness.run(python_task(1, close_streams))
        assert report.outcome is AttemptOutcome.FAILED
        assert describe_reason(report.reason) == "ValueError: boom"

        for task_id in (2, 3):
            report = await harness.run(python_task(task_id, replace_stdout))
            assert report.outcome is AttemptOutcome.SUCCEEDED

        assert (await harness.run(python_task(4, raise_unprintable))).outcome is AttemptOutcome.FAILED
        assert [harness.output(task_id) for task_id in (1, 2, 3)] == [b"hello\n", b"done\n", b"done\n"]
        assert has_first_interpreter(harness)


async def test_forked_child_exits_when_function_returns(tmp_path: Path) -> None:
    def fork_children() -> list[int]:
        import sys

        statuses = []
        for behavior in ("returns", "raises", "exits"):
            pid = os.fork()
            if pid == 0 and behavior == "raises":
                raise ValueError("boom")
            if pid == 0 and behavior == "exits":
                sys.exit(3)
            if pid == 0:
                return []
            statuses.append(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        Path("still-there").touch()
        return statuses

    async with make_harness(tmp_path) as harness:
        assert await run_call(harness, python_task(1, fork_children)) == [0, 1, 3]
        assert b"ValueError: boom" in harness.output(1, "stderr")
        assert has_first_interpreter(harness)


async def test_task_can_use_process_pool(tmp_path: Path) -> None:
    def use_pool() -> list[int]:
        import multiprocessing

        with multiprocessing.get_context("fork").Pool(2) as pool:
            return pool.map(abs, [-1, -2])

    async with make_harness(tmp_path) as harness:
        assert await run_call(harness, python_task(1, use_pool)) == [1, 2]


async def test_sigterm_terminates_freshly_forked_child(tmp_path: Path) -> None:
    def terminate_children() -> set[int]:
        import select

        statuses = set()
        for _ in range(20):
            pid = os.fork()
            if pid == 0:
                select.select([], [], [], WAIT_S / 2)
                os._exit(0)
            os.kill(pid, signal.SIGTERM)
            statuses.add(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
            if 0 in statuses:
                break
        assert not signal.pthread_sigmask(signal.SIG_BLOCK, ())
        return statuses

    async with make_harness(tmp_path) as harness:
        assert await run_call(harness, python_task(1, terminate_children)) == {-signal.SIGTERM}


async def test_cancel_kills_process_whose_main_thread_exited(
    tmp_path: Path, process_tree: ProcessTree
) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        original_pid = slot_pid(harness)
        harness.leader.start(program_task(1, ZOMBIE_MAIN_THREAD, str(process_tree.file)))
        (pid,) = await asyncio.to_thread(process_tree.wait_for_pids)
        assert pid in find_marked(process_mark(harness.config))

        harness.leader.stop(token(1))
        report = await harness.leader.wait_for_report(token(1))
        assert report.outcome is AttemptOutcome.CANCELLED
        assert "SIGTERM" in describe_reason(report.reason)
        assert not process_tree.alive()
        assert slot_pid(harness) == original_pid


async def test_workdir_is_removed_after_slot_crash(tmp_path: Path) -> None:
    def write_and_crash() -> None:
        import signal

        context = current_context()
        Path("large").touch()
        Path(f"../{context.fencing_token}.result").touch()
        os.kill(os.getpid(), signal.SIGKILL)

    work = tmp_path / "work"
    async with make_harness(tmp_path) as harness:
        assert (await harness.run(python_task(1, write_and_crash))).outcome is AttemptOutcome.CRASHED
        await harness.wait_for_slots()
        await eventually(lambda: len(list(work.iterdir())) == 1, WAIT_S, "the old directory to be removed")
        assert not list(work.rglob("large"))


def create_stale_workdirs(work: Path) -> None:
    """Create stale work directories from an earlier run.

    Their names contain the supervisor's pid, which can be reused, so create one for each pid that the next supervisor
    might have.
    """
    newest = int(Path("/proc/loadavg").read_text().split()[-1])
    for pid in range(newest, newest + 1_000):
        (work / f"{pid}-1" / "1.1").mkdir(parents=True)


async def test_stale_workdirs_are_removed_despite_pid_reuse(tmp_path: Path) -> None:
    create_stale_workdirs(tmp_path / "work")
    async with make_harness(tmp_path):
        assert not list((tmp_path / "work").rglob("1.1"))


def test_read_only_directory_is_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    is_root = os.geteuid() == 0
    if is_root:  # root ignores permissions, so use another user
        os.chown(tmp_path, NOBODY, NOBODY)
        os.seteuid(NOBODY)
    try:
        elsewhere = Path("elsewhere")
        elsewhere.mkdir(0o500)
        module = Path("cache/go/module")
        module.mkdir(parents=True)
        (module / "file").touch()
        (module / "link").symlink_to(elsewhere.absolute())
        for directory in (module, module.parent, Path("cache")):
            directory.chmod(0o500)

        remove_tree(Path("cache"))
        assert not Path("cache").exists()
        assert elsewhere.stat().st_mode & 0o777 == 0o500
    finally:
        if is_root:
            os.seteuid(0)


async def test_function_inherits_submitter_env_and_cwd(tmp_path: Path) -> None:
    def inspect_process() -> tuple[dict[str, str], str]:
        names = ("BOTH", "NODE", "CLIENT", "OPTION", "RAFTD_TASK_ID")
        return {name: os.environ[name] for name in names if name in os.environ}, str(Path.cwd())

    directory = tmp_path / "program"
    directory.mkdir()
    runtime_env = RuntimeEnv(
        cwd=str(directory),
        cwd_inode=directory.stat().st_ino,
        env={b"BOTH": b"client", b"CLIENT": b"yes", b"OPTION": b"no"},
    )
    env = {**os.environ, "BOTH": "node", "NODE": "yes"}
    async with ExecutorHarness(tmp_path / "node", kinds=("python",), task_env=env) as harness:
        payload = cloudpickle.dumps((inspect_process, (), {}))
        task = make_assignment(1, "python", PYTHON_VERSION, payload=payload, env={"OPTION": "--env"})
        variables, cwd = await run_call(harness, with_runtime_env(harness, task, runtime_env))
        assert variables == {"BOTH": "client", "CLIENT": "yes", "OPTION": "no", "RAFTD_TASK_ID": "t1"}
        assert cwd == str(directory)

        # Without a runtime environment, the node's variables apply.
        variables, _ = await run_call(harness, python_task(2, inspect_process))
        assert variables == {"BOTH": "node", "NODE": "yes", "RAFTD_TASK_ID": "t2"}


def leave_unchanged(path: Path) -> None:
    (path / "file").touch()
    (path / "file").unlink()


def create_file(path: Path) -> None:
    (path / "file").touch()


def change_mode(path: Path) -> None:
    path.chmod(0o777)


def remove_directory(path: Path) -> None:
    path.rmdir()


def replace_with_symlink(path: Path) -> None:
    path.rename(path.with_name("moved"))
    path.symlink_to("moved")


@pytest.mark.parametrize(
    ("task", "is_reused"),
    [
        (leave_unchanged, True),
        (create_file, False),
        (change_mode, False),
        (remove_directory, False),
        (replace_with_symlink, False),
    ],
)
def test_workdir_is_reused_only_if_unchanged(
    tmp_path: Path, task: Callable[[Path], None], is_reused: bool
) -> None:
    workdir = WorkDir(tmp_path)
    first = workdir.get_or_create("1.1")
    task(first)
    workdir.clean()
    assert (first.exists() and not first.is_symlink()) is is_reused

    second = workdir.get_or_create("1.2")
    assert (second == first) is is_reused
    assert list(second.iterdir()) == []
    assert second.stat().st_mode & 0o777 == 0o700


async def test_env_and_cwd_do_not_leak_to_next_task(tmp_path: Path) -> None:
    def pollute_process() -> None:
        os.environ["LEFT"] = "here"
        os.environ["KEPT"] = "changed"
        del os.environ["GONE"]
        os.chdir("/")

    def inspect_process() -> tuple[dict[str, str], bool, list[str]]:
        names = ("LEFT", "KEPT", "GONE", "RAFTD_ARRAY_INDEX")
        variables = {name: os.environ[name] for name in names if name in os.environ}
        return variables, Path.cwd() == current_context().workdir, os.listdir()

    env = {**os.environ, "KEPT": "kept", "GONE": "not gone"}
    async with ExecutorHarness(tmp_path, kinds=("python",), task_env=env) as harness:
        await harness.run(replace(python_task(1, pollute_process), env={"KEPT": "mine"}, array_index=3))

        variables, is_in_workdir, files = await run_call(harness, python_task(2, inspect_process))

        assert variables == {"KEPT": "kept", "GONE": "not gone"}
        assert is_in_workdir
        assert files == []
        assert has_first_interpreter(harness)


async def test_attempt_sent_to_dead_slot_runs_in_replacement(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        pid = slot_pid(harness)
        os.kill(harness.executor.supervisor.pid, signal.SIGSTOP)  # a suspended supervisor reports nothing
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: pid not in process_table(), WAIT_S, "the slot to be dead")

        harness.executor.slots.assign(make_assignment(1))
        os.kill(harness.executor.supervisor.pid, signal.SIGCONT)
        assert (await harness.leader.wait_for_report(token(1))).outcome is AttemptOutcome.SUCCEEDED


async def test_isolated_kind_finishes_despite_leaked_threads(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, kinds=("test-isolated",), task_env=plugin_env()) as harness:
        original_pid = slot_pid(harness)
        harness.leader.timeout_s = 10
        for task_id in (1, 2):
            report = await harness.run(make_assignment(task_id, "test-isolated", "thread"))
            assert report.outcome is AttemptOutcome.SUCCEEDED
            assert harness.output(task_id) == b"started"
        assert slot_pid(harness) == original_pid


async def test_program_terminated_by_node_shutdown_is_cancelled(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, slots=2) as harness:
        for slot, code in enumerate((EXIT_ON_SIGTERM, WAIT_FOR_SIGNAL)):
            harness.leader.start(make_assignment(slot + 1, "shell", PYTHON, "-S", "-c", code, slot=slot))
            await wait_until_started(harness, slot + 1)
        await eventually(
            lambda: harness.output(1) == harness.output(2) == b"up\n", WAIT_S, "the programs to be up"
        )

        slots = {slot_pid(harness, 0), slot_pid(harness, 1)}
        programs = descendants(slots, process_table())
        send_signal((harness.executor.supervisor.pid, *slots, *programs), signal.SIGTERM)
        await eventually(lambda: not programs & process_table().keys(), WAIT_S, "the programs to exit")
    assert [report.outcome for report in harness.leader.finished] == [AttemptOutcome.CANCELLED] * 2


async def test_program_terminated_by_unrelated_sigterm_fails(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path) as harness:
        report = await harness.run(make_assignment(1, "shell", "sh", "-c", "kill $$"))
        assert report.outcome is AttemptOutcome.FAILED
        assert describe_reason(report.reason) == "killed by signal 15 (SIGTERM)"


async def test_fork_server_works_in_several_attempts(tmp_path: Path) -> None:
    def use_pool() -> list[int]:
        import multiprocessing

        with multiprocessing.get_context("forkserver").Pool(1) as pool:
            return pool.map(abs, [-1, -2])

    async with make_harness(tmp_path) as harness:
        for task_id in (1, 2):
            assert await run_call(harness, python_task(task_id, use_pool)) == [1, 2]


async def test_progress_over_1_is_rate_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def flood_progress() -> None:
        context = current_context()
        context.progress(0.5)
        for number in range(1, 2_000):
            context.progress(number)

    async with make_harness(tmp_path) as harness:
        fractions: list[float] = []
        monkeypatch.setattr(
            harness.executor.attach,
            "on_progress",
            lambda: fractions.append(harness.executor.slots.running()[0].fraction),
        )
        await harness.run(python_task(1, flood_progress))
        assert fractions[:2] == [0.5, 1.0]
        assert len(fractions) < 200


async def test_redirections_and_timers_are_reset_after_attempt(tmp_path: Path) -> None:
    def print_from_c() -> None:
        import ctypes

        ctypes.CDLL(None).printf(b"native")

    def redirect_and_set_alarm() -> None:
        file = os.open("log", os.O_WRONLY | os.O_CREAT)
        print("here")
        os.dup2(file, 1)
        os.dup2(os.open("/dev/full", os.O_WRONLY), 2)
        print("nowhere")
        sys.stdout = io.StringIO()
        signal.alarm(1000)

    def inspect_process() -> float:
        print("hello")
        subprocess.run(["echo", "from a program"], check=True)
        print("also here", file=sys.stderr)
        alarm_delay_s, _ = signal.getitimer(signal.ITIMER_REAL)
        return alarm_delay_s

    async with make_harness(tmp_path) as harness:
        await harness.run(python_task(1, print_from_c))
        await harness.run(python_task(2, redirect_and_set_alarm))
        assert await run_call(harness, python_task(3, inspect_process)) == 0
        assert [harness.output(task_id) for task_id in (1, 2, 3)] == [
            b"native",
            b"here\n",
            b"hello\nfrom a program\n",
        ]
        assert harness.output(3, "stderr") == b"also here\n"
        assert has_first_interpreter(harness)


async def test_cancel_during_result_upload_affects_only_that_attempt(tmp_path: Path) -> None:
    def return_large_result() -> bytes:
        import threading

        threading.Thread(target=time.sleep, args=(1000,), daemon=True).start()
        return bytes(100_000)

    async with make_harness(tmp_path, stop_grace_ms=100) as harness:
        harness.store.pending_errors = [Unavailable("no majority")] * 1000
        harness.leader.start(python_task(1, return_large_result))
        await eventually(lambda: harness.store.puts, WAIT_S, "the first upload")
        assert (await harness.run(make_assignment(2))).outcome is AttemptOutcome.SUCCEEDED

        harness.leader.stop(token(1), StopReason.CANCELLED)
        assert (await harness.leader.wait_for_report(token(1))).outcome is AttemptOutcome.CANCELLED
        assert harness.store.pending_errors, "the upload should still have been failing"
