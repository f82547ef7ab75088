"""Sends the calls of a ``map`` in the chunks that `chunk_core` chooses, and gives each call its result or exception.

The function is pickled once, and the arguments of each call by themselves. ``raftd.tasks.chunks`` runs them.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any

from raftctl.client import errors, parts, pickling
from raftctl.client.calls.chunk_core import ChunkCore
from raftctl.client.calls.core import Call
from raftctl.client.calls.driver import CallDriver
from raftctl.client.calls.futures import Future, add_inline_callback
from raftd.pb import scheduler_pb2 as pb
from raftd.tasks.chunks import run_chunk, run_single

_CONNECTION_ERRORS = errors.ClusterLost, errors.ClientClosed


class ChunkedFuture(Future[Any]):
    """The future of a call that may share its task with others.

    Attributes:
        arguments: the pickled arguments.
        kept: see `Call`.
        task: the future of its chunk; None while it has none.
    """

    def __init__(self, chunks: ChunkDriver, arguments: bytes, kept: object) -> None:
        super().__init__()
        self._chunks = chunks
        self.arguments = arguments
        self.kept = kept
        self.task: Future[Any] | None = None

    def running(self) -> bool:
        """Return whether its chunk runs."""
        task = self.task
        return task is not None and task.running()

    def cancel(self) -> bool:
        """Cancel the call and the others of its chunk, unless that has started. ``map`` never cancels only one call."""
        if self.done():
            return self.cancelled()
        self._chunks.is_cancelled = True  # before `task` is read: the event loop may be about to set it
        if (task := self.task) is not None and not task.cancel():
            self.task_id = task.task_id
            return False
        return super().cancel()


class ChunkDriver:
    """The calls of one ``map``. The private methods that send and end tasks run on the client's event loop.

    Args:
        calls: sends the tasks.
        function: a call of the function without arguments. It is never sent.
        max_in_flight: see `ChunkCore`.

    Attributes:
        is_cancelled: whether calls that have not started are no longer wanted.
    """

    def __init__(self, calls: CallDriver, function: Call, max_in_flight: int) -> None:
        self.is_cancelled = False
        self._calls = calls
        self._function = function
        self._core = ChunkCore[ChunkedFuture](max_in_flight)
        self._is_woken = False  # whether the event loop is going to run `_send`
        self._timer: asyncio.TimerHandle | None = None
        self._is_reachable = False  # whether the cluster has accepted a task
        self._latest: Future[Any] | None = None  # the task that was sent last, until a task ends
        self._lost: BaseException | None = None  # why no further task can be sent

    def member(self, args: tuple[Any, ...]) -> ChunkedFuture | None:
        """Return the future for a call; None if it must be an ordinary call, for example with large arguments."""
        try:
            pieces = pickling.dump_arguments(args, by_name=self._function.pickled.by_name)
        except Exception:  # an ordinary call reports this error, or waits for the futures among the arguments
            return None
        if sum(map(len, pieces)) > parts.PAYLOAD_BYTES:
            return None
        return ChunkedFuture(self, b"".join(pieces), self._function.kept and args)

    def add(self, member: ChunkedFuture) -> None:
        """Send a call, now or together with later ones."""
        self._core.pending.append(member)
        if self._core.is_ready or self._timer is None:
            self._wake()

    def flush(self) -> None:
        """Stop waiting for further calls to fill the chunks."""
        self._core.is_flushed = True
        self._wake()

    def _wake(self) -> None:
        if not self._is_woken:
            self._is_woken = True
            self._calls.soon(self._send)

    def _send(self) -> None:
        self._is_woken = False
        loop = asyncio.get_running_loop()
        self._is_reachable |= self._latest is not None and self._latest.task_id is not None
        for members in self._core.take_chunks(loop.time(), is_reachable=self._is_reachable):
            self._start(members)
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None  # before `pending` is read: `add` must wake the loop for later calls
        if self._core.pending:
            self._timer = loop.call_at(self._core.due_s, self._send)

    def _start(self, members: list[ChunkedFuture]) -> None:
        task = self._latest = Future[Any](self._calls)
        for member in members:
            member.task = task
        add_inline_callback(task, lambda ended: self._calls.soon(partial(self._ended, ended, members)))
        if self.is_cancelled:
            task.cancel()
        elif self._lost is not None:
            task.set_exception(self._lost)
        else:
            rows, function = [member.arguments for member in members], self._function
            if len(rows) == 1:
                pickled = function.pickled.passed_to(run_single, *rows)
            else:
                pickled = function.pickled.passed_to(run_chunk, rows)
            self._calls.start(Call(task, function.template, pickled, function.blobs))

    def _ended(self, task: concurrent.futures.Future[Any], members: list[ChunkedFuture]) -> None:
        assert isinstance(task, Future)
        self._is_reachable, self._latest = True, None
        error = task.error
        if isinstance(error, _CONNECTION_ERRORS) and not isinstance(
            error.__cause__, pickling.RemoteTraceback
        ):
            self._lost = error
        for member in members:
            member.task = None
        ran_count, took_s, rest = 0, 0.0, members[:0]
        if task.cancelled():
            for member in members:
                concurrent.futures.Future.cancel(member)
        elif error is None and len(members) == 1:
            ran_count, (value, took_s) = 1, task.result()
            _set(members[0].set_result, value)
        elif error is None:
            ends, took_s = task.result()
            ran_count, rest = len(ends), members[len(ends) :]
            self._complete(task.task_id or "", members, ends)
        elif len(members) == 1 or isinstance(error, errors.TaskCancelled):
            for member in members:
                _set(member.set_exception, error)
        else:
            rest = members  # for example, the chunk has exceeded a limit that its calls alone may keep
        self._core.on_finished(ran_count, took_s, rest)
        self._wake()

    def _complete(self, task_id: str, members: list[ChunkedFuture], ends: list[tuple[bool, bytes]]) -> None:
        succeeded = pb.TaskEnd(task_id=task_id, state=pb.TASK_STATE_SUCCEEDED)
        failed = pb.TaskEnd(task_id=task_id, state=pb.TASK_STATE_FAILED)
        for member, (has_succeeded, data) in zip(members, ends, strict=False):
            self._calls.complete(member, succeeded if has_succeeded else failed, data)


def _set(setter: Callable[[Any], None], outcome: object) -> None:
    with contextlib.suppress(concurrent.futures.InvalidStateError):  # the call was cancelled meanwhile
        setter(outcome)
