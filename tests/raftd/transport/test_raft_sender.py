"""End-to-end tests for Raft streams: ordering, batching, limits, rejections, partitions and restarts."""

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
from tests.raftd.services.servers import rpc_failure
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


async def test_messages_arrive_in_order_and_in_batches(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        sender.network.send([vote(term) for term in range(1, 501)])
        await eventually(lambda: len(receiver.terms) == 500, 10, "all messages")
        assert receiver.terms == list(range(1, 501))
        assert len(receiver.batches) == 1, "messages that were queued together are sent together"
        assert receiver.batches[0][0] == vote(1)


async def test_batches_are_limited_in_bytes_and_a_large_message_is_sent_alone(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        third = b"x" * (BATCH_BYTES // 3)
        sender.network.send(
            [append(1, third), append(2, third), append(3, third), append(4, b"y" * 2 * BATCH_BYTES)]
        )
        sender.network.send([vote(5)])
        await eventually(lambda: len(receiver.terms) == 5, 10, "all messages")
        assert [[message.term for message in batch] for batch in receiver.batches] == [
            [1, 2],
            [3],
            [4],
            [5],
        ]


async def test_the_queue_for_a_peer_is_limited_and_dropped_messages_are_reported(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        data = b"x" * BATCH_BYTES
        count = QUEUE_BYTES // BATCH_BYTES + 8
        # Send all at once, so that none has left the queue yet.
        sender.network.send([append(term, data) for term in range(1, count + 1)])
        assert sender.unreachable == [2]
        await eventually(lambda: receiver.terms and receiver.terms[-1] == count, 20, "the latest message")
        assert len(receiver.terms) < QUEUE_BYTES // BATCH_BYTES
        assert receiver.terms == sorted(receiver.terms)


async def test_the_stream_is_opened_again_after_the_peer_has_restarted(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        sender.network.send([vote(1)])
        await eventually(lambda: receiver.terms == [1], 10, "the first message")
        await receiver.stop()
        await eventually(lambda: sender.unreachable, 10, "the loss is reported")
        await receiver.start()

        def heartbeat_arrives() -> bool:
            sender.network.send([vote(2)])
            return 2 in receiver.terms

        await eventually(heartbeat_arrives, 10, "a message after the restart")


async def test_a_peer_that_starts_later_is_connected(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    await sender.network.set_members([receiver.remote])
    sender.network.send([vote(1)])
    await eventually(lambda: sender.unreachable, 10, "the first refusal")
    async with connected(sender, receiver):

        def arrives() -> bool:
            sender.network.send([vote(2)])
            return 2 in receiver.terms

        await eventually(arrives, 10, "a message")


async def test_members_are_connected_before_there_are_messages(tmp_path: Path) -> None:
    """An election must not have to wait until its first messages have opened the connections."""
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        await eventually(lambda: receiver.learned, 20, "the connection after the start")
        await receiver.stop()
        await eventually(lambda: sender.unreachable, 20, "the loss is reported")
        receiver.learned.clear()
        await receiver.start()
        sender.network.learn(receiver.remote)  # a node does this when a restarted peer connects to it
        await eventually(lambda: receiver.learned, 20, "the connection after the restart")


async def test_a_cut_drops_sent_messages_but_keeps_the_stream(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        sender.network.send([vote(1)])
        await eventually(lambda: receiver.terms == [1], 10, "the first message")
        # Cut the connection only at the sender. That is enough to drop the messages.
        sender.faults.change([("n1", "n2")], [], heal=False)
        sender.network.send([vote(2)])
        sender.faults.change([], [], heal=True)
        sender.network.send([vote(3)])
        await eventually(lambda: 3 in receiver.terms, 10, "a message after the heal")
        assert receiver.terms == [1, 3]
        assert not sender.unreachable, "the stream was kept"


async def test_a_cut_drops_received_messages(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        sender.network.send([vote(1)])
        await eventually(lambda: receiver.terms == [1], 10, "the first message")
        receiver.faults.change([("n1", "n2")], [], heal=False)
        asked = receiver.faults.check_count
        sender.network.send([vote(2)])
        await eventually(lambda: receiver.faults.check_count > asked, 10, "the message has arrived")
        receiver.faults.change([], [], heal=True)
        sender.network.send([vote(3)])
        await eventually(lambda: 3 in receiver.terms, 10, "a message after the heal")
        assert receiver.terms == [1, 3]
        assert not sender.unreachable, "the stream was kept"


async def test_the_other_direction_is_not_cut(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        for faults in (sender.faults, receiver.faults):
            faults.change([("n2", "n1")], [], heal=False)
        sender.network.send([vote(1)])
        await eventually(lambda: receiver.terms == [1], 10, "the message")


@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        ({"cluster": 0xBAD}, "n2 to cluster 0000000000000bad"),
        ({"members": {"n8": 1}}, "which belongs to n8"),
        ({"removed": (1,)}, "was removed from cluster"),
    ],
    ids=["cluster", "name", "removed"],
)
async def test_a_sender_with_a_wrong_receiver_is_refused_and_this_is_logged_once(
    tmp_path: Path, wrong: dict[str, Any], reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    sender, receiver = Sender(tmp_path), Receiver(tmp_path, **wrong)
    async with connected(sender, receiver):

        def refused_again() -> bool:
            sender.network.send([vote(1)])
            return len(sender.unreachable) >= 3

        await eventually(refused_again, 20, "three refusals")
        assert receiver.terms == []
    told = [record for record in caplog.records if "no connection to n2" in record.getMessage()]
    assert len(told) == 1
    assert reason in told[0].getMessage()
    assert "connected" not in caplog.text
    loud = [record for record in caplog.records if record.name == "raftd.transport.admission"]
    assert [record.levelno for record in loud] == [logging.ERROR], "the receiver also logs it, once"
    assert reason in loud[0].getMessage()


async def test_old_addresses_of_members_are_not_contacted_any_more(tmp_path: Path) -> None:
    sender, old, new = Sender(tmp_path), Receiver(tmp_path / "a"), Receiver(tmp_path / "b")
    await new.start()
    async with connected(sender, old):
        sender.network.send([vote(1)])
        await eventually(lambda: old.terms == [1], 10, "the first message")
        await sender.network.set_members([new.remote, RemoteNode("n1", 1, "ourselves:1")])
        assert sender.network.remote(2) == new.remote
        assert sender.network.remote(1) is None, "a node is not its own peer"
        sender.network.send([vote(2)])
        await eventually(lambda: new.terms == [2], 10, "a message at the new address")
        await sender.network.set_members([])
        sender.network.send([vote(3)])
        assert sender.network.remote(2) is None
        assert old.terms == [1]
    await new.stop()


def streams() -> list[asyncio.Task[Any]]:
    """Return the running sender tasks."""
    return [task for task in asyncio.all_tasks() if task.get_name().startswith("peer ")]


@pytest.mark.steady_time
async def test_a_removed_peer_gets_the_queued_messages_and_no_more(tmp_path: Path) -> None:
    """A removed node learns of its removal from the messages that were queued for it (thesis, section 4.2.2)."""
    sender, receiver = Sender(tmp_path, linger_s=0.5), Receiver(tmp_path)
    async with connected(sender, receiver):
        sender.network.send([vote(1)])
        await sender.network.set_members([])
        sender.network.send([vote(2)])
        assert sender.network.remote(2) is None
        await eventually(lambda: receiver.terms == [1, 2], 10, "the last messages")
        await eventually(lambda: not streams(), 10, "the end of the stream")
        sender.network.send([vote(3)])
        assert not streams()


@pytest.mark.parametrize("again", ["member", "learned"])
@pytest.mark.steady_time
async def test_a_peer_that_was_added_again_is_contacted_at_its_new_address(
    tmp_path: Path, again: str
) -> None:
    sender, old, new = Sender(tmp_path, linger_s=0.5), Receiver(tmp_path / "a"), Receiver(tmp_path / "b")
    await new.start()
    async with connected(sender, old):
        sender.network.send([vote(1)])
        await eventually(lambda: old.terms == [1], 10, "the first message")
        third = RemoteNode("n3", 3, "127.0.0.1:1")
        await sender.network.set_members([old.remote, third])
        await sender.network.set_members([third])
        await sender.network.set_members([new.remote] if again == "member" else [])
        if again == "learned":
            sender.network.learn(new.remote)
        sender.network.send([vote(2)])
        await eventually(lambda: new.terms == [2], 10, "a message at the new address")
        # Wait until only the stream to the new address is left.
        await eventually(lambda: len(streams()) == 1, 10, "the end of the others")
        sender.network.send([vote(3)])
        await eventually(lambda: new.terms == [2, 3], 10, "the stream continues")
        assert old.terms == [1]
    await new.stop()


async def test_a_member_is_answered_at_the_address_from_which_it_last_sent(tmp_path: Path) -> None:
    """Until the cluster has recorded a node's new address, answers must go to the address from which it last sent."""
    sender, old, new = Sender(tmp_path), Receiver(tmp_path / "a"), Receiver(tmp_path / "b")
    await new.start()
    async with connected(sender, old):
        sender.network.send([vote(1)])
        await eventually(lambda: old.terms == [1], 10, "the first message")
        sender.network.learn(new.remote)
        sender.network.send([vote(2)])
        await eventually(lambda: new.terms == [2], 10, "a message at the new address")
        assert sender.network.remote(2) == new.remote
        await sender.network.set_members([old.remote])
        assert sender.network.remote(2) == new.remote, (
            "the address in the record has not changed, so it is older than the address of the message"
        )
        elsewhere = replace(old.remote, address="127.0.0.1:1")
        await sender.network.set_members([elsewhere])
        assert sender.network.remote(2) == elsewhere
    await new.stop()


async def test_new_addresses_of_peers_are_tried_until_there_is_a_leader(tmp_path: Path) -> None:
    """If all nodes have moved, none can find another at the recorded addresses."""
    sender, old, new = Sender(tmp_path), Receiver(tmp_path / "a"), Receiver(tmp_path / "b")
    await new.start()
    async with connected(sender, old):
        finding = asyncio.create_task(sender.network.probe_relocated([new.remote], lambda: True))
        await eventually(lambda: sender.network.remote(2) == new.remote, 10, "the new address")
        sender.network.send([vote(1)])
        await eventually(lambda: new.terms == [1], 10, "a message at the new address")
        finding.cancel()
    await new.stop()


async def test_members_can_change_under_load_without_leaked_streams(tmp_path: Path) -> None:
    """Peers join, move and leave while messages are sent: each gets, in order, what was sent while it was a member."""
    sender = Sender(tmp_path, linger_s=0.05)
    receivers = [Receiver(tmp_path / str(store_id), store_id=store_id, members={}) for store_id in (2, 3, 4)]
    for receiver in receivers:
        await receiver.start()
    everybody = [
        RemoteNode(f"n{store_id}", store_id, receiver.remote.address)
        for store_id, receiver in zip((2, 3, 4), receivers, strict=True)
    ]
    term = 0
    for turn in range(40):
        there = [remote for number, remote in enumerate(everybody) if (turn >> number) & 1]
        await sender.network.set_members(there)
        if turn % 3 == 0:
            sender.network.learn(everybody[turn % 2])
        for _ in range(5):
            term += 1
            sender.network.send([vote(term, receiver=remote.store_id) for remote in everybody])
            await asyncio.sleep(0)
    await sender.network.set_members(everybody)
    last = term + 1

    def arrived() -> bool:
        sender.network.send([vote(last, receiver=remote.store_id) for remote in everybody])
        return all(last in receiver.terms for receiver in receivers)

    await eventually(arrived, 20, "there are streams to all peers")
    assert all(receiver.terms == sorted(receiver.terms) for receiver in receivers)
    await sender.network.close()
    assert not streams()
    for receiver in receivers:
        await receiver.stop()


async def test_closing_the_network_also_ends_streams_that_linger(tmp_path: Path) -> None:
    sender = Sender(tmp_path)
    for number in range(100, 100 + MAX_LEARNED_PEERS + 3):
        sender.network.learn(RemoteNode(f"n{number}", number, "127.0.0.1:1"))
    await sender.network.set_members([RemoteNode("n2", 2, "127.0.0.1:1")])
    await sender.network.set_members([])
    await sender.network.close()
    assert not streams()


async def test_a_store_that_is_not_a_member_is_heard_and_can_be_answered(tmp_path: Path) -> None:
    """A node accepts messages from unknown stores, because they may be members (Raft paper, section 6).

    A follower that lags does not know new members yet, and a new member knows no others.
    """
    sender, receiver = Sender(tmp_path), Receiver(tmp_path, members={})
    async with connected(sender, receiver):
        sender.network.send([vote(1)])
        await eventually(lambda: receiver.terms == [1], 10, "the message")
        assert set(receiver.learned) == {RemoteNode("n1", 1, "n1:1")}


async def test_a_new_store_is_heard_by_nodes_that_know_the_old_store_of_its_name(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A removed member may join again with a new store, which some nodes do not know yet.

    Example: of three nodes, n1 has joined again with store 7, but n2 has not applied this yet. Then n3 crashes. n1 and
    n2 are a majority, but n2 learns of store 7 only if it accepts messages from n1.
    """
    sender, receiver = Sender(tmp_path, store_id=7), Receiver(tmp_path)
    async with connected(sender, receiver):
        sender.network.send([vote(1, 7), vote(2, 7)])
        await eventually(lambda: receiver.terms == [1, 2], 10, "the messages")
        sender.network.send([vote(3, 7)])
        await eventually(lambda: receiver.terms == [1, 2, 3], 10, "another batch")
        assert receiver.learned[-1] == RemoteNode("n1", 7, "n1:1")
    told = [record for record in caplog.records if record.name == "raftd.transport.admission"]
    assert [record.levelno for record in told] == [logging.WARNING], "one warning"
    assert "the member of that name is store 0000000000000001" in told[0].getMessage()


async def test_the_latest_unknown_senders_can_be_answered(tmp_path: Path) -> None:
    joiner, leader = Sender(tmp_path), Receiver(tmp_path)
    await leader.start()
    network = joiner.network
    try:
        network.send([vote(1)])
        network.learn(leader.remote)
        network.learn(RemoteNode("n1", 1, "ourselves:1"))
        network.learn(RemoteNode("n9", 9, ""))
        assert network.remote(2) == leader.remote
        assert network.remote(1) is None
        assert network.remote(9) is None
        network.send([vote(2)])
        await eventually(lambda: leader.terms == [2], 10, "the answer")
        await network.set_members([leader.remote])
        network.send([vote(3)])
        await eventually(
            lambda: leader.terms == [2, 3], 10, "the same stream, after the store has become a member"
        )
        for number in range(100, 100 + MAX_LEARNED_PEERS + 1):
            network.learn(RemoteNode(f"n{number}", number, "127.0.0.1:1"))
        assert network.remote(100) is None, "the number of known senders is limited"
        assert network.remote(2) == leader.remote
    finally:
        await network.close()
        await leader.stop()


def has_arrived(receiver: Receiver, term: int) -> bool:
    return term in receiver.terms


async def test_a_leader_that_leaves_is_heard_until_it_has_named_its_successor(tmp_path: Path) -> None:
    sender, peer = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, peer):
        sender.network.send([vote(1)])
        await eventually(lambda: peer.terms == [1], 10, "its message arrives")
        peer.stores.removed.add(1)
        for last in (2, 3):
            sender.network.send([vote(last)])
            await eventually(partial(has_arrived, peer, last), 10, "its last messages")
        await eventually(lambda: sender.rejections, 10, "the refusal")


async def test_a_probe_tells_a_connected_node_that_it_was_removed(tmp_path: Path) -> None:
    """A removed node learns of its removal when a peer refuses its message. A probe is a message for this purpose."""
    sender, peer = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, peer):
        sender.network.send([vote(1)])
        await eventually(lambda: peer.terms == [1], 10, "its message arrives")
        peer.stores.removed.add(1)
        probing = asyncio.create_task(sender.network.probe_peers_while(lambda: True, interval_s=0.01))
        await eventually(lambda: sender.rejections, 10, "the refusal")
        probing.cancel()
        await asyncio.gather(probing, return_exceptions=True)
        assert {type(error) for error in sender.rejections} == {StoreRemoved}
        assert peer.terms == [1]


@pytest.mark.parametrize(
    ("receiver", "reason"),
    [({"removed": (1,)}, StoreRemoved), ({"removed": (1,), "cluster": 0xC2}, WrongIdentity)],
    ids=["removed", "a node of another cluster"],
)
async def test_a_probe_tells_a_node_without_messages_that_it_is_refused(
    tmp_path: Path, receiver: dict[str, Any], reason: type[RaftdError]
) -> None:
    sender, peer = Sender(tmp_path), Receiver(tmp_path, **receiver)
    looked: list[bool] = []
    condition = False

    def is_lonely() -> bool:
        looked.append(condition)
        return condition

    async with connected(sender, peer):
        await eventually(lambda: sender.rejections, 20, "the refusal of the first connection")
        probing = asyncio.create_task(sender.network.probe_peers_while(is_lonely, interval_s=0.01))
        await eventually(lambda: len(looked) > 5, 20, "the loop checks the condition several times")
        assert len(sender.rejections) == 1, "the node was not asked again"
        condition = True
        await eventually(lambda: len(sender.rejections) > 1, 20, "another refusal")
        probing.cancel()
        await asyncio.gather(probing, return_exceptions=True)
        assert {type(error) for error in sender.rejections} == {reason}
        assert sender.rejections[0].hint


async def test_messages_that_wait_for_a_write_share_the_next_batch(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        await eventually(lambda: receiver.batches, 10, "the first batch, which is empty")
        for term in range(1, 101):
            sender.network.send([vote(term)])
        await eventually(lambda: len(receiver.terms) == 100, 10, "all messages")
        assert len(receiver.batches) == 2


@pytest.mark.parametrize("earlier_count", [0, 40])
async def test_messages_for_a_busy_peer_share_few_batches(tmp_path: Path, earlier_count: int) -> None:
    """Otherwise the reply to a heartbeat would wait until the peer has read all earlier batches, one at a time."""
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver), channel_between(sender, receiver) as channel:
        await eventually(lambda: receiver.batches, 10, "the stream")
        for _ in range(earlier_count):  # the limit must not grow with the age of the stream
            receiver.batches.clear()
            sender.network.send([AppendEntriesReply(sender=1, receiver=2, term=1, success=True)])
            await eventually(lambda: receiver.terms, 10, "an earlier batch")
        receiver.batches.clear()
        metadata = rpc_metadata(sender.local, receiver.remote)
        async with receiver.busy:
            for term in range(1, 41):
                sender.network.send([AppendEntriesReply(sender=1, receiver=2, term=term, success=True)])
                # During this call, the sender has time to write.
                await ConsensusStub(channel).GetReadIndex(
                    pb.ReadIndexRequest(), metadata=metadata, timeout=20
                )
        await eventually(lambda: len(receiver.terms) == 40, 10, "all messages")
        assert len(receiver.batches) <= BATCHES_PER_RECEIPT + 3


async def test_a_peer_that_reads_nothing_holds_its_sender_back(tmp_path: Path) -> None:
    """The messages stay in the queue, which is limited, and not in the buffers of gRPC."""
    sender, receiver, proxy = Sender(tmp_path), Receiver(tmp_path), TcpProxy()
    await receiver.route_through(proxy)
    async with connected(sender, receiver):
        await eventually(lambda: receiver.batches, 10, "the stream")
        proxy.blackhole()
        data, sent_bytes = bytes(BATCH_BYTES), 0

        def is_full() -> bool:
            nonlocal sent_bytes
            sender.network.send([append(1, data)])
            sent_bytes += len(data)
            return bool(sender.unreachable)

        await eventually(is_full, 30, "messages are dropped")
        assert sent_bytes <= QUEUE_BYTES + 4 * BATCH_BYTES
    await proxy.stop()


@pytest.mark.parametrize(
    ("message", "code"),
    [(pb.RaftMessage(), "incompatible_version"), (encode_message(vote(1, sender=3)), "invalid_request")],
    ids=["of a newer version", "in the name of another store"],
)
async def test_a_wrong_message_ends_the_stream(tmp_path: Path, message: pb.RaftMessage, code: str) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver), channel_between(sender, receiver) as channel:
        stream, _ = await open_stream(channel, sender, receiver)
        await stream.write(pb.RaftBatch(header=peer_header(sender.local, 1), messages=[message]))
        assert (await rpc_failure(stream.read()))[1]["raftd-error"] == code
        assert receiver.terms == []


async def test_the_next_stream_has_the_renewed_certificate(tmp_path: Path) -> None:
    long_ago = datetime.now(UTC) - timedelta(days=3_000)
    encryption = issue_tls_config(CertificateSubject(1, CLUSTER), get_signer(CLUSTER), long_ago)
    sender, receiver = Sender(tmp_path, encryption=encryption), Receiver(tmp_path)
    async with connected(sender, receiver):
        await eventually(lambda: sender.unreachable, 10, "the expired certificate is refused")
        encryption.renew(issue_tls_config(CertificateSubject(1, CLUSTER), get_signer(CLUSTER)).identity)

        def arrives() -> bool:
            sender.network.send([vote(1)])
            return bool(receiver.terms)

        await eventually(arrives, 10, "a message")


async def test_the_receiver_reports_the_end_of_a_stream(tmp_path: Path) -> None:
    sender, receiver = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, receiver):
        await eventually(lambda: receiver.batches, 10, "the stream")
        assert receiver.finished == []
        await sender.network.close()
        await eventually(lambda: receiver.finished == [1], 10, "its end")


@pytest.mark.parametrize(("why", "has_ended"), [("killed", True), ("still listens", False), ("cut", False)])
async def test_a_peer_counts_as_ended_only_if_its_port_is_closed(
    tmp_path: Path, why: str, has_ended: bool
) -> None:
    """Then its followers elect another leader at once. A broken stream alone must not depose a healthy leader."""
    node, port, finished = Sender(tmp_path), free_port(), list[int]()
    node.network.on_exited = finished.append
    node.network.learn(RemoteNode("n2", 2, f"127.0.0.1:{port}"))
    node.faults.change([("n2", "n1")] if why == "cut" else [], [], heal=False)
    with socket.create_server(("127.0.0.1", port)) as listening:
        if why != "still listens":
            listening.close()
        node.network.connection_lost(2)
        await node.network.close()  # this waits for the check of the port
    assert finished == ([2] if has_ended else [])
