"""Reading input from pipes and terminals."""

from __future__ import annotations

import os
import pty
import select
from typing import Any

import pytest

from raftctl.cli import input_files
from raftctl.errors import CliError


def test_non_blocking_pipe_is_read_until_eof(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another program that shares the pipe can make it non-blocking, as Node.js and ssh do."""
    read_fd, write_fd = os.pipe()
    os.set_blocking(read_fd, False)
    chunks = [b"abc", b"12345"]

    def write_next_chunk(*_: Any) -> None:
        if chunks:
            os.write(write_fd, chunks.pop(0))
        else:
            os.close(write_fd)

    # The reader calls select() whenever the pipe is empty. Only then does the next chunk arrive.
    monkeypatch.setattr(select, "select", write_next_chunk)
    with open(read_fd, "rb") as stream:
        assert b"".join(input_files.iter_chunks(stream)) == b"abc12345"


def test_first_ctrl_d_closes_terminal_input() -> None:
    keyboard, terminal = pty.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal, "rb") as stream:
        keys.write(b"one\ntwo\n\x04for the shell\n")  # \x04 is Ctrl-D
        assert b"".join(input_files.iter_chunks(stream)) == b"one\ntwo\n"


def test_read_from_open_pipe_times_out() -> None:
    read_fd, write_fd = os.pipe()
    with open(read_fd, "rb") as stream:
        with open(write_fd, "wb", buffering=0) as writer:
            writer.write(b"abc")
            with pytest.raises(CliError, match="timed out"):
                list(input_files.iter_chunks(stream, timeout_s=0.01))
            writer.write(b"end")
        assert list(input_files.iter_chunks(stream, timeout_s=60)) == [b"end"]
