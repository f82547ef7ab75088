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

TIMEOUT_S = 10
# The defaults of `Sender`, which starts in incarnation 1.
SENDER_STORE = 1
FIRST_START = 11


@pytest.mark.parametrize(
    ("options", "expected_error"),
    [
        pytest.param({"incarnation": 1}, None, id="reconnected"),
        pytest.param({"incarnation": 2}, None, id="lease expired"),
        pytest.param(
            {"incarnation": 2, "address": "n1:9", "start": 12, "earlier_starts": (FIRST_START,)},
            None,
            id="restarted",
        ),
        pytest.param(
            {"incarnation": 900, "start": 12, "earlier_starts": (FIRST_START, *range(100, 998))},
            None,
            id="many missed restarts",
        ),
        pytest.param({"incarnation": 1, "start": 12}, StaleStore, id="stale by one restart"),
        pytest.param(
            {"incarnation": 3, "start": 14, "earlier_starts": (12, 13)},
            StaleStore,
            id="stale with higher incarnation",
        ),
        pytest.param({"incarnation": 0, "start": 12}, StaleStore, id="restored"),
    ],
)
async def test_stale_directory_is_detected_by_start_history(
    tmp_path: Path, options: dict[str, Any], expected_error: type[RaftdError] | None
) -> None:
    first, receiver = Sender(tmp_path / "a"), Receiver(tmp_path)
    async with connected(first, receiver):
        first.network.send([vote(term=1)])
        await eventually(lambda: receiver.terms == [1], TIMEOUT_S, "the first message")

        second = Sender(tmp_path / "b", **options)
        await second.network.set_members([receiver.remote])
        await second.resend_until(
            vote(term=2), lambda: 2 in receiver.terms or second.rejections, "delivery or rejection"
        )

        on_disk = StartHistory(receiver.disk, "/data", incarnation=0).latest(SENDER_STORE)
        if expected_error is None:
            assert 2 in receiver.terms
            assert not second.rejections
            assert on_disk == Start(second.incarnation, second.local.start_id)
        else:
            assert 2 not in receiver.terms
            assert {type(error) for error in second.rejections} == {expected_error}
            assert on_disk == Start(incarnation=1, start_id=FIRST_START)
        await second.network.close()


async def test_sender_older_than_registered_incarnation_is_rejected(tmp_path: Path) -> None:
    """Otherwise a freshly started node would count a stale directory's vote, which could undo committed entries."""
    sender = Sender(tmp_path, incarnation=2)
    receiver = Receiver(tmp_path)
    receiver.stores.incarnations[SENDER_STORE] = 3
    async with connected(sender, receiver):
        await sender.resend_until(vote(term=1), lambda: sender.rejections, "the rejection")
        assert isinstance(sender.rejections[0], StaleStore)
        assert "(incarnation 3)" in sender.rejections[0].message
        assert receiver.terms == []


async def test_original_is_rejected_once_its_clone_connects(tmp_path: Path) -> None:
    original, receiver = Sender(tmp_path / "a"), Receiver(tmp_path)
    async with connected(original, receiver):
        original.network.send([vote(term=1)])
        await eventually(lambda: receiver.terms == [1], TIMEOUT_S, "the first message")

        clone = Sender(tmp_path / "b", incarnation=2, start=12, earlier_starts=(FIRST_START,), address="n1:9")
        await clone.network.set_members([receiver.remote])
        clone.network.send([vote(term=2)])
        await eventually(lambda: receiver.terms == [1, 2], TIMEOUT_S, "the clone's message")

        await original.resend_until(vote(term=3), lambda: original.rejections, "the rejection")
        assert {type(error) for error in original.rejections} == {StaleStore}
        error = original.rejections[-1]
        assert "at n1:1 is a stale copy" in error.message
        assert "stop every raftd that uses this data directory" in error.hint
        assert 3 not in receiver.terms
        await clone.network.close()


async def test_open_stream_is_rejected_after_newer_registration(tmp_path: Path) -> None:
    sender = Sender(tmp_path, incarnation=2)
    receiver = Receiver(tmp_path)
    async with connected(sender, receiver):
        sender.network.send([vote(term=1)])
        await eventually(lambda: receiver.terms == [1], TIMEOUT_S, "the first message")

        receiver.stores.incarnations[SENDER_STORE] = 3
        await sender.resend_until(vote(term=2), lambda: sender.rejections, "the rejection")
        assert receiver.terms == [1]


async def test_late_batch_from_previous_incarnation_is_dropped_without_error(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver), channel_between(sender, receiver) as channel:
        stream, _ = await open_stream(channel, sender, receiver)
        receiver.stores.incarnations[SENDER_STORE] = 2
        await stream.write(
            RaftBatch(
                header=peer_header(sender.local, incarnation=1), messages=[encode_message(vote(term=1))]
            )
        )
        assert await stream.call.code() is grpc.StatusCode.OK
        assert receiver.terms == []


@pytest.mark.parametrize(("first", "second"), [(12, 13), (13, 12)])
async def test_overlapping_restarts_are_not_mistaken_for_duplicates(
    tmp_path: Path, first: int, second: int
) -> None:
    """Both echo start id 11. The header of start 12 was delayed, and arrives before or after that of start 13."""
    senders = {
        12: Sender(tmp_path, incarnation=2, start=12, earlier_starts=(FIRST_START,)),
        13: Sender(tmp_path, incarnation=3, start=13, earlier_starts=(FIRST_START, 12)),
    }
    receiver = Receiver(tmp_path)
    receiver.starts.record(SENDER_STORE, Start(incarnation=1, start_id=FIRST_START))
    await receiver.start()

    async with channel_between(senders[12], receiver) as channel:
        streams = {start: await open_stream(channel, sender, receiver) for start, sender in senders.items()}
        for start in (first, second):
            stream, known_start_id = streams[start]
            header = peer_header(senders[start].local, senders[start].incarnation, known_start_id)
            await stream.write(RaftBatch(header=header, messages=[encode_message(vote(start))]))
            await eventually(lambda: receiver.terms, TIMEOUT_S, "the first message")
        second_stream, _ = streams[second]
        assert await second_stream.call.code() is grpc.StatusCode.OK
        assert receiver.terms == [first]

    await senders[13].network.set_members([receiver.remote])
    await eventually(
        lambda: receiver.starts.latest(SENDER_STORE) == Start(incarnation=3, start_id=13),
        TIMEOUT_S,
        "the later start",
    )
    assert not senders[13].rejections
    await senders[13].network.close()
    await receiver.stop()


async def test_messages_are_accepted_only_after_start_is_persisted(tmp_path: Path) -> None:
    """Without a record, this node could later accept a stale copy of the sender's directory."""
    sender = Sender(tmp_path, incarnation=4)
    receiver = Receiver(tmp_path)
    receiver.disk.free_bytes = 0
    async with connected(sender, receiver):
        await sender.resend_until(vote(term=1), lambda: sender.rejections, "a rejection")
        assert {type(error) for error in sender.rejections} == {PeerUnreachable}, "must not be fatal"
        assert receiver.terms == []

        receiver.disk.free_bytes = None
        await sender.resend_until(vote(term=1), lambda: receiver.terms, "delivery")
        assert StartHistory(receiver.disk, "/data", incarnation=0).latest(SENDER_STORE) == Start(
            incarnation=4, start_id=FIRST_START
        )
