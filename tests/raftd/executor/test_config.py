"""Tests for the environment that tasks inherit from their node."""

import sys
from pathlib import Path

import pytest

from raftd.base.config import NodeConfig
from raftd.executor.config import ExecutorConfig


def test_raftd_directory_is_first_on_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "raftd").symlink_to("/linked/bin/raftd")  # as pipx does
    monkeypatch.setenv("PATH", "/usr/bin:/venv/bin")
    monkeypatch.setattr(sys, "executable", "/venv/bin/python")
    for script, path in (
        ("/lib/raftd/__main__.py", "/venv/bin:/usr/bin"),
        (f"{tmp_path}/raftd", "/linked/bin:/usr/bin:/venv/bin"),
    ):
        monkeypatch.setattr(sys, "argv", [script])
        assert ExecutorConfig(NodeConfig(tmp_path), store_id=1, name="n1").base_env()["PATH"] == path
