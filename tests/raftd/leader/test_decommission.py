"""A member is decommissioned only once other voters hold verified replicas of its blobs.

In every test, n3 is leaving. Each of its blobs needs two replicas among the next voters: n1, n2 and n4. Nodes in
``network.full`` have a full disk, and clearing ``network.pull_gate`` pauses replication.
"""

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

WAIT_S = 60
NAMES = ("n1", "n2", "n3", "n4")
DONE = DecommissionProgress(is_done=True, under_replicated_count=0)

pytestmark = pytest.mark.parametrize(
    "data", [b"tile", b"tile" + bytes(PACKED_BLOB_BYTES)], ids=["small", "large"]
)


class DecommissionCluster:
    """The leader n1, the voters n2 and n3, and the learner n4, which will replace n3."""

    def __init__(self, path: Path) -> None:
        self.network = FakeNetwork(path, NAMES)
        self.directory = FakeDirectory(NAMES[:3])
        self.directory.set_voters("n1", "n2", "n3", n4="n3")
        self.member = FakeMember("n1", self.network, self.directory, is_leader=True)
        self.decommissioner = Decommissioner(self.member.as_member(), interval_s=1e-3, idle_timeout_s=0)

    async def put(self, data: bytes, *locations: str) -> None:
        for name in locations:
            await store_replica(self.network.nodes[name], data)
        self.directory.set_locations(compute_ref(data), *locations)

    async def check(self, successor: str = "n4", wait_s: float | None = None) -> DecommissionProgress:
        """Verify and replicate n3's blobs. Raises ``InvalidChange`` if removing n3 is unsafe."""
        return await self.decommissioner.check("n3", successor, wait_s)

    async def remaining_replicas(self, data: bytes) -> set[str]:
        """Return the recorded locations other than n3 whose replicas are intact."""
        digest = compute_ref(data).digest
        record = self.directory.record(digest)
        assert record is not None
        intact = {name for name in record.locations if await self.network.nodes[name].is_intact(digest)}
        return intact - {"n3"}


async def test_blobs_are_replicated_to_majority_of_next_voters(tmp_path: Path, data: bytes) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n2", "n3")
    assert await cluster.check() == DONE
    assert len(await cluster.remaining_replicas(data)) == 2
    assert not cluster.network.pushes, "no bytes pass through the leader"


async def test_recorded_replicas_are_verified_and_repaired(tmp_path: Path, data: bytes) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n1", "n2", "n3")
    for name in ("n1", "n2"):
        cluster.network.corrupt(name, data)
    assert await cluster.check() == DONE
    assert await cluster.remaining_replicas(data) == {"n1", "n2"}


async def test_successor_substitutes_for_unreachable_voter(tmp_path: Path, data: bytes) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n2", "n3")
    cluster.network.partitioned = {"n2"}
    assert await cluster.check() == DONE
    assert await cluster.remaining_replicas(data) >= {"n1", "n4"}

    # Without a successor, the next voters are n1 and n2, and both need a replica.
    with pytest.raises(InvalidChange, match="n2 is not responding"):
        await cluster.check(successor="")


async def test_replica_does_not_count_after_its_voter_fails(tmp_path: Path, data: bytes) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n1", "n2", "n3")
    assert await cluster.check() == DONE
    cluster.network.partitioned = {"n2"}
    assert await cluster.check() == DONE
    assert "n4" in await cluster.remaining_replicas(data)


async def test_rejection_names_blob_and_suggests_force(tmp_path: Path, data: bytes) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n2", "n3")
    cluster.network.full = {"n1", "n4"}
    with pytest.raises(InvalidChange, match=f"{compute_ref(data).digest[:12]}.*no space") as exc_info:
        await cluster.check()
    assert "raftctl node replace n3 n4 --force" in exc_info.value.hint

    # Space on n4 is enough for the second replica.
    cluster.network.full = {"n1"}
    assert await cluster.check() == DONE


async def test_unreachable_member_can_leave_with_one_verified_replica(tmp_path: Path, data: bytes) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n2", "n3")
    await cluster.put(data + b"never on n3", "n2")  # under-replicated too, but must not be counted
    cluster.network.partitioned = {"n3"}
    cluster.network.full = {"n1", "n4"}
    assert await cluster.check() == DONE

    # After its removal, the blob is reported until a majority holds it.
    cluster.directory.set_voters("n1", "n2", "n4")
    remove_location(cluster.member.state, "n3")
    assert await cluster.check() == DecommissionProgress(is_done=True, under_replicated_count=1)
    cluster.network.full = set()
    assert await cluster.check() == DONE
    assert len(await cluster.remaining_replicas(data)) == 2


async def test_unreachable_member_with_last_intact_replica_cannot_leave(tmp_path: Path, data: bytes) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n2", "n3")
    cluster.network.corrupt("n2", data)
    cluster.network.partitioned = {"n3"}
    with pytest.raises(InvalidChange) as exc_info:
        await cluster.check()
    assert exc_info.value.hint.startswith("retry once n3")
    assert blob_health(cluster.member.state, now_ms=0) == BlobHealth(
        degraded_count=1, unreadable_count=0, lost_count=0
    )


async def test_already_lost_blob_does_not_block_decommission(tmp_path: Path, data: bytes) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n2", "n3")
    for name in ("n2", "n3"):
        cluster.network.corrupt(name, data)
    assert await cluster.check() == DONE
    assert blob_health(cluster.member.state, now_ms=0) == BlobHealth(
        degraded_count=0, unreadable_count=0, lost_count=1
    )


async def test_check_continues_in_background_and_covers_new_blobs(tmp_path: Path, data: bytes) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n2", "n3")
    cluster.network.pull_gate.clear()
    assert not (await cluster.check(wait_s=0)).is_done
    await eventually(lambda: cluster.network.pulls, WAIT_S, "replication to start")

    await cluster.put(data + b"late", "n2", "n3")
    _, locations = await cluster.network.blobs("n3", cluster.directory).writer.store([data + b"new"])
    # New blobs reach a majority of both the current and the next voters.
    assert len({"n1", "n2", "n3"} & set(locations)) >= 2
    assert len({"n1", "n2", "n4"} & set(locations)) >= 2

    cluster.network.pull_gate.set()
    assert await cluster.check() == DONE
    assert len(await cluster.remaining_replicas(data + b"late")) == 2
    assert len(cluster.network.pulls) == 2  # the first blob and the late one


async def test_leadership_change_aborts_decommission(tmp_path: Path, data: bytes) -> None:
    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n2", "n3")
    cluster.network.pull_gate.clear()
    running = asyncio.create_task(cluster.decommissioner.run())
    checking = asyncio.create_task(cluster.check())
    await eventually(lambda: cluster.network.pulls, WAIT_S, "replication to start")

    cluster.member.is_leader = False
    with pytest.raises(NotLeader):
        await checking
    assert cluster.directory.next_voters() == ["n1", "n2", "n4"]

    cluster.member.is_leader = True
    await eventually(
        lambda: cluster.directory.next_voters() == ["n1", "n2", "n3"],
        WAIT_S,
        "the new leader to clear the decommissioning flag",
    )
    running.cancel()


async def test_blobs_are_rechecked_after_slow_failed_handoff(
    tmp_path: Path, data: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After the blobs are verified, n3 hands off its task output. n2 fails during that handoff."""

    async def hand_off(*_: object, **__: object) -> int:
        cluster.network.partitioned = {"n2"}
        raise PeerUnreachable("n3 is not responding")

    cluster = DecommissionCluster(tmp_path)
    await cluster.put(data, "n1", "n2", "n3")
    monkeypatch.setattr("raftd.leader.decommission.SLOW_HANDOFF_S", -1)  # every handoff counts as slow
    monkeypatch.setattr(cluster.member, "hand_off_output", hand_off)
    assert await cluster.check() == DONE
    assert "n4" in await cluster.remaining_replicas(data)
    assert "n3" not in cluster.member.state.under_replicated_output  # only completed handoffs are recorded
