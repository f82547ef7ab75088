"""Connects futures to the task client's `TaskStream`. See `session` for a diagram."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from raftctl.calls import futures
from raftctl.calls.arguments import FutureArguments
from raftctl.calls.call import Call
from raftctl.calls.completer import Completer
from raftctl.calls.crash_warnings import CrashWarner
from raftctl.calls.decoding import set_outcome
from raftctl.calls.delivery import ResultDelivery
from raftctl.calls.file_exchange import FileExchange
from raftctl.calls.futures import Future, state_of
from raftctl.calls.inbox import Inbox, closed_error
from raftctl.calls.output.forwarding import OutputForwarder
from raftctl.calls.releases import Releaser
from raftctl.calls.serialization.parts import NO_CALL
from raftctl.calls.unretrieved import DroppedCalls
from raftctl.calls.wait_monitor import WaitMonitor
from raftctl.calls.waiting import wait_all
from raftctl.client import wire
from raftctl.client.connection import Connection
from raftctl.client.models import Task, TaskState
from raftctl.client.reads.pagination import list_tasks
from raftctl.client.stream.core import Stage
from raftctl.client.stream.task_stream import TaskStream
from raftd import errors
from raftd.calls.sharing.changes import has_report
from raftd.errors.futures import ClusterLost
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.reasons import ReasonCode

_BUILD_POLL_S = 0.5
_MAX_LISTED_CALLS = 1000
_STARTED_STATES = pb.TASK_STATE_RUNNING, pb.TASK_STATE_SUCCEEDED, pb.TASK_STATE_FAILED

SETUP_FAILURES = ReasonCode.SETUP_FAILED, ReasonCode.MISSING_MODULE
"""With any other code, a ``BrokenExecutor`` comes from the call itself, for example from a nested executor."""


class CallDriver:
    """Sends one client's calls and completes their futures. Implements `TaskObserver` and `FutureOwner`.

    Its methods run on the event loop, unless they are marked as thread-safe.

    Attributes:
        lost_error: set when the unreachable timeout expires, before the futures fail.
        install_error: set if the client serves an executor whose project cannot be built.
        setup_error: set once a call has broken an executor, for example through its initializer.
    """

    def __init__(
        self, connection: Connection, monitor: WaitMonitor, max_in_flight: int, unreachable_timeout_s: float
    ) -> None:
        self._blobs = connection.blobs
        self._sender = connection.sender
        self._notifier = connection.notifier
        self._monitor = monitor
        self.stream = stream = TaskStream[Call](connection, self, max_in_flight, unreachable_timeout_s)
        self._core = stream.core
        self.inbox = Inbox(self._process_inbox)
        self.completer = Completer()
        self.dropped = DroppedCalls()
        self.crashes = CrashWarner()
        self.output = OutputForwarder(
            connection.router, self.completer.run, self.inbox.call_soon, stream.cancels.add
        )
        self.results = ResultDelivery(self.completer, self.output, self.dropped, monitor, stream.changed)
        self.arguments = FutureArguments(self.inbox, self.completer, self.dropped, self._list_calls)
        self._releaser = Releaser(
            connection.sender, connection.blobs, lambda: self._core.tasks, stream.flush_cancels
        )
        self.files = FileExchange(self, stream, connection.blobs)
        self.lost_error: ClusterLost | None = None
        self.install_error: Exception | None = None
        self.setup_error: BaseException | None = None
        self._has_environment = False  # whether any call has run
        self._failed_builds: dict[Call, pb.TaskFinished] = {}  # held until `_watch_builds` has decided
        self._build_watch: asyncio.Task[None] | None = None
        self._notifier.subscribe(self.on_fatal_error)

    @property
    def pending_count(self) -> int:
        """The number of unfinished calls. Thread-safe."""
        return (
            len(self.inbox.calls)
            + len(self._core.tasks)
            + len(self.files.delivering)
            + len(self._failed_builds)
            + self.output.pending_count
        )

    @property
    def unfinished(self) -> list[Future[Any]]:
        """The futures of the unfinished calls, oldest first. Thread-safe."""
        return [call.future for call in self._list_calls()]

    def _list_calls(self) -> list[Call]:
        finishing = *self._failed_builds.copy(), *self.files.delivering.copy().values()
        return [*self._core.tasks, *finishing, *self.inbox.calls]

    def note_setup_failure(self, future: Future[Any]) -> None:
        """Set `setup_error` if this finished call has broken its executor. Thread-safe."""
        error = futures.peek_error(future)
        if isinstance(error, concurrent.futures.BrokenExecutor) and future.reason_code in SETUP_FAILURES:
            self.setup_error = error

    async def count_slots(self) -> int:
        """Return the total slots on healthy nodes."""
        status = await self._sender.call(lambda s: s.scheduler.Status, pb.StatusRequest(max_executing=0))
        return sum(node.slots for node in status.nodes if node.health == "up")

    # --- sending ------------------------------------------------------------------------------------------------------

    def start(self, call: Call) -> None:
        """Send a call once its future arguments are done. Non-blocking and thread-safe."""
        inbox = self.inbox
        if inbox.loop is None:
            inbox.bind()
        futures.bind_to_thread(call.future, inbox.thread_id)
        if call.arguments:
            self.completer.start()
        if call.directory is not None:
            self.files.thread.start()
        inbox.put(call)

    def _process_inbox(self) -> None:
        self.inbox.drain(self._add)
        self.stream.send()

    def _add(self, call: Call) -> None:
        if call.future.done():  # cancelled, or an argument failed
            self._core.remove(call)
        elif self.install_error is not None:
            self._core.remove(call)
            self.on_failed(call, self.install_error)
        elif call.arguments:
            self._core.add(call, is_ready=False)
            self.arguments.wait(call)
        elif call.directory is not None:
            self.files.add(call)
        else:
            self._core.add(call)

    def expedite(self, call_futures: list[Future[Any]]) -> None:
        """Send these calls, and those that they take as arguments, without waiting for ``max_in_flight``."""
        self.inbox.drain(self._add)
        self._core.expedite(reversed(self.arguments.find_ancestors(call_futures)))
        self.stream.send()

    async def attach(self, task: Task) -> Future[Any]:
        """Return a future for an existing task outside any job. It is done if the task has finished."""
        future = futures.AttachedFuture[Any](self, task.task_id)
        self.inbox.adopt([future])
        if task.state.terminal:
            data = await self._read_result(task)
            self.inbox.check_open()
            self.completer.run(partial(set_outcome, future, wire.encode_finished(task), data))
            await wait_all([future], return_exceptions=True, timeout_s=None)
            return future
        self.inbox.check_open()
        if (known := self._core.rejoin(task.request_id)) is None:
            call = Call(future, pb.Submission(), NO_CALL, request_id=task.request_id)
            self.stream.attach(call, is_running=task.state is TaskState.RUNNING)
            return future
        if known.future.task_id not in (None, task.task_id):  # the stream reports results by request id
            raise errors.Rejected(
                f"this client is already waiting for {known.future.task_id}, which has {task.task_id}'s request id",
                "a separate client for each owner",
            )
        return futures.attach_to(known.future, task.task_id)

    async def _read_result(self, task: Task) -> bytes:
        wire.reject_released(task)
        if task.result is None:
            return b""
        if (blob := task.result.blob) is not None:
            return await self._blobs.fetch(blob.digest, blob.size_bytes)
        return task.result.inline or b""

    # --- cancellation -------------------------------------------------------------------------------------------------

    def on_cancelled(self, future: Future[Any]) -> None:
        """See `FutureOwner`."""
        self.inbox.call_soon(partial(self._cancel, future))

    def run_callback(self, fn: Callable[[Any], object], future: concurrent.futures.Future[Any]) -> None:
        """See `FutureOwner`."""
        self.completer.run_callback(fn, future)

    def _cancel(self, future: Future[Any]) -> None:
        futures.notify_cancelled(future)
        self._cancel_call(future)
        self.stream.send()

    def _cancel_call(self, future: Future[Any]) -> None:
        if (call := self._core.find(future)) is not None:
            self._releaser.on_cancelled(call)
        self.stream.cancel(future)

    def abort(self, call_futures: Iterable[Future[Any]]) -> None:
        """Cancel calls even if they are running, and complete their futures now."""
        for future in call_futures:
            self.completer.abort(future)
            self.output.discard(future.task_id or "")
            self._cancel_call(future)
        self._process_inbox()

    # --- task events --------------------------------------------------------------------------------------------------

    def on_status(self, task: Call, *, is_running: bool) -> None:
        """See `TaskObserver`."""
        if is_running:
            futures.mark_running(task.future)
        else:
            self._monitor.start()
        if task.future.running():  # a follower may report the start before the task id
            self.output.follow(task.future)
        # Inside a task, notify the node that the task is blocked, so that it can run another one, possibly this call.
        # Notifying before the call is accepted could start an unrelated task instead. Short calls finish without being
        # reported, and need no notification.
        self._notifier.begin_calls()

    def on_crashed(self, task: Call, crash: pb.TaskCrashed) -> None:
        """See `TaskObserver`."""
        self.crashes.warn(task.future, crash.task_id, crash)

    def on_finished(self, task: Call, end: pb.TaskFinished, data: bytes) -> None:
        """See `TaskObserver`."""
        state_of(task.future).result_bytes = len(data)
        self._has_environment |= bool(data)
        is_install_failure = (
            end.reason_code == ReasonCode.INSTALL_FAILED and end.state == pb.TASK_STATE_FAILED
        )
        if is_install_failure and self.files.is_breakable and not self._has_environment:
            self._failed_builds[task] = end
            if self._build_watch is None or self._build_watch.done():
                self._build_watch = asyncio.create_task(self._watch_builds())
        else:
            self._finish(task, end, data)

    def _finish(self, task: Call, end: pb.TaskFinished, data: bytes) -> None:
        if task.directory is not None and has_report(data) and not task.future.cancelled():
            self.files.receive(task, end, data)
            return
        self._releaser.on_delivered(task, end, len(data) or end.blob.size_bytes)
        self.results.complete(task.future, end, data)

    async def _watch_builds(self) -> None:
        """Break an executor if every node that tries fails to build its project, since each call would repeat that."""
        from raftctl.calls.broken_project import BrokenProject  # lazy: it imports multiprocessing

        is_broken = self.install_error is not None
        with contextlib.suppress(errors.RaftdError):  # without the answer, only these calls fail
            while not (is_broken or self._has_environment):
                if not await self._may_run_elsewhere():
                    is_broken = not self._has_environment
                    break
                await asyncio.sleep(_BUILD_POLL_S)
        failed, self._failed_builds = self._failed_builds, {}
        for task, end in failed.items():
            if is_broken:
                state_of(task.future).file_error = BrokenProject.of(end)
            if is_broken and self.install_error is None:
                self.install_error = BrokenProject.of(end)
                # By then, the installer's output is printed.
                futures.add_inline_callback(task.future, lambda _: self.inbox.call_soon(self._break))
            self._finish(task, end, b"")
        self.stream.send()

    async def _may_run_elsewhere(self) -> bool:
        """Return whether a call may have run, or be running, on a node whose build has not failed."""
        calls = self._core.tasks
        if any(call.stage in (Stage.SENT, Stage.FETCHING) for call in calls):
            return True
        task_ids = [call.future.task_id for call in calls if call.future.task_id][:_MAX_LISTED_CALLS]
        request = pb.ListTasksRequest(task_ids=task_ids, states=_STARTED_STATES)
        tasks = [task async for task in list_tasks(self._sender, request)] if task_ids else []
        nodes = {task.last_attempt.node for task in tasks if task.last_attempt}
        return bool(nodes - {end.node for end in self._failed_builds.values()})

    def _break(self) -> None:
        assert self.install_error is not None
        for call in self._core.tasks:
            if call.stage is not Stage.FETCHING:
                self.on_failed(call, self.install_error)
                self._cancel_call(call.future)
        self.stream.send()

    def deliver(self, task: Call, end: pb.TaskFinished, data: bytes, *, installed_bytes: int | None) -> None:
        """See `ExchangeOwner`."""
        if installed_bytes is not None:  # otherwise its files stay uncollected
            state_of(task.future).result_bytes += installed_bytes
            self._releaser.on_delivered(task, end, len(data) + installed_bytes, has_files=True)
        self.results.complete(task.future, end, data)
        self.stream.send()

    def on_failed(self, task: Call, error: Exception) -> None:
        """See `TaskObserver`."""
        self.results.fail(task.future, error)

    def on_idle(self) -> None:
        """See `TaskObserver`."""
        self._notifier.end_calls()
        self.output.flush()

    def on_lost(self, error: ClusterLost) -> None:
        """Fail all futures. The next call reconnects with a fresh timeout."""
        self.lost_error = error
        self.on_fatal_error(error)

    def on_fatal_error(self, error: Exception) -> None:
        """Fail all futures. Their calls are not sent later."""
        self._stop(lambda _: error)

    # --- closing ------------------------------------------------------------------------------------------------------

    async def flush_releases(self) -> None:
        """Wait briefly for the cluster to free the blobs of delivered and cancelled calls."""
        await self._releaser.flush(self.stream.cancels.flush_timeout_s)

    async def close(self) -> None:
        """Fail all pending futures. Their tasks continue unless they were cancelled."""
        if self.inbox.is_closed:
            return
        self.inbox.close()
        try:
            await self.stream.flush_cancels()
            await self.files.drain()
            await self.output.drain()
            await self.flush_releases()
        finally:  # every future must complete, even after Ctrl-C
            stopped = self._stop(closed_error)
            self.completer.close()
            self.files.thread.close()
        for task in stopped:
            with contextlib.suppress(asyncio.CancelledError, errors.RaftdError):
                await task

    def _stop(self, make_error: Callable[[Call], Exception]) -> list[asyncio.Task[None]]:
        """Fail all futures. Cancel and return all background tasks except the current one."""
        self.inbox.drain(self._add)
        calls = self._list_calls()
        for call in calls:
            self._core.remove(call)
        for call in calls:
            self.results.fail(call.future, make_error(call))
        self._notifier.end_calls()
        self._failed_builds.clear()
        watch, self._build_watch = self._build_watch, None
        return [
            *([watch] if watch is not None and watch.cancel() else []),
            *self.files.stop(),
            *self.stream.stop(),
            *self._releaser.stop(),
            *self.output.stop(),
            *self._monitor.stop(),
        ]
