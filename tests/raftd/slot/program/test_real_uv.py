"""Projects with the real uv, which downloads packages. ``scripts/nightly projects`` runs this file."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftd.spec.reason_messages import describe_reason
from tests.raftd.executor.fakes import ExecutorHarness, make_assignment
from tests.raftd.slot.projects import with_project, write_files

pytestmark = [pytest.mark.check("projects"), pytest.mark.requires("uv")]

ROOT = Path(__file__).parents[4]
UV = shutil.which("uv") or "uv"
ENV = {
    **os.environ,
    "PATH": f"{Path(UV).parent}:{os.defpath}",
    "UV_PYTHON": sys.executable,
}
# The package "app" depends on the local package "common", which depends on humanize from PyPI.
WORKSPACE = """
uv init --package
uv init --lib libs/common
uv add --no-sync common
uv add --no-sync --package common humanize==4.9.0
"""
COMMON_MODULE = """
import humanize

def main():
    print({task_id}, humanize.__version__)
"""


def run_shell(script: str, directory: Path) -> None:
    directory.mkdir(exist_ok=True)
    subprocess.run(["sh", "-ec", script], cwd=directory, env=ENV, check=True)


@pytest.mark.parametrize("requirements", [pytest.param("", id="uv.lock"), "-e .", "./libs/common"])
async def test_next_task_sees_edit_in_local_package(tmp_path: Path, requirements: str) -> None:
    project = tmp_path / "app"
    run_shell(WORKSPACE, project)
    if requirements:
        run_shell(f"rm uv.lock; printf %s '{requirements}' >requirements.txt", project)
    # The command `app` calls this main().
    write_files(project, {"src/app/__init__.py": "from common import main"})

    async with ExecutorHarness(tmp_path / "a node", task_env=ENV) as harness:
        for task_id in (1, 2):
            code = COMMON_MODULE.format(task_id=task_id)
            write_files(project, {"libs/common/src/common/__init__.py": code})
            task = await with_project(harness, project, make_assignment(task_id, "shell", "app"))
            report = await harness.run(task)
            assert report.result == b"%d 4.9.0\n" % task_id, report.reason

    # Both tasks used one environment, which contains no local package.
    [installed] = tmp_path.glob("**/environments/*/lib/*/site-packages/*.dist-info")
    assert installed.name.startswith("humanize")


async def test_sdk_requirement_is_satisfied_by_node(tmp_path: Path) -> None:
    # One project locks an SDK wheel that no longer exists.
    run_shell(f"uv build -q --wheel --out-dir dist '{ROOT}'", tmp_path)
    [wheel] = tmp_path.glob("dist/*.whl")
    run_shell(f"uv init; uv add --no-sync {wheel}", tmp_path / "locked")
    shutil.rmtree(wheel.parent)

    # The other projects each have one line in requirements.txt.
    requirements = {
        "path": str(wheel),
        "url": f"raft-scheduler @ {wheel.as_uri()}",
        "version": "raft_scheduler==0.3.0",
        "unrelated": "/a-1-py3-none-any.whl",
    }
    for project, line in requirements.items():
        write_files(tmp_path, {f"{project}/requirements.txt": line})

    async with ExecutorHarness(tmp_path / "a node", task_env=ENV) as harness:
        errors = {}
        for task_id, project in enumerate(["locked", *requirements], 1):
            task = make_assignment(task_id, "shell", "python", "-c", "from raftctl import RaftExecutor")
            report = await harness.run(await with_project(harness, tmp_path / project, task))
            errors[project] = describe_reason(report.reason)

    # A missing wheel is an error only if it is not the SDK's.
    unrelated_error = errors.pop("unrelated")
    assert "Distribution not found" in unrelated_error
    assert errors == {"locked": "", "path": "", "url": "", "version": ""}
