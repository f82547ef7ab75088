"""What was printed of a task's output, so that a further attempt prints only what is new.

If a node is lost, its program runs again on another node and writes its output again. As long as it writes the same
bytes, the part that was printed is skipped. But often it writes something else, for example the time:

- People read stderr and terminals. They get a note, and then the new output from its beginning (`ShownStream`).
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
from raftctl.cli.input_files import FREE_BYTES
from raftctl.client.models import LogChunk, OutputStream, Task, TaskState
from raftctl.errors import CliError
from raftd.base.digests import Hash

SHOWN_BYTES = 16 * 1024 * 1024
"""If more than this was shown, a further attempt counts as different. This limits the memory."""


def streams_in_files(task: Task) -> set[OutputStream]:
    """Return the streams that a task writes to files. The command that runs the task does not print them."""
    files = {OutputStream.STDOUT: task.stdout, OutputStream.STDERR: task.stderr}
    return {stream for stream, file in files.items() if file}


class OutputDiffers(CliError):
    """stdout is incomplete: a part is missing, or a further attempt has written something else."""


class ShownStream:
    """The printed part of a stream that people read."""

    def __init__(self) -> None:
        self._shown = bytearray()
        self._position = 0  # how much the current attempt has written
        self.is_behind = False  # whether it has not yet written everything that earlier attempts have written

    def begin_attempt(self) -> None:
        """Expect the output from its beginning."""
        self._position = 0
        self.is_behind = bool(self._shown)

    def take(self, data: bytes) -> tuple[bytes, bool]:
        """Take the next bytes of the current attempt. Return what to print, and whether the output starts again."""
        start, self._position = self._position, self._position + len(data)
        known = self._shown[start : self._position]
        differs = self.is_behind and (len(self._shown) > SHOWN_BYTES or not data.startswith(known))
        new = bytes(self._shown[:start]) + data if differs else data[len(known) :]
        if differs:
            self._shown.clear()
        if len(self._shown) <= SHOWN_BYTES:
            self._shown += new
        self.is_behind = self._position < len(self._shown)
        return new, differs


class ExactStream:
    """The printed part of a stream that a program reads. It can be larger than the memory, so only its hash is kept."""

    def __init__(self) -> None:
        self._printed_bytes = 0
        self._printed = Hash()
        self._position = 0
        self._repeated = Hash()  # what the current attempt has written, up to `_printed_bytes`

    @property
    def is_behind(self) -> bool:
        """Whether the current attempt has written less than what was printed."""
        return self._position < self._printed_bytes

    def begin_attempt(self) -> None:
        """Expect the output from its beginning."""
        self._position = 0
        self._repeated = Hash()

    def take(self, data: bytes) -> tuple[bytes, bool]:
        """Take the next bytes of the current attempt. Return what to print, and whether the attempt differs.

        A difference is known when the attempt has written as much as was printed. Give it no more bytes after that.
        """
        known = data[: max(self._printed_bytes - self._position, 0)]
        new = data[len(known) :]
        self._position += len(data)
        self._repeated.update(known)
        if known and not self.is_behind and self._repeated.digest() != self._printed.digest():
            return b"", True
        self._printed.update(new)
        self._printed_bytes += len(new)
        return new, False


class Transcript:
    """What was printed of all attempts of a task. Close it after `check_end`.

    Args:
        task_id: named in messages.
        say: prints a note for the user.
        is_terminal: whether stdout is a terminal.
    """

    def __init__(self, task_id: str, say: Callable[[str], None], *, is_terminal: bool) -> None:
        self._task_id = task_id
        self._say = say
        self.skipped: set[OutputStream] = set()  # the streams that are not printed
        self._stdout = ShownStream() if is_terminal else ExactStream()
        self._stderr = ShownStream()
        self._problem = ""  # why the stdout of the current attempt is not printed completely
        # The stdout of an attempt that may differ. Its node deletes what this command has read, also the skipped part.
        self._copy: IO[bytes] | None = None

    def begin_attempt(self) -> None:
        """Expect the output of a further attempt."""
        self._stdout.begin_attempt()
        self._stderr.begin_attempt()
        self._problem = ""
        self.close()
        if isinstance(self._stdout, ExactStream) and self._stdout.is_behind:
            with suppress(OSError):  # without the copy, the error names only `raftctl logs`
                self._copy = tempfile.NamedTemporaryFile(prefix="raftctl-")  # noqa:SIM115  # see `close`

    def take(self, chunk: LogChunk) -> LogChunk | None:
        """Take the next part of the current attempt's output. Return what must be printed of it, or None."""
        if chunk.stream in self.skipped:
            return None
        stream = self._stdout if chunk.stream is OutputStream.STDOUT else self._stderr
        if chunk.left_out_bytes:
            if stream is self._stdout:
                self.miss("a part of it was not kept")
            return chunk
        if isinstance(stream, ShownStream):
            new, differs = stream.take(chunk.data)
            if differs:
                self._say(f"{self._task_id} starts again, and its {chunk.stream} is not the same as before:")
            return replace(chunk, data=new) if new else None
        self._add_to_copy(chunk.data)
        if self._problem:
            return None
        new, differs = stream.take(chunk.data)
        if differs:
            self._problem = "it has started again, and its output is not the same as before"
            self._say(
                f"{self._task_id} now writes different output, so stdout ends here; waiting for its end"
            )
        elif not stream.is_behind:
            self.close()  # the rest is new, and cannot differ
        return replace(chunk, data=new) if new else None

    def miss(self, why: str) -> None:
        """Record that a part of the current attempt's stdout cannot be read."""
        self._problem = "" if OutputStream.STDOUT in self.skipped else why
        self.close()

    def _add_to_copy(self, data: bytes) -> None:
        if self._copy is None:
            return
        with suppress(OSError):
            if shutil.disk_usage(self._copy.name).free >= FREE_BYTES:
                self._copy.write(data)
                self._copy.flush()
                return
        self.close()  # the disk is nearly full

    def check_end(self, task: Task) -> None:
        """Check that stdout has got exactly what the last attempt of an ended task has written.

        If the task has not succeeded, a shorter output is not an error: the exit status of its program says more.

        Raises:
            OutputDiffers: it has got something else. The error says how the task has ended, and where its output is.
        """
        if not self._problem and self._stdout.is_behind and task.state is TaskState.SUCCEEDED:
            shorter = "has started again, and has written only the beginning of its earlier output"
            if isinstance(self._stdout, ShownStream):
                self._say(f"{self._task_id} {shorter}")
            else:
                self._problem = f"it {shorter}"
        if not self._problem:
            return
        message = (
            f"{views.tasks.format_outcome(task)}, but stdout does not have its whole output: {self._problem}"
        )
        if self._copy is not None:
            with suppress(OSError):
                os.link(self._copy.name, kept := f"{self._copy.name}.stdout")
                message += f"; its whole output is in {kept}"
        raise OutputDiffers(message, f"raftctl logs {self._task_id}, which prints up to 1 MiB")

    def close(self) -> None:
        """Delete the copy of stdout."""
        if self._copy is not None:
            with suppress(OSError):  # on a full disk, the rest of its buffer cannot be written
                self._copy.close()
        self._copy = None
