"""Receiving and sending snapshots. Only complete snapshots that match their announcement reach the Raft core."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, cast

import pytest

from raftd.base.config import NodeConfig
from raftd.codec.snapshot import encode_snapshot
from raftd.errors import StorageError
from raftd.node.applier import Applier
from raftd.node.clock import ClusterClock, SystemClock
from raftd.node.protocols import ReceivedSnapshot
from raftd.node.snapshots import IncomingSnapshot, SnapshotFiles, SnapshotManager, ThreadRunner
from raftd.raft.messages import InstallSnapshot
from raftd.raft.types import Configuration, NodeId, Snapshot
from raftd.scheduler.rules.state_machine import StateMachine
from raftd.scheduler.state.members import Bootstrap, Member
from tests.raftd.node.snapshot_files import MemorySnapshotStore
from tests.support.waiting import eventually

CONFIGURATION = Configuration((1, 2, 3))


class RecordingLoop:
    """A fake main loop that records received snapshots and transfer results."""

    configuration = CONFIGURATION

    def __init__(self) -> None:
        self.received: list[ReceivedSnapshot] = []
        self.reports: list[tuple[NodeId, bool]] = []

    def receive(self, received: ReceivedSnapshot) -> None:
        self.received.append(received)

    def report_snapshot(self, receiver: NodeId, ok: bool) -> None:
        self.reports.append((receiver, ok))

    def snapshot_taken(self, snapshot: Snapshot, snapshot_catchup_entries: int, kept_bytes: int) -> None: ...

    def halt(self, error: BaseException) -> None: ...


async def run_inline(work: Callable[..., Any], *args: Any, **named: Any) -> Any:
    return work(*args, **named)


def encoded_state(entries: int) -> bytes:
    """Return the encoded state after this many entries."""
    machine = StateMachine()
    machine.apply_bootstrap(1, Bootstrap(0xC1, 1, (Member("n1", 1, "h:1"),)))
    for index in range(2, entries + 1):
        machine.apply_noop(index)
    return b"".join(encode_snapshot(machine.state.freeze()))


class SnapshotReceiver:
    """Receives a snapshot that was announced as the state after entry 4."""

    def __init__(self, blocking: ThreadRunner = run_inline) -> None:
        self.files = MemorySnapshotStore()
        self.core = RecordingLoop()
        self.announcement = InstallSnapshot(2, 1, 7, Snapshot(4, 6, CONFIGURATION, 100))
        self.intake = IncomingSnapshot(
            cast("SnapshotFiles", self.files), self.core, blocking, self.announcement
        )

    async def stream(self, *pieces: bytes) -> None:
        try:
            for piece in pieces:
                await self.intake.write(piece)
            await self.intake.finish()
        finally:
            await self.intake.abort()


async def test_a_complete_snapshot_is_passed_to_the_core_with_its_state() -> None:
    arrival = SnapshotReceiver()
    data = encoded_state(4)
    await arrival.stream(data[:10], data[10:])
    (received,) = arrival.core.received
    assert received.announcement is arrival.announcement
    assert received.state.applied_index == 4
    (file,) = arrival.files.created
    assert file.finished
    assert not file.aborted


@pytest.mark.parametrize(
    "pieces",
    [
        (encoded_state(3),),
        (encoded_state(5),),
        (encoded_state(4)[:-1],),
        (encoded_state(4), b"more"),
        (b"",),
        (),
    ],
    ids=["an older state", "a newer state", "cut short", "too long", "empty", "nothing"],
)
async def test_a_snapshot_that_differs_from_its_announcement_is_refused_and_deleted(
    pieces: tuple[bytes, ...],
) -> None:
    arrival = SnapshotReceiver()
    with pytest.raises(StorageError):
        await arrival.stream(*pieces)
    assert not arrival.core.received
    assert all(file.aborted for file in arrival.files.created)


async def test_a_stream_that_breaks_while_its_file_is_created_leaves_no_file() -> None:
    begun, broken = asyncio.Event(), asyncio.Event()

    async def slowly(work: Callable[..., Any], *args: Any, **named: Any) -> Any:
        begun.set()
        await broken.wait()
        return work(*args, **named)

    arrival = SnapshotReceiver(slowly)
    stream = asyncio.create_task(arrival.stream(encoded_state(4)))
    await begun.wait()
    stream.cancel()
    broken.set()
    with pytest.raises(asyncio.CancelledError):
        await stream
    (file,) = arrival.files.created
    assert file.aborted


class GatedTransport:
    """Snapshot streams that block until the test releases them."""

    def __init__(self) -> None:
        self.sending: list[InstallSnapshot] = []
        self.may_end = asyncio.Event()

    async def send(self, announcement: InstallSnapshot, chunks: AsyncIterator[bytes]) -> None:
        self.sending.append(announcement)
        try:
            await self.may_end.wait()
        finally:
            self.sending.remove(announcement)


async def test_a_new_stream_to_a_follower_ends_the_previous_one() -> None:
    """Otherwise the end of the old stream would be taken for that of the new one."""
    files, core, streams = MemorySnapshotStore(), RecordingLoop(), GatedTransport()
    files.newest = Snapshot(4, 1, CONFIGURATION)
    files.published[files.newest] = b"state"
    applier = Applier(StateMachine(), ClusterClock(SystemClock()), (0, 0))
    snapshots = SnapshotManager(
        cast("SnapshotFiles", files), streams, applier, core, NodeConfig(Path()), run_inline
    )
    unneeded, other, new = (
        InstallSnapshot(1, to, term, files.newest) for to, term in ((3, 1), (2, 1), (3, 2))
    )
    snapshots.send(unneeded)
    snapshots.send(other)
    await eventually(lambda: streams.sending == [unneeded, other], 30, "both streams to begin")
    snapshots.send(new)
    await eventually(lambda: streams.sending == [other, new], 5, "the new stream to replace the first one")
    assert core.reports == []
    streams.may_end.set()
    await eventually(lambda: len(core.reports) == 2, 30, "the other streams to be reported")
    assert sorted(core.reports) == [(2, True), (3, True)]
    await snapshots.close()
