"""Streaming blob uploads and downloads, with failover. Downloads are verified against their digest."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from itertools import count
from math import inf
from typing import BinaryIO

from raftctl.client.blobs import node_files
from raftctl.client.blobs.groups import GroupQueue
from raftctl.client.models import BlobRef
from raftctl.client.routing.channels import Req, Res, UnaryRpc
from raftctl.client.routing.failover import Failover
from raftctl.client.routing.router import Router
from raftctl.client.routing.rpc_errors import describe_failures
from raftd import errors
from raftd.base.digests import Hash, digest_of
from raftd.base.frame_size import MIN_FRAME_BYTES, AdaptiveFrameSize
from raftd.pb import blobs_pb2 as pb
from raftd.wire.stream import upload

_Frames = AsyncGenerator[bytes, None]

DIRECT_READ_BYTES = 256 * 1024
"""Above this size, it pays to look up the replicas: any other node would have to fetch and store the blob first."""
STAT_TIMEOUT_S = 1.0
"""The timeout for that lookup."""
GROUP_TIMEOUT_S = 2.0
"""How long a group of small blobs may go without any progress from its node, before they fall back to streams."""
STALL_GRACE_S = 7.0
"""Added to the upload timeout, so that the receiving node has time to switch from a stalled voter to another."""
STALL_PROBE_S = 2.0
"""After this long without progress, a transfer probes its node, which has as long again to respond."""


class Transfers:
    """Uploads and downloads blobs. Timeouts measure the time without progress, so they do not limit the blob size.

    Transfers with the same node share their progress, because on a slow link they queue behind each other.

    The owner of a local cluster first tries to pass a large blob as a file, within the same RPCs.

    Args:
        on_progress: called for each frame sent or received, as evidence that the node is responsive.
    """

    def __init__(self, router: Router, on_progress: Callable[[], None]) -> None:
        self._router = router
        self._on_progress = on_progress
        self._cluster_dir = router.endpoints.state if router.endpoints.owns_state else None
        self._frame_sizes: defaultdict[str, AdaptiveFrameSize] = defaultdict(AdaptiveFrameSize)
        self._progress_at_s: defaultdict[str, float] = defaultdict(lambda: -inf)
        self._workers: set[str] = set()  # by address
        self._gets, self._puts = GroupQueue(self._get_group), GroupQueue(self._put_group)

    async def try_get_grouped(self, ref: BlobRef) -> bytes | None:
        """Download a small blob together with concurrent ones. Return None if the caller must use `get`."""
        return await self._gets.transfer(ref) if self._gets.accepts(ref.size_bytes) else None

    async def try_put_grouped(self, ref: BlobRef, file: BinaryIO) -> bool:
        """Upload a small blob together with concurrent ones. Return False if the caller must use `put`."""
        if not self._puts.accepts(ref.size_bytes):
            return False
        file.seek(0)
        data = file.read(ref.size_bytes)
        return digest_of(data) == ref.digest and await self._puts.transfer(ref, data) is not None

    async def _get_group(self, group: Mapping[str, bytes]) -> dict[str, bytes]:
        response = await self._call_group(lambda s: s.blobs.GetGroup, pb.GetGroupRequest(digests=group))
        return {digest_of(data): data for data in response.contents}

    async def _put_group(self, group: Mapping[str, bytes]) -> dict[str, bytes]:
        await self._call_group(lambda s: s.blobs.PutGroup, pb.PutGroupRequest(contents=group.values()))
        return dict.fromkeys(group, b"")

    async def _call_group(self, rpc: UnaryRpc[Req, Res], request: Req) -> Res:
        timeout_s = self._router.latency.extend(GROUP_TIMEOUT_S)
        failover, address = Failover(self._router, timeout_s, rounds=2), ""
        while not address:
            try:
                address = await self._next_member(failover)
            except errors.Unavailable as error:
                await failover.on_failure(error)
        with self._router.map_errors(address):
            async with self._stall_timeout(failover, timeout_s):
                response = await rpc(self._router.stubs(address))(request, metadata=self._router.metadata)
        self._record_progress(failover, 1)
        return response

    async def get(
        self, digest: str, file: BinaryIO, timeout_s: float, size_bytes: int = 0, max_bytes: float = inf
    ) -> None:
        """Download a blob into a file from any node that has it.

        Args:
            digest: the hex BLAKE3 digest of the contents.
            file: an empty file, which is rewound after a failover, or a `Passthrough`. That receives only the stream,
                which the node verifies before sending it.
            timeout_s: the maximum time without progress.
            size_bytes: the size, if known. A large blob is then read directly from a node with a replica.
            max_bytes: abort if a node sends more than this.

        Raises:
            BlobNotFound: no node has the blob.
            BlobUnreadable: no replica became readable in time.
            BlobCorrupt: every replica received was corrupt.
            StorageError: the nodes that responded have failing disks.
            Unavailable: no node responded in time.
        """
        avoid = await self._find_other_nodes(digest, timeout_s) if size_bytes > DIRECT_READ_BYTES else None
        failover = Failover(self._router, timeout_s, avoid=avoid)
        other_nodes: set[str] = set()
        disk_errors: dict[str, errors.RaftdError] = {}
        not_found: errors.BlobNotFound | None = None
        reporter = ""  # the node that returned `not_found`
        while True:
            try:
                address = await self._next_member(failover)
                # If the node's file is bad, the stream makes the node detect and repair that.
                for accepts_file in (True, False) if self._cluster_dir and file.seekable() else (False,):
                    request = pb.GetBlobRequest(digest=digest, accepts_file=accepts_file)
                    with self._router.map_errors(address):
                        async with self._stall_timeout(failover, timeout_s):
                            frames = self._read(address, request)
                            if await self._write(frames, file, failover, max_bytes) == digest:
                                return
                name = self._router.nodes.name_of(address)
                raise errors.BlobCorrupt(f"{name} sent corrupt blob {digest[:12]} ({file.tell()} bytes)")
            except (
                errors.Unavailable,
                errors.BlobNotFound,
                errors.BlobCorrupt,
                errors.StorageError,
            ) as error:
                if file.tell() > max_bytes:
                    raise
                if isinstance(error, errors.BlobNotFound):
                    not_found, reporter = error, failover.address
                if isinstance(error, errors.BlobNotFound | errors.NotLeader):
                    other_nodes.add(failover.address)
                elif not_found is not None:
                    # The failed node may have been removed from the cluster, and would then never respond.
                    await self._router.refresh_members(reporter, failover.remaining_s)
                if not_found is not None and other_nodes.issuperset(self._router.nodes.addresses):
                    raise not_found from None
                await failover.on_failure(self._name_disks(error, failover.address, disk_errors))

    async def _find_other_nodes(self, digest: str, timeout_s: float) -> dict[str, int]:
        """Return the addresses of the nodes without a replica, as the `avoid` argument of `Failover`."""
        nodes, request = self._router.nodes, pb.StatBlobRequest(digest=digest)
        try:
            stat = await self._router.call(
                lambda s: s.blob_records.Stat, request, min(timeout_s, STAT_TIMEOUT_S)
            )
        except (errors.Unavailable, errors.BlobNotFound):  # replicas are readable without a leader
            return {}
        return dict.fromkeys(set(nodes.addresses).difference(map(nodes.address_of, stat.locations)), 1)

    async def _read(self, address: str, request: pb.GetBlobRequest) -> _Frames:
        """Yield a blob's unverified contents from a node's stream or file. Empty frames are keepalives."""
        as_file = False
        responses = self._router.download(address, lambda s: s.blobs.Get, request, inf)
        async with contextlib.aclosing(responses):
            async for response in responses:
                as_file |= response.as_file
                yield response.data
        if as_file and self._cluster_dir:
            node = self._router.nodes.name_of(address)
            for data in node_files.read_replica(self._cluster_dir, node, request.digest):
                yield data
                await asyncio.sleep(0)

    async def _write(self, frames: _Frames, file: BinaryIO, failover: Failover, max_bytes: float) -> str:
        """Overwrite the file with the frames. Return their digest, or an empty string if they exceed `max_bytes`."""
        file.seek(0)
        file.truncate()
        hasher, keepalive_count = Hash(), 0
        async with contextlib.aclosing(frames):
            async for data in frames:
                file.write(data)
                if file.tell() > max_bytes:
                    return ""
                hasher.update(data)
                if not data:
                    keepalive_count += 1
                self._record_progress(failover, file.tell() + keepalive_count)
        return hasher.digest()

    async def put(self, ref: BlobRef, file: BinaryIO, timeout_s: float, *, is_argument: bool = False) -> None:
        """Upload a file and wait until it is durable on a majority of the voters. Skip the data if they have it.

        Args:
            is_argument: only calls will use it, so releasing them may delete it.

        Raises:
            Unavailable: the upload made no progress for `timeout_s` seconds before reaching a majority.
            DiskFull: no node has enough disk space.
            StorageError: no node has a working disk.
        """
        header = pb.PutHeader(digest=ref.digest, size_bytes=ref.size_bytes, is_argument=is_argument)
        if self._cluster_dir:
            header.spool_id = int.from_bytes(os.urandom(8))
        failover = Failover(self._router, timeout_s)
        disk_errors: dict[str, errors.RaftdError] = {}
        while True:
            try:
                address = await self._next_member(failover)
                return await self._put_to(address, header, file, failover, timeout_s)
            except (errors.Unavailable, errors.StorageError) as error:
                failure = self._name_disks(error, failover.address, disk_errors)
                if disk_errors and self._workers.union(disk_errors).issuperset(self._router.nodes.addresses):
                    raise failure from None
                await failover.on_failure(failure)

    def _name_disks(
        self, error: errors.RaftdError, address: str, disk_errors: dict[str, errors.RaftdError]
    ) -> errors.RaftdError:
        """Add a disk error to `disk_errors`, and return one that lists them by node. Other errors pass through."""
        if isinstance(error, errors.DiskFull | errors.StorageError):
            disk_errors[address] = error
        elif address not in self._workers:
            return error
        elif not disk_errors:
            return errors.NodeUnreachable(error.message)  # unlike NotLeader, it hides no member's error
        error = next(reversed(disk_errors.values()))
        by_name = {self._router.nodes.name_of(node): cause for node, cause in disk_errors.items()}
        return type(error)(describe_failures(by_name), error.hint)

    async def _put_to(
        self, address: str, header: pb.PutHeader, file: BinaryIO, failover: Failover, timeout_s: float
    ) -> None:
        put = self._router.stubs(address).blobs.Put
        frame_size, now_s, ack_counter = self._frame_sizes[address], asyncio.get_running_loop().time, count()

        async def frames() -> AsyncIterator[pb.PutRequest]:
            if self._cluster_dir and (spool_id := header.spool_id):
                header.spool_id = 0  # a retry uses the stream
                node = self._router.nodes.name_of(address)
                if await node_files.write_spool(
                    self._cluster_dir, node, spool_id, file, size_bytes=header.size_bytes, on_progress=on_ack
                ):
                    yield pb.PutRequest(spooled=True)
                    return
                file.seek(0)
            while data := file.read(frame_size.frame_bytes(now_s())):
                yield pb.PutRequest(data=data)
                frame_size.record(len(data), now_s())

        def on_ack() -> None:
            self._record_progress(failover, file.tell() + next(ack_counter))

        file.seek(0)
        is_inline = header.size_bytes <= MIN_FRAME_BYTES
        request = pb.PutRequest(header=header, data=file.read(header.size_bytes) if is_inline else b"")
        with self._router.map_errors(address):
            async with self._stall_timeout(failover, timeout_s + STALL_GRACE_S):
                await upload(
                    put(metadata=self._router.metadata), request, None if is_inline else frames(), on_ack
                )

    def _record_progress(self, failover: Failover, position: int) -> None:
        self._on_progress()
        self._progress_at_s[failover.address] = time.monotonic()
        failover.progress(position)

    def _is_progressing(self, address: str) -> bool:
        return time.monotonic() - self._progress_at_s[address] < STALL_PROBE_S

    @contextlib.asynccontextmanager
    async def _stall_timeout(self, failover: Failover, idle_s: float) -> AsyncIterator[None]:
        """Raise TimeoutError if the current node freezes, does not start in time, or then stalls for `idle_s`."""
        address, started_s = failover.address, time.monotonic()

        def remaining_s() -> float:
            progress_s = self._progress_at_s[address]
            return progress_s + idle_s - time.monotonic() if progress_s > started_s else failover.remaining_s

        async def watch() -> None:
            is_frozen = False
            while remaining_s() > 0 and not is_frozen:
                await asyncio.sleep(min(remaining_s(), STALL_PROBE_S))
                if remaining_s() > STALL_PROBE_S:
                    is_frozen = await self._is_frozen(address)
                    if failover.error is None and (is_frozen or self._is_progressing(address)):
                        failover.restart()  # the wait must not use up the next node's time
            timeout.reschedule(0)

        async with asyncio.timeout(None) as timeout:
            watcher = asyncio.create_task(watch())  # Cancelled below.
            try:
                yield
            finally:
                watcher.cancel()

    async def _is_frozen(self, address: str) -> bool:
        """Return whether a node is unresponsive while another responds. If none does, the link may just be slow."""
        if self._is_progressing(address):
            return False
        probes = (
            self._router.probe(node, STALL_PROBE_S) for node in (address, *self._router.nodes.addresses)
        )
        outcomes = await asyncio.gather(*probes, return_exceptions=True)
        failed = [isinstance(outcome, BaseException) for outcome in outcomes]
        return failed[0] and not all(failed) and not self._is_progressing(address)

    async def _next_member(self, failover: Failover) -> str:
        """Return the next node's address. Probe it first, unless another transfer shows that it is up.

        Raises:
            NotLeader: the node is a worker, which does not serve blobs. The probe has recorded the leader.
            Unavailable: the node is unreachable.
        """
        address = await failover.next()
        if failover.error is None and self._is_progressing(address):
            return address
        info = await self._router.probe(address, min(failover.remaining_s, failover.probe_s))
        if info.raft_role == "worker":
            self._workers.add(address)
            raise errors.NotLeader(f"{info.name} is a worker; only members serve blobs")
        return address
