"""Writes one result to standard output or to a file, whole or in chunks."""

import io
import pickle
import sys
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import BinaryIO

from raftctl.base.hints import prog
from raftctl.cli import interrupts, output
from raftctl.client.models import Task
from raftctl.client.wire import find_map_marker
from raftctl.commands.render import image
from raftctl.commands.waiting.task_output import format_tag
from raftctl.errors import CliError
from raftd.base.durability import sync_in_place


class ResultFile(ExitStack):
    """Overwrites a file in place, since it may be a device or a symlink. It stays untouched until the first write."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path

    @cached_property
    def _stream(self) -> BinaryIO:
        return self.enter_context(self._path.open("wb"))

    def write(self, data: bytes) -> None:
        """Write the next chunk."""
        with interrupts.interruptible():
            self._stream.write(data)

    def sync(self) -> None:
        """Make the file durable."""
        with interrupts.interruptible():
            self._stream.flush()
            sync_in_place(self._stream.fileno(), self._path)


class ResultPrinter:
    """Prints a result in chunks, optionally with its task's values before each line."""

    def __init__(self, task: Task, size_bytes: int, *, tag: bool) -> None:
        self._task = task
        self._size_bytes = size_bytes
        self._tag = format_tag(task) if tag else None
        self._is_mid_line = False

    def write_all(self, content: bytes) -> None:
        """Print the whole result."""
        self.write(content)
        self.finish()

    def write(self, data: bytes) -> None:
        """Print the next chunk. Raises CliError if it is binary, and would be tagged or reach a terminal."""
        task = self._task
        if self._tag is not None:
            if b"\0" in data if self._is_mid_line else is_binary(data):
                message = f"the result of {task.task_id} is binary, so it has no lines to tag"
                raise CliError(message, suggest_binary(task))
            tagged = b"".join(self._tag + line for line in io.BytesIO(data))
            data = tagged.removeprefix(self._tag) if self._is_mid_line else tagged
        elif sys.stdout.isatty() and b"\0" in data:
            hint = "-o FILE.png" if task.kind == image.KIND else "-o FILE"
            raise CliError(f"the result of {task.task_id} is binary ({self._size_bytes} bytes)", hint)
        with interrupts.interruptible():  # writing may block on a slow reader
            output.write_output(data)
        self._is_mid_line = not data.endswith(b"\n") if data else self._is_mid_line

    def finish(self) -> None:
        """Terminate the last line, unless the output must be exact."""
        if self._is_mid_line and (self._tag is not None or sys.stdout.isatty()):
            output.write_output(b"\n")


def is_binary(content: bytes) -> bool:
    """Return whether a result has no lines of text."""
    return b"\0" in content or content.startswith(pickle.PROTO)


def suggest_binary(task: Task) -> str:
    """Return a hint for reading a binary result."""
    return suggest_sdk_call(task) if task.kind == "python" else f"{prog()} result {task.task_id} -o FILE"


def suggest_sdk_call(task: Task) -> str:
    """Return a hint for loading a pickled result."""
    if find_map_marker(task):
        return f"in Python: [f.result() for f in raftctl.Client().futures({task.name!r})]"
    return f"in Python: pickle.loads(raftctl.Client().result({task.task_id!r}))"
