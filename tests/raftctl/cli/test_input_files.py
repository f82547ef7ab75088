"""Reading input from pipes and terminals."""

from __future__ import annotations

import os
import pty
import select
from typing import Any

import pytest

from raftctl.cli import input_files
from raftctl.errors import CliError


def test_a_non_blocking_pipe_is_read_to_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another program that shares the pipe can make it non-blocking, as Node.js and ssh do."""
    source, target = os.pipe()
    os.set_blocking(source, False)
    later = [b"abc", b"12345"]

    def write_while_it_waits(*_: Any) -> None:
        if later:
            os.write(target, later.pop(0))
        else:
            os.close(target)

    monkeypatch.setattr(select, "select", write_while_it_waits)
    with open(source, "rb") as stream:
        assert b"".join(input_files.iter_chunks(stream)) == b"abc12345"


def test_the_first_ctrl_d_ends_the_input_of_a_terminal() -> None:
    keyboard, terminal = pty.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal, "rb") as stream:
        keys.write(b"one\ntwo\n\x04for the shell\n")
        assert b"".join(input_files.iter_chunks(stream)) == b"one\ntwo\n"


def test_a_timeout_ends_the_wait_for_a_pipe_that_stays_open() -> None:
    source, target = os.pipe()
    with open(source, "rb") as stream:
        with open(target, "wb", buffering=0) as writer:
            writer.write(b"abc")
            with pytest.raises(CliError, match="timed out"):
                list(input_files.iter_chunks(stream, 0.01))
            writer.write(b"end")
        assert list(input_files.iter_chunks(stream, 60)) == [b"end"]
