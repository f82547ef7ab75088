"""Runs a command in a subprocess, so that a test can follow its output and send it signals."""

from __future__ import annotations

import os
import queue
import re
import signal
import subprocess
import sys
import termios
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import islice

from tests.raftctl.harness.cli_runner import strip_target
from tests.raftctl.harness.cluster import ThreadedCluster

TIMEOUT_S = 20
CONTROL_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
"""Control sequences that move the cursor or set styles."""


class CommandProcess:
    """A running command whose output can be read line by line."""

    def __init__(
        self,
        cluster: ThreadedCluster,
        *args: str,
        terminal: tuple[int, int] | None = None,
        reads: int | None = None,
        stdin: int = subprocess.DEVNULL,
    ) -> None:
        """Start the command.

        Args:
            terminal: rows and columns of a pseudo-terminal for stdout; None uses a pipe.
            reads: close stdout after this many lines; None reads everything.
        """
        addresses = ",".join(node.address for node in cluster.nodes.values())
        stdout_reader, stdout_writer = os.pipe() if terminal is None else os.openpty()
        stderr_reader, stderr_writer = os.pipe()
        if terminal is not None:
            termios.tcsetwinsize(stdout_writer, terminal)
        self.process = subprocess.Popen(
            [sys.executable, "-m", "raftctl", "--address", addresses, *args],
            stdin=stdin,
            stdout=stdout_writer,
            stderr=stderr_writer,
            env={**os.environ, "NO_COLOR": "1", "TERM": "xterm"},
        )

        self._addresses = addresses
        self.out: list[str] = []
        self.err: list[str] = []
        self._unread: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._readers = [
            threading.Thread(target=self._read, args=(stdout_reader, self.out, reads)),
            threading.Thread(target=self._read, args=(stderr_reader, self.err, None)),
        ]
        for descriptor in (stdout_writer, stderr_writer):
            os.close(descriptor)
        for reader in self._readers:
            reader.start()

    def _read(self, descriptor: int, lines: list[str], limit: int | None) -> None:
        # Reading from a pseudo-terminal raises once the program has exited.
        with open(descriptor) as stream, suppress(OSError):
            for line in islice(stream, limit):
                lines.append(strip_target(CONTROL_SEQUENCE.sub("", line), self._addresses))
                if lines is self.out:
                    self._unread.put(lines[-1])

    def wait_for_line(self, containing: str) -> str:
        """Return the next line of stdout that contains this text."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            line = self._unread.get(timeout=max(deadline - time.monotonic(), 0))
            if containing in line:
                return line

    def interrupt(self) -> int:
        """Press Ctrl-C, and return the exit code."""
        self.process.send_signal(signal.SIGINT)
        return self.wait()

    def wait(self) -> int:
        """Wait for the command to exit, and return the exit code."""
        code = self.process.wait(TIMEOUT_S)
        for reader in self._readers:
            reader.join()
        return code


@contextmanager
def spawn_command(
    cluster: ThreadedCluster,
    *args: str,
    terminal: tuple[int, int] | None = None,
    reads: int | None = None,
    stdin: int = subprocess.DEVNULL,
) -> Iterator[CommandProcess]:
    """Start a `CommandProcess`, and kill it if it outlives the block."""
    command = CommandProcess(cluster, *args, terminal=terminal, reads=reads, stdin=stdin)
    try:
        yield command
    finally:
        if command.process.poll() is None:
            command.process.kill()
        command.wait()
