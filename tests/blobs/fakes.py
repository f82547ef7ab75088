"""Nodes with real blob stores and a simulated network, which can disconnect, hang, and send wrong bytes."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Any

from raftd.blobs.disk import DiskBlobs
from raftd.blobs.local import LocalBlobs
from raftd.blobs.packs import Packs
from raftd.blobs.ref import BlobRef, ref_of
from raftd.errors import PeerUnreachable, RaftdError
from raftd.filesystem import RealFileSystem
from raftd.scheduler.model import BlobRecord


async def stream(frames: Iterable[bytes]) -> AsyncIterator[bytes]:
    for frame in frames:
        yield frame


class FakeFiles(RealFileSystem):
    """The file system of a node whose disk can be full.

    Args:
        is_full: returns whether it is.
    """

    def __init__(self, is_full: Callable[[], bool] = lambda: False) -> None:
        self._is_full = is_full

    def available_bytes(self, path: str) -> int:
        return 0 if self._is_full() else super().available_bytes(path)


def local_blobs(path: Path, is_full: Callable[[], bool] = lambda: False, **options: Any) -> LocalBlobs:
    """Return a blob store in this directory. The options are those of ``DiskBlobs``."""
    return LocalBlobs(DiskBlobs(path, **options), Packs(FakeFiles(is_full), f"{path}/packs"))


class FakeNetwork:
    """The blob stores of all nodes, and the faults between them."""

    def __init__(self, path: Path, names: Iterable[str], *, clock_ms: Callable[[], int] = lambda: 0) -> None:
        self.full: set[str] = set()
        """Nodes whose disk is full."""
        self.nodes = {
            name: local_blobs(
                path / name, partial(self._is_full, name), sync=partial(self._sync, name), clock_ms=clock_ms
            )
            for name in names
        }
        self.cut: set[str] = set()
        """Nodes that cannot be reached; calls to them fail at once."""
        self.paused: set[str] = set()
        """Nodes that neither answer nor close a connection."""
        self.lying: set[str] = set()
        """Nodes that send wrong bytes."""
        self.pushes: list[str] = []
        self.pulls: list[str] = []
        self.pull_gate = asyncio.Event()
        self.pull_gate.set()

    def _is_full(self, name: str) -> bool:
        return name in self.full

    def _sync(self, name: str, fd: int) -> None:
        if self._is_full(name):
            raise OSError(errno.ENOSPC, "no space")

    def peers(self, local_name: str) -> FakePeers:
        return FakePeers(self, local_name)


class FakePeers:
    """The ``PeerBlobs`` of one node."""

    def __init__(self, network: FakeNetwork, local_name: str) -> None:
        self._network = network
        self._local_name = local_name

    async def push(self, node: str, digest: str) -> None:
        self._network.pushes.append(node)
        await self._reach(node)
        async with aclosing(await self._network.nodes[self._local_name].open(digest)) as frames:
            await self._network.nodes[node].put(frames, digest=digest)

    async def pull(self, node: str, digest: str) -> AsyncGenerator[bytes, None]:
        self._network.pulls.append(node)
        await self._network.pull_gate.wait()
        if node in self._network.cut:
            raise PeerUnreachable(f"{node} cannot be reached")
        async with aclosing(await self._network.nodes[node].open(digest)) as frames:
            async for frame in frames:
                await self._reach(node)
                yield bytes(len(frame)) if node in self._network.lying else frame

    async def push_small(self, node: str, blobs: Mapping[str, bytes]) -> None:
        self._network.pushes.append(node)
        await self._reach(node)
        await self._network.nodes[node].put_small(blobs)

    async def pull_small(self, node: str, digests: Sequence[str]) -> dict[str, bytes]:
        self._network.pulls.append(node)
        await self._network.pull_gate.wait()
        await self._reach(node)
        found = await self._network.nodes[node].read_small(digests)
        return {
            digest: bytes(len(data)) if node in self._network.lying else data
            for digest, data in found.items()
        }

    async def _reach(self, node: str) -> None:
        if node in self._network.cut:
            raise PeerUnreachable(f"{node} cannot be reached")
        if node in self._network.paused:
            await asyncio.Event().wait()


class FakeDirectory:
    """A ``BlobDirectory`` with content set by the test."""

    def __init__(self, voters: Iterable[str]) -> None:
        self.records: dict[str, BlobRecord] = {}
        self.older: dict[str, BlobRecord | None] = {}
        """By digest: the outdated record that a follower still has, or None if it has no record yet."""
        self.down: set[str] = set()
        self.unused_digests: set[str] = set()
        self.input_digests: set[str] = set()
        self._voters = tuple(voters)

    async def forget(self, digests: Sequence[str]) -> None:
        """Remove these blobs from the directory."""
        for digest in digests:
            self.unused_digests.discard(digest)
            del self.records[digest]

    def note(self, ref: BlobRef, *holders: str) -> None:
        self.records[ref.digest] = BlobRecord(ref, holders)

    def record(self, digest: str) -> BlobRecord | None:
        return self.older[digest] if digest in self.older else self.records.get(digest)

    async def latest_record(self, digest: str) -> BlobRecord | None:
        self.older.clear()
        return self.records.get(digest)

    def unused(self, records: Sequence[BlobRecord]) -> list[str]:
        return [record.ref.digest for record in records if record.ref.digest in self.unused_digests]

    async def refresh(self) -> None:
        self.older.clear()

    def is_needed(self, digest: str, node: str) -> bool:
        record = self.record(digest)
        return record is not None and node in record.holders

    def inputs(self) -> Collection[str]:
        return self.input_digests

    def slices(self) -> Iterator[tuple[BlobRecord, ...]]:
        return iter([tuple(self.records.values())])

    async def add_copies(self, ref: BlobRef, holders: Sequence[str]) -> None:
        known = self.records.get(ref.digest, BlobRecord(ref, ()))
        self.note(ref, *sorted({*known.holders, *holders}))

    def voters(self) -> tuple[str, ...]:
        return self._voters

    def elect(self, *voters: str) -> None:
        """Set the voters."""
        self._voters = voters

    def is_up(self, node: str) -> bool:
        return node not in self.down


class FakeSmallBlobs:
    """A ``SmallStore`` in memory, which all nodes of a test share."""

    def __init__(self) -> None:
        self.blobs: dict[str, bytes] = {}
        self.refusal: RaftdError | None = None

    async def store(self, blobs: Iterable[bytes]) -> tuple[list[BlobRef], tuple[str, ...]]:
        await asyncio.sleep(0)
        if self.refusal is not None:
            raise self.refusal
        refs = []
        for blob in blobs:
            refs.append(ref_of(blob))
            self.blobs[refs[-1].digest] = blob
        return refs, ("n1", "n2")

    async def read(self, digests: Collection[str]) -> dict[str, bytes]:
        return {digest: self.blobs[digest] for digest in digests if digest in self.blobs}
