"""Projects with the real uv, which downloads packages. ``scripts/nightly projects`` runs this file."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftd.base.reason_messages import describe_reason
from tests.raftd.executor.fakes import Rig, assignment
from tests.raftd.slot.projects import with_project, write_files

pytestmark = [pytest.mark.check("projects"), pytest.mark.requires("uv")]

ROOT = Path(__file__).parents[3]
UV = shutil.which("uv") or "uv"
ENV = {
    **os.environ,
    "PATH": f"{Path(UV).parent}:{os.defpath}",
    "UV_PYTHON": sys.executable,
}
WORKSPACE = """uv init --package; uv init --lib libs/common; uv add --no-sync common
uv add --no-sync --package common humanize==4.9.0"""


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

    async with Rig(tmp_path / "a node", task_env=ENV) as rig:
        for number in (1, 2):
            code = f"import humanize\ndef main(): print({number}, humanize.__version__)"
            write_files(project, {"libs/common/src/common/__init__.py": code})
            end = await rig.run(await with_project(rig, project, assignment(number, "shell", "app")))
            assert end.result == b"%d 4.9.0\n" % number, end.reason
    [installed] = tmp_path.glob("**/environments/*/lib/*/site-packages/*.dist-info")
    assert installed.name.startswith("humanize")


async def test_sdk_requirement_is_satisfied_by_node(tmp_path: Path) -> None:
    run_shell(f"uv build -q --wheel --out-dir dist '{ROOT}'", tmp_path)
    [wheel] = tmp_path.glob("dist/*.whl")
    run_shell(f"uv init; uv add --no-sync {wheel}", tmp_path / "p1")
    shutil.rmtree(wheel.parent)
    lines = wheel, f"raft-scheduler @ {wheel.as_uri()}", "raft_scheduler==0.3.0", "/a-1-py3-none-any.whl"
    for number, line in enumerate(lines, 2):
        write_files(tmp_path, {f"p{number}/requirements.txt": str(line)})

    async with Rig(tmp_path / "a node", task_env=ENV) as rig:
        reasons = []
        for number in range(1, 6):
            task = assignment(number, "shell", "python", "-c", "from raftctl import RaftExecutor")
            end = await rig.run(await with_project(rig, tmp_path / f"p{number}", task))
            reasons.append(describe_reason(end.reason))

    # Only the last project, which requires an unrelated missing wheel, fails.
    assert "Distribution not found" in reasons.pop()
    assert not any(reasons), "\n".join(reasons)
