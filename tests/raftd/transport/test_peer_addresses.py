"""How ``Network`` tracks peers that join, move and leave.

`Sender` is node n1 (store 1) and `Receiver` is n2 (store 2). `connected` starts n2's gRPC server and makes it n1's only
peer. Each message is identified by its term: ``vote(3)`` arrives as 3 in ``receiver.terms``.

Addresses are *recorded* in the membership (``set_members``) or *learned* from incoming streams (``learn``). A removed
peer's stream lingers for ``linger_s``, 60 s by default. The receivers ``old`` and ``new`` are n2 at two addresses.
"""

from __future__ import annotations

import asyncio
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from raftd.transport.channels import RemoteNode
from raftd.transport.network import MAX_LEARNED_PEERS
from tests.raftd.transport.streams import (
    Receiver,
    Sender,
    connected,
    vote,
)
from tests.support.waiting import eventually

TIMEOUT_S = 10
LONG_TIMEOUT_S = 20
SENDER_STORE = 1
RECEIVER_STORE = 2
DEAD_ADDRESS = "127.0.0.1:1"


def sender_tasks() -> list[asyncio.Task[Any]]:
    """Return the asyncio tasks that run outgoing streams, one per peer."""
    return [task for task in asyncio.all_tasks() if task.get_name().startswith("peer ")]


async def test_address_change_redirects_messages(tmp_path: Path) -> None:
    sender = Sender(tmp_path)
    old = Receiver(tmp_path / "a")
    new = Receiver(tmp_path / "b")
    await new.start()
    async with connected(sender, old):
        sender.network.send([vote(1)])
        await eventually(lambda: old.terms == [1], TIMEOUT_S, "the first message")

        await sender.network.set_members([new.remote])
        assert sender.network.remote(RECEIVER_STORE) == new.remote
        sender.network.send([vote(2)])
        await eventually(lambda: new.terms == [2], TIMEOUT_S, "a message at the new address")
        assert old.terms == [1]
    await new.stop()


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


@pytest.mark.parametrize("as_member", [True, False], ids=["member", "learned"])
@pytest.mark.steady_time
async def test_readded_peer_is_contacted_at_new_address(tmp_path: Path, as_member: bool) -> None:
    sender = Sender(tmp_path, linger_s=0.5)
    old = Receiver(tmp_path / "a")
    new = Receiver(tmp_path / "b")
    await new.start()
    async with connected(sender, old):
        sender.network.send([vote(1)])
        await eventually(lambda: old.terms == [1], TIMEOUT_S, "the first message")

        # n2 is removed, which starts its linger timer. n3 serves as a clock: it is removed after n2, so once its
        # stream has closed, n2's timer would have fired too.
        n3 = RemoteNode("n3", store_id=3, address=DEAD_ADDRESS)
        await sender.network.set_members([old.remote, n3])
        await sender.network.set_members([n3])

        # n2 returns at a new address, and n3 is removed.
        if as_member:
            await sender.network.set_members([new.remote])
        else:
            await sender.network.set_members([])
            sender.network.learn(new.remote)
        sender.network.send([vote(2)])
        await eventually(lambda: new.terms == [2], TIMEOUT_S, "a message at the new address")

        # The timer from n2's removal must not close its new stream.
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
        elsewhere = replace(old.remote, address=DEAD_ADDRESS)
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
        probing = asyncio.create_task(sender.network.probe_relocated([new.remote], condition=lambda: True))
        await eventually(
            lambda: sender.network.remote(RECEIVER_STORE) == new.remote, TIMEOUT_S, "the new address"
        )
        sender.network.send([vote(1)])
        await eventually(lambda: new.terms == [1], TIMEOUT_S, "a message at the new address")
        probing.cancel()
    await new.stop()


async def test_membership_churn_preserves_order_and_leaks_no_streams(tmp_path: Path) -> None:
    """Peers join and leave while messages are sent. They may miss messages, but never get them out of order."""
    sender = Sender(tmp_path, linger_s=0.05)
    # `Receiver.remote` always describes n2, so `remotes` gives each receiver its own identity.
    receivers = [Receiver(tmp_path / str(store_id), store_id=store_id, members={}) for store_id in (2, 3, 4)]
    for receiver in receivers:
        await receiver.start()
    remotes = [
        RemoteNode(f"n{store_id}", store_id, receiver.remote.address)
        for store_id, receiver in zip((2, 3, 4), receivers, strict=True)
    ]

    n2, n3, n4 = remotes
    memberships: list[list[RemoteNode]] = [[], [n2], [n3], [n2, n3], [n4], [n2, n4], [n3, n4], [n2, n3, n4]]
    learned_peers = cycle([n2, n3])

    term = 0
    for round_number, members in enumerate(memberships * 5):
        await sender.network.set_members(members)
        if round_number % 3 == 0:  # now and then a peer makes contact, whether or not it is a member
            sender.network.learn(next(learned_peers))
        for _ in range(5):
            term += 1
            sender.network.send([vote(term, receiver=remote.store_id) for remote in remotes])
            await asyncio.sleep(0)

    await sender.network.set_members(remotes)
    last = term + 1

    def resend_and_check_delivery() -> bool:
        sender.network.send([vote(last, receiver=remote.store_id) for remote in remotes])
        return all(last in receiver.terms for receiver in receivers)

    await eventually(resend_and_check_delivery, LONG_TIMEOUT_S, "delivery to all peers")
    assert all(receiver.terms == sorted(receiver.terms) for receiver in receivers)
    await sender.network.close()
    assert not sender_tasks()
    for receiver in receivers:
        await receiver.stop()


async def test_close_stops_lingering_streams(tmp_path: Path) -> None:
    sender = Sender(tmp_path)
    # Leave streams in every state: open to learned peers, closing after eviction, and lingering after removal.
    for number in range(100, 100 + MAX_LEARNED_PEERS + 3):
        sender.network.learn(RemoteNode(f"n{number}", store_id=number, address=DEAD_ADDRESS))
    await sender.network.set_members([RemoteNode("n2", store_id=2, address=DEAD_ADDRESS)])
    await sender.network.set_members([])
    await sender.network.close()
    assert not sender_tasks()


async def test_learned_peer_is_reachable_before_and_after_it_becomes_member(tmp_path: Path) -> None:
    network, peer = Sender(tmp_path).network, Receiver(tmp_path)
    await peer.start()
    try:
        network.send([vote(1)])  # dropped, because the peer is still unknown
        network.learn(peer.remote)
        assert network.remote(RECEIVER_STORE) == peer.remote
        network.send([vote(2)])
        await eventually(lambda: peer.terms == [2], TIMEOUT_S, "the message to the learned peer")

        await network.set_members([peer.remote])
        network.send([vote(3)])
        await eventually(lambda: peer.terms == [2, 3], TIMEOUT_S, "the message to the member")
    finally:
        await network.close()
        await peer.stop()


async def test_node_is_not_its_own_peer(tmp_path: Path) -> None:
    network = Sender(tmp_path).network
    itself = RemoteNode("n1", SENDER_STORE, DEAD_ADDRESS)
    await network.set_members([itself])
    network.learn(itself)
    assert network.remote(SENDER_STORE) is None


async def test_peer_without_address_is_not_learned(tmp_path: Path) -> None:
    network = Sender(tmp_path).network
    network.learn(RemoteNode("n9", store_id=9, address=""))
    assert network.remote(9) is None


async def test_oldest_learned_peer_is_evicted_unless_it_became_member(tmp_path: Path) -> None:
    network = Sender(tmp_path).network
    member = RemoteNode("n2", RECEIVER_STORE, DEAD_ADDRESS)
    other_stores = range(100, 100 + MAX_LEARNED_PEERS + 1)
    try:
        network.learn(member)
        await network.set_members([member])
        for store_id in other_stores:
            network.learn(RemoteNode(f"n{store_id}", store_id, DEAD_ADDRESS))

        assert network.remote(other_stores[0]) is None
        assert network.remote(RECEIVER_STORE) == member
    finally:
        await network.close()
