"""Small blobs in the cluster: many share a message and an fsync, and no minority of the nodes can lose one."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import combinations
from pathlib import Path

import pytest

from raftd.blobs.cleanup import Cleanup
from raftd.blobs.local import Fetcher
from raftd.blobs.ref import NotEnoughReplicas, ref_of
from raftd.blobs.small import GROUP_BYTES, SmallBlobs
from raftd.errors import DiskFull
from tests.blobs.fakes import FakeDirectory, FakeNetwork

NAMES = ("n1", "n2", "n3", "n4", "n5")
BLOBS = [b"%d" % number * 1000 for number in range(50)]


class Scene:
    """Five nodes; each can store small blobs."""

    def __init__(self, path: Path, hedge_ms: int = 60_000) -> None:
        self.network = FakeNetwork(path, NAMES)
        self.directory = FakeDirectory(NAMES)
        self.small = {
            name: SmallBlobs(
                name, self.network.nodes[name], self.network.peers(name), self.directory, hedge_ms=hedge_ms
            )
            for name in NAMES
        }

    async def store(self, *blobs: bytes, by: str = "n1") -> tuple[str, ...]:
        """Store blobs through one node, and record their holders, as the log does."""
        refs, holders = await self.small[by].store(blobs)
        assert refs == [ref_of(blob) for blob in blobs]
        for ref in refs:
            self.directory.note(ref, *holders)
        return holders

    def holders(self, blob: bytes) -> set[str]:
        """Return the nodes that really have a replica."""
        return {
            name for name in NAMES if self.network.nodes[name].packs.place(ref_of(blob).digest) is not None
        }

    def cleanup(self, name: str) -> Cleanup:
        local = self.network.nodes[name]
        return Cleanup(
            name,
            local,
            self.directory,
            self.small[name],
            Fetcher(name, local, self.network.peers(name), self.directory),
            self.directory.refresh,
            lambda: name == "n1",
            small_grace_s=0,
        )


def run(scene: Scene, scenario: Callable[[Scene], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(30):
            await scenario(scene)

    asyncio.run(main())


def test_the_loss_of_any_minority_loses_no_stored_blob(tmp_path: Path) -> None:
    async def scenario(scene: Scene) -> None:
        for number, blob in enumerate(BLOBS[:15]):
            await scene.store(blob, by=NAMES[number % 5])
        for lost in combinations(NAMES, 2):
            scene.network.cut = set(lost)
            for reader in set(NAMES) - set(lost):
                found = await scene.small[reader].read([ref_of(blob).digest for blob in BLOBS[:15]])
                assert sorted(found.values()) == sorted(BLOBS[:15])

    run(Scene(tmp_path), scenario)


@pytest.mark.parametrize(("voter_count", "majority"), [(2, 2), (4, 3)])
def test_half_of_the_voters_are_not_enough(tmp_path: Path, voter_count: int, majority: int) -> None:
    async def scenario(scene: Scene) -> None:
        scene.directory.elect(*NAMES[:voter_count])
        assert len(await scene.store(b"one")) == majority
        scene.network.cut = set(NAMES[voter_count // 2 :])
        with pytest.raises(NotEnoughReplicas):
            await scene.store(b"two")

    run(Scene(tmp_path), scenario)


def test_blobs_that_arrive_together_share_a_message(tmp_path: Path) -> None:
    async def scenario(scene: Scene) -> None:
        await asyncio.gather(*(scene.store(blob) for blob in BLOBS))
        assert len(scene.network.pushes) == 2, "one message to each of two other nodes"
        assert all(len(scene.holders(blob)) == 3 for blob in BLOBS)

    run(Scene(tmp_path), scenario)


def test_blobs_collect_while_others_are_stored(tmp_path: Path) -> None:
    async def scenario(scene: Scene) -> None:
        scene.network.paused = set(NAMES[1:])
        storing = []
        for blob in BLOBS:
            storing.append(asyncio.create_task(scene.store(blob)))
            for _ in range(5):
                await asyncio.sleep(0)
        assert len(scene.network.pushes) == 4, "two groups are on their way, each to two other nodes"
        for one in storing:
            one.cancel()

    run(Scene(tmp_path), scenario)


def test_a_large_group_is_split(tmp_path: Path) -> None:
    async def scenario(scene: Scene) -> None:
        blobs = [b"%d" % number + bytes(GROUP_BYTES // 4) for number in range(12)]
        await asyncio.gather(*(scene.store(blob) for blob in blobs))
        assert len(scene.network.pushes) == 6

    run(Scene(tmp_path), scenario)


def test_a_node_that_does_not_answer_is_replaced_and_avoided(tmp_path: Path) -> None:
    async def scenario(scene: Scene) -> None:
        scene.network.paused = {"n2", "n3"}
        for blob in BLOBS[:10]:
            assert await scene.store(blob) == ("n1", "n4", "n5")
        assert scene.network.pushes.count("n2") + scene.network.pushes.count("n3") <= 4

    run(Scene(tmp_path, hedge_ms=20), scenario)


def test_other_nodes_store_what_a_full_disk_cannot(tmp_path: Path) -> None:
    async def scenario(scene: Scene) -> None:
        scene.network.full = {"n1", "n2"}
        assert await scene.store(b"data") == ("n3", "n4", "n5")
        scene.network.full.add("n3")
        with pytest.raises(DiskFull, match="too many disks are full: n1, n2, n3"):
            await scene.store(b"more")

    run(Scene(tmp_path), scenario)


def test_without_a_majority_nothing_is_acknowledged(tmp_path: Path) -> None:
    async def scenario(scene: Scene) -> None:
        scene.network.cut = {"n2", "n3", "n4"}
        with pytest.raises(NotEnoughReplicas, match="is on 2 of the 3 nodes that must hold it"):
            await scene.store(b"data")

    run(Scene(tmp_path), scenario)


def test_a_node_that_sends_wrong_bytes_is_replaced_by_another_one(tmp_path: Path) -> None:
    async def scenario(scene: Scene) -> None:
        holders = await scene.store(b"data", by="n2")
        reader = next(name for name in NAMES if name not in holders)
        for liar in holders:
            scene.network.lying = {liar}
            assert await scene.small[reader].read([ref_of(b"data").digest]) == {
                ref_of(b"data").digest: b"data"
            }
        scene.network.lying = set(holders)
        assert await scene.small[reader].read([ref_of(b"data").digest]) == {}

    run(Scene(tmp_path), scenario)


def test_small_blobs_of_earlier_versions_can_be_read(tmp_path: Path) -> None:
    """Earlier versions stored each of them in a file of its own."""

    async def scenario(scene: Scene) -> None:
        ref = scene.network.nodes["n2"].disk.put(b"old")
        scene.directory.note(ref, "n2")
        for reader in ("n1", "n2"):
            assert await scene.small[reader].read([ref.digest]) == {ref.digest: b"old"}

    run(Scene(tmp_path), scenario)


# --- cleanup ----------------------------------------------------------------------------------------------------------


def test_unlisted_blobs_are_deleted_at_the_second_check(tmp_path: Path) -> None:
    async def scenario(scene: Scene) -> None:
        cleanup = scene.cleanup("n1")
        await scene.store(b"kept")
        await scene.small["n1"].store([b"new"])
        await cleanup.clean()
        assert "n1" in scene.holders(b"new"), "the log may refer to a new blob soon"
        await scene.small["n1"].store([b"new"])
        await cleanup.clean()
        assert "n1" in scene.holders(b"new"), "it was stored again since the first check"
        await cleanup.clean()
        assert "n1" not in scene.holders(b"new")
        assert "n1" in scene.holders(b"kept")
        await scene.directory.forget([ref_of(b"kept").digest])
        for _ in range(2):
            await cleanup.clean()
        assert not list((tmp_path / "n1" / "packs").iterdir())

    run(Scene(tmp_path), scenario)


def test_a_replica_that_the_directory_does_not_count_is_deleted(tmp_path: Path) -> None:
    async def scenario(scene: Scene) -> None:
        await scene.store(b"data")
        scene.directory.note(ref_of(b"data"), "n2", "n3")
        cleanup = scene.cleanup("n1")
        for _ in range(2):
            await cleanup.clean()
        assert "n1" not in scene.holders(b"data")

    run(Scene(tmp_path), scenario)


def test_damaged_blobs_are_replaced_with_one_message(tmp_path: Path) -> None:
    async def scenario(scene: Scene) -> None:
        holders = await scene.store(*BLOBS)
        pack = tmp_path / "n1" / "packs" / "0000000001.pack"
        pack.write_bytes(bytes(pack.stat().st_size))
        cleanup = scene.cleanup("n1")
        await cleanup.clean()
        assert scene.holders(BLOBS[0]) == set(holders) - {"n1"}, "the first check finds the damage"
        await cleanup.clean()
        assert all(scene.holders(blob) == set(holders) for blob in BLOBS)
        assert len(scene.network.pulls) == 1

    run(Scene(tmp_path), scenario)
