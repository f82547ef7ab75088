"""A member is decommissioned only once other voters hold verified replicas of its blobs."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftd.blobs.ref import PACKED_BLOB_BYTES, compute_ref
from raftd.errors import InvalidChange, NotLeader, PeerUnreachable
from raftd.leader.decommission import Decommissioner, DecommissionProgress
from raftd.scheduler.reads.blob_replication import BlobHealth, blob_health
from raftd.scheduler.rules.blob_records import remove_location
from tests.raftd.blobs.fakes import FakeDirectory, FakeMember, FakeNetwork, store_replica
from tests.support.waiting import eventually

NAMES = ("n1", "n2", "n3", "n4")
DONE = DecommissionProgress(True, 0)

pytestmark = pytest.mark.parametrize(
    "data", [b"tile", b"tile" + bytes(PACKED_BLOB_BYTES)], ids=["small", "large"]
)


class DecommissionCluster:
    """The leader n1, the voters n2 and n3, and the learner n4, which will replace n3."""

    def __init__(self, path: Path) -> None:
        self.network = FakeNetwork(path, NAMES)
        self.directory = FakeDirectory(NAMES[:3])
        self.directory.elect("n1", "n2", "n3", n4="n3")
        self.member = FakeMember("n1", self.network, self.directory, is_leader=True)
        self.departures = Decommissioner(self.member.as_member(), interval_s=1e-3, idle_timeout_s=0)

    async def put(self, data: bytes, *locations: str) -> None:
        for name in locations:
            await store_replica(self.network.nodes[name], data)
        self.directory.set_locations(compute_ref(data), *locations)

    async def check(self, successor: str = "n4", wait_s: float | None = None) -> DecommissionProgress:
        return await self.departures.check("n3", successor, wait_s)

    async def others_with(self, data: bytes) -> set[str]:
        """Return the recorded holders other than n3 whose replicas are intact."""
        record = self.directory.record(digest := compute_ref(data).digest)
        assert record is not None
        return {name for name in record.locations if await self.network.nodes[name].is_intact(digest)} - {
            "n3"
        }


async def test_a_majority_of_the_next_voters_gets_each_blob(tmp_path: Path, data: bytes) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n2", "n3")
    assert await cluster.check() == DONE
    assert len(await cluster.others_with(data)) == 2
    assert not cluster.network.pushes, "no bytes pass through the leader"


async def test_a_recorded_copy_is_not_believed(tmp_path: Path, data: bytes) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n1", "n2", "n3")
    for name in ("n1", "n2"):
        cluster.network.corrupt(name, data)
    assert await cluster.check() == DONE
    assert await cluster.others_with(data) == {"n1", "n2"}


async def test_the_successor_counts_in_place_of_a_voter_that_has_just_died(
    tmp_path: Path, data: bytes
) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n2", "n3")
    cluster.network.cut = {"n2"}
    assert await cluster.check() == DONE
    assert await cluster.others_with(data) >= {"n1", "n4"}
    with pytest.raises(InvalidChange, match="n2 is not responding"):
        await cluster.check(successor="")


async def test_a_voter_that_dies_after_its_answer_does_not_count(tmp_path: Path, data: bytes) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n1", "n2", "n3")
    assert await cluster.check() == DONE
    cluster.network.cut = {"n2"}
    assert await cluster.check() == DONE
    assert "n4" in await cluster.others_with(data)


async def test_a_refusal_names_the_blob_and_the_way_out(tmp_path: Path, data: bytes) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n2", "n3")
    cluster.network.full = {"n1", "n4"}
    with pytest.raises(InvalidChange, match=f"{compute_ref(data).digest[:12]}.*no space") as raised:
        await cluster.check()
    assert "raftctl node replace n3 n4 --force" in raised.value.hint
    cluster.network.full = {"n1"}
    assert await cluster.check() == DONE


async def test_a_silent_member_needs_one_verified_copy_to_leave_and_a_majority_to_be_deleted(
    tmp_path: Path, data: bytes
) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n2", "n3")
    await cluster.put(data + b"never on n3", "n2")
    cluster.network.cut, cluster.network.full = {"n3"}, {"n1", "n4"}
    assert await cluster.check() == DONE
    cluster.directory.elect("n1", "n2", "n4")
    remove_location(cluster.member.state, "n3")
    assert await cluster.check() == DecommissionProgress(True, 1)
    cluster.network.full = set()
    assert await cluster.check() == DONE
    assert len(await cluster.others_with(data)) == 2


async def test_a_silent_member_that_may_have_the_only_good_copy_stays(tmp_path: Path, data: bytes) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n2", "n3")
    cluster.network.corrupt("n2", data)
    cluster.network.cut = {"n3"}
    with pytest.raises(InvalidChange) as raised:
        await cluster.check()
    assert raised.value.hint.startswith("start n3")
    assert blob_health(cluster.member.state, 0) == BlobHealth(
        degraded_count=1, unreadable_count=0, lost_count=0
    )


async def test_a_blob_that_was_lost_before_is_reported_and_does_not_block(
    tmp_path: Path, data: bytes
) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n2", "n3")
    for name in ("n2", "n3"):
        cluster.network.corrupt(name, data)
    assert await cluster.check() == DONE
    assert blob_health(cluster.member.state, 0) == BlobHealth(
        degraded_count=0, unreadable_count=0, lost_count=1
    )


async def test_a_check_outlasts_its_request_and_covers_newer_blobs(tmp_path: Path, data: bytes) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n2", "n3")
    cluster.network.pull_gate.clear()
    assert not (await cluster.check(wait_s=0)).is_done
    await eventually(lambda: cluster.network.pulls, 60, "the copy begins")
    await cluster.put(data + b"late", "n2", "n3")
    _, locations = await cluster.network.blobs("n3", cluster.directory).store([data + b"new"])
    assert len({"n1", "n2", "n3"} & {*locations}) >= 2
    assert len({"n1", "n2", "n4"} & {*locations}) >= 2
    cluster.network.pull_gate.set()
    assert await cluster.check() == DONE
    assert len(await cluster.others_with(data + b"late")) == 2
    assert len(cluster.network.pulls) == 2


async def test_a_check_ends_with_the_leadership_and_the_next_leader_removes_its_mark(
    tmp_path: Path, data: bytes
) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n2", "n3")
    cluster.network.pull_gate.clear()
    running, checking = asyncio.create_task(cluster.departures.run()), asyncio.create_task(cluster.check())
    await eventually(lambda: cluster.network.pulls, 60, "the copy begins")
    cluster.member.is_leader = False
    with pytest.raises(NotLeader):
        await checking
    assert cluster.directory.next_voters() == ["n1", "n2", "n4"]
    cluster.member.is_leader = True
    await eventually(lambda: cluster.directory.next_voters() == ["n1", "n2", "n3"], 60, "the mark is removed")
    running.cancel()


async def test_the_blobs_are_checked_again_after_a_long_hand_over_even_if_it_fails(
    tmp_path: Path, data: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def hand_off(*_: object, **__: object) -> int:
        cluster.network.cut = {"n2"}
        raise PeerUnreachable("n3 does not answer")

    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n1", "n2", "n3")
    monkeypatch.setattr("raftd.leader.decommission.SLOW_HANDOFF_S", -1)
    monkeypatch.setattr(cluster.member, "hand_off_output", hand_off)
    assert await cluster.check() == DONE
    assert "n4" in await cluster.others_with(data)
    assert "n3" not in cluster.member.state.under_replicated_output
