"""End-to-end tests for Raft streams: ordering, batching, limits, rejections, partitions and restarts.

Each message is identified by its term: ``vote(3)`` arrives as 3 in ``receiver.terms``.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from raftd.codec.raft_messages import encode_message
from raftd.errors import RaftdError, StoreRemoved, WrongIdentity
from raftd.pb import consensus_pb2 as pb
from raftd.pb.consensus_pb2_grpc import ConsensusStub
from raftd.raft.messages import AppendEntriesReply
from raftd.security.tls import CertificateSubject
from raftd.transport.channels import RemoteNode, rpc_metadata
from raftd.transport.network import MAX_LEARNED_PEERS
from raftd.transport.raft_sender import BATCH_BYTES, BATCHES_PER_RECEIPT, QUEUE_BYTES, peer_header
from tests.raftd.services.servers import rpc_error_code
from tests.raftd.transport.streams import (
    CLUSTER,
    Receiver,
    Sender,
    TcpProxy,
    append,
    channel_between,
    connected,
    open_stream,
    vote,
)
from tests.support.certificates import get_signer, issue_tls_config
from tests.support.ports import free_port
from tests.support.waiting import eventually

TIMEOUT_S = 10
LONG_TIMEOUT_S = 20
SENDER_STORE = 1
RECEIVER_STORE = 2


async def test_messages_arrive_in_order_and_in_batches(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        sender.network.send([vote(term) for term in range(1, 501)])
        await eventually(lambda: len(receiver.terms) == 500, TIMEOUT_S, "all messages")
        assert receiver.terms == list(range(1, 501))
        # Messages that were queued together are sent together.
        (batch,) = receiver.batches
        assert batch[0] == vote(1)


async def test_batches_are_split_at_byte_limit(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        third = b"x" * (BATCH_BYTES // 3)
        sender.network.send(
            [append(1, third), append(2, third), append(3, third), append(4, b"y" * 2 * BATCH_BYTES)]
        )
        sender.network.send([vote(5)])
        await eventually(lambda: len(receiver.terms) == 5, TIMEOUT_S, "all messages")
        terms_by_batch = [[message.term for message in batch] for batch in receiver.batches]
        assert terms_by_batch == [[1, 2], [3], [4], [5]]


async def test_queue_overflow_drops_oldest_and_reports_unreachable(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        data = b"x" * BATCH_BYTES
        count = QUEUE_BYTES // BATCH_BYTES + 8
        # Send all at once, so that none has left the queue yet.
        sender.network.send([append(term, data) for term in range(1, count + 1)])
        assert sender.unreachable == [RECEIVER_STORE]
        await eventually(
            lambda: receiver.terms and receiver.terms[-1] == count, LONG_TIMEOUT_S, "the latest message"
        )
        assert len(receiver.terms) < QUEUE_BYTES // BATCH_BYTES
        assert receiver.terms == sorted(receiver.terms)


async def test_reconnects_after_peer_restart(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        sender.network.send([vote(1)])
        await eventually(lambda: receiver.terms == [1], TIMEOUT_S, "the first message")
        await receiver.stop()
        await eventually(lambda: sender.unreachable, TIMEOUT_S, "the disconnect")
        await receiver.start()

        await sender.resend_until(vote(2), lambda: 2 in receiver.terms, "a message after the restart")


async def test_connects_to_peer_that_starts_later(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    await sender.network.set_members([receiver.remote])
    sender.network.send([vote(1)])
    await eventually(lambda: sender.unreachable, TIMEOUT_S, "a failed connection")
    async with connected(sender, receiver):
        await sender.resend_until(vote(2), lambda: 2 in receiver.terms, "a message")


async def test_connects_to_members_eagerly(tmp_path: Path) -> None:
    """An election must not have to wait until its first messages have opened the connections."""
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        await eventually(lambda: receiver.learned, LONG_TIMEOUT_S, "the first connection")

        await receiver.stop()
        await eventually(lambda: sender.unreachable, LONG_TIMEOUT_S, "the disconnect")
        receiver.learned.clear()
        await receiver.start()
        sender.network.learn(receiver.remote)  # a node does this when a restarted peer connects to it
        await eventually(lambda: receiver.learned, LONG_TIMEOUT_S, "the reconnect")


async def test_partition_at_sender_drops_messages_but_keeps_stream(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        sender.network.send([vote(1)])
        await eventually(lambda: receiver.terms == [1], TIMEOUT_S, "the first message")

        sender.faults.set_blocked([("n1", "n2")])
        sender.network.send([vote(2)])
        sender.faults.heal()
        sender.network.send([vote(3)])
        await eventually(lambda: 3 in receiver.terms, TIMEOUT_S, "a message after the heal")
        assert receiver.terms == [1, 3]
        assert not sender.unreachable, "the stream must stay open"


async def test_partition_at_receiver_drops_messages_but_keeps_stream(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        sender.network.send([vote(1)])
        await eventually(lambda: receiver.terms == [1], TIMEOUT_S, "the first message")

        receiver.faults.set_blocked([("n1", "n2")])
        initial_count = receiver.faults.check_count
        sender.network.send([vote(2)])
        await eventually(
            lambda: receiver.faults.check_count > initial_count, TIMEOUT_S, "the message to be dropped"
        )

        receiver.faults.heal()
        sender.network.send([vote(3)])
        await eventually(lambda: 3 in receiver.terms, TIMEOUT_S, "a message after the heal")
        assert receiver.terms == [1, 3]
        assert not sender.unreachable, "the stream must stay open"


async def test_reverse_partition_does_not_drop_messages(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        for faults in (sender.faults, receiver.faults):
            faults.set_blocked([("n2", "n1")])
        sender.network.send([vote(1)])
        await eventually(lambda: receiver.terms == [1], TIMEOUT_S, "the message")


@pytest.mark.parametrize(
    ("receiver_options", "reason"),
    [
        ({"cluster": 0xBAD}, "n2 to cluster 0000000000000bad"),
        ({"members": {"n8": SENDER_STORE}}, "which belongs to n8"),
        ({"removed": (SENDER_STORE,)}, "was removed from cluster"),
    ],
    ids=["cluster", "name", "removed"],
)
async def test_identity_mismatch_is_rejected_and_logged_once(
    tmp_path: Path, receiver_options: dict[str, Any], reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    sender = Sender(tmp_path)
    receiver = Receiver(tmp_path, **receiver_options)
    async with connected(sender, receiver):
        await sender.resend_until(vote(1), lambda: len(sender.unreachable) >= 3, "three rejections")
        assert receiver.terms == []

    sender_records = [record for record in caplog.records if "no connection to n2" in record.getMessage()]
    assert len(sender_records) == 1
    assert reason in sender_records[0].getMessage()
    assert "connected" not in caplog.text

    receiver_records = [record for record in caplog.records if record.name == "raftd.transport.admission"]
    assert [record.levelno for record in receiver_records] == [logging.ERROR]
    assert reason in receiver_records[0].getMessage()


async def test_address_change_redirects_messages(tmp_path: Path) -> None:
    sender = Sender(tmp_path)
    old = Receiver(tmp_path / "a")
    new = Receiver(tmp_path / "b")
    await new.start()
    async with connected(sender, old):
        sender.network.send([vote(1)])
        await eventually(lambda: old.terms == [1], TIMEOUT_S, "the first message")

        await sender.network.set_members([new.remote, RemoteNode("n1", store_id=1, address="ourselves:1")])
        assert sender.network.remote(RECEIVER_STORE) == new.remote
        assert sender.network.remote(SENDER_STORE) is None, "a node is not its own peer"
        sender.network.send([vote(2)])
        await eventually(lambda: new.terms == [2], TIMEOUT_S, "a message at the new address")

        await sender.network.set_members([])
        sender.network.send([vote(3)])
        assert sender.network.remote(RECEIVER_STORE) is None
        assert old.terms == [1]
    await new.stop()


def sender_tasks() -> list[asyncio.Task[Any]]:
    """Return the running sender tasks."""
    return [task for task in asyncio.all_tasks() if task.get_name().startswith("peer ")]


@pytest.mark.steady_time
async def test_stream_to_removed_peer_drains_then_closes(tmp_path: Path) -> None:
    """A removed node learns of its removal from the messages that were queued for it (thesis, section 4.2.2)."""
    sender = Sender(tmp_path, linger_s=0.5)
    receiver = Receiver(tmp_path)
    async with connected(sender, receiver):
        sender.network.send([vote(1)])
        await sender.network.set_members([])
        sender.network.send([vote(2)])
        assert sender.network.remote(RECEIVER_STORE) is None
        await eventually(lambda: receiver.terms == [1, 2], TIMEOUT_S, "the last messages")
        await eventually(lambda: not sender_tasks(), TIMEOUT_S, "the stream to close")
        sender.network.send([vote(3)])
        assert not sender_tasks()


@pytest.mark.parametrize("readded_as", ["member", "learned"])
@pytest.mark.steady_time
async def test_readded_peer_is_contacted_at_new_address(tmp_path: Path, readded_as: str) -> None:
    sender = Sender(tmp_path, linger_s=0.5)
    old = Receiver(tmp_path / "a")
    new = Receiver(tmp_path / "b")
    await new.start()
    async with connected(sender, old):
        sender.network.send([vote(1)])
        await eventually(lambda: old.terms == [1], TIMEOUT_S, "the first message")

        third = RemoteNode("n3", store_id=3, address="127.0.0.1:1")
        await sender.network.set_members([old.remote, third])
        await sender.network.set_members([third])
        await sender.network.set_members([new.remote] if readded_as == "member" else [])
        if readded_as == "learned":
            sender.network.learn(new.remote)
        sender.network.send([vote(2)])
        await eventually(lambda: new.terms == [2], TIMEOUT_S, "a message at the new address")

        # Wait until only the stream to the new address is left.
        await eventually(lambda: len(sender_tasks()) == 1, TIMEOUT_S, "the old streams to close")
        sender.network.send([vote(3)])
        await eventually(lambda: new.terms == [2, 3], TIMEOUT_S, "another message")
        assert old.terms == [1]
    await new.stop()


async def test_learned_address_overrides_recorded_address(tmp_path: Path) -> None:
    """Until the cluster has recorded a node's new address, replies must go to the address from which it last sent."""
    sender = Sender(tmp_path)
    old = Receiver(tmp_path / "a")
    new = Receiver(tmp_path / "b")
    await new.start()
    async with connected(sender, old):
        sender.network.send([vote(1)])
        await eventually(lambda: old.terms == [1], TIMEOUT_S, "the first message")

        sender.network.learn(new.remote)
        sender.network.send([vote(2)])
        await eventually(lambda: new.terms == [2], TIMEOUT_S, "a message at the new address")
        assert sender.network.remote(RECEIVER_STORE) == new.remote

        # An unchanged record is older than the learned address, but a changed one replaces it.
        await sender.network.set_members([old.remote])
        assert sender.network.remote(RECEIVER_STORE) == new.remote
        elsewhere = replace(old.remote, address="127.0.0.1:1")
        await sender.network.set_members([elsewhere])
        assert sender.network.remote(RECEIVER_STORE) == elsewhere
    await new.stop()


async def test_relocated_peers_are_probed(tmp_path: Path) -> None:
    """If all nodes have moved, none can find another at the recorded addresses."""
    sender = Sender(tmp_path)
    old = Receiver(tmp_path / "a")
    new = Receiver(tmp_path / "b")
    await new.start()
    async with connected(sender, old):
        probing = asyncio.create_task(sender.network.probe_relocated([new.remote], lambda: True))
        await eventually(
            lambda: sender.network.remote(RECEIVER_STORE) == new.remote, TIMEOUT_S, "the new address"
        )
        sender.network.send([vote(1)])
        await eventually(lambda: new.terms == [1], TIMEOUT_S, "a message at the new address")
        probing.cancel()
    await new.stop()


async def test_membership_churn_preserves_order_and_leaks_no_streams(tmp_path: Path) -> None:
    """Peers join, move and leave while messages are sent: each gets, in order, what was sent while it was a member."""
    sender = Sender(tmp_path, linger_s=0.05)
    receivers = [Receiver(tmp_path / str(store_id), store_id=store_id, members={}) for store_id in (2, 3, 4)]
    for receiver in receivers:
        await receiver.start()
    remotes = [
        RemoteNode(f"n{store_id}", store_id, receiver.remote.address)
        for store_id, receiver in zip((2, 3, 4), receivers, strict=True)
    ]

    term = 0
    for round_number in range(40):
        # The bits of the round number select each subset of the peers.
        members = [remote for number, remote in enumerate(remotes) if (round_number >> number) & 1]
        await sender.network.set_members(members)
        if round_number % 3 == 0:
            sender.network.learn(remotes[round_number % 2])
        for _ in range(5):
            term += 1
            sender.network.send([vote(term, receiver=remote.store_id) for remote in remotes])
            await asyncio.sleep(0)

    await sender.network.set_members(remotes)
    last = term + 1

    def all_received() -> bool:
        sender.network.send([vote(last, receiver=remote.store_id) for remote in remotes])
        return all(last in receiver.terms for receiver in receivers)

    await eventually(all_received, LONG_TIMEOUT_S, "delivery to all peers")
    assert all(receiver.terms == sorted(receiver.terms) for receiver in receivers)
    await sender.network.close()
    assert not sender_tasks()
    for receiver in receivers:
        await receiver.stop()


async def test_close_stops_lingering_streams(tmp_path: Path) -> None:
    sender = Sender(tmp_path)
    for number in range(100, 100 + MAX_LEARNED_PEERS + 3):
        sender.network.learn(RemoteNode(f"n{number}", store_id=number, address="127.0.0.1:1"))
    await sender.network.set_members([RemoteNode("n2", store_id=2, address="127.0.0.1:1")])
    await sender.network.set_members([])
    await sender.network.close()
    assert not sender_tasks()


async def test_unknown_sender_is_accepted_and_its_address_learned(tmp_path: Path) -> None:
    """A node accepts messages from unknown stores, because they may be members (Raft paper, section 6).

    A follower that lags does not know new members yet, and a new member knows no others.
    """
    sender = Sender(tmp_path)
    receiver = Receiver(tmp_path, members={})
    async with connected(sender, receiver):
        sender.network.send([vote(1)])
        await eventually(lambda: receiver.terms == [1], TIMEOUT_S, "the message")
        assert set(receiver.learned) == {RemoteNode("n1", store_id=1, address="n1:1")}


async def test_new_store_under_known_name_is_accepted_with_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A removed member may join again with a new store, which some nodes do not know yet.

    Example: of three nodes, n1 has joined again with store 7, but n2 has not applied this yet. Then n3 crashes. n1 and
    n2 are a majority, but n2 learns of store 7 only if it accepts messages from n1.
    """
    sender = Sender(tmp_path, store_id=7)
    receiver = Receiver(tmp_path)
    async with connected(sender, receiver):
        sender.network.send([vote(1, sender=7), vote(2, sender=7)])
        await eventually(lambda: receiver.terms == [1, 2], TIMEOUT_S, "the messages")
        sender.network.send([vote(3, sender=7)])
        await eventually(lambda: receiver.terms == [1, 2, 3], TIMEOUT_S, "another batch")
        assert receiver.learned[-1] == RemoteNode("n1", store_id=7, address="n1:1")
    records = [record for record in caplog.records if record.name == "raftd.transport.admission"]
    assert [record.levelno for record in records] == [logging.WARNING]
    assert "the member of that name is store 0000000000000001" in records[0].getMessage()


async def test_learned_peers_are_reachable_and_bounded(tmp_path: Path) -> None:
    joiner, leader = Sender(tmp_path), Receiver(tmp_path)
    await leader.start()
    network = joiner.network
    try:
        # A peer is reachable once it is learned. The node itself and peers without an address are ignored.
        network.send([vote(1)])
        network.learn(leader.remote)
        network.learn(RemoteNode("n1", store_id=1, address="ourselves:1"))
        network.learn(RemoteNode("n9", store_id=9, address=""))
        assert network.remote(RECEIVER_STORE) == leader.remote
        assert network.remote(SENDER_STORE) is None
        assert network.remote(9) is None
        network.send([vote(2)])
        await eventually(lambda: leader.terms == [2], TIMEOUT_S, "the reply")

        # The stream continues when the peer becomes a member.
        await network.set_members([leader.remote])
        network.send([vote(3)])
        await eventually(lambda: leader.terms == [2, 3], TIMEOUT_S, "the next message")

        # Beyond the limit, the oldest learned peer is evicted, but members are not.
        for number in range(100, 100 + MAX_LEARNED_PEERS + 1):
            network.learn(RemoteNode(f"n{number}", store_id=number, address="127.0.0.1:1"))
        assert network.remote(100) is None
        assert network.remote(RECEIVER_STORE) == leader.remote
    finally:
        await network.close()
        await leader.stop()


def has_arrived(receiver: Receiver, term: int) -> bool:
    return term in receiver.terms


async def test_removed_leaders_final_messages_are_delivered(tmp_path: Path) -> None:
    sender, peer = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, peer):
        sender.network.send([vote(1)])
        await eventually(lambda: peer.terms == [1], TIMEOUT_S, "the first message")
        peer.stores.removed.add(SENDER_STORE)
        for term in (2, 3):
            sender.network.send([vote(term)])
            await eventually(partial(has_arrived, peer, term), TIMEOUT_S, "the final messages")
        await eventually(lambda: sender.rejections, TIMEOUT_S, "the rejection")


async def test_probe_reveals_removal_on_open_stream(tmp_path: Path) -> None:
    sender, peer = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, peer):
        sender.network.send([vote(1)])
        await eventually(lambda: peer.terms == [1], TIMEOUT_S, "the first message")
        peer.stores.removed.add(SENDER_STORE)
        probing = asyncio.create_task(sender.network.probe_peers_while(lambda: True, interval_s=0.01))
        await eventually(lambda: sender.rejections, TIMEOUT_S, "the rejection")
        probing.cancel()
        await asyncio.gather(probing, return_exceptions=True)
        assert {type(error) for error in sender.rejections} == {StoreRemoved}
        assert peer.terms == [1]


@pytest.mark.parametrize(
    ("receiver_options", "error_type"),
    [
        ({"removed": (SENDER_STORE,)}, StoreRemoved),
        ({"removed": (SENDER_STORE,), "cluster": 0xC2}, WrongIdentity),
    ],
    ids=["removed", "other cluster"],
)
async def test_idle_node_probes_only_while_condition_holds(
    tmp_path: Path, receiver_options: dict[str, Any], error_type: type[RaftdError]
) -> None:
    sender = Sender(tmp_path)
    peer = Receiver(tmp_path, **receiver_options)
    checks: list[bool] = []
    condition = False

    def should_probe() -> bool:
        checks.append(condition)
        return condition

    async with connected(sender, peer):
        await eventually(lambda: sender.rejections, LONG_TIMEOUT_S, "the rejection of the first connection")
        probing = asyncio.create_task(sender.network.probe_peers_while(should_probe, interval_s=0.01))
        await eventually(lambda: len(checks) > 5, LONG_TIMEOUT_S, "several checks")
        assert len(sender.rejections) == 1, "no probe may be sent yet"

        condition = True
        await eventually(lambda: len(sender.rejections) > 1, LONG_TIMEOUT_S, "another rejection")
        probing.cancel()
        await asyncio.gather(probing, return_exceptions=True)
        assert {type(error) for error in sender.rejections} == {error_type}
        assert sender.rejections[0].hint


@pytest.mark.parametrize("earlier_count", [0, 40])
async def test_messages_for_busy_peer_are_coalesced(tmp_path: Path, earlier_count: int) -> None:
    """Otherwise the reply to a heartbeat would wait until the peer has read all earlier batches, one at a time."""
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver), channel_between(sender, receiver) as channel:
        await eventually(lambda: receiver.batches, TIMEOUT_S, "the stream")
        for _ in range(earlier_count):  # the limit must not grow with the age of the stream
            receiver.batches.clear()
            sender.network.send([AppendEntriesReply(sender=1, receiver=2, term=1, success=True)])
            await eventually(lambda: receiver.terms, TIMEOUT_S, "an earlier batch")
        receiver.batches.clear()

        metadata = rpc_metadata(sender.local, receiver.remote)
        async with receiver.busy:
            for term in range(1, 41):
                sender.network.send([AppendEntriesReply(sender=1, receiver=2, term=term, success=True)])
                # During this call, the sender has time to write.
                await ConsensusStub(channel).GetReadIndex(
                    pb.ReadIndexRequest(), metadata=metadata, timeout=20
                )
        await eventually(lambda: len(receiver.terms) == 40, TIMEOUT_S, "all messages")
        assert len(receiver.batches) <= BATCHES_PER_RECEIPT + 3


async def test_stalled_peer_causes_backpressure(tmp_path: Path) -> None:
    """The messages stay in the queue, which is limited, and not in the buffers of gRPC."""
    sender = Sender(tmp_path)
    receiver = Receiver(tmp_path)
    proxy = TcpProxy()
    await receiver.route_through(proxy)
    async with connected(sender, receiver):
        await eventually(lambda: receiver.batches, TIMEOUT_S, "the stream")
        proxy.blackhole()
        data = bytes(BATCH_BYTES)
        sent_bytes = 0

        def is_full() -> bool:
            nonlocal sent_bytes
            sender.network.send([append(1, data)])
            sent_bytes += len(data)
            return bool(sender.unreachable)

        await eventually(is_full, timeout_s=30, what="the queue to overflow")
        assert sent_bytes <= QUEUE_BYTES + 4 * BATCH_BYTES
    await proxy.stop()


@pytest.mark.parametrize(
    ("message", "code"),
    [(pb.RaftMessage(), "incompatible_version"), (encode_message(vote(1, sender=3)), "invalid_request")],
    ids=["unknown type", "forged sender"],
)
async def test_invalid_message_closes_stream(tmp_path: Path, message: pb.RaftMessage, code: str) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver), channel_between(sender, receiver) as channel:
        stream, _ = await open_stream(channel, sender, receiver)
        await stream.write(pb.RaftBatch(header=peer_header(sender.local, incarnation=1), messages=[message]))
        assert await rpc_error_code(stream.read()) == code
        assert receiver.terms == []


async def test_reconnect_uses_renewed_certificate(tmp_path: Path) -> None:
    long_ago = datetime.now(UTC) - timedelta(days=3_000)
    tls = issue_tls_config(CertificateSubject(SENDER_STORE, CLUSTER), get_signer(CLUSTER), long_ago)
    sender, receiver = Sender(tmp_path, tls=tls), Receiver(tmp_path)
    async with connected(sender, receiver):
        await eventually(lambda: sender.unreachable, TIMEOUT_S, "the expired certificate to be rejected")
        tls.renew(issue_tls_config(CertificateSubject(SENDER_STORE, CLUSTER), get_signer(CLUSTER)).identity)
        await sender.resend_until(vote(1), lambda: receiver.terms, "a message")


async def test_receiver_reports_disconnect(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        await eventually(lambda: receiver.batches, TIMEOUT_S, "the stream")
        assert receiver.disconnected == []
        await sender.network.close()
        await eventually(lambda: receiver.disconnected == [SENDER_STORE], TIMEOUT_S, "the disconnect")


@pytest.mark.parametrize(
    ("peer_state", "has_exited"), [("killed", True), ("listening", False), ("partitioned", False)]
)
async def test_peer_exit_is_reported_only_if_port_is_closed(
    tmp_path: Path, peer_state: str, has_exited: bool
) -> None:
    """An exit triggers an immediate election. A broken stream alone must not depose a healthy leader."""
    node = Sender(tmp_path)
    port = free_port()
    exited: list[int] = []
    node.network.on_exited = exited.append
    node.network.learn(RemoteNode("n2", store_id=2, address=f"127.0.0.1:{port}"))
    if peer_state == "partitioned":
        node.faults.set_blocked([("n2", "n1")])
    with socket.create_server(("127.0.0.1", port)) as listener:
        if peer_state != "listening":
            listener.close()
        node.network.connection_lost(2)
        await node.network.close()  # this waits for the check of the port
    assert exited == ([2] if has_exited else [])
