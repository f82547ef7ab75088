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

import threading
import warnings
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from importlib import import_module
from typing import Any, Protocol

from raftctl.client.blobs.keepalive import BlobKeepalive
from raftctl.client.calls.blob_store import CallBlobStore
from raftctl.client.calls.core import Call
from raftctl.client.calls.driver import CallDriver
from raftctl.client.calls.interrupts import Canceller
from raftctl.client.calls.named_map import MapRegistry
from raftctl.client.calls.submitter import CallSubmitter
from raftctl.client.models import Accepted, Task
from raftctl.client.process.identity import ForkGuard
from raftctl.client.process.loop_thread import LoopThread
from raftctl.client.program.main_program import MAIN_TRACKER, ExecutorSetup
from raftctl.client.program.runtime_env import RuntimeEnvPacker
from raftctl.client.reads.follower_reads import FollowerReads
from raftctl.client.reads.watch import Watcher
from raftctl.client.routing.channels import attempt_token, in_function_task
from raftctl.client.routing.router import Router
from raftctl.client.routing.sender import Sender
from raftctl.client.submission import Submission
from raftctl.discovery import last
from raftctl.discovery.endpoints import Endpoints
from raftd.pb import scheduler_pb2 as pb

IDLE_POLL_S = 0.1

_inherited: list[Connection] = []  # never freed: gRPC can hang if a forked child destroys a channel


class Connection:
    """Creates and closes one client's components. It must not reference the client, which would keep that alive."""

    thread: LoopThread  # set only for a blocking client

    def __init__(
        self, endpoints: Endpoints, timeout_s: float | None, unreachable_timeout_s: float, max_in_flight: int
    ) -> None:
        if attempt_token() and in_function_task():
            import_module("raftd.tasks.package_versions")  # a nested call may first need it after an upgrade
        self.fork_guard = ForkGuard()
        self.endpoints = endpoints
        self.router = Router(endpoints)
        self.sender = sender = Sender(self.router, endpoints.timeout_s(timeout_s))
        MAIN_TRACKER.invalidate()
        self.runtime_env = RuntimeEnvPacker(endpoints.state, endpoints.cluster)
        self.keepalive = BlobKeepalive(sender)
        self.blobs = CallBlobStore(sender, self._on_transfer_progress, self.keepalive)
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
            self._record_map,
            max_in_flight,
        )
        self._last = self._saved_last = ("", "")  # the task id and request id for the ``last`` selector

    def attach(
        self,
        thread: LoopThread,
        resolve_dependencies: Callable[[Submission], Coroutine[Any, Any, Submission]],
    ) -> None:
        """Use a blocking client's event loop."""
        self.thread, self.driver.loop, self.driver.thread_id = thread, thread.loop, thread.ident
        self.maps.resolve_dependencies = lambda submission: thread.run(resolve_dependencies(submission))

    def create_submitter(
        self, options: Mapping[str, Any], setup: ExecutorSetup | None = None, client_id: str = ""
    ) -> CallSubmitter:
        """Return a submitter for an executor's calls. See `Caller.with_options` for the options."""
        runtime_env = self.runtime_env if setup is None else self.runtime_env.with_options(setup=setup)
        return CallSubmitter(self.maps, runtime_env, client_id=client_id).with_options(**options)

    async def keep_alive(self, client_id: str) -> float:
        """Send a keepalive for an executor's client id, and return the seconds until the next one is due.

        If the keepalives stop, the cluster cancels that client's tasks.
        """
        request = pb.KeepAliveRequest(client=client_id)
        response = await self.sender.call(lambda s: s.scheduler.KeepAlive, request)
        return response.timeout_ms / 4000  # four per timeout, since some may be lost

    def record_last(self, accepted: Accepted) -> Accepted:
        """Record and return the latest submission."""
        self._set_last(accepted.task_id or accepted.task_ids[0], accepted.request_id)
        return accepted

    def record_retry(self, task: Task, other_ids: list[str]) -> None:
        """Point ``last`` at a retry's requeued work: `task` or its job, and the other jobs and tasks."""
        self._set_last(",".join([task.task_id, *other_ids]), task.request_id)

    def _set_last(self, ids: str, request_id: str) -> None:
        """Update ``last``. Only the first update is saved immediately."""
        self._last = ids, request_id
        if self._saved_last == ("", ""):
            self.save_last()

    def save_last(self) -> None:
        """Save the latest submission for the ``last`` selector, if it has changed."""
        if self._last != self._saved_last:
            self._saved_last = self._last
            last.save_submission(self.endpoints.place, *self._last)

    async def close(self) -> None:
        """Close all components. The router is last, because the driver still sends cancellations."""
        self.save_last()
        await self.maps.close()
        try:
            await self.driver.close()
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

    def _close_when_idle(self) -> None:
        if self.driver.pending_count or self.maps.runners:
            self.thread.loop.call_later(IDLE_POLL_S, self._close_when_idle)
        else:
            with suppress(RuntimeError):  # the interpreter is exiting
                threading.Thread(target=self.close_thread, name="raftctl-closing", daemon=True).start()

    def _on_transfer_progress(self) -> None:
        self.driver.on_contact()

    def _record_call(self, call: Call, end: pb.TaskFinished) -> None:
        self._last = end.task_id, end.request_id
        if self.keepalive.unsubmitted:
            self.keepalive.mark_submitted(call.template.files.values())

    def _record_map(self, accepted: Accepted, message: pb.Submission) -> None:
        self.record_last(accepted)
        self.keepalive.mark_submitted(message.files.values())


class Connected(Protocol):
    """A `Client` or an `AsyncClient`."""

    _connection: Connection


def get_connection(client: Connected) -> Connection:
    """Return a client's connection, for use within raftctl."""
    return client._connection  # noqa: SLF001  # a public attribute would become part of the SDK
