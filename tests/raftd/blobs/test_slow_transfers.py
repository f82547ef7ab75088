"""Very slow transfers must not time out. These tests use the production timeouts in simulated time."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Coroutine
from dataclasses import asdict
from pathlib import Path

import pytest

from raftd.base.frame_size import MAX_FRAME_BYTES, MIN_FRAME_BYTES, AdaptiveFrameSize
from raftd.base.stall_detection import SharedProgress, record_progress, with_keepalives, with_stall_timeout
from raftd.blobs.cluster import DEFAULT_TIMEOUTS
from raftd.blobs.ref import NotEnoughReplicas, compute_ref
from raftd.errors import PeerUnreachable
from raftd.node.blob_gc import BlobGarbageCollector
from raftd.scheduler.state.model import BlobRecord
from tests.raftd.blobs.fakes import FakeDirectory, FakeMember, FakeNetwork, store_replica
from tests.verification.sim.loop import SimulatedLoop, sleep

VOTERS = ("n1", "n2", "n3")
DATA = bytes(50 * MIN_FRAME_BYTES)
REF = compute_ref(DATA)


class SlowCluster:
    """Three voters and the worker w1. A frame to or from a ``slow`` node takes 4 s, and so ``DATA`` takes 200 s."""

    def __init__(self, path: Path) -> None:
        self.now_s = asyncio.get_running_loop().time
        self.slow = set(VOTERS)
        self.network = FakeNetwork(path, (*VOTERS, "w1"), clock_ms=lambda: round(1000 * self.now_s()))
        self.network.before_chunk = lambda name: sleep(4 * (name in self.slow))
        self.directory = FakeDirectory(VOTERS)
        self.blobs = {
            name: self.network.blobs(name, self.directory, is_worker=name == "w1", **asdict(DEFAULT_TIMEOUTS))
            for name in self.network.nodes
        }


def simulated(test: Callable[[SlowCluster], Coroutine[None, None, None]]) -> Callable[[Path], None]:
    def run_test(tmp_path: Path) -> None:
        async def with_scene() -> None:
            await test(SlowCluster(tmp_path))

        with asyncio.Runner(loop_factory=SimulatedLoop) as runner:
            runner.run(with_scene())

    return run_test


@simulated
async def test_a_slow_store_ends_without_a_further_copy_and_says_how_far_it_is(cluster: SlowCluster) -> None:
    storing = asyncio.create_task(cluster.blobs["w1"].put(DATA, 17))
    await sleep(102)
    assert cluster.blobs["w1"].upload_progress(17) == (len(DATA) // 2, len(DATA))
    assert await storing == REF
    assert len(cluster.network.pushes) == 2
    assert cluster.blobs["w1"].upload_progress(17) == (0, 0)


@simulated
async def test_a_transfer_that_stalls_gets_one_further_copy(cluster: SlowCluster) -> None:
    storing = asyncio.create_task(cluster.blobs["w1"].store([DATA]))
    await sleep(100)
    stalled = cluster.network.pushes[0]
    cluster.network.before_chunk = lambda name: sleep(1e6 if name == stalled else 4)
    assert set((await storing)[1]) == set(VOTERS) - {stalled}
    assert len(cluster.network.pushes) == 3


@simulated
async def test_the_further_copy_is_stopped_if_the_stalled_transfer_moves_again(cluster: SlowCluster) -> None:
    storing = asyncio.create_task(cluster.blobs["w1"].store([DATA]))
    await sleep(50)
    first, pieces = cluster.network.pushes[0], Counter[str]()

    async def stall_once(name: str) -> None:
        pieces[name] += 1
        await sleep(12 if name == first and pieces[name] == 1 else 4)

    cluster.network.before_chunk = stall_once
    assert first in (await storing)[1]
    assert pieces[cluster.network.pushes[2]] <= 3


@simulated
async def test_no_copy_is_deleted_while_another_one_is_on_its_way(cluster: SlowCluster) -> None:
    cluster.directory.down, cluster.slow = {"n3"}, {"n2"}
    cleanups = []
    for name in ("w1", "n1"):
        member = FakeMember(name, cluster.network, cluster.directory, is_leader=False)
        cleanups.append(asyncio.create_task(BlobGarbageCollector(member.as_member(), lambda: sleep(0)).run()))
    assert (await cluster.blobs["w1"].store([DATA]))[1] == ("n1", "n2")
    assert cluster.network.locations(DATA) == {"w1", "n1", "n2"}
    await sleep(40)
    assert cluster.network.locations(DATA) == {"n2"}, "the cleanups do run, and the blob was never recorded"


@simulated
async def test_a_copy_that_cannot_be_renewed_does_not_count(cluster: SlowCluster) -> None:
    cluster.network.cut, cluster.slow = {"n3"}, {"n2"}
    storing = asyncio.create_task(cluster.blobs["w1"].store([DATA]))
    await sleep(100)
    cluster.network.cut.add("n1")
    with pytest.raises(NotEnoughReplicas) as raised:
        await storing
    assert raised.value.locations == ("n2",)


@simulated
async def test_a_hold_may_take_long_but_must_not_stall(cluster: SlowCluster) -> None:
    await store_replica(cluster.network.nodes["n2"], DATA)
    cluster.directory.set_locations(REF, "n2")
    reading = asyncio.create_task(cluster.blobs["n1"].fetch(REF.digest))
    await sleep(10)
    assert await cluster.blobs["n1"].hold_on("n1", [BlobRecord(REF, ("n2",))]) == {}
    assert (await reading).read_bytes() == DATA
    assert (cluster.network.pulls, cluster.network.locations(DATA)) == (["n2"], {"n1", "n2"})
    cluster.network.paused = {"n3"}
    with pytest.raises(PeerUnreachable):
        await cluster.blobs["n1"].hold_on("n3", [BlobRecord(REF, ("n2",))])


@simulated
async def test_a_caller_gets_reports_only_while_there_is_progress(cluster: SlowCluster) -> None:
    async def answers() -> AsyncGenerator[str, None]:
        for _ in range(3):
            await asyncio.to_thread(record_progress)
            await sleep(10)
        yield "done"

    assert [answer async for answer in with_keepalives(answers(), "")] == ["", "", "", "done"]


@simulated
async def test_a_transfer_that_waits_for_others_on_its_connection_has_not_stalled(
    cluster: SlowCluster,
) -> None:
    connection = SharedProgress()

    async def transfer(*frames_s: float) -> None:
        with connection.join() as note:
            for frame_s in frames_s:
                await sleep(frame_s)
                note()

    await asyncio.gather(with_stall_timeout(transfer(14), 5), transfer(4, 4, 4))
    with pytest.raises(TimeoutError):
        await with_stall_timeout(transfer(14), 5)


@pytest.mark.parametrize(("bytes_per_s", "frame_bytes"), [(250e3, MIN_FRAME_BYTES), (100e6, MAX_FRAME_BYTES)])
def test_frames_begin_small_and_grow_only_on_a_fast_connection(bytes_per_s: float, frame_bytes: int) -> None:
    pace, now_s, sizes = AdaptiveFrameSize(), 0.0, []
    for _ in range(60):
        sizes.append(pace.frame_bytes(now_s))
        now_s += sizes[-1] / bytes_per_s
        pace.record(sizes[-1], now_s)
    assert (sizes[0], max(sizes), pace.frame_bytes(now_s + 10)) == (
        MIN_FRAME_BYTES,
        frame_bytes,
        MIN_FRAME_BYTES,
    )
