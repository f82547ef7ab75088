"""Tests for per-program interpreters: shared state, isolation and lifetime."""

import asyncio
import os
import random
import resource
import signal
import subprocess
import sys
import venv
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from raftd.base import capacity
from raftd.scheduler.state.model import AttemptOutcome
from raftd.slot import interpreter_pool, syscalls
from raftd.slot.frames import RunRequest
from raftd.slot.launch import Launch, ThreadBudget
from raftd.tasks.context import TaskContext
from raftd.tasks.runtime_env import MainProgram, RuntimeEnv
from tests.raftd.executor.fakes import WAIT_S, ExecutorHarness, make_assignment
from tests.raftd.executor.slot_processes import interpreters, slot_pid
from tests.raftd.slot.assignments import make_harness, python_task, run_call, with_runtime_env
from tests.support.waiting import eventually


def pollute_process() -> int:
    """Modify every kind of process-global state."""
    import json
    import locale

    random.seed(0)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
    os.umask(0o777)
    resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))
    locale.setlocale(locale.LC_NUMERIC, "C")
    json.dumps = lambda *_, **__: "changed"
    sys.setrecursionlimit(100)
    sys.path.insert(0, "/nowhere")
    return os.getpid()


def inspect_process() -> dict[str, Any]:
    """Return the state that ``pollute_process`` modifies."""
    import json

    return {
        "random": random.random(),
        "status": subprocess.run(["false"], check=False).returncode,
        "interrupt": signal.getsignal(signal.SIGINT) is signal.default_int_handler,
        "blocked": signal.pthread_sigmask(signal.SIG_BLOCK, ()),
        "umask": os.umask(0o022),
        "files": resource.getrlimit(resource.RLIMIT_NOFILE),
        "json": json.dumps(1),
        "recursion": sys.getrecursionlimit(),
        "path": "/nowhere" in sys.path,
    }


async def test_process_state_is_isolated_between_submitters(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, kinds=("python", "shell"), task_env=dict(os.environ)) as harness:
        before = await run_call(harness, python_task(1, inspect_process), submitter_id="first")
        await run_call(harness, python_task(2, pollute_process), submitter_id="second")
        after = await run_call(harness, python_task(3, inspect_process), submitter_id="third")
        assert before.pop("random") != after.pop("random")
        assert before == after
        assert after["status"] == 1
        assert after["interrupt"]
        assert after["json"] == "1"

        # Shell tasks are isolated too.
        await run_call(harness, python_task(4, pollute_process), submitter_id="second")
        task = make_assignment(5, "shell", "sh", "-c", "umask; ulimit -n; false; echo $?")
        report = await harness.run(task)
        assert isinstance(report.result, bytes)
        umask, files, status = report.result.split()
        soft_file_limit, _ = before["files"]
        assert int(umask, 8) == before["umask"]
        assert int(files) == soft_file_limit
        assert status == b"1"


async def test_interleaved_submitters_keep_their_interpreters(tmp_path: Path) -> None:
    async with make_harness(tmp_path) as harness:
        pids = [
            await run_call(harness, python_task(task_id, os.getpid), submitter_id=f"{task_id % 2}")
            for task_id in range(1, 7)
        ]
        assert len(set(pids)) == 2
        assert pids[::2] == [pids[0]] * 3


async def test_calls_from_same_submitter_share_module_state(tmp_path: Path) -> None:
    def count_calls() -> int:
        import json

        module: Any = json
        module.call_count = getattr(module, "call_count", 0) + 1
        return int(module.call_count)

    async with make_harness(tmp_path) as harness:
        assert [await run_call(harness, python_task(task_id, count_calls)) for task_id in (1, 2)] == [1, 2]
        assert await run_call(harness, python_task(3, count_calls), submitter_id="another") == 1


async def test_function_imports_submitter_packages(tmp_path: Path) -> None:
    """The submitter has a different version of a package that raftd also uses."""

    def version() -> Any:
        import msgspec

        return msgspec.__version__, os.getpid()

    packages = tmp_path / "packages"
    packages.joinpath("msgspec").mkdir(parents=True)
    packages.joinpath("msgspec", "__init__.py").write_text("__version__ = 'from submitter'")
    runtime_env = RuntimeEnv(env=dict(os.environb), path=(str(packages), *sys.path))

    async with make_harness(tmp_path) as harness:
        results = [
            await run_call(harness, with_runtime_env(harness, python_task(task_id, version), runtime_env))
            for task_id in (1, 2)
        ]
        (first_version, first_pid), (second_version, second_pid) = results
        assert first_version == second_version == "from submitter"
        assert first_pid == second_pid


async def test_tasks_without_submitter_do_not_share_interpreter(tmp_path: Path) -> None:
    async with make_harness(tmp_path) as harness:
        first_pid = await run_call(harness, python_task(1, os.getpid), submitter_id="")
        second_pid = await run_call(harness, python_task(2, os.getpid), submitter_id="")
        assert first_pid != second_pid


async def test_interpreter_exits_after_its_submitter(
    tmp_path: Path, program: subprocess.Popen[bytes]
) -> None:
    async with make_harness(tmp_path) as harness:
        task = with_runtime_env(harness, python_task(1, os.getpid), RuntimeEnv(env=dict(os.environb)))
        pid = await run_call(harness, task, submitter_id=f"name.{program.pid}")
        assert interpreters(harness) == {pid}
        program.kill()
        await eventually(lambda: not interpreters(harness), WAIT_S, "the interpreter to exit")


async def test_idle_interpreter_count_is_limited(tmp_path: Path) -> None:
    async with make_harness(tmp_path) as harness:
        count = interpreter_pool.MAX_IDLE + 2
        pids = [
            await run_call(harness, python_task(task_id, os.getpid), submitter_id=f"{task_id}")
            for task_id in range(1, count + 1)
        ]
        await eventually(
            lambda: len(interpreters(harness)) <= interpreter_pool.MAX_IDLE, WAIT_S, "the oldest to exit"
        )
        assert interpreters(harness) <= set(pids[1:])


PRINT_FLAGS = """
import sys

print((hash("ant"), __debug__, tuple(sys.warnoptions)))
"""
PRINT_SYS_PATH = """
import sys

for directory in sys.path:
    print(directory)
"""
MAKE_STDOUT_NONBLOCKING = """
import os

os.set_blocking(1, False)
"""


def program_flags(seed: str, options: tuple[str, ...]) -> str:
    """Return the leading values of ``interpreter_flags``, as printed by a program with these options."""
    effective_options = [option for option in options if option != "-I"]  # -I ignores the hash seed
    env = {**os.environ, "PYTHONHASHSEED": seed or "0"}
    command = [sys.executable, *effective_options, "-c", PRINT_FLAGS]
    return subprocess.run(command, env=env, capture_output=True, text=True, check=True).stdout.strip()


def interpreter_flags() -> tuple[int, bool, tuple[str, ...], str | None]:
    return hash("ant"), __debug__, tuple(sys.warnoptions), os.environ.get("PYTHONHASHSEED")


@pytest.mark.ci
@pytest.mark.parametrize(
    ("seed", "options"),
    [
        pytest.param("", (), id="defaults"),
        pytest.param("0", (), id="seed 0"),
        pytest.param("7", (), id="seed 7"),
        pytest.param("", ("-O", "-Werror"), id="optimize and warnings"),
        pytest.param("", ("-I",), id="isolated mode"),
    ],
)
async def test_function_inherits_hash_seed_and_interpreter_options(
    tmp_path: Path, seed: str, options: tuple[str, ...]
) -> None:
    env = {name: value for name, value in os.environb.items() if name != b"PYTHONHASHSEED"}
    if seed:
        env[b"PYTHONHASHSEED"] = seed.encode()
    main = MainProgram(options=options, hash_seed=seed)
    async with make_harness(tmp_path, slots=2) as harness:
        task = with_runtime_env(harness, python_task(1, interpreter_flags), RuntimeEnv(env=env, main=main))
        first = await run_call(harness, task)
        second = await run_call(
            harness, replace(task, task_id=2, token=replace(task.token, counter=2), slot=1)
        )

    assert first == second
    *flags, seed_variable = first
    assert str(tuple(flags)) == program_flags(seed, options)
    assert seed_variable == (seed or None)


async def test_function_inherits_sys_executable(tmp_path: Path) -> None:
    def inspect_process() -> tuple[str, bool]:
        return sys.executable, sys.dont_write_bytecode

    executable = tmp_path / "python"
    executable.symlink_to(sys.executable)
    async with make_harness(tmp_path) as harness:
        main = MainProgram(executable=str(executable), options=("-B",))
        task = with_runtime_env(
            harness, python_task(1, inspect_process), RuntimeEnv(env=dict(os.environb), main=main)
        )
        assert await run_call(harness, task) == (str(executable), True)


async def test_function_runs_in_submitter_virtualenv(tmp_path: Path) -> None:
    """The virtualenv has a different raftd, a module that shadows the standard library, and no pytest."""

    def inspect_process() -> dict[str, object]:
        import colorsys
        import importlib.util

        return {
            "prefix": sys.prefix,
            "path": sys.path,
            "has_pytest": importlib.util.find_spec("pytest") is not None,
            "has_stdlib_colorsys": hasattr(colorsys, "rgb_to_hsv"),
            "started_with": vars(sys)["started_with"],
        }

    prefix = tmp_path / "other env"
    venv.create(prefix, symlinks=True)
    [packages] = prefix.glob("lib/*/site-packages")
    (packages / "raftd.py").write_text("raise ImportError('another version')")
    (packages / "colorsys.py").touch()

    # Code in a .pth file must be on one line.
    (packages / "start.pth").write_text("import os, sys; sys.started_with = os.environ.get('MARKER')")

    python = str(prefix / "bin" / "python")
    command = (python, "-Pc", PRINT_SYS_PATH)
    path = await asyncio.to_thread(lambda: subprocess.check_output(command, env={}, text=True))
    runtime_env = RuntimeEnv(
        env={b"MARKER": b"from submitter"},
        path=(str(tmp_path), *path.splitlines()),
        main=MainProgram(executable=python),
    )

    async with make_harness(tmp_path) as harness:
        task = with_runtime_env(harness, python_task(1, inspect_process), runtime_env)
        actual = await run_call(harness, task)

    assert actual == {
        "prefix": str(prefix),
        "path": list(runtime_env.path),
        "has_pytest": False,
        "has_stdlib_colorsys": True,
        "started_with": "from submitter",
    }


@pytest.mark.parametrize("start", ["fork", "spawn", "other environment"])
async def test_interpreter_loads_raftd_and_raftctl_from_the_node(tmp_path: Path, start: str) -> None:
    def locate() -> list[str | None]:
        return [__import__(name).__file__ for name in ("raftd", "raftctl")]

    packages = tmp_path / "packages"
    packages.mkdir()
    for name in ("raftd", "raftctl"):
        (packages / f"{name}.py").touch()
    venv.create(tmp_path / "env", symlinks=True)
    main = {
        "fork": MainProgram(),
        "spawn": MainProgram(options=("-O",)),
        "other environment": MainProgram(executable=str(tmp_path / "env/bin/python")),
    }[start]
    runtime_env = RuntimeEnv(env={b"PYTHONPATH": bytes(packages)}, path=(str(packages),), main=main)

    async with make_harness(tmp_path) as harness:
        task = with_runtime_env(harness, python_task(1, locate), runtime_env)
        assert await run_call(harness, task) == locate()


@pytest.mark.parametrize("kind", ["python", "shell"])
async def test_task_inherits_umask_and_rlimits(tmp_path: Path, kind: str) -> None:
    def inspect_process() -> str:
        soft_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return f"{os.umask(0):04o} {soft_limit}"

    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    limits = {"RLIMIT_NOFILE": (321, hard_limit), "RLIMIT_UNKNOWN": (1, 1)}
    runtime_env = RuntimeEnv(env=dict(os.environb), umask=0o027, limits=limits)

    async with ExecutorHarness(tmp_path, kinds=("python", "shell"), task_env=dict(os.environ)) as harness:
        if kind == "python":
            task = with_runtime_env(harness, python_task(1, inspect_process), runtime_env)
            assert await run_call(harness, task) == "0027 321"
            default_env = RuntimeEnv(env=dict(os.environb), umask=0o022)
            task = with_runtime_env(harness, python_task(2, inspect_process), default_env)
            output = await run_call(harness, task)
            assert output.startswith("0022")
        else:
            program = make_assignment(1, "shell", "sh", "-c", "echo $(umask) $(ulimit -n)")
            report = await harness.run(with_runtime_env(harness, program, runtime_env))
            assert report.result == b"0027 321\n", report.reason


@pytest.mark.parametrize(
    ("cores", "slots_on_machine", "task_slots", "threads"),
    [
        pytest.param(2, 6, 1, 1, id="at least one thread"),
        pytest.param(2, 6, 6, 2, id="all slots"),
        pytest.param(12, 6, 1, 2, id="even share"),
        pytest.param(12, 6, 3, 6, id="three shares"),
        pytest.param(8, 5, 1, 1, id="rounded down"),
        pytest.param(8, 5, 2, 3, id="rounded after multiplying"),
        pytest.param(4, 0, 1, 4, id="no slots counted"),
    ],
)
def test_thread_budget_divides_cores_among_slots(
    monkeypatch: pytest.MonkeyPatch, cores: int, slots_on_machine: int, task_slots: int, threads: int
) -> None:
    monkeypatch.setattr(capacity, "cores", lambda: cores)
    monkeypatch.setattr(syscalls, "count_slots", lambda: slots_on_machine)
    assert ThreadBudget().threads_for(task_slots) == threads


@pytest.mark.parametrize(
    ("variables", "implied"),
    [
        ({}, {}),
        ({"OMP_NUM_THREADS": "5"}, {"VECLIB_MAXIMUM_THREADS": "5"}),
        ({"MKL_NUM_THREADS": "5"}, {}),
        ({"NUMBA_NUM_THREADS": "5"}, {}),
    ],
)
def test_thread_variables_default_individually(variables: dict[str, str], implied: dict[str, str]) -> None:
    request = RunRequest(
        task_id=1,
        attempt=1,
        token="1.1",
        kind="shell",
        args=("true",),
        payload=b"",
        env=variables,
        array_index=None,
        deadline_ms=0,
        inline_bytes=0,
        result_limit_bytes=0,
    )
    env = Launch(request, cast("TaskContext", SimpleNamespace(input=None)), node_env={}, threads=2).env
    names = ("OMP_NUM_THREADS", "VECLIB_MAXIMUM_THREADS", "NUMBA_NUM_THREADS", "POLARS_MAX_THREADS")
    actual = {name.decode(): value.decode() for name, value in env.items() if name.endswith(b"_THREADS")}
    assert actual == dict.fromkeys(names, "2") | variables | implied


def process_name(pid: int) -> str:
    """Return the short name of a process, as ps shows it."""
    return Path(f"/proc/{pid}/comm").read_text().strip()


async def test_slots_of_all_nodes_are_counted(tmp_path: Path) -> None:
    async with (
        ExecutorHarness(tmp_path / "one", slots=2) as first,
        ExecutorHarness(tmp_path / "two") as second,
    ):
        for pid in (slot_pid(first, 0), slot_pid(first, 1), slot_pid(second)):
            assert process_name(pid) == syscalls.SLOT_NAME
        assert syscalls.count_slots() >= 3


REAP_CHILD = """import os, signal, sys
from raftd.slot.children import ChildReaper
children = ChildReaper(os.getppid())
if sys.argv[1] == "ignored":
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
pid = os.posix_spawn("/bin/sh", ["sh", "-c", "exit 3"], {})
if sys.argv[1] == "reaped":
    os.waitpid(pid, 0)
while not children.has_exited(pid):
    children.wait([], 10)
print(children.pop_status(pid))"""


# 768 is the wait status for exit code 3.
@pytest.mark.parametrize(("mode", "status"), [("normal", "768"), ("reaped", "None"), ("ignored", "None")])
def test_child_reaped_elsewhere_counts_as_exited(mode: str, status: str) -> None:
    command = [sys.executable, "-c", REAP_CHILD, mode]
    assert subprocess.check_output(command, text=True, timeout=WAIT_S).strip() == status


async def test_interpreters_inherit_clock_choice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(syscalls._Clock, "clock_id", syscalls._Clock.clock_id)
    syscalls.exclude_suspend()
    for options in ((), ("-O",)):  # an option forces a spawn instead of a fork
        async with make_harness(tmp_path / str(len(options))) as harness:
            main = MainProgram(options=options)
            task = with_runtime_env(
                harness,
                python_task(1, syscalls.includes_suspend),
                RuntimeEnv(env=dict(os.environb), main=main),
            )
            assert await run_call(harness, task) is False


@pytest.mark.ci
async def test_threaded_library_works_for_concurrent_submitters(tmp_path: Path) -> None:
    def multiply() -> tuple[float, int]:
        import numpy

        matrix = numpy.full((500, 500), 2.0)
        return float((matrix @ matrix).sum()), len(os.listdir("/proc/self/task"))

    runtime_env = RuntimeEnv(
        env=dict(os.environb) | {b"OMP_NUM_THREADS": b"2", b"OPENBLAS_NUM_THREADS": b"2"}
    )
    async with make_harness(tmp_path, slots=2) as harness:
        results: list[Any] = []
        for start in (1, 3, 5):
            calls = [
                with_runtime_env(harness, python_task(start + slot, multiply), runtime_env) for slot in (0, 1)
            ]
            calls = [replace(task, slot=slot) for slot, task in enumerate(calls)]
            results += await asyncio.gather(
                run_call(harness, calls[0], submitter_id="first"),
                run_call(harness, calls[1], submitter_id=f"second {start}"),
            )

        expected_sum = 2.0 * 2.0 * 500**3
        thread_count = 2
        assert results == [(expected_sum, thread_count)] * 6


async def test_function_inherits_timezone(tmp_path: Path) -> None:
    def hour() -> int:
        import time

        return time.localtime(0).tm_hour

    async with make_harness(tmp_path) as harness:
        for task_id, (zone, expected) in enumerate(((b"ABC-5", 5), (b"DEF-7", 7)), 1):
            runtime_env = RuntimeEnv(env=dict(os.environb) | {b"TZ": zone})
            task = with_runtime_env(harness, python_task(task_id, hour), runtime_env)
            assert await run_call(harness, task) == expected


async def test_nonblocking_stdout_does_not_truncate_next_task_output(tmp_path: Path) -> None:
    async with ExecutorHarness(tmp_path, output_limit_bytes=4_000_000) as harness:
        await harness.run(make_assignment(1, "shell", sys.executable, "-S", "-c", MAKE_STDOUT_NONBLOCKING))
        task = make_assignment(2, "shell", sys.executable, "-S", "-c", "print('x' * 3_000_000)")
        report = await harness.run(task)
        assert report.outcome is AttemptOutcome.SUCCEEDED
        assert len(harness.output(2)) == 3_000_001


async def test_low_memory_keeps_only_one_idle_interpreter(tmp_path: Path) -> None:
    env = {**os.environ, "PYTHONPATH": str(Path(__file__).parent / "low_memory")}
    async with ExecutorHarness(tmp_path, kinds=("python",), task_env=env) as harness:
        for task_id in (1, 2, 3):
            await run_call(harness, python_task(task_id, os.getpid), submitter_id=f"{task_id}")
        await eventually(lambda: len(interpreters(harness)) == 1, WAIT_S, "the other interpreters to exit")
