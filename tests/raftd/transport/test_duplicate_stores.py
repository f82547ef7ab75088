"""Tests for detecting stale copies of a data directory, and two processes that share a store id."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import grpc
import pytest

from raftd.codec.raft_messages import encode_message
from raftd.errors import PeerUnreachable, RaftdError, StaleStore
from raftd.pb.consensus_pb2 import RaftBatch
from raftd.storage.start_history import Start, StartHistory
from raftd.transport.raft_sender import peer_header
from tests.raftd.transport.streams import Receiver, Sender, channel_between, connected, open_stream, vote
from tests.support.waiting import eventually


@pytest.mark.parametrize(
    ("second", "refused"),
    [
        ({"incarnation": 1}, None),
        ({"incarnation": 2}, None),
        ({"incarnation": 2, "address": "n1:9", "start": 12, "earlier_starts": (11,)}, None),
        ({"incarnation": 900, "start": 12, "earlier_starts": (11, *range(100, 998))}, None),
        ({"incarnation": 1, "start": 12}, StaleStore),
        ({"incarnation": 3, "start": 14, "earlier_starts": (12, 13)}, StaleStore),
        ({"incarnation": 0, "start": 12}, StaleStore),
    ],
    ids=[
        "redialled",
        "lease has ended",
        "restarted",
        "many starts were missed",
        "one start old",
        "old, and started more often than the original",
        "restored",
    ],
)
async def test_a_copy_of_a_data_directory_is_detected(
    tmp_path: Path, second: dict[str, Any], refused: type[RaftdError] | None
) -> None:
    first, receiver = Sender(tmp_path / "a"), Receiver(tmp_path)
    async with connected(first, receiver):
        first.network.send([vote(1)])
        await eventually(lambda: receiver.terms == [1], 10, "the first")
        again = Sender(tmp_path / "b", **second)
        await again.network.set_members([receiver.remote])

        def settled() -> bool:
            again.network.send([vote(2)])
            return 2 in receiver.terms or bool(again.rejections)

        await eventually(settled, 20, "the message is accepted or refused")
        assert (2 not in receiver.terms) is (refused is not None)
        assert {type(error) for error in again.rejections} == ({refused} if refused else set())
        on_disk = StartHistory(receiver.disk, "/data", 0).latest(1)
        assert on_disk == (Start(1, 11) if refused else Start(again.incarnation, again.local.start_id))
        await again.network.close()


async def test_a_sender_older_than_its_registration_is_refused_after_a_restart(tmp_path: Path) -> None:
    """The replicated state contains the incarnation with which each node has registered. Older senders are refused.

    Otherwise a node that has just started would count the vote of an old copy of a data directory. Such a vote could
    undo committed entries.
    """
    copy, receiver = Sender(tmp_path, incarnation=2), Receiver(tmp_path)
    receiver.stores.incarnations[1] = 3
    async with connected(copy, receiver):

        def refused() -> bool:
            copy.network.send([vote(1)])
            return bool(copy.rejections)

        await eventually(refused, 20, "the refusal")
        assert isinstance(copy.rejections[0], StaleStore)
        assert "(incarnation 3)" in copy.rejections[0].message
        assert receiver.terms == []


async def test_the_original_is_refused_after_its_copy_was_heard(tmp_path: Path) -> None:
    first, receiver = Sender(tmp_path / "a"), Receiver(tmp_path)
    async with connected(first, receiver):
        first.network.send([vote(1)])
        await eventually(lambda: receiver.terms == [1], 10, "the first")
        copy = Sender(tmp_path / "b", incarnation=2, start=12, earlier_starts=(11,), address="n1:9")
        await copy.network.set_members([receiver.remote])
        copy.network.send([vote(2)])
        await eventually(lambda: receiver.terms == [1, 2], 10, "the copy")

        def refused() -> bool:
            first.network.send([vote(3)])
            return bool(first.rejections)

        await eventually(refused, 20, "the refusal")
        (error,) = {type(error): error for error in first.rejections}.values()
        assert isinstance(error, StaleStore)
        assert "at n1:1 is a stale copy" in error.message
        assert "stop every raftd that uses this data directory" in error.hint
        assert 3 not in receiver.terms
        await copy.network.close()


async def test_an_open_stream_of_an_old_copy_ends(tmp_path: Path) -> None:
    copy, receiver = Sender(tmp_path, incarnation=2), Receiver(tmp_path)
    async with connected(copy, receiver):
        copy.network.send([vote(1)])
        await eventually(lambda: receiver.terms == [1], 10, "the first")
        receiver.stores.incarnations[1] = 3

        def refused() -> bool:
            copy.network.send([vote(2)])
            return bool(copy.rejections)

        await eventually(refused, 20, "the refusal")
        assert receiver.terms == [1]


async def test_a_late_batch_of_an_earlier_incarnation_has_no_consequences(tmp_path: Path) -> None:
    """The sender was restarted after it had sent the message. The receiver drops the message without an error."""
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver), channel_between(sender, receiver) as channel:
        stream, _ = await open_stream(channel, sender, receiver)
        receiver.stores.incarnations[1] = 2
        await stream.write(RaftBatch(header=peer_header(sender.local, 1), messages=[encode_message(vote(1))]))
        assert await stream.call.code() is grpc.StatusCode.OK
        assert receiver.terms == []


@pytest.mark.parametrize("first", [12, 13])
async def test_two_starts_that_connect_at_once_are_not_taken_for_copies(tmp_path: Path, first: int) -> None:
    """Both have shown start 11. The header of start 12 was delayed, and arrives before or after that of start 13."""
    senders = {
        start: Sender(tmp_path, incarnation=start - 10, start=start, earlier_starts=range(11, start))
        for start in (12, 13)
    }
    receiver = Receiver(tmp_path)
    receiver.starts.record(1, Start(1, 11))
    await receiver.start()
    async with channel_between(senders[12], receiver) as channel:
        opened = {start: await open_stream(channel, one, receiver) for start, one in senders.items()}
        for start in (first, 25 - first):
            stream, known = opened[start]
            header = peer_header(senders[start].local, start - 10, known)
            await stream.write(RaftBatch(header=header, messages=[encode_message(vote(start))]))
            await eventually(lambda: receiver.terms, 10, "the first message")
        assert await opened[25 - first][0].call.code() is grpc.StatusCode.OK
        assert receiver.terms == [first]
    await senders[13].network.set_members([receiver.remote])
    await eventually(lambda: receiver.starts.latest(1) == Start(3, 13), 10, "the later start")
    assert not senders[13].rejections
    await senders[13].network.close()
    await receiver.stop()


async def test_a_start_counts_only_after_it_was_recorded(tmp_path: Path) -> None:
    """Without a record, this node could later confirm an old copy of the sender's directory."""
    sender, receiver = Sender(tmp_path, incarnation=4), Receiver(tmp_path)
    receiver.disk.free_bytes = 0
    async with connected(sender, receiver):

        def refused() -> list[RaftdError]:
            sender.network.send([vote(1)])
            return sender.rejections

        def arrived() -> list[int]:
            sender.network.send([vote(1)])
            return receiver.terms

        await eventually(refused, 20, "a refusal")
        assert {type(error) for error in sender.rejections} == {PeerUnreachable}, (
            "others would end the sender"
        )
        assert receiver.terms == []
        receiver.disk.free_bytes = None
        await eventually(arrived, 20, "the message to arrive")
        assert StartHistory(receiver.disk, "/data", 0).latest(1) == Start(4, 11)
