"""Missing replicas are restored when members join, fail or leave."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from raftd.blobs.packs import SMALL_BYTES
from raftd.blobs.ref import ref_of
from raftd.errors import DeadlinePassed, InvalidChange
from raftd.leader.blob_upkeep import Upkeep, replicas_for
from raftd.scheduler.state.model import BlobRef, TaskSpec
from tests.blobs.fakes import FakeDirectory, FakeMember, FakeNetwork, hold
from tests.scheduler.world import submission
from tests.support import eventually

NAMES = ("n1", "n2", "n3", "n4", "n5")


class Scene:
    """Five nodes; n1 is the leader while ``member.leads`` is true.

    Attributes:
        padding_bytes: how many bytes to add to each blob.
    """

    padding_bytes = 0

    def __init__(self, path: Path, lost_after_s: float) -> None:
        self.network = FakeNetwork(path, NAMES)
        self.directory = FakeDirectory(NAMES)
        self.member = FakeMember("n1", self.network, self.directory, leads=True)
        self.upkeep = Upkeep(
            self.member.as_member(),
            check_s=1e-9,
            check_all_s=3600,
            lost_after_s=lost_after_s,
        )

    async def put(self, data: bytes, *holders: str) -> BlobRef:
        data += bytes(self.padding_bytes)
        for name in holders:
            await hold(self.network.nodes[name], data)
        ref = ref_of(data)
        self.directory.note(ref, *holders)
        return ref

    def holders(self, ref: BlobRef) -> set[str]:
        """Return the nodes that are recorded as holders and have a pinned replica, which the cache does not delete."""
        record = self.directory.record(ref.digest)
        assert record is not None
        said = set(record.holders)
        pinned = {
            name
            for name, node in self.network.nodes.items()
            if (stat := node.stat(ref.digest)) is not None and stat.pinned
        }
        return said & pinned


@pytest.fixture(params=[0, SMALL_BYTES], ids=["small", "file"], autouse=True)
def _size(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run each test with small blobs, which are in packs, and with larger ones, which are files."""
    monkeypatch.setattr(Scene, "padding_bytes", request.param)


@asynccontextmanager
async def running_upkeep(path: Path, *, lost_after_s: float = 3600) -> AsyncIterator[Scene]:
    scene = Scene(path, lost_after_s)
    running = asyncio.create_task(scene.upkeep.run())
    try:
        yield scene
    finally:
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running


def test_replicas_survive_the_loss_of_a_minority() -> None:
    assert [replicas_for(voters) for voters in range(1, 8)] == [1, 1, 2, 2, 3, 3, 4]


async def test_a_larger_cluster_gets_more_replicas(tmp_path: Path) -> None:
    async with running_upkeep(tmp_path) as scene:
        scene.directory.elect("n1")
        refs = [await scene.put(b"tile %d" % number, "n1") for number in range(10)]
        scene.directory.elect(*NAMES)
        await eventually(lambda: all(len(scene.holders(ref)) == 3 for ref in refs), 20, "three of each")


async def test_voters_that_stay_down_do_not_count(tmp_path: Path) -> None:
    async with running_upkeep(tmp_path, lost_after_s=0) as scene:
        ref = await scene.put(b"tile", "n3", "n4", "n5")
        scene.directory.down = {"n4", "n5"}
        await eventually(lambda: len(scene.holders(ref) - {"n4", "n5"}) == 2, 10, "another beside n3")


async def test_only_a_leader_restores_replicas(tmp_path: Path) -> None:
    async with running_upkeep(tmp_path) as scene:
        scene.member.leads = False
        ref = await scene.put(b"tile", "n2")
        for _ in range(100):
            await asyncio.sleep(0)
        assert scene.holders(ref) == {"n2"}
        scene.member.leads = True
        await eventually(lambda: len(scene.holders(ref)) == 3, 20, "three of it")


async def test_the_blobs_of_a_leaving_member_are_copied_first(tmp_path: Path) -> None:
    async with running_upkeep(tmp_path) as scene:
        scene.member.leads = False
        only = await scene.put(b"only there", "n2")
        enough = await scene.put(b"on enough others", "n2", "n3", "n4")
        await scene.upkeep.copy_data_elsewhere("n2", 20)
        assert len(scene.holders(only) - {"n2"}) == replicas_for(4)
        assert scene.holders(enough) == {"n2", "n3", "n4"}


async def test_a_blob_that_the_leaving_member_gets_meanwhile_is_copied_too(tmp_path: Path) -> None:
    async with running_upkeep(tmp_path) as scene:
        scene.member.leads = False
        await scene.put(b"early", "n2")
        scene.network.pull_gate.clear()
        copying = asyncio.create_task(scene.upkeep.copy_data_elsewhere("n2", 20))
        await eventually(lambda: scene.network.pulls, 10, "the copy begins")
        late = await scene.put(b"late", "n2")
        scene.network.pull_gate.set()
        await copying
        assert scene.holders(late) - {"n2"}


async def test_many_small_blobs_share_the_calls_and_the_entry(tmp_path: Path) -> None:
    async with running_upkeep(tmp_path) as scene:
        scene.member.leads, scene.padding_bytes = False, 0
        refs = [await scene.put(b"%d" % number, "n2") for number in range(20)]
        await scene.upkeep.copy_data_elsewhere("n2", 20)
        assert all(len(scene.holders(ref)) == 3 for ref in refs)
        assert (len(scene.network.pulls), len(scene.network.pushes), scene.directory.entry_count) == (1, 1, 1)


async def test_new_copies_are_recorded_even_if_they_are_too_few(tmp_path: Path) -> None:
    async with running_upkeep(tmp_path) as scene:
        scene.member.leads = False
        ref = await scene.put(b"tile", "n2")
        scene.network.full = {"n3", "n4", "n5"}
        await scene.upkeep.copy_data_elsewhere("n2", 20)
        assert scene.holders(ref) == {"n1", "n2"}


async def test_the_blobs_of_a_leaving_leader_are_copied_first(tmp_path: Path) -> None:
    async with running_upkeep(tmp_path) as scene:
        scene.member.leads = False
        ref = await scene.put(b"tile", "n1")
        await scene.upkeep.copy_data_elsewhere("n1", 20)
        assert len(scene.holders(ref) - {"n1"}) == replicas_for(4)


async def test_a_member_with_the_only_copy_cannot_leave(tmp_path: Path) -> None:
    async with running_upkeep(tmp_path) as scene:
        scene.member.leads = False
        await scene.put(b"only there", "n2")
        scene.network.cut = {"n2"}
        with pytest.raises(InvalidChange, match=r"only n2 has blob .* cannot be copied"):
            await scene.upkeep.copy_data_elsewhere("n2", 20)


async def test_a_node_that_is_down_can_leave_if_others_have_its_blobs(tmp_path: Path) -> None:
    async with running_upkeep(tmp_path) as scene:
        scene.member.leads = False
        scene.directory.elect("n1", "n2", "n3")
        ref = await scene.put(b"tile", "n2", "n3")
        scene.network.cut = {"n1", "n2"}
        scene.directory.down = {"n2"}
        await scene.upkeep.copy_data_elsewhere("n2", 20)
        assert scene.holders(ref) - {"n2"}


async def test_a_copy_on_a_voter_that_is_down_does_not_count_when_a_member_leaves(tmp_path: Path) -> None:
    async with running_upkeep(tmp_path) as scene:
        scene.member.leads = False
        scene.directory.elect("n1", "n2", "n3")
        ref = await scene.put(b"tile", "n2", "n3")
        scene.network.cut = scene.directory.down = {"n3"}
        await scene.upkeep.copy_data_elsewhere("n2", 20)
        assert "n1" in scene.holders(ref)


async def test_a_timeout_reports_how_many_blobs_were_copied(tmp_path: Path) -> None:
    async with running_upkeep(tmp_path) as scene:
        scene.member.leads = False
        await scene.put(b"only there", "n2")
        scene.network.pull_gate.clear()
        with pytest.raises(DeadlinePassed, match="0 blobs were copied"):
            await scene.upkeep.copy_data_elsewhere("n2", 0.05)


async def test_small_inputs_of_unfinished_tasks_are_copied_to_all_voters(tmp_path: Path) -> None:
    async with running_upkeep(tmp_path) as scene:
        result, large = (
            await scene.put(b"result", *NAMES[:3]),
            await scene.put(bytes(SMALL_BYTES + 1), *NAMES[:3]),
        )
        scene.padding_bytes = 0
        environment = await scene.put(b"environment", *NAMES[2:])
        spec = TaskSpec("noop", files=(("a", environment.digest), ("b", large.digest)))
        scene.directory.world.accept(submission("request", spec))
        await eventually(lambda: scene.holders(environment) == set(NAMES), 10, "a copy on each voter")
        assert scene.holders(result) == scene.holders(large) == set(NAMES[:3])
