"""Connects a running program's stdout to its checkpoint.

A save reads what is new. An attempt that resumes starts with its stdout *held* (``AttemptOutput.held_stdout``). Its
restore drops that, and writes the saved stdout in its place. To all readers, the attempt has then printed the task's
whole stdout itself.
"""

from __future__ import annotations

import asyncio

from raftd.errors import InvalidRequest, OutputLost, Rejected, StorageError
from raftd.output.store import MAX_HELD_BYTES, STDOUT, AttemptOutput
from raftd.spec.resources import MIB

MAX_READ_BYTES = MIB


async def read(output: AttemptOutput, offset: int, size_bytes: int) -> tuple[int, bytes]:
    """Return the size of stdout and a range of it. From now on, all of it is kept.

    Raises:
        OutputLost: only an attached client has its start.
        StorageError: the range is unreadable.
    """
    if (stdout := output.stdout) is None or size_bytes > MAX_READ_BYTES:
        raise InvalidRequest(f"only a program can read its stdout, {MAX_READ_BYTES} bytes at a time")
    if stdout.start:
        raise OutputLost("it printed more than 1 MiB before its restore, which only `run` has received")
    stdout.keep_all()
    data, frames = bytearray(), stdout.frames(offset)
    try:
        while len(data) < size_bytes and (frame := await anext(frames, b"")):
            data += frame
    except OSError as error:
        raise StorageError(f"cannot read the task's stdout: {error.strerror}") from error
    return output.length(STDOUT), bytes(data[:size_bytes])


async def wait_for_reader(output: AttemptOutput) -> None:
    """Apply an attached client's backpressure."""
    has_space = asyncio.Event()
    while not output.finished and output.pause_if_full(has_space.set):
        await has_space.wait()
        has_space.clear()


def restore(output: AttemptOutput, offset: int, data: bytes, *, is_last: bool) -> None:
    """Write the next piece of the saved stdout, and drop the held stdout after the last one. Idempotent.

    Raises:
        Rejected: the stdout is no longer held.
    """
    if output.has_restored_stdout or (offset < output.length(STDOUT) and output.held_stdout is not None):
        return
    if output.stdout is None or output.held_stdout is None or offset != output.length(STDOUT):
        raise Rejected(
            f"cannot rewind stdout: the task has printed more than {MAX_HELD_BYTES // MIB} MiB before its restore",
            "restore at its start, or send that output to stderr",
        )
    output.stdout.keep_all()
    output.held_stdout = None
    if data:
        output.write(STDOUT, data)
    output.held_stdout, output.has_restored_stdout = None if is_last else bytearray(), is_last
