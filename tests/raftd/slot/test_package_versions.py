"""Tests for the warning about package version mismatches."""

import os
import subprocess
import sys
import warnings
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftctl.client.pickling import dump_call
from raftctl.client.program.main_program import MAIN_TRACKER
from raftd.tasks import call_warnings
from raftd.tasks.builtin import PYTHON_VERSION
from raftd.tasks.runtime_env import RuntimeEnv
from tests.raftd.executor.fakes import Rig, assignment
from tests.raftd.slot.assignments import with_runtime_env
from tests.raftd.slot.projects import write_files

PROGRAM = """
import sys
sys.path.append(sys.argv[1])
from raftctl import RaftExecutor
from raftctl.client.program.runtime_env import RuntimeEnvPacker
from raftd.tasks.runtime_env import read
from pathlib import Path

def show(packer=RuntimeEnvPacker(None, "").with_options(send_modules=False)):
    sent = packer.pack()
    [(digest, blob)] = sent.blobs.items()
    Path(digest).write_bytes(blob)
    names = {name for name, _ in read(sent.env, digest, Path).packages.values()}
    print(*sorted(names - {"coverage"}))

show()
import single, space.used
from msgspec import Struct
show()
"""


def install(directory: Path, **files: str) -> None:
    """Install version 1 of packages that have one file each."""
    for name, file in files.items():
        write_files(directory, {file: ""})
        about = {"METADATA": f"Name: {name}\nVersion: 1\n", "RECORD": f"{file},,\n"}
        write_files(directory / f"{name}-1.dist-info", about)


def test_a_program_sends_the_packages_that_it_has_imported_but_not_those_of_the_sdk(tmp_path: Path) -> None:
    packages = tmp_path / "site-packages"
    install(packages, a="single.py", b="space/used/__init__.py", c="space/unused/__init__.py", bad="bad.py")
    (packages / "bad-1.dist-info/RECORD").write_bytes(b"\xff")
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM, packages], cwd=tmp_path, text=True)
    assert printed.splitlines() == ["", "a b msgspec"]


async def test_the_caller_is_warned_once_for_each_package_and_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call_warnings, "_issued_subjects", set())
    install(tmp_path / "site-packages", **{name: f"{name}.py" for name in ("old", "same", "own", "late")})
    first = {name: (name, "2") for name in ("old", "own", "absent")} | {"same": ("same", "1")}
    later = first | {"late": ("late", "3")}
    steps = [
        ("a", first, True, ["old is 2"]),
        ("a", first, False, []),
        ("a", later, True, ["late is 3"]),
        ("b", later, True, []),
    ]
    variables = {**os.environ, "PYTHONPATH": str(tmp_path / "site-packages")}
    async with Rig(tmp_path / "node", kinds=("python",), task_env=variables) as rig:
        for number, (program, packages, is_sent, expected) in enumerate(steps, 1):
            task = assignment(
                number, "python", PYTHON_VERSION, payload=dump_call(int, (), {}), submitter_id=program
            )
            found = RuntimeEnv(with_node_env=True, packages=packages)
            end = await rig.run(with_runtime_env(rig, task, found, {"own.py": b""}))
            assert isinstance(end.result, bytes)
            assert end.result.startswith(call_warnings.MARK) is is_sent, end.reason
            with warnings.catch_warnings(record=True, action="ignore") as caught:
                warnings.simplefilter("always", UserWarning)
                call_warnings.issue(end.result)
            assert [
                str(one.message).split(" in this program, but 1 on the node ")[0] for one in caught
            ] == expected


async def test_the_warning_is_not_lost_with_a_call_that_the_node_gives_back(tmp_path: Path) -> None:
    install(tmp_path / "site-packages", old="old.py")
    found = RuntimeEnv(with_node_env=True, packages={"old": ("old", "2")})
    variables = {**os.environ, "PYTHONPATH": str(tmp_path / "site-packages")}
    needs_module = b"cno_such_module\nfunction\n."
    async with Rig(tmp_path / "node", kinds=("python",), task_env=variables) as rig:
        for number, payload in enumerate((needs_module, dump_call(int, (), {})), 1):
            task = assignment(number, "python", PYTHON_VERSION, payload=payload)
            end = await rig.run(with_runtime_env(rig, replace(task, is_last=True), found))
            assert isinstance(end.result, bytes)
            assert b"old is 2" in end.result


async def test_an_import_inside_a_call_is_reported_once(tmp_path: Path) -> None:
    install(tmp_path / "site-packages", inner="inner.py")
    runtime = RuntimeEnv(with_node_env=True, main=MAIN_TRACKER.refresh())
    variables = {**os.environ, "PYTHONPATH": str(tmp_path / "site-packages")}
    payload = dump_call(exec, ("import inner", {}), {})
    async with Rig(tmp_path / "node", kinds=("python",), task_env=variables) as rig:
        tasks = [
            assignment(number, "python", PYTHON_VERSION, payload=payload, submitter_id="a")
            for number in (1, 2)
        ]
        first, second = [(await rig.run(with_runtime_env(rig, task, runtime))).result for task in tasks]
    assert isinstance(first, bytes)
    assert isinstance(second, bytes)
    report = call_warnings.issue(first)
    assert report is not None
    assert report[0]["inner"] == ("inner", "1")
    assert call_warnings.issue(second) is None
