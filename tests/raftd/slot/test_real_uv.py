"""Projects with the real uv, which downloads packages. ``scripts/nightly projects`` runs this file."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftd.base.reason_messages import describe_reason
from tests.raftd.executor.fakes import ExecutorHarness, make_assignment
from tests.raftd.slot.projects import with_project, write_files

pytestmark = [pytest.mark.check("projects"), pytest.mark.requires("uv")]

ROOT = Path(__file__).parents[3]
UV = shutil.which("uv") or "uv"
ENV = {
    **os.environ,
    "PATH": f"{Path(UV).parent}:{os.defpath}",
    "UV_PYTHON": sys.executable,
}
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


@pytest.mark.parametrize("requirements", ["", "-e .", "./libs/common"])
async def test_next_task_sees_edit_in_local_package(tmp_path: Path, requirements: str) -> None:
    project = tmp_path / "app"
    run_shell(WORKSPACE, project)
    if requirements:
        run_shell(f"rm uv.lock; printf %s '{requirements}' >requirements.txt", project)
    write_files(project, {"src/app/__init__.py": "from common import main"})

    async with ExecutorHarness(tmp_path / "a node", task_env=ENV) as harness:
        for task_id in (1, 2):
            code = COMMON_MODULE.format(task_id=task_id)
            write_files(project, {"libs/common/src/common/__init__.py": code})
            task = await with_project(harness, project, make_assignment(task_id, "shell", "app"))
            report = await harness.run(task)
            assert report.result == b"%d 4.9.0\n" % task_id, report.reason

    [installed] = tmp_path.glob("**/environments/*/lib/*/site-packages/*.dist-info")
    assert installed.name.startswith("humanize")


async def test_sdk_requirement_is_satisfied_by_node(tmp_path: Path) -> None:
    # Project p1 locks an SDK wheel that no longer exists.
    run_shell(f"uv build -q --wheel --out-dir dist '{ROOT}'", tmp_path)
    [wheel] = tmp_path.glob("dist/*.whl")
    run_shell(f"uv init; uv add --no-sync {wheel}", tmp_path / "p1")
    shutil.rmtree(wheel.parent)

    # Projects p2 to p5 each have one line in requirements.txt.
    lines = wheel, f"raft-scheduler @ {wheel.as_uri()}", "raft_scheduler==0.3.0", "/a-1-py3-none-any.whl"
    for task_id, line in enumerate(lines, 2):
        write_files(tmp_path, {f"p{task_id}/requirements.txt": str(line)})

    async with ExecutorHarness(tmp_path / "a node", task_env=ENV) as harness:
        reasons = []
        for task_id in range(1, 6):
            task = make_assignment(task_id, "shell", "python", "-c", "from raftctl import RaftExecutor")
            report = await harness.run(await with_project(harness, tmp_path / f"p{task_id}", task))
            reasons.append(describe_reason(report.reason))

    # Only the last project, which requires an unrelated missing wheel, fails.
    *sdk_reasons, unrelated_reason = reasons
    assert "Distribution not found" in unrelated_reason
    assert not any(sdk_reasons), "\n".join(sdk_reasons)
