"""The executor as the node uses it: start, stop, running attempts, and their output."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from signal import Signals

from raftd.errors import (
    InvalidRequest,
    NameTaken,
    NotRunning,
    OldCopy,
    StorageError,
    StoreRemoved,
    StoreTwice,
    VersionTooOld,
)
from raftd.executor.attach_loop import AttachLoop
from raftd.executor.config import (
    AttachTransport,
    BlobStore,
    ExecutorConfig,
    LeaderWatcher,
    NextIncarnation,
)
from raftd.executor.oom_monitor import OomMonitor
from raftd.executor.slot_link import BlobTransfers
from raftd.executor.slot_pool import SlotPool
from raftd.executor.supervisor_client import SupervisorClient
from raftd.output.store import OutputStore
from raftd.slot.syscalls import boottime_ms
from raftd.slot.work_dirs import remove_trees

log = logging.getLogger(__name__)

SIGNALS = ("INT", "TERM", "HUP", "QUIT", "USR1", "USR2")
"""The signals that a user can send to a program."""

SHUTDOWN_MARGIN_MS = 1_000
"""The part of the shutdown time that is left for the last reports and for the supervisor's end."""

_RELEASE_TIMEOUT_S = 3.0
"""How long a worker that stops waits for a leader. This is enough for an election."""


class Executor:
    """Runs the attempts that the leader assigns to this node.

    Args:
        incarnation: the incarnation of this run of the node; it must be durable already.
        next_incarnation: is called when the lease is lost, before the executor registers again.
        fatal: is called if the node must stop: its data directory is an old copy, its disk fails, or the cluster will
            never accept this worker.

    Attributes:
        logs: the output of the attempts that run or ran on this node.
        slots: the attempts that have not ended.
        attach: the connection to the leader.
        supervisor: starts and kills the processes of the slots.
    """

    def __init__(
        self,
        config: ExecutorConfig,
        *,
        incarnation: int,
        next_incarnation: NextIncarnation,
        leaders: LeaderWatcher,
        transport: AttachTransport,
        blobs: BlobStore,
        fatal: Callable[[BaseException], None],
    ) -> None:
        self.config = config
        self._fatal = fatal
        self.logs = OutputStore(
            config.node.data_dir / "attempts",
            config.node.output_limit_bytes,
            unread_limit_bytes=config.node.unread_output_bytes,
        )
        oom = OomMonitor(boottime_ms)
        transfers = BlobTransfers(blobs, config.fetch_timeout_ms)
        self._pool = SlotPool(config, boottime_ms, transfers, self.logs, oom)
        self.slots = self._pool.core
        self.supervisor = self._pool.control = SupervisorClient(config, self._pool)
        self.attach = self._pool.attach = AttachLoop(
            config,
            incarnation,
            next_incarnation,
            leaders,
            transport,
            self.slots,
            boottime_ms,
            self.supervisor.set_lease,
            oom.killed_recently,
            blobs.upload_progress,
        )
        self._attach_task: asyncio.Task[None] | None = None
        self._stall_task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start the supervisor, the slots and the Attach loop; do not wait for a leader.

        Return when all processes that an earlier run of this node had started are dead.

        Raises:
            RaftdError: the supervisor cannot be started, or an earlier one does not end.
        """
        self.logs.load()
        work_dir = self.config.node.data_dir / "work"
        stale_dirs = list(work_dir.iterdir()) if work_dir.exists() else []
        await self.supervisor.start()
        await asyncio.to_thread(remove_trees, stale_dirs)  # their processes are dead now
        self._attach_task = asyncio.create_task(self.attach.run(), name="attach")
        self._attach_task.add_done_callback(self._on_attach_done)
        self._stall_task = asyncio.create_task(self._pool.stalls.run(), name="stalls")

    async def stop(self, grace_ms: int, leave: Callable[[], Awaitable[None]] | None = None) -> None:
        """Stop all attempts, report their ends, and stop the supervisor, within about ``grace_ms``.

        Attempts get SIGTERM. They get SIGKILL early enough to leave one second for the reports.

        Args:
            leave: is awaited after the reports, while this node still has its lease. Its time is not limited here.
        """
        try:
            async with asyncio.timeout(grace_ms / 1000):
                kill_after_ms = min(self.config.node.stop_grace_ms, max(0, grace_ms - SHUTDOWN_MARGIN_MS))
                await self.attach.leave(kill_after_ms)
        except TimeoutError:
            log.warning("node %s is shutting down with unreported attempts", self.config.name)
        if leave is not None:
            await leave()
        for task in (self._attach_task, self._stall_task):
            if task is not None:
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)
        await self.supervisor.stop(SHUTDOWN_MARGIN_MS / 1000)
        self._pool.close()

    @property
    def is_attaching(self) -> bool:
        """Whether this executor is connected to a leader, or is looking for one."""
        return self._attach_task is not None and not self._attach_task.done()

    async def release_lease(self) -> None:
        """Tell the leader that this worker has stopped, and wait a short time until that is recorded."""
        if self._attach_task is not None and self.attach.is_idle:
            self.attach.release_lease()
            await asyncio.wait((self._attach_task,), timeout=_RELEASE_TIMEOUT_S)
        if self.is_attaching:
            log.warning("no leader acknowledged the shutdown; %s will be declared lost", self.config.name)

    def _on_attach_done(self, task: asyncio.Task[None]) -> None:
        if task.cancelled() or (error := task.exception()) is None:
            return
        # This node cannot run tasks any more, so stop it. Otherwise the leader would still assign tasks to it.
        if isinstance(error, OldCopy | StoreTwice | NameTaken | StoreRemoved | StorageError | VersionTooOld):
            self._fatal(error)
        else:
            log.critical("executor failed; this node can no longer run tasks: %s", error, exc_info=error)

    def end_interpreters(self, program: str) -> bool:
        """See ``SlotPool.end_interpreters``."""
        return self._pool.end_interpreters(program)

    def signal(self, task_id: int, name: str) -> None:
        """Send a signal to the program of a task, as a terminal does: also to the processes that it has started.

        Args:
            name: one of ``SIGNALS``.

        Raises:
            NotRunning: this node does not run the task, or its program has not begun.
            InvalidRequest: the task is not a program, or there is no such signal.
        """
        if name not in SIGNALS:
            raise InvalidRequest(f"{name[:20]!r} is not one of the signals {', '.join(SIGNALS)}")
        running = next((attempt for attempt in self.slots.running() if attempt.task_id == task_id), None)
        if running is not None and running.kind != "shell":
            raise InvalidRequest(
                f"t{task_id} is a task of kind {running.kind}, and only shell tasks get signals",
                try_=f"raftctl cancel t{task_id}",
            )
        if running is None or not self.slots.signal(running.token, Signals[f"SIG{name}"]):
            raise NotRunning(f"t{task_id} does not run at the moment", try_=f"raftctl task info t{task_id}")
