"""Tests for the environment that tasks inherit from their node."""

import sys
from pathlib import Path

import pytest

from raftd.base.config import NodeConfig
from raftd.executor.config import ExecutorConfig


def task_path(data_dir: Path, monkeypatch: pytest.MonkeyPatch, *, script: str) -> str:
    """Return the PATH of tasks if ``/venv/bin/python`` runs this script to start their node."""
    monkeypatch.setenv("PATH", "/usr/bin:/venv/bin")
    monkeypatch.setattr(sys, "executable", "/venv/bin/python")
    monkeypatch.setattr(sys, "argv", [script])
    return ExecutorConfig(NodeConfig(data_dir), store_id=1, name="n1").base_env()["PATH"]


def test_python_directory_is_first_on_path_if_run_as_module(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert task_path(tmp_path, monkeypatch, script="/lib/raftd/__main__.py") == "/venv/bin:/usr/bin"


def test_raftd_directory_is_first_on_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = tmp_path / "raftd"
    script.symlink_to("/linked/bin/raftd")  # as pipx does
    assert task_path(tmp_path, monkeypatch, script=str(script)) == "/linked/bin:/usr/bin:/venv/bin"
