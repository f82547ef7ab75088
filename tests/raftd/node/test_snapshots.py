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

WAIT_S = 30
CONFIGURATION = Configuration(voters=(1, 2, 3))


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


async def run_inline(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    return function(*args, **kwargs)


def encode_state(entries: int) -> bytes:
    """Return the encoded state after this many entries."""
    machine = StateMachine()
    machine.apply_bootstrap(
        index=1,
        bootstrap=Bootstrap(cluster_id=0xC1, epoch=1, members=(Member("n1", store_id=1, address="h:1"),)),
    )
    for index in range(2, entries + 1):
        machine.apply_noop(index)
    return b"".join(encode_snapshot(machine.state.freeze()))


class SnapshotReceiver:
    """Receives a snapshot that was announced as the state after entry 4."""

    def __init__(self, blocking: ThreadRunner = run_inline) -> None:
        self.files = MemorySnapshotStore()
        self.loop = RecordingLoop()
        self.announcement = InstallSnapshot(
            sender=2,
            receiver=1,
            term=7,
            snapshot=Snapshot(index=4, term=6, configuration=CONFIGURATION, size_bytes=100),
        )
        self.incoming = IncomingSnapshot(
            cast("SnapshotFiles", self.files), self.loop, blocking, self.announcement
        )

    async def stream(self, *chunks: bytes) -> None:
        try:
            for chunk in chunks:
                await self.incoming.write(chunk)
            await self.incoming.finish()
        finally:
            await self.incoming.abort()


async def test_complete_snapshot_is_decoded_and_delivered() -> None:
    receiver = SnapshotReceiver()
    data = encode_state(entries=4)
    await receiver.stream(data[:10], data[10:])
    (received,) = receiver.loop.received
    assert received.announcement is receiver.announcement
    assert received.state.applied_index == 4

    (file,) = receiver.files.created
    assert file.finished
    assert not file.aborted


@pytest.mark.parametrize(
    "chunks",
    [
        (encode_state(entries=3),),
        (encode_state(entries=5),),
        (encode_state(entries=4)[:-1],),
        (encode_state(entries=4), b"more"),
        (b"",),
        (),
    ],
    ids=["older state", "newer state", "truncated", "trailing data", "empty chunk", "no chunks"],
)
async def test_mismatched_snapshot_is_rejected_and_deleted(
    chunks: tuple[bytes, ...],
) -> None:
    receiver = SnapshotReceiver()
    with pytest.raises(StorageError):
        await receiver.stream(*chunks)
    assert not receiver.loop.received
    assert all(file.aborted for file in receiver.files.created)


async def test_cancel_during_file_creation_leaves_no_file() -> None:
    started = asyncio.Event()
    cancelled = asyncio.Event()

    async def run_after_cancel(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        started.set()
        await cancelled.wait()
        return function(*args, **kwargs)

    receiver = SnapshotReceiver(run_after_cancel)
    stream = asyncio.create_task(receiver.stream(encode_state(entries=4)))
    await started.wait()
    stream.cancel()
    cancelled.set()
    with pytest.raises(asyncio.CancelledError):
        await stream
    (file,) = receiver.files.created
    assert file.aborted


class GatedTransport:
    """Snapshot streams that block until the test releases them."""

    def __init__(self) -> None:
        self.sending: list[InstallSnapshot] = []
        self.release = asyncio.Event()

    async def send(self, announcement: InstallSnapshot, chunks: AsyncIterator[bytes]) -> None:
        self.sending.append(announcement)
        try:
            await self.release.wait()
        finally:
            self.sending.remove(announcement)


async def test_new_stream_supersedes_previous_one_to_same_follower() -> None:
    """Otherwise the old stream's result would be attributed to the new one."""
    files = MemorySnapshotStore()
    loop = RecordingLoop()
    transport = GatedTransport()
    files.newest = Snapshot(index=4, term=1, configuration=CONFIGURATION)
    files.published[files.newest] = b"state"
    applier = Applier(StateMachine(), ClusterClock(SystemClock()), applied=(0, 0))
    snapshots = SnapshotManager(
        cast("SnapshotFiles", files), transport, applier, loop, NodeConfig(Path()), run_inline
    )
    superseded = InstallSnapshot(sender=1, receiver=3, term=1, snapshot=files.newest)
    other = InstallSnapshot(sender=1, receiver=2, term=1, snapshot=files.newest)
    new = InstallSnapshot(sender=1, receiver=3, term=2, snapshot=files.newest)

    snapshots.send(superseded)
    snapshots.send(other)
    await eventually(lambda: transport.sending == [superseded, other], WAIT_S, "both streams to begin")
    snapshots.send(new)
    await eventually(
        lambda: transport.sending == [other, new], timeout_s=5, what="the new stream to replace the first one"
    )
    assert loop.reports == []

    transport.release.set()
    await eventually(lambda: len(loop.reports) == 2, WAIT_S, "the other streams to be reported")
    assert sorted(loop.reports) == [(2, True), (3, True)]
    await snapshots.close()
