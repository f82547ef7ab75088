"""Runs raftctl commands that need no cluster."""

from __future__ import annotations

import pytest

from raftctl.cli import dispatch


def invoke(capsys: pytest.CaptureFixture[str], *argv: str) -> tuple[int, str, str]:
    """Run raftctl in this process. Return its exit code, stdout and stderr."""
    code = dispatch.run(argv)
    captured = capsys.readouterr()
    return code, captured.out, captured.err
