"""Tests for detecting stale copies of a data directory, and two processes that share a store id.

Every start of a node has a unique start id, which the node adds to the history in its data directory. When a stream
opens, the receiver names the sender's latest start that it has seen. If that is not in the sender's history, the
sender's directory is stale. The incarnation is a counter that increases on a restart or when the node's lease expires.

Every `Sender` here is node n1 with the same store id, by default at address "n1:1". Messages are told apart by their
term: ``receiver.terms`` lists those delivered. ``receiver.stores`` stands for the replicated node registrations.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import grpc
import pytest

from raftd.codec.raft_messages import encode_message
from raftd.errors import PeerUnreachable, StaleStore
from raftd.pb.consensus_pb2 import RaftBatch
from raftd.storage.start_history import Start, StartHistory
from raftd.transport.raft_sender import peer_header
from tests.raftd.transport.streams import Receiver, Sender, channel_between, connected, open_stream, vote
from tests.support.waiting import eventually

TIMEOUT_S = 10
# The defaults of `Sender`, which starts in incarnation 1.
SENDER_STORE = 1
FIRST_START = 11
# The ids of later starts.
SECOND_START = 12
THIRD_START = 13
FOURTH_START = 14


def read_persisted_start(receiver: Receiver) -> Start:
    """Return the sender's latest start according to the receiver's disk."""
    return StartHistory(receiver.disk, "/data", incarnation=0).latest(SENDER_STORE)


async def send_after_first_start(tmp_path: Path, sender: Sender) -> Receiver:
    """Deliver term 1 from the store's first start, then send term 2 from ``sender``. Return the receiver."""
    first, receiver = Sender(tmp_path / "first"), Receiver(tmp_path)
    async with connected(first, receiver):
        first.network.send([vote(term=1)])
        await eventually(lambda: receiver.terms == [1], TIMEOUT_S, "the first message")

        await sender.network.set_members([receiver.remote])
        await sender.resend_until(
            vote(term=2), lambda: 2 in receiver.terms or sender.rejections, "delivery or rejection"
        )
        await sender.network.close()
    return receiver


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"incarnation": 1, "start": FIRST_START}, id="reconnected"),
        pytest.param({"incarnation": 2, "start": FIRST_START}, id="lease expired"),
        pytest.param(
            {"incarnation": 2, "address": "n1:9", "start": SECOND_START, "earlier_starts": (FIRST_START,)},
            id="restarted at another address",
        ),
        pytest.param(
            {"incarnation": 900, "start": 998, "earlier_starts": (FIRST_START, *range(100, 998))},
            id="many missed restarts",
        ),
    ],
)
async def test_directory_with_the_known_start_is_accepted(tmp_path: Path, options: dict[str, Any]) -> None:
    sender = Sender(tmp_path, **options)

    receiver = await send_after_first_start(tmp_path, sender)

    assert 2 in receiver.terms
    assert not sender.rejections
    assert read_persisted_start(receiver) == Start(sender.incarnation, sender.local.start_id)


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"incarnation": 1, "start": SECOND_START}, id="stale by one restart"),
        pytest.param(
            {"incarnation": 3, "start": FOURTH_START, "earlier_starts": (SECOND_START, THIRD_START)},
            id="stale with higher incarnation",
        ),
        pytest.param({"incarnation": 0, "start": SECOND_START}, id="restored"),
    ],
)
async def test_directory_without_the_known_start_is_stale(tmp_path: Path, options: dict[str, Any]) -> None:
    sender = Sender(tmp_path, **options)

    receiver = await send_after_first_start(tmp_path, sender)

    assert 2 not in receiver.terms
    assert {type(error) for error in sender.rejections} == {StaleStore}
    assert read_persisted_start(receiver) == Start(incarnation=1, start_id=FIRST_START)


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

        clone = Sender(
            tmp_path / "b", incarnation=2, start=SECOND_START, earlier_starts=(FIRST_START,), address="n1:9"
        )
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


@pytest.mark.parametrize(
    ("winner", "loser"),
    [
        pytest.param(SECOND_START, THIRD_START, id="in order"),
        pytest.param(THIRD_START, SECOND_START, id="reordered"),
    ],
)
async def test_overlapping_restarts_are_not_mistaken_for_duplicates(
    tmp_path: Path, winner: int, loser: int
) -> None:
    """Two successive starts open streams while the receiver knows only the first start. Then their batches race."""
    senders = {
        SECOND_START: Sender(tmp_path, incarnation=2, start=SECOND_START, earlier_starts=(FIRST_START,)),
        THIRD_START: Sender(
            tmp_path, incarnation=3, start=THIRD_START, earlier_starts=(FIRST_START, SECOND_START)
        ),
    }
    receiver = Receiver(tmp_path)
    receiver.starts.record(SENDER_STORE, Start(incarnation=1, start_id=FIRST_START))
    await receiver.start()

    async with channel_between(senders[SECOND_START], receiver) as channel:
        streams = {start: await open_stream(channel, sender, receiver) for start, sender in senders.items()}
        for start in (winner, loser):
            stream, known_start_id = streams[start]
            header = peer_header(senders[start].local, senders[start].incarnation, known_start_id)
            await stream.write(RaftBatch(header=header, messages=[encode_message(vote(term=start))]))
            await eventually(lambda: receiver.terms, TIMEOUT_S, "the first message")

        # The loser's batch is dropped, and its stream closes without an error.
        loser_stream, _ = streams[loser]
        assert await loser_stream.call.code() is grpc.StatusCode.OK
        assert receiver.terms == [winner]

    # Either way, the latest start is accepted when it reconnects.
    await senders[THIRD_START].network.set_members([receiver.remote])
    await eventually(
        lambda: receiver.starts.latest(SENDER_STORE) == Start(incarnation=3, start_id=THIRD_START),
        TIMEOUT_S,
        "the later start",
    )
    assert not senders[THIRD_START].rejections
    await senders[THIRD_START].network.close()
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
        assert read_persisted_start(receiver) == Start(incarnation=4, start_id=FIRST_START)
