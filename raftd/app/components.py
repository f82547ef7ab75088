"""Components and lifecycle shared by members and workers: identity, blob store, executor and RPC server."""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING

from raftd.app.credentials import build_client_env, load_member, load_worker
from raftd.base.background import BackgroundTasks
from raftd.base.cancellation import cancel_and_wait
from raftd.base.capacity import machine_id
from raftd.base.config import ALLOW_ALL, NodeConfig
from raftd.base.filesystem import RealFileSystem
from raftd.base.paths import exists
from raftd.blobs.cluster import ClusterBlobs
from raftd.blobs.disk import DiskBlobs
from raftd.blobs.local import LocalBlobs
from raftd.blobs.packs import PackStore
from raftd.errors import DiskFull, DuplicateStore, StaleStore, StorageError
from raftd.executor.config import ExecutorConfig, LeaderWatcher
from raftd.executor.executor import SHUTDOWN_MARGIN_MS, Executor
from raftd.executor.health import probe_directories
from raftd.node.member_directory import MemberView
from raftd.output.replicator import OutputReplicator
from raftd.raft.types import LostEntries
from raftd.rpc.server import RpcServer
from raftd.scheduler.state.members import Member
from raftd.storage.directory import BLOBS_DIRECTORY, DataDirectory, WorkerDirectory
from raftd.storage.errors import StateDiverged, StorageFailed
from raftd.storage.identity import IDENTITY_FILE
from raftd.tasks import registry
from raftd.transport.attach_client import GrpcAttachTransport
from raftd.transport.channels import RemoteNode
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import PeerClient

if TYPE_CHECKING:
    from raftd.monitoring.metrics_server import Metrics

log = logging.getLogger(__name__)

SERVER_GRACE_S = 1.0

FatalHandler = Callable[[BaseException], None]
"""Fatal error handler, callable from any thread. It must abort the process before anything else is acknowledged."""


class NodeComponents:
    """A node's common components, wired together but not yet started.

    Raises:
        ConfigError: the join file or certificate is unreadable, or ``config.allow`` names an unknown task kind.

    Attributes:
        exit_stack: stops running components in reverse start order, even if some of them fail to stop.
    """

    def __init__(
        self, config: NodeConfig, directory: DataDirectory | WorkerDirectory, fatal: FatalHandler
    ) -> None:
        identity = directory.identity
        self.config = config
        self.directory = directory
        self.fatal = fatal
        self.exit_stack = AsyncExitStack()
        self._tasks = BackgroundTasks(fatal)
        self.started_at_ms = time.time_ns() // 1_000_000
        load_identity = load_worker if identity.worker else load_member
        self.local = load_identity(config, identity, directory.start_id)
        self.registry = registry.load()
        self._allow = self.registry.opt_in_kinds if ALLOW_ALL in config.allow else config.allow
        self.registry.check_allowed(self._allow)
        for name, reason in self.registry.broken.items():
            log.warning("ignoring the entry point %s in %s: %s", name, registry.GROUP, reason)
        self.faults = FaultTable(identity.name, config.partitions_file)
        self.client = PeerClient(self.local, self.faults)
        blobs = config.data_dir / BLOBS_DIRECTORY
        # A worker keeps the log's headroom too, because it may share a member's disk.
        files = DiskBlobs(blobs)
        self.blobs = LocalBlobs(files, PackStore(RealFileSystem(), str(blobs / "packs")), config.cluster_dir)
        self._blob_directories = (*files.directories, blobs / "packs")

    def create_executor(self, role: str, leaders: LeaderWatcher, blobs: ClusterBlobs) -> Executor:
        """Create the executor, which runs attempts for the current leader."""
        config, local = self.config, self.local
        return Executor(
            ExecutorConfig(
                node=config,
                store_id=local.store_id,
                start_id=local.start_id,
                machine_id=machine_id(),
                name=local.name,
                role=role,
                kinds=self.registry.offered(self._allow),
                program_kinds=tuple(name for name, kind in self.registry.kinds.items() if kind.program),
                client_variables=build_client_env(config, local),
            ),
            incarnation=self.directory.incarnation,
            next_incarnation=self.next_incarnation,
            leaders=leaders,
            transport=GrpcAttachTransport(self.client),
            blob_source=blobs.fetcher,
            blob_sink=blobs.writer,
            fatal=self.halt,
            check_storage=self._check_storage,
            has_headroom=lambda: self.directory.identity.worker or self.blobs.disk.has_headroom(),
            shrink_cache=self.blobs.disk.shrink_cache,
        )

    def _check_storage(self) -> None:
        if not exists(path := self.config.data_dir / IDENTITY_FILE):
            name, is_worker = self.local.name, self.directory.identity.worker
            hint = "start a new worker in an empty directory" if is_worker else f"raftctl node replace {name}"
            raise StorageError(f"{name} has lost its identity: {path} was deleted", hint)
        self.blobs.disk.probe()
        probe_directories(self._blob_directories, sync=False)

    def _protect_directory(self) -> None:
        """Hold a ``flock`` on the node's outermost directory, so that systemd-tmpfiles skips the whole tree."""
        path = self.config.data_dir.parent if self.config.temporary else self.config.data_dir
        try:
            fd = os.open(path, os.O_RDONLY)
            self.exit_stack.callback(os.close, fd)
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:  # some network file systems cannot lock directories
            log.info("cannot lock %s against automatic cleanup: %s", path, error.strerror)

    @asynccontextmanager
    async def starting(self) -> AsyncIterator[AsyncExitStack]:
        """Yield ``exit_stack``, and unwind it if the block fails."""
        async with self.exit_stack:
            self.exit_stack.callback(self.directory.close)
            self._protect_directory()
            yield self.exit_stack
            running = self.exit_stack.pop_all()
        self.exit_stack = running
        log.info(
            "%s (%s, store %016x of cluster %016x, incarnation %d) serving on %s",
            self.local.name,
            "worker" if self.directory.identity.worker else "member",
            self.local.store_id,
            self.local.cluster_id,
            self.directory.incarnation,
            self.config.listen,
        )

    async def stop(self) -> None:
        """Stop all components and close the data directory."""
        await self.exit_stack.aclose()
        log.info("%s has stopped", self.local.name)

    def spawn(self, *coros: Coroutine[object, object, None]) -> None:
        """Run coroutines in the background until shutdown. An exception in any of them is fatal."""
        for coro in coros:
            self.exit_stack.push_async_callback(cancel_and_wait, self._tasks.spawn(coro))

    async def serve(
        self, server: RpcServer, executor: Executor, members: Callable[[], Sequence[Member | MemberView]]
    ) -> OutputReplicator:
        """Start serving RPCs and syncing and replicating task output."""
        self.exit_stack.push_async_callback(server.stop, SERVER_GRACE_S)
        await server.start()
        replicator = OutputReplicator(
            executor.logs,
            lambda: [RemoteNode(peer.name, peer.store_id, peer.address) for peer in members() if peer.voter],
            self.client,
        )
        self.exit_stack.push_async_callback(replicator.flush)
        self.spawn(replicator.run())
        return replicator

    async def start_executor(self, executor: Executor, leave: Callable[[], Awaitable[None]]) -> None:
        """Start the executor. See ``Executor.stop`` for ``leave``."""
        grace_ms = max(self.config.stop_grace_ms, SHUTDOWN_MARGIN_MS)
        self.exit_stack.push_async_callback(executor.stop, grace_ms, leave)
        await executor.start()

    def serve_metrics(self, executor: Executor, extra: Callable[[], Metrics] = lambda: ()) -> None:
        """Serve metrics at ``--metrics`` until shutdown. Raises ``ConfigError`` if the address cannot be bound."""
        from raftd.monitoring.metrics import executor_metrics, machine_metrics
        from raftd.monitoring.metrics_server import MetricsServer  # slow to import

        server = MetricsServer(
            self.config.metrics,
            lambda: (*executor_metrics(executor), *extra()),
            lambda: machine_metrics(self.config.data_dir, self.blobs, self.local.tls.identity),
        )
        self.exit_stack.callback(server.close)
        self.spawn(server.run())

    async def next_incarnation(self) -> int:
        """Durably increment the incarnation and return it.

        Raises:
            DiskFull: the disk is full; the call is safe to retry.
            StorageError: any other write failure.
        """
        try:
            return await asyncio.to_thread(self.directory.next_incarnation)
        except StorageFailed as error:
            if not error.full:
                raise
            # Retrying is safe even after a failed fsync, because each call writes and syncs a new file.
            raise DiskFull(error.message, hint="free disk space; the node resumes automatically") from error

    async def mark_stopped(self) -> None:
        """Record the shutdown for copy detection. A failure does not prevent the shutdown."""
        try:
            await asyncio.to_thread(self.directory.mark_stopped)
        except StorageError as error:
            log.warning(
                "%s; restoring an older copy over this data directory may go undetected",
                error.message,
            )

    def halt(self, error: BaseException) -> None:
        """Abort the node, and ban its store if that is a stale copy, is in use twice, has lost entries or diverged."""
        if isinstance(error, StaleStore | DuplicateStore | LostEntries | StateDiverged):
            try:
                self.directory.tombstone(error.message, error.code)
            except StorageError as failure:
                log.error("%s", failure.message)
        self.fatal(error)
