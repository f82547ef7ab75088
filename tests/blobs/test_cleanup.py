"""Blobs that nothing refers to are deleted on every node, and damaged copies are replaced."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from raftd.blobs.cleanup import GRACE_MS, INTERVAL_S, Cleanup
from raftd.blobs.local import Fetcher
from raftd.blobs.packs import SMALL_BYTES
from raftd.blobs.ref import BlobRef, ref_of
from raftd.blobs.small import SmallBlobs
from tests.blobs.fakes import FakeDirectory, FakeNetwork

NAMES = ("n1", "n2")
DATA = b"some bytes" + bytes(SMALL_BYTES)
REF = ref_of(DATA)
INTERVAL_MS = round(INTERVAL_S * 1000)


class Scene:
    """Two nodes, and a fake of the replicated list of blobs and the nodes that have them. n1 is the leader."""

    def __init__(self, path: Path, grace_ms: int = 0) -> None:
        self.path = path
        self.now_ms = 0
        self.network = FakeNetwork(path, NAMES, clock_ms=lambda: self.now_ms)
        self.directory = FakeDirectory(NAMES)
        self.during_barrier: Callable[[], Awaitable[object]] = self.directory.refresh
        self.cleanups = {
            name: Cleanup(
                name,
                self.network.nodes[name],
                self.directory,
                SmallBlobs(name, self.network.nodes[name], self.network.peers(name), self.directory),
                Fetcher(name, self.network.nodes[name], self.network.peers(name), self.directory),
                self._barrier,
                partial("n1".__eq__, name),
                grace_ms=grace_ms,
            )
            for name in NAMES
        }

    async def _barrier(self) -> None:
        await self.during_barrier()

    async def put(self, *holders: str) -> None:
        for name in holders:
            await self.network.nodes[name].put_bytes(DATA)
        self.directory.note(REF, *holders)

    def have(self, ref: BlobRef = REF) -> list[str]:
        return [name for name in NAMES if self.network.nodes[name].stat(ref.digest) is not None]

    def file(self, name: str) -> Path:
        return self.path / name / "pinned" / REF.digest


def test_an_unused_blob_is_deleted_everywhere_also_on_a_node_that_was_down(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene = Scene(tmp_path)
        await scene.put("n1", "n2")
        scene.directory.unused_digests.add(REF.digest)
        await scene.cleanups["n2"].clean()
        assert scene.have() == ["n1", "n2"], "only the leader decides"
        await scene.cleanups["n1"].clean()
        assert not scene.directory.records
        assert scene.have() == ["n2"]
        await scene.cleanups["n2"].clean()
        assert scene.have() == []

    asyncio.run(scenario())


def test_a_new_copy_is_kept_until_the_directory_can_list_it(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene = Scene(tmp_path, grace_ms=3_600_000)
        await scene.network.nodes["n2"].put_bytes(DATA)
        await scene.cleanups["n2"].clean()
        assert scene.have() == ["n2"]

    asyncio.run(scenario())


def test_a_check_for_damage_does_not_keep_an_unused_blob(tmp_path: Path) -> None:
    """A node with little data checks each copy more often than once in the time for which it keeps unused ones."""

    async def scenario() -> None:
        scene = Scene(tmp_path, grace_ms=GRACE_MS)
        await scene.put("n1", "n2")
        scene.directory.unused_digests.add(REF.digest)
        for _ in range(GRACE_MS // INTERVAL_MS + 1):
            for name in NAMES:
                assert name in scene.have()
                await scene.cleanups[name].clean()
            scene.now_ms += INTERVAL_MS
        assert scene.have() == []

    asyncio.run(scenario())


def test_a_copy_that_the_leader_has_just_recorded_is_not_deleted(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene = Scene(tmp_path)
        await scene.put("n1", "n2")
        scene.directory.older[REF.digest] = None  # n2 has not applied the entry yet
        await scene.cleanups["n2"].clean()
        assert scene.have() == ["n1", "n2"]

    asyncio.run(scenario())


def test_a_copy_that_is_stored_again_during_a_cleanup_is_not_deleted(tmp_path: Path) -> None:
    """The node is paused for a long time after it has decided to delete the old copy."""

    async def scenario() -> None:
        scene = Scene(tmp_path, grace_ms=GRACE_MS)
        await scene.network.nodes["n2"].put_bytes(DATA)
        scene.now_ms += GRACE_MS

        async def store_again() -> None:
            await scene.network.nodes["n2"].put_bytes(DATA)
            scene.now_ms += 2 * GRACE_MS

        scene.during_barrier = store_again
        await scene.cleanups["n2"].clean()
        assert scene.have() == ["n2"]

    asyncio.run(scenario())


def test_damaged_and_missing_copies_are_replaced(tmp_path: Path) -> None:
    async def scenario() -> None:
        scene = Scene(tmp_path)
        await scene.put("n1", "n2")
        scene.file("n2").write_bytes(b"same" + DATA[4:])
        await scene.cleanups["n2"].clean()
        assert scene.file("n2").read_bytes() == DATA
        scene.network.nodes["n1"].disk.delete(REF.digest)
        await scene.cleanups["n1"].clean()
        assert scene.file("n1").read_bytes() == DATA

    asyncio.run(scenario())
