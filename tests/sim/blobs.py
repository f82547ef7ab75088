"""The real blob stores of a node, with their replication and cleanup, and the invariant that they keep.

Small blobs are on a simulated disk of their own, and large ones in a temporary directory. All times are a tenth of the
real ones or less, so that blobs are deleted while a run still has faults.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar, cast

from raftd.blobs.cluster import Blobs
from raftd.blobs.disk import DiskBlobs
from raftd.blobs.local import LocalBlobs, Piece
from raftd.blobs.packs import SMALL_BYTES, Packs
from raftd.errors import NoLeader, Unavailable
from raftd.leader.blob_upkeep import Upkeep
from raftd.node.blob_cleanup import Cleanup
from raftd.node.blob_directory import ASK_TIMEOUT_S, AppliedDirectory
from raftd.node.member import Member
from raftd.scheduler.state.commands import Command, ForgetBlobs, RecordBlob
from raftd.scheduler.state.indexes import blob_key
from raftd.scheduler.state.model import BlobRecord, BlobRef
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Recorded, Reply
from tests.sim.disk import SimulatedDisk
from tests.sim.network import Host

if TYPE_CHECKING:
    from tests.sim.machine import SimulatedNode
    from tests.sim.world import SimulatedWorld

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
    """The parts of one process that handle blobs, connected as ``raftd.app`` does.

    It replaces the gRPC calls between them (``PeerBlobs``, ``Enter``), and gives the slots a store
    (``BlobStore``).
    """

    def __init__(self, host: SimulatedNode) -> None:
        self._host = host
        self.local = host.machine.blob_disk.open()
        directory = AppliedDirectory(host.state_machine, host.members, host.node)
        self.cluster = Blobs(
            host.name, self.local, self, directory, self._enter, hedge_s=0.2, timeout_s=STORE_TIMEOUT_S
        )

    def duties(self, member: Member) -> tuple[Upkeep, Cleanup]:
        idle_ms = round(1000 * GRACE_S)
        return (
            Upkeep(member, check_all_s=6.0, lost_after_s=10.0),
            Cleanup(member, self._write_barrier, interval_s=INTERVAL_S, grace_s=GRACE_S, idle_ms=idle_ms),
        )

    # Methods for the slots.

    async def put(self, data: bytes, task_id: int) -> BlobRef:
        return await self.cluster.put(data, task_id)

    async def put_file(self, path: Path, task_id: int) -> BlobRef:
        return await self.put(content_of(bytes(path)), task_id)

    async def fetch(self, digest: str) -> Path:
        return await self.cluster.fetch(digest)

    # What ``raftd.services.blob_calls.BlobsService`` does.

    async def _enter(self, ref: BlobRef, holders: Sequence[str], task_id: int) -> None:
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

    # Methods of ``raftd.blobs.cluster.PeerBlobs``. All pieces travel in one message.

    async def push(self, node: str, pieces: AsyncIterator[Piece]) -> None:
        sent = [piece async for piece in pieces]
        await self._call(node, lambda other: other.blobs._receive(sent))

    async def _receive(self, sent: Sequence[Piece]) -> None:
        async def pieces() -> AsyncIterator[Piece]:
            for piece in sent:
                yield piece

        await self.local.write(await self.local.receive_group(pieces()))

    async def pull(self, node: str, digests: Sequence[str]) -> AsyncGenerator[Piece, None]:
        for piece in await self._call(node, lambda other: other.blobs._send(digests)):
            yield piece

    async def _send(self, digests: Sequence[str]) -> list[Piece]:
        async with aclosing(self.local.send(await self.local.load(digests))) as pieces:
            return [piece async for piece in pieces]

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

    def __init__(self, world: SimulatedWorld) -> None:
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
