"""Gives calls the layers of their directory before they are sent, and writes their changes before they complete."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import io
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import partial
from itertools import chain
from typing import Any, BinaryIO, Protocol, TypeVar

from raftctl.base.hints import prog
from raftctl.base.temp_files import open_temp_file, temp_dir_errors
from raftctl.calls.call import Call
from raftctl.calls.completer import WorkerThread
from raftctl.calls.futures import state_of
from raftctl.calls.sharing.directory import MEMORY_BYTES, LayerSet, SharedDirectory
from raftctl.calls.sharing.installer import Installer
from raftctl.calls.sharing.messages import describe_misuse, show_upload
from raftctl.calls.unretrieved import UnretrievedErrors
from raftctl.calls.waiting import wait_all
from raftctl.client.blobs.cache import CachingBlobStore
from raftctl.client.blobs.spooled import SpooledBlob
from raftctl.client.models import BlobRef
from raftctl.client.stream.core import Stage
from raftctl.client.stream.task_stream import TaskStream
from raftd.calls.sharing.changes import Report, split_report
from raftd.errors import DirectoryError, RaftdError, WaitTimedOut
from raftd.errors.futures import UnsharedFile
from raftd.pb import scheduler_pb2 as pb

T = TypeVar("T")

MAX_DOWNLOADS = 4
"""Each may take a temporary file until it is installed."""

ORDER_TIMEOUT_S = 30.0
"""How long changes wait for the result of the task that preceded them in their copy, whose attempt may be lost."""
DELIVERY_HISTORY = 4_096
_SERIAL_POLL_S = 0.1  # how soon waiting calls notice that `is_serial` has been cleared


class ExchangeOwner(Protocol):
    """The ``CallDriver``."""

    def on_failed(self, task: Call, error: Exception) -> None:
        """Fail a call that was never sent, or is cancelled."""

    def deliver(self, task: Call, end: pb.TaskFinished, data: bytes, *, installed_bytes: int | None) -> None:
        """Complete a call. `installed_bytes` is the size of its files, or None if they were not written."""


class FileExchange:
    """One client's side of ``share=``. Use it on the event loop; a thread reads and writes the files.

    Attributes:
        is_breakable: whether the client serves one executor, which the use of an unshared name breaks.
        broken_error: the error of that use.
        is_serial: whether that executor runs one call at a time, as under a lock. Each call then waits for the
            previous one's files, because it may run in another copy. Any thread may change it.
        delivering: the finished calls whose files are on their way, by task id.
        losses: the changes that processes have made after their last calls. Closing raises them.
    """

    def __init__(self, owner: ExchangeOwner, stream: TaskStream[Call], blobs: CachingBlobStore) -> None:
        self.is_breakable = self.is_serial = False
        self.broken_error: UnsharedFile | None = None
        self.delivering: dict[str, Call] = {}
        self.losses = UnretrievedErrors()
        self.thread = WorkerThread("raftctl-files")
        self._owner, self._stream, self._blobs = owner, stream, blobs
        self._errors = UnretrievedErrors()  # a process pool would have succeeded, so they fail the program
        self._waiting: deque[Call] = deque()  # for a layer set
        self._delivered: deque[str] = deque(maxlen=DELIVERY_HISTORY)
        self._installs: dict[str, tuple[str, asyncio.Event]] = {}  # each one's origin and end, by task id
        self._download_limit = asyncio.Semaphore(MAX_DOWNLOADS)
        self._tasks: set[asyncio.Task[None]] = set()

    # --- sending ------------------------------------------------------------------------------------------------------

    def add(self, call: Call) -> None:
        """Queue a call that has a directory, once there is a current layer set."""
        assert call.directory is not None
        if self.broken_error is not None:
            self._fail(call, self.broken_error)
        elif not (self._waiting or self.is_serial) and (layer_set := call.directory.peek()) is not None:
            call.set_layers(layer_set)
            self._stream.core.add(call)
        else:
            self._stream.core.add(call, is_ready=False)
            self._waiting.append(call)
            if len(self._waiting) == 1:
                self._spawn(self._serve_waiting())

    async def _serve_waiting(self) -> None:
        while self._waiting:
            batch = [self._waiting[0]] if self.is_serial else list(self._waiting)
            for directory in dict.fromkeys(call.directory for call in batch if call.directory):
                await self._serve([call for call in batch if call.directory is directory], directory)
            self._stream.send()
            while self.is_serial and not batch[0].future.done():
                with contextlib.suppress(WaitTimedOut):
                    await wait_all([batch[0].future], return_exceptions=True, timeout_s=_SERIAL_POLL_S)
            for _ in batch:
                self._waiting.popleft()

    async def _serve(self, calls: list[Call], directory: SharedDirectory) -> None:
        if all(call.stage is not Stage.WAITING for call in calls):  # they were cancelled
            return
        try:
            layer_set = await self._run(directory.capture)
            await self._upload(layer_set)
        except Exception as error:  # any error must reach the futures, or they would hang
            for call in calls:
                if call.stage is Stage.WAITING:
                    self._fail(call, error)
            return
        for call in calls:
            if call.stage is Stage.WAITING:  # otherwise it was cancelled
                call.set_layers(layer_set)
                self._stream.core.add(call)

    async def _upload(self, layer_set: LayerSet) -> None:
        """Upload the large layers, with progress. The stream uploads the others, and repeats any that expire."""
        large = {
            digest: data
            for digest, data in layer_set.blobs.items()
            if isinstance(data, SpooledBlob) and not self._blobs.are_stored([digest])
        }
        if large:
            store = partial(self._blobs.store, large, arguments=large)
            await show_upload(self._stream.outages.retry(store), large.values())

    def _fail(self, call: Call, error: Exception) -> None:
        self._stream.core.remove(call)
        self._owner.on_failed(call, error)

    # --- receiving ----------------------------------------------------------------------------------------------------

    def receive(self, call: Call, end: pb.TaskFinished, data: bytes) -> None:
        """Deliver a finished call whose result has a report."""
        self.delivering[end.task_id] = call
        self._spawn(self._receive(call, end, data))

    async def _receive(self, call: Call, end: pb.TaskFinished, data: bytes) -> None:
        assert call.directory is not None
        installed_bytes = None
        error: Exception | None
        try:
            data, report = split_report(data)
            if report.unshared or report.outside:
                error = await self._run(partial(describe_misuse, call.directory, report))
            else:
                error = await self._install(call.directory, end, report)
                installed_bytes = report.archive.size_bytes if report.archive else 0
        except Exception as cause:  # any error must reach the future, or it would hang
            error = _describe_failed_delivery(end, cause)
        if error is not None:
            self._errors.record(error, state_of(call.future).submitted_s)
            state_of(call.future).file_error, data = error, b""
        if isinstance(error, UnsharedFile) and self.is_breakable and self.broken_error is None:
            self._break(error)
        self._delivered.appendleft(end.task_id)  # searches are for recent ones
        del self.delivering[end.task_id]
        self._owner.deliver(call, end, data, installed_bytes=installed_bytes)

    async def _install(
        self, directory: SharedDirectory, end: pb.TaskFinished, report: Report
    ) -> DirectoryError | None:
        self._installs[end.task_id] = report.origin, (done := asyncio.Event())
        try:
            await self._wait_for_previous(report)
            async with self._download_limit, self._download(end.task_id, report) as archive:
                return await self._run(partial(Installer(directory, end.task_id, report).install, archive))
        finally:
            del self._installs[end.task_id]
            done.set()

    async def _wait_for_previous(self, report: Report) -> None:
        """Keep one copy's changes in order, however long their downloads take."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ORDER_TIMEOUT_S):
                while self._is_outstanding(report.previous_task):
                    self._stream.changed.clear()
                    await self._stream.changed.wait()
        previous = self._installs.get(report.previous_task)
        if previous is not None and previous[0] == report.origin:  # a rerun elsewhere may be waiting for this
            await previous[1].wait()

    def _is_outstanding(self, task_id: str) -> bool:
        """Return whether this client has yet to receive a task's report."""
        if not task_id or task_id in self._installs or task_id in self._delivered:
            return False
        calls = chain(self.delivering.values(), self._stream.core.tasks)
        return any(call.future.task_id == task_id for call in calls)

    @contextlib.asynccontextmanager
    async def _download(self, task_id: str, report: Report) -> AsyncIterator[BinaryIO | None]:
        if report.archive is None:
            yield None
            return
        ref, name = BlobRef(report.archive.digest, report.archive.size_bytes), f"the files of {task_id}"
        with open_temp_file(name) if ref.size_bytes > MEMORY_BYTES else io.BytesIO() as file:

            async def receive() -> None:
                file.truncate(file.seek(0))
                await self._blobs.receive(ref, file, name)

            with temp_dir_errors(name):
                await self._stream.outages.retry(receive)
            yield file

    def _break(self, error: UnsharedFile) -> None:
        """Fail the calls that have not started, since each could cost a process. The others deliver their files."""
        self.broken_error = error
        for call in self._stream.core.tasks:
            if not call.future.running() and call.stage is not Stage.FETCHING:
                self._owner.on_failed(call, error)
                self._stream.cancel(call.future)
        self._stream.send()

    # --- background work ----------------------------------------------------------------------------------------------

    async def drain(self) -> None:
        """Wait for the files of the calls that have finished. Those of cancelled calls stay uncollected."""
        while self._tasks and not all(call.future.done() for call in self.delivering.values()):
            await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
        if self.delivering:
            self.stop()
            await self._run(lambda: None)  # exiting would leave the call that is being installed half written

    def stop(self) -> list[asyncio.Task[None]]:
        """Forget all calls. Return the cancelled asyncio tasks for the caller to await."""
        self._waiting, self.delivering = deque(), {}
        return [task for task in self._tasks if task.cancel()]

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        self._tasks.add(task := asyncio.create_task(coroutine))
        task.add_done_callback(self._tasks.discard)

    async def _run(self, work: Callable[[], T]) -> T:
        """Like ``asyncio.to_thread``, which is unavailable while the program waits for its calls at exit."""
        future = concurrent.futures.Future[T]()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(work())
                except Exception as error:  # the caller handles it
                    future.set_exception(error)

        self.thread.run(run)
        return await asyncio.wrap_future(future)


def _describe_failed_delivery(end: pb.TaskFinished, cause: Exception) -> DirectoryError:
    download = f"to download them: {prog()} result {end.task_id} --into DIR"
    if end.state != pb.TASK_STATE_SUCCEEDED:
        download = f"to download them: {prog()} result {end.task_id} --partial --into DIR"
    text, hint = (cause.message, cause.hint) if isinstance(cause, RaftdError) else (str(cause), "")
    error = DirectoryError(
        f"cannot write the files of {end.task_id}: {text}", f"{hint}; {download}" if hint else download
    )
    error.__cause__ = cause
    return error
