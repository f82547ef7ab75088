"""What a Windows user sees: a pointer to WSL 2, and a clone that works there."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT

BIN = Path(sys.executable).parent


def run_on_windows(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run Python with the platform name of Windows, and without a module that only Unix has."""
    (directory / "sitecustomize.py").write_text(
        "import sys; sys.platform = 'win32'; sys.modules['fcntl'] = None"
    )
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join((str(directory), str(ROOT)))}
    return subprocess.run(
        [sys.executable, *arguments], env=environment, capture_output=True, text=True, check=False
    )


@pytest.mark.parametrize("command", ["raftctl", "raftd", "-m raftctl", "-m raftd", "-m raftd.tasks.render"])
def test_command_fails_with_one_line(tmp_path: Path, command: str) -> None:
    arguments = command.split() if command.startswith("-m") else [str(BIN / command)]
    result = run_on_windows(tmp_path, *arguments, "--help")
    [line] = result.stderr.splitlines()
    assert "WSL 2" in line
    assert result.returncode == 1


@pytest.mark.parametrize("statement", ["from raftctl import Client", "import raftd.tasks.context"])
def test_program_can_catch_the_import_error(tmp_path: Path, statement: str) -> None:
    (tmp_path / "program.py").write_text(f"try: {statement}\nexcept ImportError as error: print(error)")
    assert "WSL 2" in run_on_windows(tmp_path, "-m", "program", "raftctl").stdout


@pytest.mark.requires("git", files=[".git"])
@pytest.mark.parametrize("path", ["scripts/test", "tests/compatibility/surface.txt"])
def test_autocrlf_keeps_line_endings(path: str) -> None:
    command = ["git", "-c", "core.autocrlf=true", "cat-file", "--filters", f"HEAD:{path}"]
    assert b"\r" not in subprocess.check_output(command, cwd=ROOT)
