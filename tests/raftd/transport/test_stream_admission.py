"""Which Raft streams a node accepts, and how a rejected sender finds out.

`Sender` is node n1 (store 1) and `Receiver` is n2 (store 2). `connected` starts n2's gRPC server and makes it n1's only
peer. Each message is identified by its term: ``vote(3)`` arrives as 3 in ``receiver.terms``.

By default, n2 knows the members n1, n2 and n3 as stores 1, 2 and 3, and n1 advertises the address "n1:1".
A probe is an empty batch. Every failed stream adds an item to ``sender.unreachable``.
"""

from __future__ import annotations

import asyncio
import logging
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from raftd.codec.raft_messages import encode_message
from raftd.errors import RaftdError, StoreRemoved, WrongIdentity
from raftd.pb import consensus_pb2 as pb
from raftd.security.tls import CertificateSubject
from raftd.transport.channels import RemoteNode
from raftd.transport.raft_sender import peer_header
from tests.raftd.services.servers import rpc_error_code
from tests.raftd.transport.streams import (
    CLUSTER,
    Receiver,
    Sender,
    channel_between,
    connected,
    open_stream,
    vote,
)
from tests.support.certificates import get_signer, issue_tls_config
from tests.support.waiting import eventually

TIMEOUT_S = 10
LONG_TIMEOUT_S = 20
SENDER_STORE = 1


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


async def test_removed_leaders_final_messages_are_delivered(tmp_path: Path) -> None:
    """These messages announce the removal and tell a successor to start an election."""
    sender, peer = Sender(tmp_path), Receiver(tmp_path)
    async with connected(sender, peer):
        sender.network.send([vote(1)])
        await eventually(lambda: peer.terms == [1], TIMEOUT_S, "the first message")
        peer.stores.removed.add(SENDER_STORE)

        # The peer notices the removal after the next batch, but keeps reading for a grace period.
        sender.network.send([vote(2)])
        await eventually(lambda: 2 in peer.terms, TIMEOUT_S, "the next batch")
        sender.network.send([vote(3)])
        await eventually(lambda: 3 in peer.terms, TIMEOUT_S, "a batch in the grace period")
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
        ({"removed": (SENDER_STORE,), "cluster": 0xBAD}, WrongIdentity),
    ],
    ids=["removed", "other cluster"],
)
async def test_idle_node_probes_only_while_condition_holds(
    tmp_path: Path, receiver_options: dict[str, Any], error_type: type[RaftdError]
) -> None:
    """The peer rejects every contact, so each rejection after the first connection reveals a probe."""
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
    long_ago = datetime.now(UTC) - timedelta(days=3_000)  # member certificates last a year
    tls = issue_tls_config(CertificateSubject(SENDER_STORE, CLUSTER), get_signer(CLUSTER), long_ago)
    sender, receiver = Sender(tmp_path, tls=tls), Receiver(tmp_path)
    async with connected(sender, receiver):
        await eventually(lambda: sender.unreachable, TIMEOUT_S, "the expired certificate to be rejected")
        tls.renew(issue_tls_config(CertificateSubject(SENDER_STORE, CLUSTER), get_signer(CLUSTER)).identity)
        await sender.resend_until(vote(1), lambda: receiver.terms, "a message")
