"""The internal state behind `Client`, `AsyncClient` and `RaftExecutor`.

A function call passes through these threads and queues (in brackets)::

    user threads        |          event loop ("raftctl-client")           | cluster
                        |                                                  |
    CallSubmitter ---[inbox]--> CallDriver <--> CallCore [send queues]     |
    (pickles the call)  |        |   |   |                                 |
                        |        |   |   +---[outbox]--> RunStream <-------+-> Run stream
                        |        |   +-----------------> CallBlobStore <---+-> blob RPCs
                        |        v                                         |
    Future.result() <---+--- Completer (unpickles built-in types)          |
           ^            |        |                                         |
           |            +---[work queue]-----------------------------------+
           |            |        v    result thread ("raftctl-futures")    |
           +------------+--- prints output, unpickles other types          |

A call that has output completes through the `OutputForwarder`, which first reads it with Logs RPCs.

Named maps bypass the core: they submit a job array and watch it. The other `Client` methods run a coroutine on the
event loop and block until it returns. An `AsyncClient` uses its caller's event loop instead of starting a thread.
A `RaftExecutor` closes its client on a temporary thread, and may send keepalives on another.
Done callbacks have their own thread ("raftctl-callbacks"), so that they can wait for other results.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import math
import sys
import threading
import warnings
import weakref
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Protocol

from raftctl.base.identifiers import parse_id
from raftctl.client.blobs.collector import Collector
from raftctl.client.blobs.files import Uploader
from raftctl.client.blobs.keepalive import BlobKeepalive
from raftctl.client.calls.blob_store import CallBlobStore
from raftctl.client.calls.core import Call
from raftctl.client.calls.driver import CallDriver
from raftctl.client.calls.futures import Future, count_calls, is_cleanup, is_named, is_unacknowledged
from raftctl.client.calls.interrupts import Canceller
from raftctl.client.calls.maps.named_map import MapRegistry
from raftctl.client.calls.submitter import CallSubmitter
from raftctl.client.calls.unretrieved import describe_unacknowledged, format_error
from raftctl.client.models import Accepted, Task
from raftctl.client.process import weak_sets
from raftctl.client.process.identity import ForkGuard
from raftctl.client.process.loop_thread import LoopThread
from raftctl.client.program.main_program import MAIN_TRACKER
from raftctl.client.program.runtime_env import RuntimeEnvPacker
from raftctl.client.program.setup import InterpreterSetup
from raftctl.client.reads.follower_reads import FollowerReads
from raftctl.client.reads.selectors import PARTLY_RETRIED, WITHOUT_JOB
from raftctl.client.reads.watch import Watcher
from raftctl.client.routing.channels import attempt_token, in_function_task
from raftctl.client.routing.router import Router
from raftctl.client.routing.sender import Sender
from raftctl.client.submission import Submission
from raftctl.discovery import last
from raftctl.discovery.endpoints import Endpoints
from raftd.errors.futures import ClusterLost
from raftd.pb import scheduler_pb2 as pb

log = logging.getLogger(__name__)  # warnings go to stderr by default

IDLE_POLL_S = 0.1

_open: weakref.WeakSet[Connection] = weakref.WeakSet()
_retained: set[Connection] = set()  # see `retain_if_busy`
_inherited: list[Connection] = []  # never freed: gRPC can hang if a forked child destroys a channel


class Connection:
    """Creates and closes one client's components. It must not reference the client, which would keep that alive."""

    thread: LoopThread  # set only for a blocking client

    def __init__(
        self, endpoints: Endpoints, timeout_s: float | None, unreachable_timeout_s: float, max_in_flight: int
    ) -> None:
        if attempt_token() and in_function_task():
            # A nested call may first need them after an upgrade.
            import_module("raftd.tasks.python.reporting.package_versions")
            import_module("raftctl.client.program.snapshots")
        self.fork_guard = ForkGuard()
        self.endpoints = endpoints
        self.router = Router(endpoints, endpoints.timeout_s(timeout_s))
        self.sender = sender = Sender(self.router, endpoints.timeout_s(timeout_s))
        MAIN_TRACKER.invalidate()
        self.runtime_env = RuntimeEnvPacker(endpoints.state, endpoints.cluster)
        self.keepalive = BlobKeepalive(sender)
        self.collector = Collector(self.router)
        self.blobs = CallBlobStore(sender, self._on_transfer_progress, self.keepalive)
        self.uploader = Uploader(self.blobs, self.keepalive)
        self.driver = CallDriver(
            sender, self.blobs, self._record_call, endpoints, max_in_flight, unreachable_timeout_s
        )
        self.canceller = Canceller(self.driver, endpoints, self.fork_guard)
        self.watcher = Watcher(sender, self.driver.notifier)
        self.follower = FollowerReads(sender, self.driver.notifier)
        self.maps = MapRegistry(
            self.driver,
            self.canceller,
            sender,
            self.watcher,
            self.fork_guard,
            self.uploader.metadata,
            self.collector,
            self._record_map,
            max_in_flight,
        )
        self._last = self._saved_last = ("", "")  # the task id and request id for the ``last`` selector
        self._last_files: Sequence[Path] = ()
        self._is_save_scheduled = False
        self._last_accepted_number = 0  # an earlier call that finishes later must not become ``last``
        _open.add(self)

    def attach(
        self,
        thread: LoopThread,
        resolve_dependencies: Callable[[Submission], Coroutine[Any, Any, Submission]],
    ) -> None:
        """Use a blocking client's event loop."""
        self.thread, self.driver.loop, self.driver.thread_id = thread, thread.loop, thread.ident
        self.maps.resolve_dependencies = lambda submission: thread.run(resolve_dependencies(submission))
        # These versions cannot start a thread once the main thread has finished, and gRPC crashes if it has to.
        if (3, 12) <= sys.version_info < (3, 12, 3):
            thread.run(self._start_threads())

    async def _start_threads(self) -> None:
        self.driver.start_threads()
        self.router.stubs(self.router.nodes.best)

    def create_submitter(
        self, options: Mapping[str, Any], setup: InterpreterSetup | None = None, client_id: str = ""
    ) -> CallSubmitter:
        """Return a submitter for an executor's calls. See `Caller.with_options` for the options."""
        runtime_env = self.runtime_env.for_executor(setup)
        return CallSubmitter(self.maps, runtime_env, client_id=client_id).with_options(dict(options))

    async def keep_alive(self, client_id: str) -> float:
        """Send a keepalive for an executor's client id, and return the seconds until the next one is due.

        If the keepalives stop, the cluster cancels that client's tasks.
        """
        request = pb.KeepAliveRequest(client=client_id)
        response = await self.sender.call(lambda s: s.scheduler.KeepAlive, request)
        return response.timeout_ms / 4000  # four per timeout, since some may be lost

    def record_last(self, accepted: Accepted) -> Accepted:
        """Record and return the latest submission."""
        task_id = accepted.task_id or accepted.task_ids[0]
        self._last_accepted_number = parse_id(task_id)
        self._set_last(task_id, accepted.request_id)
        return accepted

    def record_retry(self, task: Task, ids: Sequence[str], *, is_exact: bool) -> None:
        """Point ``last`` at a retry's requeued work (`requeued_ids`). `task` is the first id, or one of its tasks."""
        mark = "" if is_exact else PARTLY_RETRIED
        if task.job_id and ids[0] == task.task_id:
            mark = WITHOUT_JOB
        self._set_last(",".join([task.task_id + mark, *ids[1:]]), task.request_id)

    def _set_last(self, ids: str, request_id: str) -> None:
        """Update ``last``. Save it immediately, because a service's client stays open.

        Further updates in the same event loop iteration share one write.
        """
        self._last = ids, request_id
        if not self._is_save_scheduled:
            self.save_last()
            self._is_save_scheduled = True
            asyncio.get_running_loop().call_soon(self._run_scheduled_save)

    def _run_scheduled_save(self) -> None:
        self._is_save_scheduled = False
        self.save_last()

    def save_last(self) -> None:
        """Save the latest submission for the ``last`` selector, if it has changed."""
        if self._last != self._saved_last:
            self._saved_last = self._last
            files = self._last_files
            if not files or not all(last.overwrite_submission(file, *self._last) for file in files):
                self._last_files = last.save_submission(self.endpoints.place, *self._last)

    def list_unacknowledged(self) -> list[Future[Any]]:
        """Return the calls that closing would drop."""
        return list(filter(is_unacknowledged, (*self.driver.unfinished, *self.maps.unfinished)))

    async def flush(self, interrupt: BaseException | None = None, *, named_only: bool = False) -> None:
        """Wait until the calls made so far are acknowledged or done. After an interrupt, wait only for its cleanup.

        Args:
            named_only: wait only for named calls, which must outlive a task that is failing.
        """
        self.maps.is_closing = True
        futures = [
            future
            for future in self.list_unacknowledged()
            if interrupt is None or is_cleanup(future, interrupt)
        ]
        # A failed task may have left a call whose arguments will never be ready.
        futures = [future for future in futures if not self.canceller.is_from_earlier_task(future)]
        if named_only:
            futures = list(filter(is_named, futures))
            if interrupt is None:
                self.driver.cancel_blocked(futures)
            else:  # the grace period bounds this wait
                self.driver.warn_of_pending_arguments(futures)
            # Unnamed calls may fill `max_in_flight`, and are cancelled only after the task has ended.
            if futures and not all(map(is_named, self.driver.unfinished)):
                self.driver.expedite(futures)
        await self.driver.wait_until_acknowledged(futures)
        await self.collector.flush()
        await self.driver.flush_releases()

    def flush_from_thread(self, interrupt: BaseException | None = None, *, named_only: bool = False) -> None:
        """Run `flush`, if another thread is running the event loop, and wait until it returns or the loop stops."""
        loop = self.driver.loop
        if not self.fork_guard.is_owner or loop is None or threading.get_ident() == self.driver.thread_id:
            return
        flushed = concurrent.futures.Future[None]()

        def start() -> None:
            task = loop.create_task(self.flush(interrupt, named_only=named_only))
            task.add_done_callback(lambda _: flushed.set_result(None))

        self.driver.call_soon(start)
        while loop.is_running() and not flushed.done():
            concurrent.futures.wait([flushed], IDLE_POLL_S)

    def drop_unacknowledged(self, cause: Exception) -> None:
        """Give up on a connection that can neither send its remaining calls nor be closed."""
        _open.discard(self)
        if count := count_calls(self.list_unacknowledged()):
            self.driver.dropped.record(cause, math.inf, count)

    def warn_unacknowledged(self, reason: str) -> None:
        """Warn about the calls that the client is leaving behind."""
        if count := count_calls(self.list_unacknowledged()):
            log.warning("%s: %s", describe_unacknowledged(count), reason)

    def report_unretrieved(self, error: BaseException | None) -> None:
        """Raise a failure that the program has not seen, or only warn if that would replace another.

        Args:
            error: the exception that is leaving the ``with`` block, if any.
        """
        if not self.fork_guard.is_owner:
            return
        trackers = self.driver.dropped, self.driver.output.write_errors
        failures = [failure for tracker in trackers if (failure := tracker.take()) is not None]
        raised = failures.pop(0) if failures and not is_failure(error) else None
        for failure in failures:
            log.warning("%s", format_error(failure))
        if raised is not None:
            raise raised

    async def close(self) -> None:
        """Close all components. The router is last, because the driver still sends cancellations."""
        _open.discard(self)
        self.warn_unacknowledged("the client was closed first")
        self.save_last()
        await self.maps.close()
        try:
            await self.driver.close()
            await self.collector.close()
        finally:
            await self.keepalive.close()
        await self.router.close()

    def close_thread(self) -> None:
        """Close a blocking client's components and stop its threads."""
        self.thread.close(self.close, self.driver.join)

    def abandon(self) -> None:
        """Close a garbage-collected client once its futures are done. Runs on any thread, so it must not block."""
        if not self.fork_guard.is_owner:
            _inherited.append(self)
        elif not self.thread.loop.is_closed():  # Ctrl-C during `close` leaves the finalizer attached
            self.driver.call_soon(self._close_when_idle)
            warnings.warn(f"unclosed <Client {self.driver}>", ResourceWarning, stacklevel=3)

    def retain_if_busy(self) -> None:
        """Keep a garbage-collected client's connection while it has calls, which the exit hooks must find."""
        _retained.add(self)
        _retained.difference_update([connection for connection in tuple(_retained) if not connection.is_busy])

    @property
    def is_busy(self) -> bool:
        """Whether any call or map is unfinished."""
        return bool(self.driver.pending_count or self.maps.runners)

    def _close_when_idle(self) -> None:
        if self.is_busy:
            self.thread.loop.call_later(IDLE_POLL_S, self._close_when_idle)
        else:
            with suppress(RuntimeError):  # the interpreter is exiting
                threading.Thread(target=self.close_thread, name="raftctl-closing", daemon=True).start()

    def _on_transfer_progress(self) -> None:
        self.driver.on_contact()

    def _record_call(self, call: Call, end: pb.TaskFinished) -> None:
        if parse_id(end.task_id) > self._last_accepted_number:
            self._last = end.task_id, end.request_id
        if self.keepalive.unsubmitted:
            self.keepalive.mark_submitted(call.template.files.values())

    def _record_map(self, accepted: Accepted, message: pb.Submission) -> None:
        self.record_last(accepted)
        self.collector.owners.add(message.owner)
        self.keepalive.mark_submitted(message.files.values())


def is_failure(error: BaseException | None) -> bool:
    """Return whether an exception that leaves a ``with`` block is more than a way to exit it."""
    return error is not None and not isinstance(error, SystemExit | GeneratorExit)


def open_connections() -> list[Connection]:
    """Return the connections that this process has created and not closed."""
    return [connection for connection in weak_sets.snapshot(_open) if connection.fork_guard.is_owner]


def fail_calls_on(cluster: str) -> None:
    """Fail all calls on a deleted cluster, so that nothing waits for the unreachable timeout."""
    for connection in open_connections():
        if connection.endpoints.cluster == cluster:
            error = ClusterLost(
                f"cluster {cluster} was deleted", "wait for the results before closing the cluster"
            )
            connection.driver.call_soon(partial(connection.driver.on_fatal_error, error))


class Connected(Protocol):
    """A `Client` or an `AsyncClient`."""

    _connection: Connection


def get_connection(client: Connected) -> Connection:
    """Return a client's connection, for use within raftctl."""
    return client._connection  # noqa: SLF001  # a public attribute would become part of the SDK
