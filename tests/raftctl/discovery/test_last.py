"""Each terminal remembers what was submitted from it."""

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

SHELL = (
    "import sys; from raftctl.discovery import last; [print(eval(line), flush=True) for line in sys.stdin]"
)


@pytest.fixture(autouse=True)
def _isolate_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


class Terminal:
    """A terminal with its own session, in which a program calls the functions of `last`."""

    def __init__(self) -> None:
        self._master, device = pty.openpty()
        self.process = subprocess.Popen(
            [sys.executable, "-c", SHELL],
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
        os.write(self._master, b"\x04")
        self.process.communicate(timeout=20)
        os.close(self._master)


@contextmanager
def terminals(count: int) -> Iterator[list[Terminal]]:
    """Open terminals for the duration of the block."""
    opened = [Terminal() for _ in range(count)]
    try:
        yield opened
    finally:
        for one in opened:
            if one.process.returncode is None:
                one.close()


def test_each_terminal_has_its_own_last_submission() -> None:
    with terminals(2) as (first, second):
        first.evaluate("last.save_submission('default', 't1', 'a')")
        second.evaluate("last.save_submission('default', 't2', 'b')")
        second.evaluate("last.save_submission('127.0.0.1:4001', 't9', 'c')")
        assert first.evaluate("last.load_submission('default')") == "('t1', 'a')"
        assert second.evaluate("last.load_submission('default')") == "('t2', 'b')"
        assert second.evaluate("last.load_submission('127.0.0.1:4001')") == "('t9', 'c')"
        program = [
            sys.executable,
            "-c",
            "from raftctl.discovery import last; print(last.load_submission('default'))",
        ]
        child = f"__import__('subprocess').check_output({program!r})"
        assert "t1" in first.evaluate(child), "a program that is started in a terminal belongs to it"
    assert last.load_submission("default") == ("", ""), "this process has another session"


def test_the_files_of_closed_terminals_are_removed() -> None:
    with terminals(1) as (old,):
        old.evaluate("last.save_submission('default', 't1', 'a')")
    assert len(list((state_home() / "_last").iterdir())) == 1
    last.save_submission("default", "t2", "b")
    [left] = (state_home() / "_last").iterdir()
    assert left.read_text() == "t2 b"


def test_a_file_that_cannot_be_written_is_no_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "file"))
    last.save_submission("default", "t1", "a")
    assert last.load_submission("default") == ("", "")


def test_a_process_without_a_session_has_no_last_submission(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "getsid", lambda _: 0)  # as in a container whose first process began elsewhere
    last.save_submission("default", "t1", "a")
    assert last.load_submission("default") == ("", "")


def test_a_task_has_no_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTD_PRIORITY", "0")
    last.save_submission("default", "t1", "a")
    assert last.load_submission("default") == ("", "")
    assert not (state_home() / "_last").exists()
