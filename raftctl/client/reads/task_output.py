"""Streams task output, with failover."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, AsyncIterable, Callable

from msgspec.structs import replace

from raftctl.base.hints import prog
from raftctl.client import errors, wire
from raftctl.client.models import LogChunk, OutputStream, Task, TaskState
from raftctl.client.routing.failover import Failover
from raftctl.client.routing.router import Router
from raftd.base.backoff import ExponentialBackoff
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.file_names import STDOUT_RESULT_BYTES

CONFIRM_BYTES = 4 * 1024 * 1024
"""A consuming reader confirms output after this many bytes, which lets the node delete it."""

CONFIRM_IDLE_S = 0.1
"""Confirm everything after this long without output: the task may be blocked until its node frees space."""

CONFIRM_TIMEOUT_S = 10.0

IDLE_WAKEUP_S = 60.0
"""How often a non-consuming reader wakes up on an idle stream."""

BACKOFF_RANGE_S = (0.5, 1.0)
"""The initial and maximum delay between failover rounds, long enough for a node to restart."""

FAILOVER_ROUNDS = 4
"""How many times each node is tried."""

CONSUME_ROUNDS = 60
"""The same for a consuming reader, which loses the output if it gives up."""

REPORT_AFTER_FAILURES = 2
"""Report an interruption after this many consecutive failures. Failover usually hides a single one."""


def inline_stdout(task: Task) -> bytes | None:
    """Return a shell task's complete stdout if it is stored in the task record, which survives the node's loss."""
    if task.kind != "shell" or task.state is not TaskState.SUCCEEDED or task.hidden:
        return None
    stdout = b"" if task.result is None else task.result.inline
    return stdout if stdout is not None and len(stdout) < STDOUT_RESULT_BYTES else None


async def join_stdout(task: Task, logs: AsyncIterable[LogChunk]) -> bytes:
    """Return a program's complete stdout from its logs. Raises LogsGone if any of it is missing."""
    with contextlib.suppress(errors.LogsGone):
        chunks = [chunk async for chunk in logs if chunk.stream is OutputStream.STDOUT]
        stdout = b"".join(chunk.data for chunk in chunks)
        if stdout.endswith(task.stdout_tail) and not any(chunk.left_out_bytes for chunk in chunks):
            return stdout
    hint = f"{prog()} logs {task.task_id} for what remains; rerun it with a stdout file to keep everything"
    raise errors.LogsGone(
        f"the cluster has only part of the stdout of {task.task_id}",
        f"its stdout file, {task.stdout}" if task.stdout else hint,
        parameter="stdout",
    )


class OutputCursor:
    """Tracks the delivered output, to deduplicate what a node replays after a reconnect."""

    def __init__(self) -> None:
        self._offsets = dict.fromkeys(OutputStream, 0)

    def offsets(self) -> tuple[int, int]:
        """Return the offsets up to which stdout and stderr have been delivered."""
        return self._offsets[OutputStream.STDOUT], self._offsets[OutputStream.STDERR]

    def advance(self, chunk: LogChunk) -> LogChunk | None:
        """Advance past a chunk. Return its undelivered part, or None."""
        overlap = max(self._offsets[chunk.stream] - chunk.offset, 0)
        size = chunk.left_out_bytes or len(chunk.data)
        if overlap >= size:
            return None
        self._offsets[chunk.stream] = chunk.offset + size
        omitted = max(chunk.left_out_bytes - overlap, 0)
        return replace(
            chunk, data=chunk.data[overlap:], offset=chunk.offset + overlap, left_out_bytes=omitted
        )


async def read_output(
    router: Router, request: pb.LogsRequest, on_interruption: Callable[[str], None] | None
) -> AsyncGenerator[LogChunk, None]:
    """Yield an attempt's output. See `AsyncClient.logs`.

    Raises:
        TaskNotFound, LogsGone: the output does not exist.
        Unavailable: no node can serve it.
    """
    cursor, failures = OutputCursor(), 0
    rounds = CONSUME_ROUNDS if request.consume else FAILOVER_ROUNDS
    failover = Failover(router, rounds=rounds, backoff=ExponentialBackoff(*BACKOFF_RANGE_S))
    while True:
        try:
            chunks = _read_from(router, await failover.next(), request, cursor)
            async with contextlib.aclosing(chunks):
                async for chunk in chunks:
                    failures = 0
                    failover.restart()
                    yield chunk
            return
        except errors.Unavailable as error:
            failures += 1
            if on_interruption is not None and failures >= REPORT_AFTER_FAILURES:
                on_interruption(error.message)
            await failover.on_failure(error)


async def _read_from(
    router: Router, address: str, request: pb.LogsRequest, cursor: OutputCursor
) -> AsyncGenerator[LogChunk, None]:
    """Yield undelivered output from one node, confirming it if ``request.consume`` is set."""
    confirmed_bytes = 0
    idle_s = CONFIRM_IDLE_S if request.consume else IDLE_WAKEUP_S
    responses = router.stream(
        address, lambda s: s.output.Logs if request.consume else s.scheduler.Logs, request, idle_s
    )
    async with contextlib.aclosing(responses):
        async for message in responses:
            if message is not None:
                request.attempt = message.attempt  # read the same attempt after a reconnect
                if (chunk := cursor.advance(wire.LOG_CHUNK.from_message(message))) is not None:
                    yield chunk
            read_bytes = sum(cursor.offsets())
            if request.consume and read_bytes - confirmed_bytes >= (1 if message is None else CONFIRM_BYTES):
                await _confirm(router, address, request, cursor)
                confirmed_bytes = read_bytes
    if request.consume and sum(cursor.offsets()) > confirmed_bytes:
        # Best effort: the caller already has all output, and the node eventually times out.
        with contextlib.suppress(errors.RaftdError):
            await _confirm(router, address, request, cursor)


async def _confirm(router: Router, address: str, request: pb.LogsRequest, cursor: OutputCursor) -> None:
    """Confirm the delivered offsets to the node that runs the attempt."""
    stdout_bytes, stderr_bytes = cursor.offsets()
    confirmation = pb.ConfirmOutputRequest(
        task_id=request.task_id, attempt=request.attempt, stdout_bytes=stdout_bytes, stderr_bytes=stderr_bytes
    )
    await router.call_node(address, lambda s: s.scheduler.ConfirmOutput, confirmation, CONFIRM_TIMEOUT_S)
