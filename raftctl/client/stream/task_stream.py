"""The I/O driver for `StreamCore`, running on the client's event loop."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, Generic, Protocol, TypeVar

from raftctl.client.connection import Connection
from raftctl.client.routing.run_stream import RunStream
from raftctl.client.stream import core
from raftctl.client.stream.cancellations import CancelQueue
from raftctl.client.stream.core import Action, AwaitedTask, Stage, StreamCore, T
from raftctl.client.stream.outages import OutageDetector
from raftd import errors
from raftd.errors.futures import ClusterLost
from raftd.pb import scheduler_pb2 as pb

T_contra = TypeVar("T_contra", bound=AwaitedTask, contravariant=True)

MAX_IN_FLIGHT = 10_000


class TaskObserver(Protocol[T_contra]):
    """Receives the events of a `TaskStream`. Methods are called on the event loop and must not block."""

    def on_status(self, task: T_contra, *, is_running: bool) -> None:
        """A task was accepted or has started. Skipped for tasks that finish immediately."""

    def on_crashed(self, task: T_contra, crash: pb.TaskCrashed) -> None:
        """A task has crashed and will rerun."""

    def on_finished(self, task: T_contra, end: pb.TaskFinished, data: bytes) -> None:
        """A task has finished with this result, which may be empty."""

    def on_failed(self, task: T_contra, error: Exception) -> None:
        """A task was rejected, or its result cannot be retrieved."""

    def on_idle(self) -> None:
        """No task is awaited any more."""

    def on_lost(self, error: ClusterLost) -> None:
        """The unreachable timeout has expired. Remove all tasks, and stop the stream."""

    def on_fatal_error(self, error: Exception) -> None:
        """Likewise after a permanent error, such as an invalid token."""


class TaskStream(Generic[T]):
    """Uploads and sends tasks, and reports their results. Implements `StreamObserver`.

    Attributes:
        core: holds the tasks. Call `send` after adding any.
        changed: set whenever a task may have been acknowledged or finished.
        used_nodes: the nodes on which tasks have finished, and an empty name if one never started.
    """

    def __init__(
        self,
        connection: Connection,
        observer: TaskObserver[T],
        max_in_flight: int,
        unreachable_timeout_s: float,
    ) -> None:
        self._connection = connection
        self._blobs = connection.blobs
        self._observer = observer
        self.core = StreamCore[T](max_in_flight, self._blobs.are_stored)
        self._stream = RunStream(connection.sender, self)
        self.outages = OutageDetector(unreachable_timeout_s, self._blobs, observer.on_lost)
        self.cancels = CancelQueue(connection.sender, self.outages)
        self.changed = asyncio.Event()
        self.used_nodes: set[str] = set()
        self._transfers: set[asyncio.Task[None]] = set()
        self._handlers: dict[type, Callable[[Any], object]] = {
            core.Send: lambda action: self._stream.write(action.message),
            core.UploadBlobs: lambda action: self._spawn(self._upload(action.tasks)),
            core.InvalidateBlobs: lambda action: self._blobs.invalidate(action.digests),
            core.ReportStatus: lambda action: observer.on_status(action.task, is_running=action.is_running),
            core.ReportCrash: lambda action: observer.on_crashed(action.task, action.crash),
            core.FinishTask: self._finish,
            core.FailTask: lambda action: observer.on_failed(action.task, action.error),
            core.CancelTask: lambda action: self.cancels.add(action.task_id),
            core.SetTimer: lambda action: asyncio.get_running_loop().call_at(action.at_s, self.send),
            core.Reconnect: lambda action: self._stream.reconnect(action.error),
        }

    def attach(self, task: T, *, is_running: bool) -> None:
        """See `StreamCore.attach`."""
        self._execute(self.core.attach(task, is_running=is_running))
        self.send()

    def cancel(self, future: object) -> None:
        """See `StreamCore.cancel`."""
        self._execute(self.core.cancel(future))

    @property
    def unconfirmed_cancels(self) -> list[str | None]:
        """The ids whose cancellation the cluster has not confirmed. None stands for an unacknowledged task."""
        return [*self.cancels.ids, *(task.future.task_id for task in self.core.tasks if task.future.done())]

    async def flush_cancels(self) -> None:
        """Wait briefly for the cluster to confirm all local cancellations."""
        with contextlib.suppress(TimeoutError):  # the cluster is unreachable
            async with asyncio.timeout(self.cancels.flush_timeout_s):
                # A task that was never sent needs no cancellation, and may remain here until the client has closed.
                while any(task.request_id and task.future.done() for task in self.core.tasks):
                    self.changed.clear()
                    await self.changed.wait()
                await self.cancels.join()

    def stop(self) -> list[asyncio.Task[None]]:
        """Cancel and return all background tasks except the current one. The next `send` reconnects."""
        transfers = [task for task in self._transfers if task is not asyncio.current_task() and task.cancel()]
        return [*self.cancels.stop(), *transfers, *self._stream.stop()]

    def _execute(self, actions: Iterable[Action]) -> None:
        for action in actions:
            self._handlers[type(action)](action)

    # --- transfers ----------------------------------------------------------------------------------------------------

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        transfer = asyncio.create_task(coroutine)
        self._transfers.add(transfer)
        transfer.add_done_callback(self._transfers.discard)

    async def _upload(self, tasks: Sequence[T]) -> None:
        """Upload the input blobs that these tasks share."""
        # After a release has deleted a task's arguments once, a second one must not.
        is_releasable = all(task.is_tied and not task.was_reuploaded for task in tasks)
        arguments = tasks[0].list_releasable() if is_releasable else ()
        try:
            await self.outages.retry(partial(self._blobs.store, tasks[0].input_blobs(), arguments))
        except Exception as error:  # any error must reach the observer, or it would wait forever
            for task in tasks:
                self.core.remove(task)
                self._observer.on_failed(task, error)
        else:
            for task in tasks:
                self.core.on_uploaded(task)
        # Other tasks waiting for these blobs resume in this loop iteration. Defer sending to batch them.
        asyncio.get_running_loop().call_soon(self.send)

    def _finish(self, action: core.FinishTask[T]) -> None:
        task, end, connection = action.task, action.end, self._connection
        self.used_nodes.add(end.node)
        if not task.is_attached:
            connection.last.record_finished(end)
            if connection.keepalive.unsubmitted:
                connection.keepalive.mark_submitted(task.template.files.values())
        if task.stage is Stage.FETCHING:
            self._spawn(self._fetch(task, end))
        else:
            self._observer.on_finished(task, end, end.inline)

    async def _fetch(self, task: T, end: pb.TaskFinished) -> None:
        try:
            data = await self.outages.retry(partial(self._blobs.fetch, end.blob.digest, end.blob.size_bytes))
        except Exception as error:  # any error must reach the observer, or it would wait forever
            self._observer.on_failed(task, error)
        else:
            self._observer.on_finished(task, end, data)
        finally:
            self.core.remove(task)

    # --- stream events ------------------------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """See `StreamObserver`."""
        return self.core.is_idle

    def send(self) -> None:
        """Send whatever the core has ready. Call this after any event that may unblock it."""
        try:
            while self._stream.is_writable and (actions := self.core.send(asyncio.get_running_loop().time())):
                self._execute(actions)
        except (
            Exception
        ) as error:  # in a callback, asyncio would only log it, and the observer would wait forever
            self._observer.on_fatal_error(error)
        if self.core.is_idle:
            self._observer.on_idle()
        else:
            self._stream.start()
        self.changed.set()

    def on_connected(self) -> None:
        """See `StreamObserver`."""
        self.core.on_connected()
        self.send()

    def on_response(self, response: pb.RunResponse) -> bool:
        """See `StreamObserver`."""
        actions = self.core.on_response(response, asyncio.get_running_loop().time())
        made_progress = bool(response.finished or response.replies) and core.Reconnect not in map(
            type, actions
        )
        if made_progress:
            self.outages.on_contact()
        self._execute(actions)
        self.send()
        return made_progress

    def on_disconnected(self) -> None:
        """See `StreamObserver`."""
        self.core.on_disconnected()

    def on_contact(self) -> None:
        """See `StreamObserver`."""
        self.outages.on_contact()

    def on_unavailable(self, error: errors.Unavailable) -> None:
        """See `StreamObserver`."""
        self.outages.on_unavailable(error)

    def on_fatal_error(self, error: Exception) -> None:
        """See `StreamObserver`."""
        self._observer.on_fatal_error(error)
