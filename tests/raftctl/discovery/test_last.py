"""The ``last`` selector is tracked per terminal session.

``save_submission(cluster, task_id, request_id)`` writes one file per session and cluster under ``_last``.
"""

from __future__ import annotations

import os
import pty
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftctl.discovery import last
from raftctl.discovery.target import state_home

REPL = """
import subprocess, sys
from raftctl.discovery import last

for line in sys.stdin:
    print(eval(line), flush=True)
"""

PRINT_LAST_SUBMISSION = """
from raftctl.discovery import last

print(last.load_submission("default"))
"""
NO_SUBMISSION = ("", "")


@pytest.fixture(autouse=True)
def _isolate_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


class Terminal:
    """A terminal with its own session, in which a program calls the functions of `last`."""

    def __init__(self) -> None:
        self._master, device = pty.openpty()
        self.process = subprocess.Popen(
            [sys.executable, "-c", REPL],
            stdin=device,
            stdout=subprocess.PIPE,
            start_new_session=True,
            text=True,
        )
        os.close(device)

    def evaluate(self, expression: str) -> str:
        """Evaluate an expression in this terminal."""
        os.write(self._master, f"{expression}\n".encode())
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def close(self) -> None:
        """Close the terminal and wait for its program to exit."""
        os.write(self._master, b"\x04")  # Ctrl-D
        self.process.communicate(timeout=20)
        os.close(self._master)


@contextmanager
def open_terminals(count: int) -> Iterator[list[Terminal]]:
    """Open terminals for the duration of the block."""
    terminals = [Terminal() for _ in range(count)]
    try:
        yield terminals
    finally:
        for terminal in terminals:
            if terminal.process.returncode is None:
                terminal.close()


@pytest.mark.ci
def test_last_submission_is_per_terminal_and_cluster() -> None:
    with open_terminals(2) as (first, second):
        first.evaluate("last.save_submission('default', 't1', 'a')")
        second.evaluate("last.save_submission('default', 't2', 'b')")
        second.evaluate("last.save_submission('127.0.0.1:4001', 't9', 'c')")

        assert first.evaluate("last.load_submission('default')") == "('t1', 'a')"
        assert second.evaluate("last.load_submission('default')") == "('t2', 'b')"
        assert second.evaluate("last.load_submission('127.0.0.1:4001')") == "('t9', 'c')"

        # Child processes share the terminal's session.
        argv = [sys.executable, "-c", PRINT_LAST_SUBMISSION]
        assert "t1" in first.evaluate(f"subprocess.check_output({argv!r})")

    # This process has another session.
    assert last.load_submission("default") == NO_SUBMISSION


def test_files_of_closed_terminals_are_removed() -> None:
    with open_terminals(1) as (terminal,):
        terminal.evaluate("last.save_submission('default', 't1', 'a')")
    assert len(list((state_home() / "_last").iterdir())) == 1
    last.save_submission("default", "t2", "b")
    [remaining] = (state_home() / "_last").iterdir()
    assert remaining.read_text() == "t2 b"


def test_unwritable_state_directory_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "file"))
    last.save_submission("default", "t1", "a")
    assert last.load_submission("default") == NO_SUBMISSION


def test_nothing_is_saved_without_session(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "getsid", lambda _: 0)  # as in a container with an outside session leader
    last.save_submission("default", "t1", "a")
    assert last.load_submission("default") == NO_SUBMISSION


def test_nothing_is_saved_inside_task(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTD_PRIORITY", "0")  # identifies a task's environment
    last.save_submission("default", "t1", "a")
    assert last.load_submission("default") == NO_SUBMISSION
    assert not (state_home() / "_last").exists()
