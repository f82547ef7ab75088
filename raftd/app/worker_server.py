"""Build, start and stop a worker: a node that executes tasks and holds no log.

It has the parts of a member that do not need the log. It finds the leader by asking the members that it knows.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from raftd.app.components import Fatal, NodeComponents
from raftd.app.credentials import accept_invitation, renew_worker, renewal_loop
from raftd.base.backoff import until_next_multiple_s
from raftd.base.config import NodeConfig
from raftd.base.durations import format_duration
from raftd.blobs.cluster import ClusterBlobs
from raftd.errors import RaftdError
from raftd.node.blob_directory import RemoteDirectory
from raftd.node.blob_gc import WorkerGarbageCollector
from raftd.rpc.server import RpcServer, Services
from raftd.security.certificates import is_newer
from raftd.security.join_file import read, reread
from raftd.services.context import ServingNode
from raftd.services.worker import WorkerService
from raftd.slot.syscalls import boottime_ms
from raftd.storage.directory import WorkerDirectory
from raftd.storage.key_files import read_certificate, read_trusted
from raftd.transport.admission import LogOnce
from raftd.transport.leader_discovery import LeaderDiscovery
from raftd.transport.member_client import watch_members
from raftd.transport.peer_blobs import GrpcPeerBlobs

log = logging.getLogger(__name__)

POLL_S = 1.0
"""How often to check the idle timeout and the time limit."""

NO_LEADER_MS = 60_000
"""A worker that finds no leader waits at least this long before its idle timeout ends it."""

OUTPUT_DRAIN_S = 8.0
"""How long a temporary worker that must stop waits for readers of its output, and then for the copies. Slurm
kills it 30 s after SIGTERM."""


class WorkerServer:
    """A worker. Call ``start`` and then ``stop``, once each, on the same event loop.

    Args:
        directory: its open data directory. ``stop`` closes it.

    Raises:
        ConfigError: the certificate cannot be read, or the port is in use.
        StorageError: a file in the data directory cannot be read.
    """

    def __init__(self, config: NodeConfig, directory: WorkerDirectory, fatal: Fatal) -> None:
        self._config = config
        self._directory = directory
        loop = asyncio.get_running_loop()
        self._failure: asyncio.Future[str] = loop.create_future()
        self._hand_over = True

        def fail(error: BaseException) -> None:
            loop.call_soon_threadsafe(self._fail, error)

        self._common = common = NodeComponents(config, directory, fail if config.temporary else fatal)
        self._join_file = read(config.join_file)
        self._token = self._join_file.token
        """The token of the invitation in its certificate. The file may get another one."""
        self._keys_rotated = asyncio.Event()
        self.members = LeaderDiscovery(
            partial(watch_members, common.client), self._addresses, directory.nodes(), directory.save_nodes
        )
        peers = GrpcPeerBlobs(common.client, self.members.remote)
        catalog = RemoteDirectory(self.members, peers)
        self.blobs = ClusterBlobs(common.local.name, common.blobs, peers, catalog, catalog.enter, None)
        self.executor = common.create_executor("worker", self.members, self.blobs)
        self.node = ServingNode(
            config=config,
            local=common.local,
            executor=self.executor,
            peer_client=common.client,
            faults=common.faults,
            started_at_ms=common.started_at_ms,
        )
        service = WorkerService(self.node, self.members, self._renew_certificate)
        services = Services(
            scheduler=service, admin=service, blobs=service, stores=self.members, callers=service
        )
        self._rpc = RpcServer(config.listen, common.local, common.faults, self.members, services)

    async def start(self) -> None:
        """Serve, find the leader, and execute tasks. If a part fails to start, stop the parts that already run."""
        common = self._common
        async with common.starting() as stack:
            stack.push_async_callback(common.mark_stopped)
            stack.push_async_callback(common.client.close)
            common.spawn(
                self.members.run(),
                renewal_loop(common.local.tls, self._renew_certificate),
                self._reload_keys(),
                WorkerGarbageCollector(common.blobs, self.executor.slots.tokens).run(),
            )
            self._replicator = await common.serve(self._rpc, self.executor, self.members.members)
            await common.run_tasks(self.executor, self._leave)
            if self._config.metrics:
                common.serve_metrics(self.executor)

    async def finished(self) -> str:
        """Wait until this worker must stop without a signal, and return why.

        Raises:
            Exception: why a temporary worker cannot continue. Other workers end their process at once.
        """
        futures = [self._failure]
        if self._config.idle_timeout:
            futures.append(asyncio.ensure_future(self._wait_until_idle()))
        if self._config.ends_ms:
            futures.append(asyncio.ensure_future(self._wait_for_deadline()))
        try:
            done, _ = await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
            return (self._failure if self._failure.done() else done.pop()).result()
        finally:
            for future in futures:
                future.cancel()

    def _fail(self, error: BaseException) -> None:
        """Stop in the usual way, so that the directory can be deleted. A worker has acknowledged nothing."""
        if not self._failure.done():
            self._failure.set_exception(error)

    async def _wait_for_deadline(self) -> str:
        while (left_ms := self._config.ends_ms - boottime_ms()) > 0:  # noqa:ASYNC110  # timers stop during sleep
            await asyncio.sleep(min(left_ms / 1000, until_next_multiple_s(POLL_S)))
        return "time limit reached"

    async def _wait_until_idle(self) -> str:
        attach, timeout_ms = self.executor.attach, self._config.idle_timeout
        last_activity, since_ms = None, 0
        while True:
            # A worker without a leader has had no chance to get a task. Its time begins again when it finds one.
            activity = attach.ended_count, attach.lease_valid
            if activity != last_activity or self._has_readers or not attach.is_idle:
                last_activity, since_ms = activity, boottime_ms()
            elif boottime_ms() - since_ms >= max(timeout_ms, 0 if attach.lease_valid else NO_LEADER_MS):
                await self._replicate_output()
                if self.executor.slots.is_empty and attach.ended_count == activity[0]:  # none came meanwhile
                    # In this turn of the loop: a task that arrives from now on must not begin.
                    self.executor.slots.shut_down("", 0)
                    return f"idle for {format_duration(timeout_ms)}"
            await asyncio.sleep(until_next_multiple_s(POLL_S))

    async def _replicate_output(self) -> None:
        """Wait until the members have all output. Keep no complete output for clients any more: it is not copied."""
        for output in self.executor.logs.unread:
            output.drop_client()
        await self._replicator.replicate_to_quorum()

    async def _leave(self) -> None:
        """Copy the output, and then tell the leader that this worker has stopped.

        The order matters: members accept no output from a worker whose record was deleted.
        """
        if not self.executor.is_attaching:
            return  # the cluster refuses this worker
        if self._config.temporary:
            await self._drain_output()
        else:
            await self._replicator.finish()
        if self._hand_over:
            await self.executor.release_lease()

    async def _drain_output(self) -> None:
        """Give ``raftctl run`` and the members a last chance to get the output, before the directory is deleted."""
        with suppress(TimeoutError):
            async with asyncio.timeout(OUTPUT_DRAIN_S):
                while self._has_readers:  # noqa:ASYNC110  # this is rare and short
                    await asyncio.sleep(POLL_S / 10)
        try:
            async with asyncio.timeout(OUTPUT_DRAIN_S):
                await self._replicate_output()
        except TimeoutError:
            log.warning("timed out replicating task output to a quorum; recent output may be lost")

    @property
    def _has_readers(self) -> bool:
        """Whether ``raftctl run`` still needs output from this worker."""
        return any(output.is_awaited for output in self.executor.logs.unread)

    def _addresses(self) -> Sequence[str]:
        """Read the join file again, and return its addresses. The search for the leader does this if a member fails.

        If all members get new addresses at once, only a new file can tell this worker.
        """
        self._join_file = reread(self._config.join_file, self._join_file)
        if is_newer(self._join_file.signing_certificates.encode(), self._common.local.tls.trusted):
            self._keys_rotated.set()
        return [address for _, address in self._join_file.addresses]

    async def _reload_keys(self) -> None:
        """Take new signing keys from the join file, if this worker was cut off while they were replaced."""
        path, failures = self._directory.path, LogOnce()
        while await self._keys_rotated.wait():
            try:
                join_file = self._join_file
                await accept_invitation(path, join_file)
                self._token = join_file.token
                self._common.local.tls.renew(read_certificate(path), read_trusted(path))
            except RaftdError as error:
                failures.once(
                    logging.WARNING, f"certificate renewal after key rotation failed: {error.message}"
                )
            self._keys_rotated.clear()

    async def _renew_certificate(self) -> None:
        await renew_worker(self._directory.path, self._common.client, self.members.members(), self._token)

    async def stop(self, *, hand_over: bool = True) -> None:
        """Stop all parts, within a bounded time, and report the outcome of stopped attempts if the leader answers.

        Args:
            hand_over: whether the other nodes go on. If not, there is no leader to wait for.
        """
        self._hand_over = hand_over
        await self._common.stop()
