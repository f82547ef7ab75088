"""Read-index and state-digest RPCs from n1 to a fake n2, over a real connection."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftd.codec.state_digest import StateDigest
from raftd.errors import (
    NotLeader,
    PeerUnreachable,
)
from raftd.transport.member_client import GrpcMemberClient
from raftd.transport.peer_client import PeerClient
from tests.raftd.transport.streams import (
    READ_INDEX,
    Receiver,
    Sender,
    connected,
)

TIMEOUT_S = 30.0
RECEIVER_STORE = 2
UNKNOWN_STORE = 3


@asynccontextmanager
async def member_client(sender: Sender, receiver: Receiver) -> AsyncIterator[GrpcMemberClient]:
    """Start the receiver, and yield a client that knows no other store."""
    peer_client = PeerClient(sender.local, sender.faults)
    async with connected(sender, receiver):
        try:
            yield GrpcMemberClient(peer_client, sender.network.remote)
        finally:
            await peer_client.close()


async def test_read_index_returns_peers_index(tmp_path: Path) -> None:
    async with member_client(Sender(tmp_path), Receiver(tmp_path)) as client:
        assert await client.read_index(RECEIVER_STORE, timeout_s=TIMEOUT_S) == READ_INDEX


async def test_read_index_raises_peers_error(tmp_path: Path) -> None:
    async with member_client(Sender(tmp_path), Receiver(tmp_path)) as client:
        # The fake receiver raises NotLeader if the timeout that reaches it exceeds 100 s.
        with pytest.raises(NotLeader):
            await client.read_index(RECEIVER_STORE, timeout_s=500.0)


async def test_exchange_digest_returns_peers_digest(tmp_path: Path) -> None:
    own = StateDigest(index=7, version="1", digest=b"of n1")
    async with member_client(Sender(tmp_path), Receiver(tmp_path)) as client:
        reply = await client.exchange_digest(RECEIVER_STORE, own, timeout_s=TIMEOUT_S)
    # The fake receiver replies with the next index and the same version.
    assert reply == StateDigest(index=8, version="1", digest=b"of n2")


async def test_unknown_store_is_unreachable(tmp_path: Path) -> None:
    async with member_client(Sender(tmp_path), Receiver(tmp_path)) as client:
        with pytest.raises(PeerUnreachable):
            await client.read_index(UNKNOWN_STORE, timeout_s=TIMEOUT_S)
        with pytest.raises(PeerUnreachable):
            await client.exchange_digest(UNKNOWN_STORE, StateDigest(), timeout_s=TIMEOUT_S)


async def test_partitioned_peer_is_unreachable(tmp_path: Path) -> None:
    sender = Sender(tmp_path)
    async with member_client(sender, Receiver(tmp_path)) as client:
        await client.read_index(RECEIVER_STORE, timeout_s=TIMEOUT_S)  # opens the connection

        sender.faults.set_blocked([("n1", "n2")])
        with pytest.raises(PeerUnreachable):
            await client.read_index(RECEIVER_STORE, timeout_s=TIMEOUT_S)
        with pytest.raises(PeerUnreachable):
            await client.exchange_digest(RECEIVER_STORE, StateDigest(), timeout_s=TIMEOUT_S)
