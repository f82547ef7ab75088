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

from raftd.base.reason_messages import describe_reason
from raftd.errors import Unavailable
from raftd.executor.supervisor_client import process_mark
from raftd.scheduler.state.model import AttemptOutcome, StopReason
from raftd.slot.syscalls import descendants, find_marked, process_table, send_signal
from raftd.slot.work_dirs import WorkDir, remove_tree
from raftd.tasks.builtin import PYTHON_VERSION
from raftd.tasks.context import current_context
from raftd.tasks.runtime_env import RuntimeEnv
from tests.raftd.executor.fakes import WAIT_S, Rig, assignment, token
from tests.raftd.executor.process_fixtures import Family
from tests.raftd.executor.slot_processes import (
    PYTHON,
    TIDY,
    keeps_first_interpreter,
    shell,
    slot_pid,
    wait_until_started,
    with_test_kinds,
)
from tests.raftd.slot.assignments import call, rig, with_runtime_env
from tests.support.waiting import eventually, wait_until

HEADLESS = """import ctypes, os, pathlib, select, sys, threading
def work():
    while "State:\\tZ" not in pathlib.Path(f"/proc/{os.getpid()}/status").read_text(): select.select([], [], [], 0.01)
    pathlib.Path(sys.argv[1]).write_text(str(os.getpid()))
    select.select([], [], [])
threading.Thread(target=work).start()
ctypes.CDLL(None).pthread_exit(None)"""


async def test_any_progress_of_a_task_can_be_sent(tmp_path: Path) -> None:
    def says() -> None:
        import signal

        number: float = Fraction(1, 4)  # type: ignore[assignment]  # not a float, like NumPy's numbers
        current_context().progress(number, "x\udce9\nof many" + 1000 * "!")
        signal.pause()

    async with rig(tmp_path, progress_ms=10) as one:
        one.leader.start(call(1, says))
        (told,) = await eventually(
            lambda: next((beat.progress for beat in one.leader.heartbeats if beat.progress), ()),
            WAIT_S,
            "its progress",
        )
        assert told.fraction == 0.25
        assert told.message.encode().startswith(b"x? of many!!")
        one.leader.stop(token(1))
        assert (await one.leader.wait_for_end(token(1))).outcome is AttemptOutcome.CANCELLED


class Unspeakable(Exception):
    """An exception that cannot be converted to a string."""

    def __str__(self) -> str:
        raise ValueError("none")


async def test_errors_after_the_return_fail_the_attempt_and_not_the_slot(
    tmp_path: Path,
) -> None:
    def has_no_room() -> bytes:
        import resource

        _, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, (50_000, hard))  # simulates a full disk
        return bytes(100_000)

    def takes_the_next_workdir() -> None:
        (current_context().workdir.parent.parent / "1.3").mkdir()

    async with Rig(tmp_path, kinds=("python", "shell", "test-text"), task_env=with_test_kinds()) as one:
        before = slot_pid(one)
        end = await one.run(call(1, has_no_room))
        assert (end.outcome, describe_reason(end.reason)) == (
            AttemptOutcome.FAILED,
            "OSError: [Errno 27] File too large",
        )
        assert not list((tmp_path / "work").rglob("*.result"))
        await one.run(call(2, takes_the_next_workdir))
        end = await one.run(assignment(3, "shell", "true"))
        assert end.outcome is AttemptOutcome.FAILED
        assert describe_reason(end.reason).startswith("FileExistsError")
        end = await one.run(assignment(4, "test-text"))
        assert end.outcome is AttemptOutcome.FAILED
        assert describe_reason(end.reason).startswith("UnicodeEncodeError")
        assert slot_pid(one) == before


async def test_closed_output_and_exceptions_without_text_do_not_crash_the_slot(
    tmp_path: Path,
) -> None:
    def closes() -> None:
        import sys

        print("well")
        sys.stdout.close()
        sys.stderr.close()
        raise ValueError("as asked")

    def replaces() -> None:
        import io
        import sys

        sys.stdout = io.TextIOWrapper(sys.stdout.buffer, encoding="latin-1")
        print("done")

    def raises() -> None:
        raise Unspeakable

    async with rig(tmp_path) as one:
        end = await one.run(call(1, closes))
        assert (end.outcome, describe_reason(end.reason)) == (AttemptOutcome.FAILED, "ValueError: as asked")
        for counter in (2, 3):
            assert (await one.run(call(counter, replaces))).outcome is AttemptOutcome.SUCCEEDED
        assert (await one.run(call(4, raises))).outcome is AttemptOutcome.FAILED
        assert [one.output(counter) for counter in (1, 2, 3)] == [b"well\n", b"done\n", b"done\n"]
        assert keeps_first_interpreter(one)


async def test_forked_child_exits_after_the_function(tmp_path: Path) -> None:
    def forks() -> list[int]:
        import sys

        statuses = []
        for way in ("returns", "raises", "exits"):
            pid = os.fork()
            if pid == 0 and way == "raises":
                raise ValueError("as asked")
            if pid == 0 and way == "exits":
                sys.exit(3)
            if pid == 0:
                return []
            statuses.append(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        Path("still-there").touch()
        return statuses

    async with rig(tmp_path) as one:
        end = await one.run(call(1, forks))
        assert isinstance(end.result, bytes)
        assert cloudpickle.loads(end.result) == [0, 1, 3]
        assert b"ValueError: as asked" in one.output(1, "stderr")
        assert keeps_first_interpreter(one)


async def test_process_pool_ends(tmp_path: Path) -> None:
    def pools() -> list[int]:
        import multiprocessing

        with multiprocessing.get_context("fork").Pool(2) as pool:
            return pool.map(abs, [-1, -2])

    async with rig(tmp_path) as one:
        end = await one.run(call(1, pools))
        assert isinstance(end.result, bytes)
        assert cloudpickle.loads(end.result) == [1, 2]


async def test_sigterm_ends_a_child_that_was_just_forked(tmp_path: Path) -> None:
    def ends_children() -> set[int]:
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

    async with rig(tmp_path) as one:
        end = await one.run(call(1, ends_children))
        assert isinstance(end.result, bytes)
        assert cloudpickle.loads(end.result) == {-signal.SIGTERM}


async def test_process_without_its_first_thread_is_killed_with_its_attempt(
    tmp_path: Path, family: Family
) -> None:
    async with Rig(tmp_path) as one:
        before = slot_pid(one)
        one.leader.start(shell(1, HEADLESS, str(family.file)))
        (pid,) = await asyncio.to_thread(family.read)
        assert pid in find_marked(process_mark(one.config))
        one.leader.stop(token(1))
        end = await one.leader.wait_for_end(token(1))
        assert end.outcome is AttemptOutcome.CANCELLED
        assert "SIGTERM" in describe_reason(end.reason)
        assert not family.alive()
        assert slot_pid(one) == before


async def test_working_directory_is_removed_if_the_slot_dies(tmp_path: Path) -> None:
    def fills() -> None:
        import signal

        context = current_context()
        Path("large").touch()
        Path(f"../{context.fencing_token}.result").touch()
        os.kill(os.getpid(), signal.SIGKILL)

    work = tmp_path / "work"
    async with rig(tmp_path) as one:
        assert (await one.run(call(1, fills))).outcome is AttemptOutcome.CRASHED
        await one.slots_ready()
        await eventually(lambda: len(list(work.iterdir())) == 1, WAIT_S, "only the new process's directory")
        assert not list(work.rglob("large"))


def create_stale_workdirs(work: Path) -> None:
    """Create stale work directories from an earlier run.

    Their names contain the supervisor's pid, which can be reused, so create one for each pid that the next supervisor
    might have.
    """
    newest = int(Path("/proc/loadavg").read_text().split()[-1])
    for pid in range(newest, newest + 1_000):
        (work / f"{pid}-1" / "1.1").mkdir(parents=True)


async def test_directories_of_an_earlier_run_are_removed_despite_equal_process_ids(tmp_path: Path) -> None:
    create_stale_workdirs(tmp_path / "work")
    async with rig(tmp_path):
        assert not list((tmp_path / "work").rglob("1.1"))


def test_read_only_directory_is_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    is_root = os.geteuid() == 0
    if is_root:  # root ignores permissions, so use another user
        os.chown(tmp_path, 65_534, 65_534)
        os.seteuid(65_534)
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


async def test_function_has_the_environment_and_directory_of_its_submitter(tmp_path: Path) -> None:
    def looks() -> list[str | None]:
        names = ("BOTH", "NODE", "CLIENT", "OPTION", "RAFTD_TASK_ID")
        return [*(os.environ.get(name) for name in names), str(Path.cwd())]

    directory = tmp_path / "program"
    directory.mkdir()
    found = RuntimeEnv(
        str(directory), directory.stat().st_ino, env={b"BOTH": b"client", b"CLIENT": b"yes", b"OPTION": b"no"}
    )
    env = {**os.environ, "BOTH": "node", "NODE": "yes"}
    async with Rig(tmp_path / "node", kinds=("python",), task_env=env) as one:
        payload = cloudpickle.dumps((looks, (), {}))
        task = assignment(1, "python", PYTHON_VERSION, payload=payload, env={"OPTION": "--env"})
        end = await one.run(with_runtime_env(one, task, found))
        assert isinstance(end.result, bytes)
        assert cloudpickle.loads(end.result) == ["client", None, "yes", "no", "t1", str(directory)]
        end = await one.run(call(2, looks))
        assert isinstance(end.result, bytes)
        assert cloudpickle.loads(end.result)[:5] == ["node", "yes", None, None, "t2"]


def changes_nothing(path: Path) -> None:
    (path / "file").touch()
    (path / "file").unlink()


def leaves_a_file(path: Path) -> None:
    (path / "file").touch()


def opens_it_for_others(path: Path) -> None:
    path.chmod(0o777)


def removes_it(path: Path) -> None:
    path.rmdir()


def replaces_it(path: Path) -> None:
    path.rename(path.with_name("moved"))
    path.symlink_to("moved")


@pytest.mark.parametrize(
    ("task", "is_kept"),
    [
        (changes_nothing, True),
        (leaves_a_file, False),
        (opens_it_for_others, False),
        (removes_it, False),
        (replaces_it, False),
    ],
)
def test_working_directory_is_used_again_only_if_it_is_unchanged(
    tmp_path: Path, task: Callable[[Path], None], is_kept: bool
) -> None:
    workdir = WorkDir(tmp_path)
    first = workdir.get_or_create("1.1")
    task(first)
    workdir.clean()
    assert (first.exists() and not first.is_symlink()) is is_kept
    again = workdir.get_or_create("1.2")
    assert (again == first) is is_kept
    assert (list(again.iterdir()), again.stat().st_mode & 0o777) == ([], 0o700)


async def test_environment_and_working_directory_of_a_task_do_not_reach_the_next(tmp_path: Path) -> None:
    def changes() -> None:
        os.environ["LEFT"] = "here"
        os.environ["KEPT"] = "changed"
        del os.environ["GONE"]
        os.chdir("/")

    def looks() -> tuple[list[str | None], bool, list[str]]:
        names = ("LEFT", "KEPT", "GONE", "RAFTD_ARRAY_INDEX")
        return [os.environ.get(name) for name in names], Path.cwd() == current_context().workdir, os.listdir()

    env = {**os.environ, "KEPT": "kept", "GONE": "not gone"}
    async with Rig(tmp_path, kinds=("python",), task_env=env) as one:
        await one.run(assignment(1, "python", PYTHON_VERSION, payload=cloudpickle.dumps((changes, (), {})),
                                 env={"KEPT": "mine"}, array_index=3))  # fmt: skip
        end = await one.run(call(2, looks))
        assert isinstance(end.result, bytes)
        assert cloudpickle.loads(end.result) == ([None, "kept", "not gone", None], True, [])
        assert keeps_first_interpreter(one)


async def test_attempt_that_is_sent_to_a_dead_slot_runs_in_the_next_process(tmp_path: Path) -> None:
    async with Rig(tmp_path) as one:
        pid = slot_pid(one)
        os.kill(one.executor.supervisor.pid, signal.SIGSTOP)  # a suspended supervisor reports nothing
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: pid not in process_table(), WAIT_S, "the slot to be dead")
        one.executor.slots.assign(assignment(1))
        os.kill(one.executor.supervisor.pid, signal.SIGCONT)
        assert (await one.leader.wait_for_end(token(1))).outcome is AttemptOutcome.SUCCEEDED


async def test_isolated_kind_ends_despite_its_threads_and_the_slot_is_kept(tmp_path: Path) -> None:
    async with Rig(tmp_path, kinds=("test-isolated",), task_env=with_test_kinds()) as one:
        before = slot_pid(one)
        one.leader.timeout_s = 10
        for counter in (1, 2):
            end = await one.run(assignment(counter, "test-isolated", "thread"))
            assert end.outcome is AttemptOutcome.SUCCEEDED
            assert one.output(counter) == b"started"
        assert slot_pid(one) == before


async def test_program_ended_by_the_sigterm_of_a_node_stop_is_returned(tmp_path: Path) -> None:
    async with Rig(tmp_path, slots=2) as one:
        for slot, code in enumerate((TIDY, "import signal; print('up', flush=True); signal.pause()")):
            one.leader.start(assignment(slot + 1, "shell", PYTHON, "-S", "-c", code, slot=slot))
            await wait_until_started(one, slot + 1)
        await eventually(lambda: one.output(1) == one.output(2) == b"up\n", WAIT_S, "the programs to be up")
        slots = {slot_pid(one, 0), slot_pid(one, 1)}
        programs = descendants(slots, process_table())
        send_signal((one.executor.supervisor.pid, *slots, *programs), signal.SIGTERM)
        await eventually(lambda: not programs & process_table().keys(), WAIT_S, "the programs to end")
    assert [end.outcome for end in one.leader.finished] == [AttemptOutcome.CANCELLED] * 2


async def test_program_ended_by_another_sigterm_fails(tmp_path: Path) -> None:
    async with Rig(tmp_path) as one:
        end = await one.run(assignment(1, "shell", "sh", "-c", "kill $$"))
        assert (end.outcome, describe_reason(end.reason)) == (
            AttemptOutcome.FAILED,
            "killed by signal 15 (SIGTERM)",
        )


async def test_fork_server_works_in_several_attempts(tmp_path: Path) -> None:
    def pools() -> list[int]:
        import multiprocessing

        with multiprocessing.get_context("forkserver").Pool(1) as pool:
            return pool.map(abs, [-1, -2])

    async with rig(tmp_path) as one:
        for counter in (1, 2):
            end = await one.run(call(counter, pools))
            assert isinstance(end.result, bytes)
            assert cloudpickle.loads(end.result) == [1, 2]


async def test_progress_over_1_is_rate_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def counts() -> None:
        context = current_context()
        context.progress(0.5)
        for number in range(1, 2_000):
            context.progress(number)

    async with rig(tmp_path) as one:
        heard: list[float] = []
        monkeypatch.setattr(
            one.executor.attach, "on_progress", lambda: heard.append(one.executor.slots.running()[0].fraction)
        )
        await one.run(call(1, counts))
        assert heard[:2] == [0.5, 1.0]
        assert len(heard) < 200


async def test_redirected_output_and_timers_end_with_the_attempt(tmp_path: Path) -> None:
    def prints_natively() -> None:
        import ctypes

        ctypes.CDLL(None).printf(b"native")

    def redirects() -> None:
        file = os.open("log", os.O_WRONLY | os.O_CREAT)
        print("here")
        os.dup2(file, 1)
        os.dup2(os.open("/dev/full", os.O_WRONLY), 2)
        print("nowhere")
        sys.stdout = io.StringIO()
        signal.alarm(1000)

    def looks() -> float:

        print("well")
        subprocess.run(["echo", "from a program"], check=True)
        print("also here", file=sys.stderr)
        return signal.getitimer(signal.ITIMER_REAL)[0]

    async with rig(tmp_path) as one:
        functions = enumerate((prints_natively, redirects, looks), 1)
        results = [(await one.run(call(counter, function))).result for counter, function in functions]
        assert isinstance(results[-1], bytes)
        assert cloudpickle.loads(results[-1]) == 0
        assert [one.output(counter) for counter in (1, 2, 3)] == [
            b"native",
            b"here\n",
            b"well\nfrom a program\n",
        ]
        assert one.output(3, "stderr") == b"also here\n"
        assert keeps_first_interpreter(one)


async def test_stop_while_the_result_is_stored_ends_only_that_attempt(tmp_path: Path) -> None:
    def leaves() -> bytes:
        import threading

        threading.Thread(target=time.sleep, args=(1000,), daemon=True).start()
        return bytes(100_000)

    async with rig(tmp_path, stop_grace_ms=100) as one:
        one.store.pending_errors = [Unavailable("no majority")] * 1000
        one.leader.start(call(1, leaves))
        await eventually(lambda: one.store.puts, WAIT_S, "the store to be asked")
        assert (await one.run(assignment(2))).outcome is AttemptOutcome.SUCCEEDED
        one.leader.stop(token(1), StopReason.CANCELLED)
        assert (await one.leader.wait_for_end(token(1))).outcome is AttemptOutcome.CANCELLED
        assert one.store.pending_errors, "the store still refuses"
