"""Wiring, startup and shutdown of a worker: a node that runs tasks but has no log.

A worker uses those member components that do not depend on the log, and discovers the leader by polling known members.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

from raftd.app.components import FatalHandler, NodeComponents
from raftd.app.credentials import accept_invitation, renew_cert, renewal_loop
from raftd.base.backoff import until_next_multiple_s
from raftd.base.config import NodeConfig
from raftd.base.durations import format_duration
from raftd.blobs.cluster import ClusterBlobs
from raftd.errors import RaftdError, StoreRemoved
from raftd.node.blob_directory import RemoteDirectory
from raftd.node.blob_gc import WorkerGarbageCollector
from raftd.rpc.server import RpcServer, Services
from raftd.security.certificates import is_newer, read_validity
from raftd.security.join_file import read, reread
from raftd.services.context import ServingNode
from raftd.services.worker import WorkerService
from raftd.slot.system.lease_clock import boottime_ms
from raftd.storage.directory import WorkerDirectory
from raftd.storage.key_files import read_certificate, read_trusted
from raftd.transport.admission import LogOnce
from raftd.transport.channels import RemoteNode
from raftd.transport.leader_discovery import LeaderDiscovery
from raftd.transport.member_client import watch_members
from raftd.transport.peer_blobs import GrpcPeerBlobs

log = logging.getLogger(__name__)

POLL_S = 1.0
"""How often to check the idle timeout and the time limit."""

NO_LEADER_MS = 60_000
"""The lower bound on the idle timeout while the worker has no leader."""

OUTPUT_DRAIN_S = 8.0
"""How long a temporary worker waits at shutdown for output readers, and again for output replication. Slurm kills it
30 s after SIGTERM.
"""


class WorkerServer:
    """A worker node. Call ``start`` and ``stop`` once each, on the same event loop.

    Args:
        directory: the open data directory; ``stop`` closes it.

    Raises:
        ConfigError: the certificate is unreadable, or the port is in use.
        StorageError: a file in the data directory is unreadable.
    """

    def __init__(self, config: NodeConfig, directory: WorkerDirectory, fatal: FatalHandler) -> None:
        self._config = config
        self._directory = directory
        loop = asyncio.get_running_loop()
        self._failure: asyncio.Future[str] = loop.create_future()
        self._should_release_lease = True

        def fail(error: BaseException) -> None:
            loop.call_soon_threadsafe(self._fail, error)

        self._common = common = NodeComponents(config, directory, fail if config.temporary else fatal)
        self.halt = common.halt
        self._join_file = read(config.join_file)
        self._token = self._join_file.token
        """The invitation token behind the current certificate. The join file's token may change later."""
        self._needs_certificate = asyncio.Event()
        self.members = LeaderDiscovery(
            partial(watch_members, common.client), self._load_seeds, directory.nodes(), directory.save_nodes
        )
        common.client.find_alternative = self._find_alternative
        common.client.on_unreachable = self._load_seeds
        peers = GrpcPeerBlobs(common.client, self.members.remote)
        catalog = RemoteDirectory(self.members, peers)
        self.blobs = ClusterBlobs.create(common.local.name, common.blobs, peers, catalog, catalog.enter, None)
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
            scheduler=service, admin=service, blobs=service, stores=self.members, verifier=service
        )
        self._rpc = RpcServer(config.listen, common.local, common.faults, self.members, services)

    async def start(self) -> None:
        """Start all components. On failure, stop those that have already started."""
        common = self._common
        async with common.starting() as stack:
            stack.push_async_callback(common.mark_stopped)
            stack.push_async_callback(common.client.close)
            common.spawn(
                self.members.run(),
                renewal_loop(common.local.tls, self._renew_certificate),
                self._reauthenticate(),
                WorkerGarbageCollector(common.blobs, self.executor.slots.tokens).run(),
            )
            self._replicator = await common.serve(self._rpc, self.executor, self.members.members)
            await common.start_executor(self.executor, self._leave)
            if self._config.metrics:
                common.serve_metrics(self.executor)

    async def finished(self) -> str:
        """Wait until the worker has to stop on its own, and return the reason.

        Raises:
            Exception: a temporary worker's fatal error. Other workers abort the process instead.
        """
        futures = [self._failure]
        if self._config.idle_timeout:
            futures.append(asyncio.ensure_future(self._wait_until_idle()))  # Awaited below.
        if self._config.shutdown_at_ms:
            futures.append(asyncio.ensure_future(self._wait_for_deadline()))  # Awaited below.
        try:
            done, _ = await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
            return (self._failure if self._failure.done() else done.pop()).result()
        finally:
            for future in futures:
                future.cancel()

    def _fail(self, error: BaseException) -> None:
        """Shut down gracefully so that the directory is deleted. This is safe because workers acknowledge nothing."""
        if not self._failure.done():
            self._failure.set_exception(error)

    async def _wait_for_deadline(self) -> str:
        while (wait_ms := self._config.shutdown_at_ms - boottime_ms()) > 0:  # noqa:ASYNC110  # suspend pauses timers
            await asyncio.sleep(min(wait_ms / 1000, until_next_multiple_s(POLL_S)))
        return "time limit reached"

    async def _wait_until_idle(self) -> str:
        attach, timeout_ms = self.executor.attach, self._config.idle_timeout
        last_activity, since_ms = None, 0
        while True:
            # Without a leader the worker cannot receive tasks, so finding one resets the idle timer.
            activity = attach.finished_count, attach.lease_valid
            if activity != last_activity or self._has_readers or not attach.is_idle:
                last_activity, since_ms = activity, boottime_ms()
            elif boottime_ms() - since_ms >= max(timeout_ms, 0 if attach.lease_valid else NO_LEADER_MS):
                await self._replicate_output()
                if self.executor.slots.is_empty and attach.finished_count == activity[0]:  # still idle
                    # Do this before yielding to the event loop, so that no new task can start.
                    self.executor.slots.shut_down(0)
                    return f"idle for {format_duration(timeout_ms)}"
            await asyncio.sleep(until_next_multiple_s(POLL_S))

    async def _replicate_output(self) -> None:
        """Wait until all output is replicated. Discard the full output buffered for clients, which never is."""
        for output in self.executor.logs.unread:
            output.drop_client()
        await self._replicator.replicate_to_quorum()

    async def _leave(self) -> None:
        """Replicate the remaining output, then tell the leader that this worker has stopped.

        The order matters: members reject output from a worker whose record has been deleted.
        """
        if not self.executor.is_attaching:
            return  # the cluster has rejected this worker
        if self._config.temporary:
            await self._drain_output()
        else:
            await self._replicator.flush()
        if self._should_release_lease:
            await self.executor.attach.release_lease()

    async def _drain_output(self) -> None:
        """Drain the output to ``raftctl run`` and the members before the directory is deleted."""
        with suppress(TimeoutError):
            async with asyncio.timeout(OUTPUT_DRAIN_S):
                while self._has_readers:  # noqa:ASYNC110  # rare and brief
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

    def _load_seeds(self) -> Sequence[str]:
        """Reload the join file and return its addresses. This is called when a member fails.

        If all members change address simultaneously, an updated join file is the only way to find them.
        """
        self._join_file = reread(self._config.join_file, self._join_file)
        tls = self._common.local.tls
        keys_rotated = is_newer(self._join_file.signing_certificates.encode(), tls.trusted)
        if keys_rotated or not read_validity(tls.identity).is_valid(datetime.now(UTC)):
            self._needs_certificate.set()
        return [address for _, address in self._join_file.addresses]

    def _find_alternative(self, name: str) -> RemoteNode | None:
        """Return a member at its first address in the join file, which may be on an internal network."""
        member = self.members.remote(name)
        address = next((address for listed, address in self._join_file.addresses if listed == name), None)
        # The store id makes TLS reject another member that has taken over a stale address.
        return None if member is None or address is None else RemoteNode(name, member.store_id, address)

    async def _reauthenticate(self) -> None:
        """Authenticate with the invitation, as at startup, whenever the members would reject the certificate.

        Renewal needs a valid certificate, so it cannot recover from expiry or from a missed key rotation.
        """
        path, failures = self._directory.path, LogOnce()
        while await self._needs_certificate.wait():
            try:
                join_file = self._join_file
                await accept_invitation(path, join_file, wait_ms=0)  # leader discovery triggers retries
                self._token = join_file.token
                self._common.local.tls.renew(read_certificate(path), read_trusted(path))
            except StoreRemoved:
                raise
            except RaftdError as error:
                failures.log(
                    logging.WARNING, f"cannot obtain a new certificate: {error.message}; {error.hint}"
                )
            self._needs_certificate.clear()

    async def _renew_certificate(self) -> None:
        await renew_cert(self._directory.path, self._common.client, self.members.members(), self._token)

    async def stop(self, *, hand_off: bool = True) -> None:
        """Stop all components in bounded time, reporting interrupted attempts if the leader is reachable.

        Args:
            hand_off: False during a cluster-wide shutdown, when there is no leader to wait for.
        """
        self._should_release_lease = hand_off
        await self._common.stop()
