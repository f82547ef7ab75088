"""Build, start and stop a worker: a node that executes tasks and holds no log.

It has the parts of a member that do not need the log. It finds the leader by asking the members that it knows.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from raftd.app.credentials import accept_invitation, keep_renewed, renew_worker
from raftd.app.parts import Fatal, Parts
from raftd.base.config import Config
from raftd.blobs.cluster import Blobs
from raftd.errors import RaftdError
from raftd.node.blob_directory import RemoteDirectory
from raftd.security.certificates import is_later
from raftd.security.join_file import read
from raftd.services.server import ServerHost, Services
from raftd.services.serving import ServingNode
from raftd.services.worker_calls import WorkerCalls
from raftd.storage.directory import WorkerDirectory
from raftd.storage.key_files import read_own, read_trusted
from raftd.transport.admission import LogOnce
from raftd.transport.discovery import Discovery
from raftd.transport.member_calls import member_reports
from raftd.transport.peer_blobs import GrpcPeerBlobs


class WorkerServer:
    """A worker. Call ``start`` and then ``stop``, once each, on the same event loop.

    Args:
        directory: its open data directory. ``stop`` closes it.

    Raises:
        ConfigError: the certificate cannot be read, or the port is in use.
        StorageError: a file in the data directory cannot be read.
    """

    def __init__(self, config: Config, directory: WorkerDirectory, fatal: Fatal) -> None:
        self._config = config
        self._directory = directory
        self._parts = parts = Parts(config, directory, fatal)
        self._joined = read(config.join_file)
        self._token = self._joined.token
        """The token of the invitation in its certificate. The file may get another one."""
        self._has_later_keys = asyncio.Event()
        self.members = Discovery(
            partial(member_reports, parts.caller), self._addresses, directory.nodes(), directory.remember
        )
        peers = GrpcPeerBlobs(parts.caller, self.members.remote)
        asked = RemoteDirectory(self.members, peers)
        self.blobs = Blobs(parts.local.name, parts.blobs, peers, asked, asked.enter, is_worker=True)
        self.executor = parts.executor("worker", self.members, self.blobs)
        self.node = ServingNode(
            config=config,
            local=parts.local,
            executor=self.executor,
            caller=parts.caller,
            faults=parts.faults,
            started_at_ms=parts.started_at_ms,
        )
        calls = WorkerCalls(self.node, self.members, self._renew_certificate)
        services = Services(scheduler=calls, admin=calls, blobs=calls, stores=self.members, callers=calls)
        self._host = ServerHost(config.listen, parts.local, parts.faults, self.members, services)

    async def start(self) -> None:
        """Serve, find the leader, and execute tasks. If a part fails to start, stop the parts that already run."""
        parts = self._parts
        async with parts.starting() as started:
            started.push_async_callback(parts.mark_stopped)
            started.push_async_callback(parts.caller.close)
            parts.keep_running(
                self.members.run(),
                keep_renewed(parts.local.encryption, self._renew_certificate),
                self._follow_file(),
            )
            await parts.serve(self._host, self.executor, self.members.members)
            await parts.execute(self.executor)
            if self._config.metrics:
                parts.serve_metrics(self.executor)

    async def removed(self) -> None:
        """Wait forever. A worker needs no such check: the leader tells its executor, which then ends the process."""
        await asyncio.Event().wait()

    def _addresses(self) -> Sequence[str]:
        """Read the join file again, and return its addresses. The search for the leader does this if a member fails.

        If all members get new addresses at once, only a new file can tell this worker.
        """
        with suppress(RaftdError):  # a worker that runs does not need its file any more
            if (found := read(self._config.join_file)).cluster_id == self._joined.cluster_id:
                self._joined = found
        if is_later(self._joined.signing_certificates.encode(), self._parts.local.encryption.trusted):
            self._has_later_keys.set()
        return [address for _, address in self._joined.addresses]

    async def _follow_file(self) -> None:
        """Take new signing keys from the join file, if this worker was cut off while they were replaced."""
        path, failures = self._directory.path, LogOnce()
        while await self._has_later_keys.wait():
            try:
                joined = self._joined
                await accept_invitation(path, joined)
                self._token = joined.token
                self._parts.local.encryption.renew(read_own(path), read_trusted(path))
            except RaftdError as error:
                failures.once(
                    logging.WARNING, f"cannot get a certificate of the new signing key: {error.message}"
                )
            self._has_later_keys.clear()

    async def _renew_certificate(self) -> None:
        await renew_worker(self._directory.path, self._parts.caller, self.members.members(), self._token)

    async def stop(self, *, hand_over: bool = True) -> None:
        """Stop all parts, within a bounded time, and report the outcome of stopped attempts if the leader answers.

        Args:
            hand_over: has no effect, because a worker is never the leader.
        """
        await self._parts.stop()
