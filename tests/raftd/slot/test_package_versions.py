"""Tests for the warning about package version mismatches.

A submitter sends the versions of the packages that it has imported. The node's interpreter compares them with its own,
and prepends any warnings to the call's result. In the submitter, `call_warnings.issue` then issues them.
"""

import os
import pickle
import subprocess
import sys
import warnings
from pathlib import Path

import pytest

from raftctl.client.pickling import dump_call
from raftctl.client.program.main_program import MAIN_TRACKER
from raftd.tasks import call_warnings
from raftd.tasks.builtin import PYTHON_VERSION
from raftd.tasks.runtime_env import RuntimeEnv
from tests.raftd.executor.fakes import ExecutorHarness, make_assignment
from tests.raftd.slot.assignments import with_runtime_env
from tests.raftd.slot.projects import write_files

pytestmark = pytest.mark.ci

TRIVIAL_CALL = pickle.dumps((int, (), {}))  # (function, args, kwargs)

PROGRAM = """
import sys
sys.path.append(sys.argv[1])
from raftctl import RaftExecutor
from raftctl.client.program.runtime_env import RuntimeEnvPacker
from raftd.tasks.runtime_env import read
from pathlib import Path

packer = RuntimeEnvPacker(None, "").with_options(send_modules=False)

def print_sent_packages():
    sent = packer.pack()
    [(digest, blob)] = sent.blobs.items()
    Path(digest).write_bytes(blob)
    names = {name for name, _ in read(sent.env, digest, Path).packages.values()}
    print(*sorted(names - {"coverage"}))

print_sent_packages()
import single, space.used
from msgspec import Struct  # an SDK dependency counts once the program's globals refer to it
print_sent_packages()
"""


def install(directory: Path, **files: str) -> None:
    """Install version 1 of packages that have one file each, given as ``package_name=file``."""
    for name, file in files.items():
        write_files(directory, {file: ""})
        metadata = {"METADATA": f"Name: {name}\nVersion: 1\n", "RECORD": f"{file},,\n"}
        write_files(directory / f"{name}-1.dist-info", metadata)


def test_submitter_reports_imported_packages_except_sdk_dependencies(tmp_path: Path) -> None:
    packages = tmp_path / "site-packages"
    install(packages, a="single.py", b="space/used/__init__.py", c="space/unused/__init__.py", bad="bad.py")
    (packages / "bad-1.dist-info/RECORD").write_bytes(b"\xff")  # corrupt metadata must not cause an error
    stdout = subprocess.check_output([sys.executable, "-c", PROGRAM, packages], cwd=tmp_path, text=True)

    before_imports, after_imports = stdout.splitlines()
    assert before_imports == ""
    assert after_imports == "a b msgspec"


def make_harness(directory: Path) -> ExecutorHarness:
    """Return a node that has the packages in ``directory/site-packages``."""
    env = {**os.environ, "PYTHONPATH": str(directory / "site-packages")}
    return ExecutorHarness(directory / "node", kinds=("python",), task_env=env)


async def run_payload(
    harness: ExecutorHarness, task_id: int, payload: bytes, runtime_env: RuntimeEnv
) -> bytes:
    """Run a pickled call and return its pickled result or exception."""
    task = make_assignment(task_id, "python", PYTHON_VERSION, payload=payload)
    report = await harness.run(with_runtime_env(harness, task, runtime_env))
    assert isinstance(report.result, bytes)
    return report.result


def carries_warnings(result: bytes) -> bool:
    return result.startswith(call_warnings.MARK)


def issue_warnings(result: bytes) -> list[str]:
    """Issue a result's warnings as a submitter does, and return their messages."""
    with warnings.catch_warnings(record=True, action="ignore") as caught:
        warnings.simplefilter("always", UserWarning)
        call_warnings.issue(result)
    return [str(warning.message) for warning in caught]


async def test_mismatch_warns_once_per_package_and_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(call_warnings, "_issued_subjects", set())  # ignore what earlier tests issued
    install(tmp_path / "site-packages", old="old.py", same="same.py", own="own.py", late="late.py")
    # Module -> (package, version). Only "old" is a mismatch.
    submitter_packages = {
        "old": ("old", "2"),
        "same": ("same", "1"),
        "own": ("own", "2"),  # the submitter sends own.py, which shadows the node's version
        "absent": ("absent", "2"),
    }

    async with make_harness(tmp_path) as harness:

        async def call(task_id: int, submitter_id: str) -> bytes:
            task = make_assignment(
                task_id, "python", PYTHON_VERSION, payload=TRIVIAL_CALL, submitter_id=submitter_id
            )
            runtime_env = RuntimeEnv(with_node_env=True, packages=submitter_packages)
            report = await harness.run(with_runtime_env(harness, task, runtime_env, modules={"own.py": b""}))
            assert isinstance(report.result, bytes), report.reason
            return report.result

        [message] = issue_warnings(await call(1, submitter_id="a"))
        assert message.startswith("old is 2 in this program, but 1 on the node ")

        # The same interpreter does not send the warning again.
        result = await call(2, submitter_id="a")
        assert not carries_warnings(result)
        assert issue_warnings(result) == []

        # A package that the submitter imports later is compared too.
        submitter_packages["late"] = ("late", "3")
        [message] = issue_warnings(await call(3, submitter_id="a"))
        assert message.startswith("late is 3 in this program, but 1 on the node ")

        # Another submitter id gets a new interpreter, which resends warnings that this process has already issued.
        result = await call(4, submitter_id="b")
        assert carries_warnings(result)
        assert issue_warnings(result) == []


async def test_warning_is_repeated_after_requeued_call(tmp_path: Path) -> None:
    """A call that needs a missing module may be requeued, so its result may never reach the submitter."""
    install(tmp_path / "site-packages", old="old.py")
    runtime_env = RuntimeEnv(with_node_env=True, packages={"old": ("old", "2")})
    needs_module = b"cno_such_module\nfunction\n."  # a pickle of no_such_module.function
    async with make_harness(tmp_path) as harness:
        requeued_result = await run_payload(harness, 1, needs_module, runtime_env)
        next_result = await run_payload(harness, 2, TRIVIAL_CALL, runtime_env)

    assert b"old is 2" in requeued_result
    assert b"old is 2" in next_result


async def test_import_inside_call_is_reported_once(tmp_path: Path) -> None:
    """If only the call imports a package, the node returns its version for the submitter to compare."""
    install(tmp_path / "site-packages", inner="inner.py")
    runtime_env = RuntimeEnv(with_node_env=True, main=MAIN_TRACKER.refresh())
    payload = dump_call(exec, args=("import inner", {}), kwargs={})
    async with make_harness(tmp_path) as harness:
        first = await run_payload(harness, 1, payload, runtime_env)
        second = await run_payload(harness, 2, payload, runtime_env)

    package_report = call_warnings.issue(first)
    assert package_report is not None
    imported_packages, _node, _in_project = package_report
    assert imported_packages["inner"] == ("inner", "1")
    assert call_warnings.issue(second) is None
