"""What was printed of a task's output, so that a further attempt prints only what is new.

If a node is lost, its program runs again on another node and writes its output again. As long as it writes the same
bytes, the part that was printed is skipped. But often it writes something else, for example the time:

- People read stderr and terminals. They get a note, and then the new output from its beginning (`DisplayStream`).
- Programs read any other stdout, and must not get a mixture of two attempts. They get nothing more, and the command
  fails when the task has ended (`ExactStream`).

`raftctl.commands.waiting.follow` reads and prints.
"""

import os
import shutil
import tempfile
from collections.abc import Callable
from contextlib import suppress
from typing import IO

from msgspec.structs import replace

from raftctl import views
from raftctl.cli.input_files import MIN_FREE_BYTES
from raftctl.client.models import LogChunk, OutputStream, Task, TaskState
from raftctl.errors import CliError
from raftd.base.digests import Hash

MAX_HISTORY_BYTES = 16 * 1024 * 1024
"""If more than this was shown, a further attempt counts as different. This limits the memory."""


def redirected_streams(task: Task) -> set[OutputStream]:
    """Return the streams that a task writes to files. The command that runs the task does not print them."""
    files = {OutputStream.STDOUT: task.stdout, OutputStream.STDERR: task.stderr}
    return {stream for stream, file in files.items() if file}


class OutputMismatch(CliError):
    """stdout is incomplete: a part is missing, or a further attempt has written something else."""


class DisplayStream:
    """The printed part of a stream that people read."""

    def __init__(self) -> None:
        self._history = bytearray()
        self._position = 0  # how much the current attempt has written
        self.is_behind = False  # whether it has not yet written everything that earlier attempts have written

    def begin_attempt(self) -> None:
        """Expect the output from its beginning."""
        self._position = 0
        self.is_behind = bool(self._history)

    def feed(self, data: bytes) -> tuple[bytes, bool]:
        """Take the next bytes of the current attempt. Return what to print, and whether the output starts again."""
        start, self._position = self._position, self._position + len(data)
        overlap = self._history[start : self._position]
        diverged = self.is_behind and (len(self._history) > MAX_HISTORY_BYTES or not data.startswith(overlap))
        unseen = bytes(self._history[:start]) + data if diverged else data[len(overlap) :]
        if diverged:
            self._history.clear()
        if len(self._history) <= MAX_HISTORY_BYTES:
            self._history += unseen
        self.is_behind = self._position < len(self._history)
        return unseen, diverged


class ExactStream:
    """The printed part of a stream that a program reads. It can be larger than the memory, so only its hash is kept."""

    def __init__(self) -> None:
        self._printed_bytes = 0
        self._printed_hash = Hash()
        self._position = 0
        self._replay_hash = Hash()  # what the current attempt has written, up to `_printed_bytes`

    @property
    def is_behind(self) -> bool:
        """Whether the current attempt has written less than what was printed."""
        return self._position < self._printed_bytes

    def begin_attempt(self) -> None:
        """Expect the output from its beginning."""
        self._position = 0
        self._replay_hash = Hash()

    def feed(self, data: bytes) -> tuple[bytes, bool]:
        """Take the next bytes of the current attempt. Return what to print, and whether the attempt differs.

        A difference is known when the attempt has written as much as was printed. Give it no more bytes after that.
        """
        overlap = data[: max(self._printed_bytes - self._position, 0)]
        unseen = data[len(overlap) :]
        self._position += len(data)
        self._replay_hash.update(overlap)
        if overlap and not self.is_behind and self._replay_hash.digest() != self._printed_hash.digest():
            return b"", True
        self._printed_hash.update(unseen)
        self._printed_bytes += len(unseen)
        return unseen, False


class Transcript:
    """What was printed of all attempts of a task. Close it after `check_complete`.

    Args:
        task_id: named in messages.
        say: prints a note for the user.
        is_terminal: whether stdout is a terminal.
    """

    def __init__(self, task_id: str, notify: Callable[[str], None], *, is_terminal: bool) -> None:
        self._task_id = task_id
        self._notify = notify
        self.skipped: set[OutputStream] = set()  # the streams that are not printed
        self._stdout = DisplayStream() if is_terminal else ExactStream()
        self._stderr = DisplayStream()
        self._mismatch = ""  # why the stdout of the current attempt is not printed completely
        # The stdout of an attempt that may differ. Its node deletes what this command has read, also the skipped part.
        self._spool: IO[bytes] | None = None

    def begin_attempt(self) -> None:
        """Expect the output of a further attempt."""
        self._stdout.begin_attempt()
        self._stderr.begin_attempt()
        self._mismatch = ""
        self.close()
        if isinstance(self._stdout, ExactStream) and self._stdout.is_behind:
            with suppress(OSError):  # without the copy, the error names only `raftctl logs`
                self._spool = tempfile.NamedTemporaryFile(prefix="raftctl-")  # noqa:SIM115  # see `close`

    def feed(self, chunk: LogChunk) -> LogChunk | None:
        """Take the next part of the current attempt's output. Return what must be printed of it, or None."""
        if chunk.stream in self.skipped:
            return None
        stream = self._stdout if chunk.stream is OutputStream.STDOUT else self._stderr
        if chunk.left_out_bytes:
            if stream is self._stdout:
                self.mark_incomplete("a part of it was not kept")
            return chunk
        if isinstance(stream, DisplayStream):
            unseen, diverged = stream.feed(chunk.data)
            if diverged:
                self._notify(
                    f"{self._task_id} starts again, and its {chunk.stream} is not the same as before:"
                )
            return replace(chunk, data=unseen) if unseen else None
        self._write_spool(chunk.data)
        if self._mismatch:
            return None
        unseen, diverged = stream.feed(chunk.data)
        if diverged:
            self._mismatch = "it has started again, and its output is not the same as before"
            self._notify(
                f"{self._task_id} now writes different output, so stdout ends here; waiting for its end"
            )
        elif not stream.is_behind:
            self.close()  # the rest is new, and cannot differ
        return replace(chunk, data=unseen) if unseen else None

    def mark_incomplete(self, reason: str) -> None:
        """Record that a part of the current attempt's stdout cannot be read."""
        self._mismatch = "" if OutputStream.STDOUT in self.skipped else reason
        self.close()

    def _write_spool(self, data: bytes) -> None:
        if self._spool is None:
            return
        with suppress(OSError):
            if shutil.disk_usage(self._spool.name).free >= MIN_FREE_BYTES:
                self._spool.write(data)
                self._spool.flush()
                return
        self.close()  # the disk is nearly full

    def check_complete(self, task: Task) -> None:
        """Check that stdout has got exactly what the last attempt of an ended task has written.

        If the task has not succeeded, a shorter output is not an error: the exit status of its program says more.

        Raises:
            OutputMismatch: it has got something else. The error says how the task has ended, and where its output is.
        """
        if not self._mismatch and self._stdout.is_behind and task.state is TaskState.SUCCEEDED:
            truncation = "has started again, and has written only the beginning of its earlier output"
            if isinstance(self._stdout, DisplayStream):
                self._notify(f"{self._task_id} {truncation}")
            else:
                self._mismatch = f"it {truncation}"
        if not self._mismatch:
            return
        message = (
            f"{views.tasks.format_outcome(task)}, but stdout does not have its whole output: {self._mismatch}"
        )
        if self._spool is not None:
            with suppress(OSError):
                os.link(self._spool.name, saved_path := f"{self._spool.name}.stdout")
                message += f"; its whole output is in {saved_path}"
        raise OutputMismatch(message, f"raftctl logs {self._task_id}, which prints up to 1 MiB")

    def close(self) -> None:
        """Delete the copy of stdout."""
        if self._spool is not None:
            with suppress(OSError):  # on a full disk, the rest of its buffer cannot be written
                self._spool.close()
        self._spool = None
