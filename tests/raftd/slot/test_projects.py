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
from tests.raftd.executor.fakes import Rig, assignment
from tests.raftd.slot.projects import with_project, write_files
from tests.support.fake_uv import UV


async def test_programs_and_functions_run_in_a_project_whose_packages_are_installed_once(
    tmp_path: Path,
) -> None:
    log, uv = tmp_path / "log", tmp_path / "bin" / "uv"
    uv.parent.mkdir()
    uv.write_text(UV.format(log=log, python=sys.executable))
    uv.chmod(0o755)
    project = tmp_path / "my project"
    (project / "src").mkdir(parents=True)
    (project / "src" / "answer.py").write_text("VALUE = 42")
    (project / "requirements.txt").write_text("")

    def answer() -> Any:
        import answer  # type: ignore[import-not-found]  # a module of the project

        assert os.environ["VIRTUAL_ENV"] == sys.prefix
        assert os.environ["PATH"].startswith(f"{sys.prefix}/bin:")
        return answer.VALUE, os.listdir()

    variables = {"PATH": f"{uv.parent}:{os.environ['PATH']}"}
    async with Rig(tmp_path / "node", kinds=("shell", "python"), task_env=variables) as rig:
        program = assignment(1, "shell", "python", "-c", "import answer; print(answer.VALUE)")
        end = await rig.run(await with_project(rig, project, program))
        assert (end.outcome, end.result, describe_reason(end.reason)) == (
            AttemptOutcome.SUCCEEDED,
            b"42\n",
            "",
        )

        call = assignment(2, "python", PYTHON_VERSION, payload=dump_call(answer, (), {}))
        end = await rig.run(await with_project(rig, project, call))
        assert end.outcome is AttemptOutcome.SUCCEEDED, end.reason
        assert isinstance(end.result, bytes)
        value, names = pickle.loads(end.result)
        assert (value, sorted(names)) == (42, ["requirements.txt", "src"])
        assert [line.split()[0] for line in log.read_text().splitlines()] == ["venv", "pip"]

        (project / "requirements.txt").write_text("a bad package")
        end = await rig.run(await with_project(rig, project, assignment(3, "shell", "true")))
        assert end.outcome is AttemptOutcome.FAILED
        assert (
            describe_reason(end.reason)
            == "cannot install the project's packages: exit status 1: a bad package"
        )


async def test_functions_of_a_project_share_an_interpreter(tmp_path: Path) -> None:
    uv = tmp_path / "bin" / "uv"
    uv.parent.mkdir()
    uv.write_text(UV.format(log=tmp_path / "log", python=sys.executable))
    uv.chmod(0o755)
    project = tmp_path / "project"
    project.mkdir()
    (project / "requirements.txt").write_text("")

    def look(thread: bool = False) -> tuple[int, list[str], str | None]:
        if thread:
            from threading import Event, Thread

            Thread(target=Event().wait, daemon=True).start()
        Path(f"left by {os.environ['RAFTD_TASK_ID']}").touch()
        return os.getpid(), sorted(os.listdir()), os.getenv("ONCE")

    variables = {"PATH": f"{uv.parent}:{os.environ['PATH']}"}
    async with Rig(tmp_path / "node", kinds=("noop", "python"), task_env=variables) as rig:

        async def run(number: int, *outputs: str, thread: bool = False, **env: str) -> Any:
            payload = dump_call(look, (thread,), {})
            task = assignment(number, "python", PYTHON_VERSION, payload=payload, env=env)
            end = await rig.run(replace(await with_project(rig, project, task), outputs=outputs))
            assert end.outcome is AttemptOutcome.SUCCEEDED, end.reason
            assert isinstance(end.result, bytes)
            return pickle.loads(end.result)

        first, names, once = await run(1, ONCE="yes")
        assert (names, once) == (["left by t1", "requirements.txt"], "yes")
        second, names, once = await run(2)
        assert (second, names, once) == (first, ["left by t1", "left by t2", "requirements.txt"], None)

        third, names, _ = await run(3, "left*")
        assert third != second
        assert names == ["left by t3", "requirements.txt"], "a task cannot return files of an earlier one"

        (project / "module.py").write_text("")
        fourth, names, _ = await run(4, thread=True)
        assert names == ["left by t4", "module.py", "requirements.txt"], "the project has changed"
        fifth, _, _ = await run(5)
        assert fifth == fourth, "a thread does not end the interpreter"
        await rig.run(assignment(6, "noop"))
        assert (await run(7))[0] == fifth, "other tasks do not end the interpreter"


async def test_a_task_returns_no_old_files_of_its_project(tmp_path: Path) -> None:
    uv = tmp_path / "bin" / "uv"
    uv.parent.mkdir()
    uv.write_text(UV.format(log=tmp_path / "log", python=sys.executable))
    uv.chmod(0o755)
    results = tmp_path / "project" / "results"
    results.mkdir(parents=True)
    (results.parent / "requirements.txt").write_text("")
    (results / "old.csv").write_text("old")

    variables = {"PATH": f"{uv.parent}:{os.environ['PATH']}"}
    async with Rig(tmp_path / "node", kinds=("shell", "python"), task_env=variables) as rig:
        payload = dump_call(lambda: Path("results/new.csv").touch(), (), {})
        for task in (
            assignment(1, "shell", "touch", "results/new.csv"),
            assignment(2, "python", PYTHON_VERSION, payload=payload),
        ):
            end = await rig.run(
                replace(await with_project(rig, results.parent, task), outputs=("results/*.csv",))
            )
            assert [name for name, _ in end.output_files] == ["results/new.csv"], end.reason


async def test_a_project_can_have_other_versions_of_the_packages_that_raftd_needs(tmp_path: Path) -> None:
    uv = tmp_path / "bin" / "uv"
    uv.parent.mkdir()
    uv.write_text(UV.format(log=tmp_path / "log", python=sys.executable))
    uv.chmod(0o755)
    project = tmp_path / "project"
    for package in ("cloudpickle", "msgspec", "raftctl"):
        (project / package).mkdir(parents=True)
        (project / package / "__init__.py").write_text("VERSION = 'of the project'")
    (project / "requirements.txt").write_text("")

    def versions() -> tuple[str, ...]:
        import cloudpickle
        import msgspec

        from raftctl import Client

        return cloudpickle.VERSION, msgspec.VERSION, Client.__name__  # type: ignore[attr-defined]  # see above

    call = assignment(1, "python", PYTHON_VERSION, payload=dump_call(versions, (), {}))
    variables = {"PATH": f"{uv.parent}:{os.environ['PATH']}"}
    async with Rig(tmp_path / "node", kinds=("python",), task_env=variables) as rig:
        end = await rig.run(await with_project(rig, project, call))
        assert end.outcome is AttemptOutcome.SUCCEEDED, end.reason
        assert isinstance(end.result, bytes)
        assert pickle.loads(end.result) == ("of the project", "of the project", "Client")


async def test_without_uv_the_error_says_how_to_get_it(tmp_path: Path) -> None:
    (tmp_path / "project").mkdir()
    async with Rig(tmp_path / "node", task_env={"PATH": "/nowhere", "HOME": "/nowhere"}) as rig:
        end = await rig.run(await with_project(rig, tmp_path / "project", assignment(1, "shell", "true")))
        assert describe_reason(end.reason) == "installing a project requires uv on this node: pip install uv"


def test_only_the_latest_environments_are_kept_and_those_that_tasks_use(tmp_path: Path) -> None:
    built: list[str] = []

    def run(command: Sequence[str], variables: dict[str, str]) -> None:
        if command[1] == "venv":
            Path(command[-1]).mkdir()
            built.append(command[-1])

    def use(number: int, until: ExitStack) -> None:
        project = tmp_path / f"project {number}"
        project.mkdir(exist_ok=True)
        (project / "requirements.txt").write_text(f"{number}")
        until.enter_context(projects.environment(tmp_path / "cache", project, "uv", run))
        # Set the file times by hand, so that the order of use does not depend on the clock.
        for position, path in enumerate(built):
            if Path(path).exists():
                os.utime(Path(path, "complete"), (position, position))

    with ExitStack() as in_use:
        use(0, in_use)
        for number in range(1, projects.MAX_ENVIRONMENTS + 3):
            with ExitStack() as briefly:
                use(number, briefly)
        kept = [path for path in built if Path(path).exists()]
        assert kept[0] == built[0]
        assert len(kept) <= projects.MAX_ENVIRONMENTS + 1
        assert {str(path.with_suffix("")) for path in (tmp_path / "cache").iterdir()} == set(kept)


def test_failed_and_killed_builds_are_pruned(tmp_path: Path) -> None:
    def run(command: Sequence[str], variables: dict[str, str]) -> None:
        Path(command[-1]).mkdir()
        raise RuntimeError

    cache = tmp_path / "cache"
    write_files(cache, {"killed/pyvenv.cfg": "", "killed.lock": "", "killed.build": ""})
    for number in range(3):
        write_files(tmp_path, {"project/requirements.txt": str(number)})
        with pytest.raises(RuntimeError), projects.environment(cache, tmp_path / "project", "uv", run):
            pass
    assert sorted(path.suffix for path in cache.iterdir()) == [".build", ".lock"]


def test_a_lock_file_pruned_during_acquisition_is_recreated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, flock = tmp_path / "a.lock", fcntl.flock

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
        ("-r base.txt # a comment", "base.txt", True),
        ("-cbase.txt", "base.txt", True),
        ("--requirement=my base.in", "my base.in", True),
        ("--constraint \\\n 'base.txt'", "base.txt", True),
        ("\ufeff-r lists/cycle.txt", "lists/inner.txt", True),
        ("a @ file:vendor/a.tar.gz ; os_name == 'posix'", "vendor/a.tar.gz", True),
        ("--find-links vendor", "vendor/a.whl", True),
        ("-e libs/a", "libs/a/pyproject.toml", True),
        ("-e libs/a", "libs/a/a.py", False),
        ("# -r base.txt", "base.txt", False),
    ],
)
def test_only_other_inputs_give_a_new_environment(
    tmp_path: Path, line: str, changed: str, is_new: bool
) -> None:
    def run(command: Sequence[str], variables: dict[str, str]) -> None:
        if command[1] == "venv":
            Path(command[-1]).mkdir()

    files = {"requirements.txt": line, "lists/cycle.txt": "-r ../requirements.txt\n-c inner.txt"}
    used = []
    for copy in ("first", "second"):
        write_files(tmp_path / copy, files | {changed: copy})
        with projects.environment(tmp_path / "cache", tmp_path / copy, "uv", run) as variables:
            used.append(variables["VIRTUAL_ENV"])
    assert (used[0] != used[1]) is is_new


async def test_each_task_brings_the_packages_of_its_workspace_and_finds_their_scripts(tmp_path: Path) -> None:
    log, project = tmp_path / "log", tmp_path / "project"
    write_files(tmp_path, {".local/bin/uv": UV.format(log=log, python=sys.executable)})
    (tmp_path / ".local/bin/uv").chmod(0o755)
    files = {
        "uv.lock": 'package = [{name = "common", source = {editable = "libs/common"}}]',
        "pyproject.toml": 'project.scripts.app = "app:main"',
        "src/app.py": "import common, sys\ndef main(): print(common.VALUE, sys.argv[1])",
    }
    variables = {"PATH": os.defpath, "HOME": str(tmp_path)}
    async with Rig(tmp_path / "a node", kinds=("shell", "python"), task_env=variables) as rig:
        for number in (1, 2):
            write_files(project, files | {"libs/common/src/common.py": f"VALUE = {number}"})
            end = await rig.run(await with_project(rig, project, assignment(number, "shell", "app", "a b")))
            assert end.result == b"%d a b\n" % number, end.reason
        payload = dump_call(subprocess.check_output, ([sys.executable, "-c", "import common"],), {})
        end = await rig.run(
            await with_project(rig, project, assignment(3, "python", PYTHON_VERSION, payload=payload))
        )
        assert end.outcome is AttemptOutcome.SUCCEEDED, end.reason
    [command] = log.read_text().splitlines()
    assert command.endswith("--no-install-package=raft-scheduler --no-install-package=common")


async def test_the_packages_of_a_project_come_before_the_pythonpath_of_the_node(tmp_path: Path) -> None:
    uv = UV.format(log=tmp_path / "log", python=sys.executable)
    write_files(tmp_path, {"bin/uv": uv, "project/requirements.txt": ""})
    (tmp_path / "bin/uv").chmod(0o755)
    payload = dump_call(
        lambda: sys.path.index(os.path.dirname(os.__file__)) < sys.path.index("/of/node"), (), {}
    )
    variables = {"PATH": f"{tmp_path}/bin:{os.defpath}", "PYTHONPATH": "/of/node"}
    async with Rig(tmp_path / "node", kinds=("python",), task_env=variables) as rig:
        call = assignment(1, "python", PYTHON_VERSION, payload=payload)
        end = await rig.run(await with_project(rig, tmp_path / "project", call))
        assert isinstance(end.result, bytes)
        assert pickle.loads(end.result) is True


@pytest.mark.parametrize(
    ("files", "is_own"),
    [
        ({}, True),
        ({"uv.lock": 'requires-python = ">=3.9"'}, True),
        ({"uv.lock": 'requires-python = ">=3.99"'}, False),
        ({"pyproject.toml": 'project.requires-python = "==3.9.*"'}, False),
        ({".python-version": "3.9"}, False),
    ],
)
def test_a_project_gets_the_python_of_the_node_unless_it_chooses_one(
    tmp_path: Path, files: dict[str, str], is_own: bool
) -> None:
    chosen = []

    def run(argv: Sequence[str], variables: dict[str, str]) -> None:
        if argv[1] != "pip":
            Path(variables.get("UV_PROJECT_ENVIRONMENT", argv[-1])).mkdir()
            chosen.append(variables.get("UV_PYTHON"))

    write_files(tmp_path / "app", {"requirements.txt": "", **files})
    with projects.environment(tmp_path / "cache", tmp_path / "app", "uv", run):
        assert chosen == [vars(sys)["_base_executable"] if is_own else None]
