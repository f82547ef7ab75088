"""Downloads of the output of tasks. If a connection breaks, another node is asked."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Callable

from msgspec.structs import replace

from raftctl.client import errors, wire
from raftctl.client.models import LogChunk, OutputStream, Task, TaskState
from raftctl.client.routing.failover import Failover
from raftctl.client.routing.router import Router
from raftd.base.backoff import ExponentialBackoff
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.file_names import STDOUT_RESULT_BYTES

CONFIRM_BYTES = 4 * 1024 * 1024
"""After this many bytes, a program that reads a complete output confirms them. Its node then deletes them."""

CONFIRM_IDLE_S = 0.1
"""If no output arrives for this long, everything is confirmed: the task may wait until its node has space again."""

CONFIRM_TIMEOUT_S = 10.0

IDLE_WAKEUP_S = 60.0
"""How often a program that need not confirm anything wakes up while no output arrives."""

BACKOFF_RANGE_S = (0.5, 1.0)
"""The first and the longest pause after all nodes have failed. They are long, so that a node can restart meanwhile."""

FAILOVER_ROUNDS = 4
"""How often all nodes are asked."""

CONSUME_ROUNDS = 60
"""How often all nodes are asked before a program loses a complete output."""

REPORT_AFTER_FAILURES = 2
"""Tell the caller after this many failures in a row. After a single one, another node usually answers."""


def inline_stdout(task: Task) -> bytes | None:
    """Return all of a program's stdout if the record of its task has it. The record survives the loss of the node."""
    if task.kind != "shell" or task.state is not TaskState.SUCCEEDED or task.hidden:
        return None
    stdout = b"" if task.result is None else task.result.inline
    return stdout if stdout is not None and len(stdout) < STDOUT_RESULT_BYTES else None


class OutputCursor:
    """Drops output that the caller already has. After a reconnect, the node sends all output again."""

    def __init__(self) -> None:
        self._offsets = dict.fromkeys(OutputStream, 0)

    def offsets(self) -> tuple[int, int]:
        """Return up to which positions of stdout and stderr the caller has everything."""
        return self._offsets[OutputStream.STDOUT], self._offsets[OutputStream.STDERR]

    def advance(self, chunk: LogChunk) -> LogChunk | None:
        """Return the part of a chunk that is new, or None."""
        overlap = max(self._offsets[chunk.stream] - chunk.offset, 0)
        size = chunk.left_out_bytes or len(chunk.data)
        if overlap >= size:
            return None
        self._offsets[chunk.stream] = chunk.offset + size
        omitted_bytes = max(chunk.left_out_bytes - overlap, 0)
        return replace(
            chunk, data=chunk.data[overlap:], offset=chunk.offset + overlap, left_out_bytes=omitted_bytes
        )


async def read_output(
    router: Router, request: pb.LogsRequest, on_interruption: Callable[[str], None] | None
) -> AsyncGenerator[LogChunk, None]:
    """Yield the output of a task's attempt, as `AsyncClient.logs` describes.

    Raises:
        TaskNotFound, LogsGone: there is no output to show.
        Unavailable: no node can send it.
    """
    cursor, failures = OutputCursor(), 0
    failover = Failover(
        router,
        rounds=CONSUME_ROUNDS if request.consume else FAILOVER_ROUNDS,
        backoff=ExponentialBackoff(*BACKOFF_RANGE_S),
    )
    while True:
        try:
            async with contextlib.aclosing(
                _read_from(router, await failover.next(), request, cursor)
            ) as chunks:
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
    """Yield what one node sends and the caller does not have yet. If the request says so, confirm it."""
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
            if request.consume and read_bytes - confirmed_bytes >= (
                CONFIRM_BYTES if message is not None else 1
            ):
                await _confirm(router, address, request, cursor)
                confirmed_bytes = read_bytes
    if request.consume and sum(cursor.offsets()) > confirmed_bytes:
        # If this fails, the caller has everything all the same, and the node gives up by itself.
        with contextlib.suppress(errors.Unavailable):
            await _confirm(router, address, request, cursor)


async def _confirm(router: Router, address: str, request: pb.LogsRequest, cursor: OutputCursor) -> None:
    """Tell the node that runs the attempt how much of the output the caller has."""
    stdout_bytes, stderr_bytes = cursor.offsets()
    confirmation = pb.ConfirmOutputRequest(
        task_id=request.task_id,
        attempt=request.attempt,
        stdout_bytes=stdout_bytes,
        stderr_bytes=stderr_bytes,
    )
    await router.call_node(address, lambda s: s.scheduler.ConfirmOutput, confirmation, CONFIRM_TIMEOUT_S)
