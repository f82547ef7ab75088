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
from tests.raftd.executor.fakes import ExecutorHarness, make_assignment
from tests.raftd.slot.assignments import with_runtime_env
from tests.raftd.slot.projects import write_files

pytestmark = pytest.mark.ci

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
        metadata = {"METADATA": f"Name: {name}\nVersion: 1\n", "RECORD": f"{file},,\n"}
        write_files(directory / f"{name}-1.dist-info", metadata)


def test_submitter_reports_imported_packages_except_sdk_dependencies(tmp_path: Path) -> None:
    packages = tmp_path / "site-packages"
    install(packages, a="single.py", b="space/used/__init__.py", c="space/unused/__init__.py", bad="bad.py")
    (packages / "bad-1.dist-info/RECORD").write_bytes(b"\xff")
    stdout = subprocess.check_output([sys.executable, "-c", PROGRAM, packages], cwd=tmp_path, text=True)

    before_imports, after_imports = stdout.splitlines()
    assert before_imports == ""
    assert after_imports == "a b msgspec"


async def test_mismatch_warns_once_per_package_and_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call_warnings, "_issued_subjects", set())
    install(tmp_path / "site-packages", **{name: f"{name}.py" for name in ("old", "same", "own", "late")})
    initial = {name: (name, "2") for name in ("old", "own", "absent")} | {"same": ("same", "1")}
    extended = initial | {"late": ("late", "3")}
    # Submitter, its packages, whether the node sends a report, and the expected warnings.
    steps = [
        ("a", initial, True, ["old is 2"]),
        ("a", initial, False, []),
        ("a", extended, True, ["late is 3"]),
        ("b", extended, True, []),
    ]

    env = {**os.environ, "PYTHONPATH": str(tmp_path / "site-packages")}
    async with ExecutorHarness(tmp_path / "node", kinds=("python",), task_env=env) as harness:
        for task_id, (submitter_id, packages, is_sent, expected) in enumerate(steps, 1):
            task = make_assignment(
                task_id,
                "python",
                PYTHON_VERSION,
                payload=dump_call(int, args=(), kwargs={}),
                submitter_id=submitter_id,
            )
            runtime_env = RuntimeEnv(with_node_env=True, packages=packages)
            report = await harness.run(with_runtime_env(harness, task, runtime_env, {"own.py": b""}))
            assert isinstance(report.result, bytes)
            assert report.result.startswith(call_warnings.MARK) is is_sent, report.reason

            with warnings.catch_warnings(record=True, action="ignore") as caught:
                warnings.simplefilter("always", UserWarning)
                call_warnings.issue(report.result)
            subjects = [
                str(warning.message).split(" in this program, but 1 on the node ")[0] for warning in caught
            ]
            assert subjects == expected


async def test_warning_is_repeated_after_requeued_call(tmp_path: Path) -> None:
    install(tmp_path / "site-packages", old="old.py")
    runtime_env = RuntimeEnv(with_node_env=True, packages={"old": ("old", "2")})
    env = {**os.environ, "PYTHONPATH": str(tmp_path / "site-packages")}
    needs_module = b"cno_such_module\nfunction\n."  # a pickle of no_such_module.function
    async with ExecutorHarness(tmp_path / "node", kinds=("python",), task_env=env) as harness:
        for task_id, payload in enumerate((needs_module, dump_call(int, args=(), kwargs={})), 1):
            task = make_assignment(task_id, "python", PYTHON_VERSION, payload=payload)
            report = await harness.run(with_runtime_env(harness, replace(task, is_last=True), runtime_env))
            assert isinstance(report.result, bytes)
            assert b"old is 2" in report.result


async def test_import_inside_call_is_reported_once(tmp_path: Path) -> None:
    install(tmp_path / "site-packages", inner="inner.py")
    runtime = RuntimeEnv(with_node_env=True, main=MAIN_TRACKER.refresh())
    env = {**os.environ, "PYTHONPATH": str(tmp_path / "site-packages")}
    payload = dump_call(exec, args=("import inner", {}), kwargs={})
    async with ExecutorHarness(tmp_path / "node", kinds=("python",), task_env=env) as harness:
        results = []
        for task_id in (1, 2):
            task = make_assignment(task_id, "python", PYTHON_VERSION, payload=payload, submitter_id="a")
            finished = await harness.run(with_runtime_env(harness, task, runtime))
            results.append(finished.result)
        first, second = results

    assert isinstance(first, bytes)
    assert isinstance(second, bytes)
    report = call_warnings.issue(first)
    assert report is not None
    imported_packages = report[0]
    assert imported_packages["inner"] == ("inner", "1")
    assert call_warnings.issue(second) is None
