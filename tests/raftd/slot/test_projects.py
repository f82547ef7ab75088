"""Tasks that run in Python projects, on real slot processes. A script stands in for uv."""

import fcntl
import os
import pickle
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from raftctl.client.pickling import dump_call
from raftd.base.reason_messages import describe_reason
from raftd.scheduler.state.model import AttemptOutcome
from raftd.slot import projects
from raftd.tasks.builtin import PYTHON_VERSION
from tests.raftd.executor.fakes import ExecutorHarness, make_assignment
from tests.raftd.slot.projects import with_project, write_files
from tests.support.fake_uv import UV


def install_fake_uv(directory: Path) -> dict[str, str]:
    """Install a fake uv that logs its arguments to ``directory/log``. Return an environment that finds it."""
    write_files(directory, {"bin/uv": UV.format(log=directory / "log", python=sys.executable)})
    (directory / "bin/uv").chmod(0o755)
    return {"PATH": f"{directory}/bin:{os.environ['PATH']}"}


async def test_project_packages_are_installed_once(tmp_path: Path) -> None:
    log = tmp_path / "log"
    project = tmp_path / "my project"
    (project / "src").mkdir(parents=True)
    (project / "src" / "answer.py").write_text("VALUE = 42")
    (project / "requirements.txt").write_text("")

    def import_answer() -> Any:
        import answer  # type: ignore[import-not-found]  # a module of the project

        assert os.environ["VIRTUAL_ENV"] == sys.prefix
        assert os.environ["PATH"].startswith(f"{sys.prefix}/bin:")
        return answer.VALUE, os.listdir()

    variables = install_fake_uv(tmp_path)
    async with ExecutorHarness(tmp_path / "node", kinds=("shell", "python"), task_env=variables) as harness:
        # The first task builds the environment.
        program = make_assignment(1, "shell", "python", "-c", "import answer; print(answer.VALUE)")
        report = await harness.run(await with_project(harness, project, program))
        assert report.outcome is AttemptOutcome.SUCCEEDED
        assert report.result == b"42\n"
        assert describe_reason(report.reason) == ""

        # The second task reuses it.
        function_task = make_assignment(
            2, "python", PYTHON_VERSION, payload=dump_call(import_answer, args=(), kwargs={})
        )
        report = await harness.run(await with_project(harness, project, function_task))
        assert report.outcome is AttemptOutcome.SUCCEEDED, report.reason
        assert isinstance(report.result, bytes)
        value, names = pickle.loads(report.result)
        assert value == 42
        assert sorted(names) == ["requirements.txt", "src"]
        assert [line.split()[0] for line in log.read_text().splitlines()] == ["venv", "pip"]

        # Changed requirements trigger a new installation.
        (project / "requirements.txt").write_text("a bad package")
        report = await harness.run(await with_project(harness, project, make_assignment(3, "shell", "true")))
        assert report.outcome is AttemptOutcome.FAILED
        assert "exit status 1: a bad package" in describe_reason(report.reason)


async def test_calls_in_same_project_share_interpreter(tmp_path: Path) -> None:
    project = tmp_path / "project"
    project.mkdir()
    (project / "requirements.txt").write_text("")

    def inspect_process(thread: bool = False) -> tuple[int, list[str], str | None]:
        if thread:
            from threading import Event, Thread

            Thread(target=Event().wait, daemon=True).start()
        Path(f"left by {os.environ['RAFTD_TASK_ID']}").touch()
        return os.getpid(), sorted(os.listdir()), os.getenv("ONCE")

    variables = install_fake_uv(tmp_path)
    async with ExecutorHarness(tmp_path / "node", kinds=("noop", "python"), task_env=variables) as harness:

        async def run(task_id: int, *outputs: str, thread: bool = False, **env: str) -> Any:
            payload = dump_call(inspect_process, args=(thread,), kwargs={})
            task = make_assignment(task_id, "python", PYTHON_VERSION, payload=payload, env=env)
            report = await harness.run(replace(await with_project(harness, project, task), outputs=outputs))
            assert report.outcome is AttemptOutcome.SUCCEEDED, report.reason
            assert isinstance(report.result, bytes)
            return pickle.loads(report.result)

        # Two calls share the process and its directory, but not their variables.
        first, names, once = await run(1, ONCE="yes")
        assert names == ["left by t1", "requirements.txt"]
        assert once == "yes"
        second, names, once = await run(2)
        assert second == first
        assert names == ["left by t1", "left by t2", "requirements.txt"]
        assert once is None

        third, names, _ = await run(3, "left*")
        assert third != second
        # A task with outputs needs a clean directory.
        assert names == ["left by t3", "requirements.txt"]

        (project / "module.py").write_text("")
        fourth, names, _ = await run(4, thread=True)
        # A changed project gets a clean directory too.
        assert names == ["left by t4", "module.py", "requirements.txt"]
        fifth, _, _ = await run(5)
        assert fifth == fourth, "the interpreter should survive a leaked thread"
        await harness.run(make_assignment(6, "noop"))

        seventh, _, _ = await run(7)
        assert seventh == fifth, "the interpreter should survive other tasks"


async def test_unchanged_project_files_are_not_collected_as_outputs(tmp_path: Path) -> None:
    results = tmp_path / "project" / "results"
    results.mkdir(parents=True)
    (results.parent / "requirements.txt").write_text("")
    (results / "old.csv").write_text("old")

    variables = install_fake_uv(tmp_path)
    async with ExecutorHarness(tmp_path / "node", kinds=("shell", "python"), task_env=variables) as harness:
        payload = dump_call(lambda: Path("results/new.csv").touch(), args=(), kwargs={})
        for task in (
            make_assignment(1, "shell", "touch", "results/new.csv"),
            make_assignment(2, "python", PYTHON_VERSION, payload=payload),
        ):
            report = await harness.run(
                replace(await with_project(harness, results.parent, task), outputs=("results/*.csv",))
            )
            assert [name for name, _ in report.output_files] == ["results/new.csv"], report.reason


async def test_project_can_override_raftd_dependencies(tmp_path: Path) -> None:
    project = tmp_path / "project"
    for package in ("cloudpickle", "msgspec", "raftctl"):
        (project / package).mkdir(parents=True)
        (project / package / "__init__.py").write_text("VERSION = 'from project'")
    (project / "requirements.txt").write_text("")

    def versions() -> tuple[str, ...]:
        import cloudpickle
        import msgspec

        from raftctl import Client

        return cloudpickle.VERSION, msgspec.VERSION, Client.__name__  # type: ignore[attr-defined]  # see above

    function_task = make_assignment(
        1, "python", PYTHON_VERSION, payload=dump_call(versions, args=(), kwargs={})
    )
    variables = install_fake_uv(tmp_path)
    async with ExecutorHarness(tmp_path / "node", kinds=("python",), task_env=variables) as harness:
        report = await harness.run(await with_project(harness, project, function_task))
        assert report.outcome is AttemptOutcome.SUCCEEDED, report.reason
        assert isinstance(report.result, bytes)
        assert pickle.loads(report.result) == ("from project", "from project", "Client")


async def test_missing_uv_error_suggests_installation(tmp_path: Path) -> None:
    (tmp_path / "project").mkdir()
    async with ExecutorHarness(
        tmp_path / "node", task_env={"PATH": "/nowhere", "HOME": "/nowhere"}
    ) as harness:
        task = await with_project(harness, tmp_path / "project", make_assignment(1, "shell", "true"))
        report = await harness.run(task)
        assert "pip install uv" in describe_reason(report.reason)


def test_eviction_keeps_recent_and_in_use_environments(tmp_path: Path) -> None:
    built: list[str] = []

    def run_uv(command: Sequence[str], variables: dict[str, str]) -> None:
        if command[1] == "venv":
            Path(command[-1]).mkdir()
            built.append(command[-1])

    def use(number: int, stack: ExitStack) -> None:
        project = tmp_path / f"project {number}"
        project.mkdir(exist_ok=True)
        (project / "requirements.txt").write_text(f"{number}")
        stack.enter_context(projects.environment(tmp_path / "cache", project, "uv", run_uv))
        # Set the file times by hand, so that the order of use does not depend on the clock.
        for position, path in enumerate(built):
            if Path(path).exists():
                os.utime(Path(path, "complete"), (position, position))

    with ExitStack() as in_use:
        use(0, in_use)
        for number in range(1, projects.MAX_ENVIRONMENTS + 3):
            with ExitStack() as temporary_use:
                use(number, temporary_use)
        remaining = [path for path in built if Path(path).exists()]
        assert remaining[0] == built[0]
        assert len(remaining) <= projects.MAX_ENVIRONMENTS + 1
        assert {str(path.with_suffix("")) for path in (tmp_path / "cache").iterdir()} == set(remaining)


def test_failed_and_killed_builds_are_pruned(tmp_path: Path) -> None:
    def run_uv(command: Sequence[str], variables: dict[str, str]) -> None:
        Path(command[-1]).mkdir()
        raise RuntimeError

    cache = tmp_path / "cache"
    write_files(cache, {"killed/pyvenv.cfg": "", "killed.lock": "", "killed.build": ""})
    for number in range(3):
        write_files(tmp_path, {"project/requirements.txt": str(number)})
        with pytest.raises(RuntimeError), projects.environment(cache, tmp_path / "project", "uv", run_uv):
            pass
    assert sorted(path.suffix for path in cache.iterdir()) == [".build", ".lock"]


def test_lock_file_pruned_during_acquisition_is_recreated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "a.lock"
    flock = fcntl.flock

    def prune_first(file: Any, operation: int) -> None:
        monkeypatch.setattr(fcntl, "flock", flock)
        path.unlink()
        flock(file, operation)

    monkeypatch.setattr(fcntl, "flock", prune_first)
    with projects._lock(path, fcntl.LOCK_SH), path.open("w") as rival, pytest.raises(BlockingIOError):
        flock(rival, fcntl.LOCK_EX | fcntl.LOCK_NB)


@pytest.mark.parametrize(
    ("line", "changed", "is_new"),
    [
        pytest.param("-r base.txt # a comment", "base.txt", True, id="included file"),
        pytest.param("-cbase.txt", "base.txt", True, id="constraints file"),
        pytest.param("--requirement=my base.in", "my base.in", True, id="name with space"),
        pytest.param("--constraint \\\n 'base.txt'", "base.txt", True, id="continued line"),
        pytest.param("\ufeff-r lists/cycle.txt", "lists/inner.txt", True, id="include cycle"),
        pytest.param(
            "a @ file:vendor/a.tar.gz ; os_name == 'posix'", "vendor/a.tar.gz", True, id="local archive"
        ),
        pytest.param("--find-links vendor", "vendor/a.whl", True, id="find-links"),
        pytest.param("-e libs/a", "libs/a/pyproject.toml", True, id="editable metadata"),
        pytest.param("-e libs/a", "libs/a/a.py", False, id="editable source"),
        pytest.param("# -r base.txt", "base.txt", False, id="commented out"),
    ],
)
def test_environment_is_rebuilt_only_if_its_inputs_change(
    tmp_path: Path, line: str, changed: str, is_new: bool
) -> None:
    def run_uv(command: Sequence[str], variables: dict[str, str]) -> None:
        if command[1] == "venv":
            Path(command[-1]).mkdir()

    files = {"requirements.txt": line, "lists/cycle.txt": "-r ../requirements.txt\n-c inner.txt"}
    environments = []
    for project_name in ("first", "second"):
        write_files(tmp_path / project_name, files | {changed: project_name})
        with projects.environment(tmp_path / "cache", tmp_path / project_name, "uv", run_uv) as variables:
            environments.append(variables["VIRTUAL_ENV"])
    assert (environments[0] != environments[1]) is is_new


async def test_workspace_packages_and_scripts_are_shipped_with_task(tmp_path: Path) -> None:
    log, project = tmp_path / "log", tmp_path / "project"
    write_files(tmp_path, {".local/bin/uv": UV.format(log=log, python=sys.executable)})
    (tmp_path / ".local/bin/uv").chmod(0o755)
    files = {
        "uv.lock": 'package = [{name = "common", source = {editable = "libs/common"}}]',
        "pyproject.toml": 'project.scripts.app = "app:main"',
        "src/app.py": "import common, sys\ndef main(): print(common.VALUE, sys.argv[1])",
    }

    variables = {"PATH": os.defpath, "HOME": str(tmp_path)}
    async with ExecutorHarness(tmp_path / "a node", kinds=("shell", "python"), task_env=variables) as harness:
        for task_id in (1, 2):
            write_files(project, files | {"libs/common/src/common.py": f"VALUE = {task_id}"})
            task = await with_project(harness, project, make_assignment(task_id, "shell", "app", "a b"))
            report = await harness.run(task)
            assert report.result == b"%d a b\n" % task_id, report.reason

        payload = dump_call(
            subprocess.check_output, args=([sys.executable, "-c", "import common"],), kwargs={}
        )
        task = await with_project(
            harness, project, make_assignment(3, "python", PYTHON_VERSION, payload=payload)
        )
        report = await harness.run(task)
        assert report.outcome is AttemptOutcome.SUCCEEDED, report.reason

    [command] = log.read_text().splitlines()
    assert command.endswith("--no-install-package=raft-scheduler --no-install-package=common")


async def test_project_packages_precede_node_pythonpath(tmp_path: Path) -> None:
    install_fake_uv(tmp_path)
    write_files(tmp_path, {"project/requirements.txt": ""})
    payload = dump_call(
        lambda: sys.path.index(os.path.dirname(os.__file__)) < sys.path.index("/of/node"), args=(), kwargs={}
    )
    variables = {"PATH": f"{tmp_path}/bin:{os.defpath}", "PYTHONPATH": "/of/node"}
    async with ExecutorHarness(tmp_path / "node", kinds=("python",), task_env=variables) as harness:
        function_task = make_assignment(1, "python", PYTHON_VERSION, payload=payload)
        report = await harness.run(await with_project(harness, tmp_path / "project", function_task))
        assert isinstance(report.result, bytes)
        assert pickle.loads(report.result) is True


@pytest.mark.parametrize(
    ("files", "uses_node_python"),
    [
        ({}, True),
        ({"uv.lock": 'requires-python = ">=3.9"'}, True),
        ({"uv.lock": 'requires-python = ">=3.99"'}, False),
        ({"pyproject.toml": 'project.requires-python = "==3.9.*"'}, False),
        ({".python-version": "3.9"}, False),
    ],
)
def test_project_uses_node_python_unless_it_pins_another(
    tmp_path: Path, files: dict[str, str], uses_node_python: bool
) -> None:
    pythons = []

    def run_uv(argv: Sequence[str], variables: dict[str, str]) -> None:
        if argv[1] != "pip":
            Path(variables.get("UV_PROJECT_ENVIRONMENT", argv[-1])).mkdir()
            pythons.append(variables.get("UV_PYTHON"))

    write_files(tmp_path / "app", {"requirements.txt": "", **files})
    with projects.environment(tmp_path / "cache", tmp_path / "app", "uv", run_uv):
        assert pythons == [vars(sys)["_base_executable"] if uses_node_python else None]
