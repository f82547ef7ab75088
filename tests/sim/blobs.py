"""The real blob stores of a node, with their replication and cleanup, and the invariant that they keep.

Small blobs are on a simulated disk of their own, and large ones in a temporary directory. All times are a tenth of the
real ones or less, so that blobs are deleted while a run still has faults.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar, cast

from raftd.blobs.cleanup import Cleanup
from raftd.blobs.disk import DiskBlobs
from raftd.blobs.local import Fetcher, LocalBlobs
from raftd.blobs.packs import SMALL_BYTES, Packs
from raftd.blobs.replicate import Replicator, Upkeep
from raftd.blobs.small import SmallBlobs
from raftd.errors import NoLeader, Unavailable
from raftd.node.results import ASK_TIMEOUT_S, Directory, ResultBlobs
from raftd.scheduler.commands import Command, ForgetBlobs, RecordBlob
from raftd.scheduler.indexes import blob_key
from raftd.scheduler.model import BlobRecord, BlobRef
from raftd.scheduler.replies import Recorded, Reply
from raftd.scheduler.state import State
from tests.sim.disk import SimulatedDisk
from tests.sim.network import Host

if TYPE_CHECKING:
    from tests.sim.machine import SimulatedNode
    from tests.sim.world import World

T = TypeVar("T")

STORE_TIMEOUT_S = 1.0
GRACE_S = 3.0
INTERVAL_S = 1.0


class BlobDisk:
    """The blobs on one machine.

    Attributes:
        local: the blobs as the last process of the node has opened them.
    """

    def __init__(self, path: Path, clock_ms: Callable[[], int]) -> None:
        self._path = path
        self._clock_ms = clock_ms
        self._packs = SimulatedDisk()
        self._packs.mkdir("/blobs")
        self._packs.fsync_dir("/")
        self.local: LocalBlobs

    def open(self) -> LocalBlobs:
        """Open the blobs for a new process."""
        files = DiskBlobs(self._path, sync=lambda _: None, clock_ms=self._clock_ms)
        self.local = LocalBlobs(files, Packs(self._packs, "/blobs/packs"))
        return self.local

    def power_off(self) -> None:
        """Lose everything that was not synced."""
        self._packs.power_off(lambda _: False, lambda _: 0)


class NodeBlobs:
    """The parts of one process that handle blobs, connected as ``raftd.wiring`` does.

    It replaces the gRPC calls between them (``PeerBlobs``, ``DirectoryWriter``), and gives the slots a store
    (``ResultStore``, ``BlobStore``).
    """

    def __init__(self, host: SimulatedNode) -> None:
        self._host = host
        name = host.name
        self.local = local = host.machine.blob_disk.open()
        directory = Directory(lambda: host.state, host.members, host.node)
        self.small = SmallBlobs(name, local, self, directory, hedge_ms=200, timeout_s=STORE_TIMEOUT_S)
        fetcher = Fetcher(name, local, self, directory)
        replicator = Replicator(name, local, self, directory.is_up)
        self._results = ResultBlobs(local, self.small, replicator, fetcher, directory, self)
        self.upkeep = Upkeep(
            name, directory, self.small, fetcher, replicator, self._leads, check_all_s=6.0, lost_after_s=10.0
        )
        self.cleanup = Cleanup(
            name,
            local,
            directory,
            self.small,
            fetcher,
            self._write_barrier,
            self._leads,
            interval_s=INTERVAL_S,
            grace_ms=round(1000 * GRACE_S),
            small_grace_s=GRACE_S,
        )

    def _leads(self) -> bool:
        return self._host.node.leads

    # Methods for the slots.

    async def put(self, data: bytes, task_id: int) -> BlobRef:
        return await self._results.put(data, task_id)

    async def put_file(self, path: Path, task_id: int) -> BlobRef:
        return await self.put(content_of(bytes(path)), task_id)

    async def fetch(self, digest: str) -> Path:
        return await self._results.fetch(digest)

    # What ``raftd.services.blobs.BlobsService`` does.

    async def enter(self, ref: BlobRef, holders: Sequence[str], task_id: int = 0) -> None:
        reply = await self._propose(RecordBlob(ref, tuple(holders), task_id))
        assert isinstance(reply, Recorded), reply
        if holders and not reply.holders:
            raise Unavailable("the holders have left the cluster")

    async def _write_barrier(self) -> None:
        await self._propose(ForgetBlobs(()))
        await self._host.node.read_barrier(timeout=ASK_TIMEOUT_S)

    async def _propose(self, command: Command) -> Reply:
        async def propose(leader: SimulatedNode) -> Reply:
            return (await leader.node.propose([command], timeout=ASK_TIMEOUT_S))[0]

        if not (leader := self._host.members.name_of(self._host.node.leader)):
            raise NoLeader("no leader is known")
        return await self._call(leader, propose)

    # Methods of ``raftd.blobs.local.PeerBlobs``.

    async def push(self, node: str, digest: str) -> None:
        data = await self._read(digest)
        await self._call(node, lambda other: other.blobs.local.put_bytes(data))

    async def pull(self, node: str, digest: str) -> AsyncGenerator[bytes, None]:
        yield await self._call(node, lambda other: other.blobs._read(digest))

    async def push_small(self, node: str, blobs: Mapping[str, bytes]) -> None:
        await self._call(node, lambda other: other.blobs.local.put_small(blobs))

    async def pull_small(self, node: str, digests: Sequence[str]) -> dict[str, bytes]:
        return await self._call(node, lambda other: other.blobs.local.read_small(digests))

    async def _read(self, digest: str) -> bytes:
        async with aclosing(await self.local.open(digest)) as frames:
            return b"".join([frame async for frame in frames])

    async def _call(self, node: str, work: Callable[[SimulatedNode], Awaitable[T]]) -> T:
        if node == self._host.name:
            return await work(self._host)

        def serve(host: Host) -> Awaitable[T]:
            return work(cast("SimulatedNode", host))

        world = self._host.world
        return await world.network.between(self._host, world.by_name(node).store_id, serve)


def content_of(path: bytes) -> bytes:
    """Return the bytes of a simulated file. If its name begins with "large", it is not a small blob."""
    return path + bytes(SMALL_BYTES if path.startswith(b"large") else 0)


class BlobsKept:
    """The invariant BlobsKept: what a task refers to has a record with holders, and each holder has its copy.

    It is checked when an entry is applied for the first time, and after each change of a blob store.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._records: list[BlobRecord] = []
        self._copy_count = 0

    def applied(self, state: State) -> None:
        """Check the state after the newest entry."""
        self._records = list(state.blobs.values())
        lost = state.indexes.blob_users.keys() - {
            blob_key(one.ref.digest) for one in self._records if one.holders
        }
        for node in state.nodes.values() if lost else ():
            for task_id in (*node.occupants, *(one for queue in node.reserved for one in queue)):
                # An attempt names a blob before it stores it.
                lost -= {blob_key(digest) for digest in state.tasks[task_id].stored}
        if lost:
            self._world.checks.fail(
                "BlobsKept", f"a task refers to blob {min(lost):064x}, and no node has it"
            )
        self.check_copies()

    def check_copies(self) -> None:
        """Check the disks of all holders."""
        for record in self._records:
            for name in record.holders:
                if self._world.by_name(name).blob_disk.local.stat(record.ref.digest) is None:
                    self._world.checks.fail(
                        "BlobsKept", f"{name} has deleted its copy of blob {record.ref.digest}"
                    )
        count = sum(host.blobs.local.total()[0] for host in self._world.hosts)
        if count < self._copy_count and len(self._world.hosts) == len(self._world.machines):
            self._world.trace.count("blob deleted")
        self._copy_count = count
