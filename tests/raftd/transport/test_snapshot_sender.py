"""Snapshot transfers over a real connection are all-or-nothing."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from zlib import crc32

import grpc
import pytest
from msgspec.structs import replace

from raftd.codec import raft_messages as codec
from raftd.codec.state_digest import StateDigest
from raftd.errors import (
    DiskFull,
    NotLeader,
    PeerUnreachable,
    RaftdError,
    ShuttingDown,
    StorageError,
    StoreRemoved,
    WrongIdentity,
)
from raftd.pb import consensus_pb2 as pb
from raftd.pb.consensus_pb2_grpc import ConsensusStub
from raftd.raft.messages import InstallSnapshot
from raftd.raft.types import Configuration, Snapshot
from raftd.transport.channels import RemoteNode
from raftd.transport.member_client import GrpcMemberClient
from raftd.transport.peer_client import PeerClient
from raftd.transport.raft_sender import peer_header
from raftd.transport.snapshot_sender import CHUNK_BYTES, SnapshotSender
from raftd.wire.stream import StatusTracker
from tests.raftd.services.servers import rpc_failure
from tests.raftd.transport.streams import Receiver, Sender, TcpProxy, channel_between, connected, vote
from tests.support.waiting import eventually

PIECES = [bytes([number]) * 70_000 for number in range(12)]
WHOLE = b"".join(PIECES)
SNAPSHOT = Snapshot(9, 3, Configuration((1, 2, 3), (4,), (1, 2)), len(WHOLE))
ANNOUNCEMENT = InstallSnapshot(1, 2, 5, SNAPSHOT)


async def pieces(stop_at: int | None = None, then: Callable[[], None] = lambda: None) -> AsyncIterator[bytes]:
    for number, piece in enumerate(PIECES):
        if number == stop_at:
            then()
        yield piece


async def stream_chunks(parts: Sequence[bytes]) -> AsyncIterator[bytes]:
    for part in parts:
        yield part


def make_announcement(size_bytes: int) -> InstallSnapshot:
    return InstallSnapshot(1, 2, 5, Snapshot(9, 3, Configuration((1, 2)), size_bytes))


class SnapshotLink:
    """A snapshot sender and its receiver."""

    def __init__(
        self, path: Path, sender: dict[str, Any], receiver: dict[str, Any], patience: dict[str, float]
    ) -> None:
        self.sender = Sender(path, **sender)
        self.receiver = Receiver(path, **receiver)
        self.caller = PeerClient(self.sender.local, self.sender.faults)
        self.snapshots = SnapshotSender(self.caller, lambda: 1, self.remote, **patience)
        self.calls = GrpcMemberClient(self.caller, self.remote)

    def remote(self, store_id: int) -> RemoteNode | None:
        return self.receiver.remote if store_id == 2 else None

    async def failure(self, announcement: InstallSnapshot, chunks: AsyncIterator[bytes]) -> RaftdError:
        try:
            await self.snapshots.send(announcement, chunks)
        except RaftdError as error:
            return error
        raise AssertionError("the snapshot was installed")


@asynccontextmanager
async def snapshot_link(
    path: Path,
    *,
    sender: dict[str, Any] | None = None,
    receiver: dict[str, Any] | None = None,
    **patience: float,
) -> AsyncIterator[SnapshotLink]:
    ends = SnapshotLink(path, sender or {}, receiver or {}, patience)
    async with connected(ends.sender, ends.receiver):
        try:
            yield ends
        finally:
            await ends.caller.close()


async def test_a_snapshot_arrives_completely_and_in_order(tmp_path: Path) -> None:
    async with snapshot_link(tmp_path) as ends:
        await ends.snapshots.send(ANNOUNCEMENT, pieces())
        (intake,) = ends.receiver.intakes
        assert intake.announcement == ANNOUNCEMENT
        assert intake.data == WHOLE
        assert intake.finished


class FaultInjector:
    """Faults that can interrupt a transfer: each is injected at a chunk, and undone before the next attempt."""

    def __init__(self, ends: SnapshotLink) -> None:
        self.ends = ends
        self.sending: asyncio.Task[None] | None = None
        self._stopped: asyncio.Task[None] | None = None

    def cut(self) -> None:
        self.ends.receiver.faults.change([("n1", "n2")], [], heal=False)

    def answer_cut(self) -> None:
        self.ends.receiver.faults.change([("n2", "n1")], [], heal=False)

    def sender_gives_up(self) -> None:
        assert self.sending is not None
        self.sending.cancel()
        # The receiver notices this a moment later. Block it until then, so that it cannot accept the whole snapshot.
        self.ends.receiver.intakes[-1].may_continue.clear()

    def receiver_ends(self) -> None:
        self._stopped = asyncio.ensure_future(self.ends.receiver.stop())
        self.ends.receiver.intakes[-1].may_continue.clear()

    def disk_full(self) -> None:
        raise StorageError("no room")

    async def undo(self) -> None:
        self.ends.receiver.faults.change([], [], heal=True)
        if self._stopped is not None:
            await self._stopped
            await self.ends.receiver.start()


FAILURES: dict[Callable[[FaultInjector], None], type[BaseException]] = {
    FaultInjector.sender_gives_up: asyncio.CancelledError,
    FaultInjector.disk_full: StorageError,
}


@pytest.mark.parametrize("at", [0, 1, 6, len(PIECES) - 1, len(PIECES)])
@pytest.mark.parametrize(
    "how",
    [
        FaultInjector.cut,
        FaultInjector.answer_cut,
        FaultInjector.sender_gives_up,
        FaultInjector.receiver_ends,
        FaultInjector.disk_full,
    ],
)
async def test_a_snapshot_that_is_interrupted_at_any_chunk_can_be_sent_again(
    tmp_path: Path, how: Callable[[FaultInjector], None], at: int
) -> None:
    """The last interruption comes after all bytes have arrived, so that only the answer is lost."""
    async with snapshot_link(tmp_path) as ends:
        interruptions = FaultInjector(ends)
        ends.receiver.on_chunk = lambda number: how(interruptions) if number == at else None
        interruptions.sending = asyncio.ensure_future(ends.snapshots.send(ANNOUNCEMENT, pieces()))
        (failure,) = await asyncio.gather(interruptions.sending, return_exceptions=True)
        (intake,) = ends.receiver.intakes
        await eventually(
            lambda: intake.aborted or intake.finished, 10, "the transfer was cancelled or is complete"
        )
        ends.receiver.on_chunk = lambda _: None
        assert isinstance(failure, FAILURES.get(how, PeerUnreachable))
        # If only the answer was lost, the receiver has the whole snapshot. Sending it again changes nothing.
        assert intake.data == WHOLE if intake.finished else intake.aborted
        assert len(intake.data) <= sum(map(len, PIECES[: at + 1])), "nothing is accepted after it"
        await interruptions.undo()
        await ends.snapshots.send(ANNOUNCEMENT, pieces())
        assert ends.receiver.intakes[-1].finished
        assert ends.receiver.intakes[-1].data == WHOLE


@pytest.mark.parametrize("at", [0, len(PIECES) - 1])
@pytest.mark.steady_time
async def test_a_silent_connection_is_closed_and_the_next_try_uses_a_new_one(tmp_path: Path, at: int) -> None:
    async with snapshot_link(tmp_path, stall_timeout_s=1.0, finish_timeout_s=2.0) as ends:
        proxy = TcpProxy()
        await ends.receiver.route_through(proxy)
        try:
            ends.receiver.on_chunk = lambda number: proxy.blackhole() if number == at else None
            many = [*PIECES, *[bytes(100_000)] * 200]
            huge = make_announcement(sum(map(len, many)))
            assert isinstance(await ends.failure(huge, stream_chunks(many)), PeerUnreachable)
            ends.receiver.on_chunk = lambda _: None
            await ends.snapshots.send(ANNOUNCEMENT, pieces())
            assert ends.receiver.intakes[-1].finished
            assert proxy.connections_count == 2
        finally:
            await proxy.stop()


@pytest.mark.steady_time
async def test_a_receiver_that_never_answers_ends_the_transfer(tmp_path: Path) -> None:
    async with snapshot_link(tmp_path, stall_timeout_s=1.0, finish_timeout_s=2.0) as ends:

        def hold(number: int) -> None:
            if number == len(PIECES):
                ends.receiver.intakes[0].may_continue.clear()

        ends.receiver.on_chunk = hold
        assert isinstance(await ends.failure(ANNOUNCEMENT, pieces()), PeerUnreachable)
        await eventually(lambda: ends.receiver.intakes[0].aborted, 10, "the transfer is cancelled")


@pytest.mark.steady_time
async def test_a_sender_that_stops_sending_ends_the_transfer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with snapshot_link(tmp_path) as ends:
        await ends.receiver.stop()
        monkeypatch.setattr("raftd.services.consensus.IDLE_TIMEOUT_S", 0.3)
        await ends.receiver.start()
        remote = ends.receiver.remote
        async with channel_between(ends.sender, ends.receiver) as channel:
            for count in (0, 1, 2):
                call = ConsensusStub(channel).InstallSnapshot(metadata=ends.caller.metadata(remote))
                header = peer_header(ends.sender.local, 1)
                first = pb.SnapshotChunk(
                    header=header, announcement=codec.INSTALL_SNAPSHOT.to_message(ANNOUNCEMENT)
                )
                for chunk in [first, ALL_CHUNKS[0]][:count]:
                    await call.write(chunk)
                assert (await rpc_failure(call))[1]["raftd-error"] == "deadline_exceeded"
        assert len(ends.receiver.intakes) == 2
        assert all(intake.aborted for intake in ends.receiver.intakes)


@pytest.mark.parametrize("error", [ShuttingDown("it stops"), DiskFull("no room")])
async def test_a_receiver_that_refuses_a_snapshot_gives_the_reason(tmp_path: Path, error: RaftdError) -> None:
    async with snapshot_link(tmp_path) as ends:
        ends.receiver.begin_error = error
        failure = await ends.failure(ANNOUNCEMENT, pieces())
        assert type(failure) is type(error)
        assert not ends.receiver.intakes


async def test_a_snapshot_that_is_invalid_at_its_end_is_refused(tmp_path: Path) -> None:
    async with snapshot_link(tmp_path) as ends:

        def damage(_: int) -> None:
            ends.receiver.intakes[0].corruption = StorageError("a block is damaged")

        ends.receiver.on_chunk = damage
        failure = await ends.failure(ANNOUNCEMENT, pieces())
        assert isinstance(failure, StorageError)
        assert "a block is damaged" in failure.message
        assert ends.receiver.intakes[0].aborted


async def test_large_pieces_are_split_into_chunks(tmp_path: Path) -> None:
    async with snapshot_link(tmp_path) as ends:
        await ends.snapshots.send(ANNOUNCEMENT, stream_chunks([WHOLE]))
        (intake,) = ends.receiver.intakes
        assert intake.data == WHOLE
        assert max(intake.sizes) == CHUNK_BYTES


async def test_an_error_of_the_source_ends_the_transfer(tmp_path: Path) -> None:
    async with snapshot_link(tmp_path) as ends:

        def fail() -> None:
            raise WrongIdentity("damaged")

        assert isinstance(await ends.failure(ANNOUNCEMENT, pieces(5, fail)), WrongIdentity)
        await eventually(
            lambda: all(i.aborted for i in ends.receiver.intakes), 10, "the transfer is cancelled"
        )


@pytest.mark.parametrize("cut", [("n1", "n2"), ("n2", "n1")])
async def test_a_cut_ends_a_transfer(tmp_path: Path, cut: tuple[str, str]) -> None:
    async with snapshot_link(tmp_path) as ends:

        async def endless() -> AsyncIterator[bytes]:
            while True:
                yield bytes(100_000)

        ends.receiver.on_chunk = lambda number: (
            ends.receiver.faults.change([cut], [], heal=False) if number == 20 else None
        )
        failure = await asyncio.wait_for(ends.failure(make_announcement(1 << 40), endless()), 20)
        assert isinstance(failure, PeerUnreachable)
        await eventually(lambda: ends.receiver.intakes[0].aborted, 10, "the transfer is cancelled")


@pytest.mark.steady_time
async def test_a_receiver_that_accepts_no_data_uses_no_memory_and_does_not_delay_raft(
    tmp_path: Path,
) -> None:
    sent_bytes = 0

    async def endless() -> AsyncIterator[bytes]:
        nonlocal sent_bytes
        while True:
            sent_bytes += 250_000
            yield bytes(250_000)

    async with snapshot_link(tmp_path, stall_timeout_s=1.0, finish_timeout_s=2.0) as ends:
        ends.receiver.on_chunk = lambda _: ends.receiver.intakes[0].may_continue.clear()
        sending = asyncio.ensure_future(ends.failure(make_announcement(1 << 40), endless()))
        await eventually(
            lambda: ends.receiver.intakes and not ends.receiver.intakes[0].may_continue.is_set(),
            10,
            "the transfer is blocked",
        )
        ends.sender.network.send([vote(1)])
        await eventually(lambda: ends.receiver.terms == [1], 10, "a message meanwhile")
        assert isinstance(await sending, PeerUnreachable)
        assert sent_bytes < 32 * 1024 * 1024, "the amount of data in transit is limited"
        await eventually(lambda: ends.receiver.intakes[0].aborted, 10, "the transfer is cancelled")


@pytest.mark.parametrize(
    ("sender", "receiver", "error"),
    [
        ({"cluster": 0xBAD}, {}, WrongIdentity),
        ({}, {"members": {"n8": 1}}, WrongIdentity),
        ({"store_id": 2}, {"members": {"n1": 2}}, WrongIdentity),
        ({}, {"removed": (1,)}, StoreRemoved),
    ],
    ids=["cluster", "name", "copy", "removed"],
)
async def test_a_snapshot_for_another_store_is_refused(
    tmp_path: Path, sender: dict[str, Any], receiver: dict[str, Any], error: type[RaftdError]
) -> None:
    async with snapshot_link(tmp_path, sender=sender, receiver=receiver) as ends:
        assert isinstance(await ends.failure(ANNOUNCEMENT, pieces()), error)
        assert not ends.receiver.intakes


@pytest.mark.ci
@pytest.mark.parametrize("error", [WrongIdentity("another cluster"), StorageError("no room")], ids=repr)
async def test_the_reason_of_a_refusal_is_never_lost(tmp_path: Path, error: RaftdError) -> None:
    """The receiver refuses a snapshot while it is being sent. The sender must report the reason of the refusal.

    It must not report that a write has failed, which happens at the same time. Which of the two comes first is random,
    so the test tries it often.
    """
    async with snapshot_link(tmp_path) as ends:
        ends.receiver.begin_error = error
        for _ in range(100):
            failure = await ends.failure(ANNOUNCEMENT, pieces())
            assert (type(failure), failure.message) == (type(error), error.message)


def make_chunk(offset: int, data: bytes, checksum: int | None = None) -> pb.SnapshotChunk:
    return pb.SnapshotChunk(offset=offset, data=data, crc32=crc32(data) if checksum is None else checksum)


ALL_CHUNKS = [
    make_chunk(start, WHOLE[start : start + CHUNK_BYTES]) for start in range(0, len(WHOLE), CHUNK_BYTES)
]


@pytest.mark.parametrize(
    ("chunks", "reason"),
    [
        ([make_chunk(0, WHOLE[:1000])], "truncated after 1000 of"),
        ([], "truncated after 0 of"),
        ([make_chunk(1, WHOLE[:1000])], "has offset 1, expected 0"),
        ([make_chunk(0, WHOLE[:1000]), make_chunk(0, WHOLE[:1000])], "expected 1000"),
        ([make_chunk(0, WHOLE[:1000], 1)], "bad checksum"),
        ([*ALL_CHUNKS, make_chunk(len(WHOLE), b"x")], "exceeds the announced"),
        ([make_chunk(0, WHOLE[: CHUNK_BYTES + 1])], f"has {CHUNK_BYTES + 1} bytes"),
        ([make_chunk(0, b"")], "has 0 bytes"),
    ],
)
async def test_an_incomplete_snapshot_is_refused(
    tmp_path: Path, chunks: list[pb.SnapshotChunk], reason: str
) -> None:
    async with snapshot_link(tmp_path) as ends:
        assert reason in await transfer_error(ends, codec.INSTALL_SNAPSHOT.to_message(ANNOUNCEMENT), chunks)
        assert [intake.finished for intake in ends.receiver.intakes] == [False]
        assert ends.receiver.intakes[0].aborted


async def test_a_stream_begins_with_its_announcement(tmp_path: Path) -> None:
    async with snapshot_link(tmp_path) as ends:
        assert "has no announcement" in await transfer_error(ends, None, [])
        both = pb.Snapshot(configuration=pb.Configuration(voters=[1, 2], learners=[2]))
        assert "both voter and learner" in await transfer_error(ends, pb.InstallSnapshot(snapshot=both), [])
        foreign = replace(ANNOUNCEMENT, sender=9)
        assert "as store 0000000000000009" in await transfer_error(
            ends, codec.INSTALL_SNAPSHOT.to_message(foreign), []
        )
        assert not ends.receiver.intakes


async def transfer_error(
    ends: SnapshotLink, announcement: pb.InstallSnapshot | None, chunks: list[pb.SnapshotChunk]
) -> str:
    remote = ends.receiver.remote
    async with channel_between(ends.sender, ends.receiver) as channel:
        call = ConsensusStub(channel).InstallSnapshot(metadata=ends.caller.metadata(remote))
        header = peer_header(ends.sender.local, 1)
        ending = StatusTracker(call)
        try:
            await call.write(pb.SnapshotChunk(header=header, announcement=announcement))
            for chunk in chunks:
                await call.write(chunk)
            await call.done_writing()
            await call
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
            return (await ending.status()).details() or ""
    raise AssertionError("the snapshot was installed")


async def test_a_follower_asks_for_a_read_index(tmp_path: Path) -> None:
    async with snapshot_link(tmp_path) as ends:
        assert await ends.calls.read_index(2, 5.0) == 77
        with pytest.raises(PeerUnreachable):
            await ends.calls.read_index(3, 5.0)
        with pytest.raises(NotLeader):
            await ends.calls.read_index(2, 500.0)
        ends.sender.faults.change([("n1", "n2")], [], heal=False)
        with pytest.raises(PeerUnreachable):
            await ends.calls.read_index(2, 5.0)


async def test_members_exchange_the_digests_of_their_states(tmp_path: Path) -> None:
    async with snapshot_link(tmp_path) as ends:
        assert await ends.calls.exchange_digest(2, StateDigest(7, "1", b"of n1"), 5.0) == StateDigest(
            8, "1", b"of n2"
        )
        with pytest.raises(PeerUnreachable):
            await ends.calls.exchange_digest(3, StateDigest(), 5.0)
        ends.sender.faults.change([("n1", "n2")], [], heal=False)
        with pytest.raises(PeerUnreachable):
            await ends.calls.exchange_digest(2, StateDigest(), 5.0)
