"""Tests for TLS certificate authentication: which RPCs clients, workers and members may make."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from pathlib import Path

import grpc
import pytest
from google.protobuf import descriptor_pool
from msgspec.structs import replace

from raftctl import AsyncClient
from raftctl.client import diagnostics
from raftctl.discovery.endpoints import Endpoints
from raftd.base.addresses import node_port
from raftd.errors import NodeUnreachable, PeerUnreachable
from raftd.pb.admin_pb2 import NodeInfoRequest
from raftd.pb.admin_pb2_grpc import AdminStub
from raftd.security.certificates import Signer, create_signer
from raftd.security.tls import CertificateSubject, TlsConfig, open_channel
from raftd.services.context import overdue_certificate_expires_at_ms
from raftd.transport.channels import LocalNode, Metadata, RemoteNode, rpc_metadata
from raftd.transport.member_client import NODE_INFO
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import FORWARDED_KEY, PeerClient, Purpose
from tests.raftd.rpc.callers import rejection_code
from tests.raftd.services.servers import CLUSTER, make_host, serving
from tests.support.certificates import TOKEN, client_tls_config, get_signer, issue_tls_config, member_node
from tests.support.ports import free_port

SIGNER = get_signer(CLUSTER)
CLIENT = client_tls_config(CLUSTER)


def node(owner: CertificateSubject, signer: Signer = SIGNER, now: datetime | None = None) -> TlsConfig:
    return issue_tls_config(owner, signer, now)


MEMBER, WORKER = node(CertificateSubject(2, CLUSTER)), node(CertificateSubject(9))


def n1(encryption: TlsConfig) -> LocalNode:
    return replace(member_node(CLUSTER, 1, "n1"), tls=encryption)


def sender(store_id: int, name: str) -> Metadata:
    return rpc_metadata(member_node(CLUSTER, store_id, name), RemoteNode("n1", 1, ""))


def all_methods() -> list[tuple[str, str]]:
    pool = descriptor_pool.Default()
    services = ("Admin", "Blobs", "Consensus", "Scheduler")
    return [
        (one, method)
        for one in services
        for method in pool.FindServiceByName(f"raftd.v2.{one}").methods_by_name
    ]


@pytest.mark.parametrize(
    ("caller", "metadata"),
    [
        pytest.param(CLIENT, sender(2, "n2"), id="a person in the name of a member"),
        pytest.param(
            CLIENT, ((FORWARDED_KEY, "n2"),), id="a person who says that a member forwards the call"
        ),
        pytest.param(WORKER, sender(2, "n2"), id="a worker in the name of a member"),
        pytest.param(WORKER, (), id="a worker without a name"),
        pytest.param(MEMBER, sender(2, ""), id="a member that shows its store, but no name"),
        pytest.param(MEMBER, sender(3, "n3"), id="a member in the name of another"),
    ],
)
async def test_calls_are_accepted_only_from_the_owner_of_the_certificate(
    tmp_path: Path, caller: TlsConfig, metadata: Metadata
) -> None:
    host = make_host(tmp_path)
    async with serving(host), open_channel(host.address, (), caller) as channel:
        for service, method in all_methods():
            assert await rejection_code(channel, service, method, TOKEN, metadata), (service, method)


async def test_the_port_for_nodes_demands_a_certificate(tmp_path: Path) -> None:
    host = make_host(tmp_path)
    address, port = host.address.rsplit(":", 1)
    async with serving(host), open_channel(f"{address}:{int(port) + 1}", (), CLIENT) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await AdminStub(channel).NodeInfo(NodeInfoRequest(), timeout=10)
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_a_channel_that_is_kept_connects_again_with_the_new_certificate(tmp_path: Path) -> None:
    """gRPC would connect again with the certificate with which the channel was opened, which may have expired."""
    new = create_signer(CLUSTER)
    listen = f"127.0.0.1:{free_port()}"
    own = TlsConfig(SIGNER.certificate + new.certificate, MEMBER.identity)
    local = replace(member_node(CLUSTER, 2, "n2"), tls=own)
    caller = PeerClient(local, FaultTable("n2", None))
    remote = RemoteNode("n1", 1, listen)
    async with serving(make_host(tmp_path, local=n1(node(CertificateSubject(1, CLUSTER))), listen=listen)):
        await caller.unary(remote, NODE_INFO, b"", 10)
    # This node accepts only certificates of the new signing key.
    async with serving(
        make_host(tmp_path, local=n1(node(CertificateSubject(1, CLUSTER), new)), listen=listen)
    ):
        with pytest.raises(PeerUnreachable, match="n1 rejected this node's certificate"):
            await caller.unary(remote, NODE_INFO, b"", 10)
        own.renew(node(CertificateSubject(2, CLUSTER), new).identity)
        await caller.unary(remote, NODE_INFO, b"", 10)
    await caller.close()


async def test_channels_to_nodes_that_are_gone_are_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftd.transport.peer_client.IDLE_TIMEOUT_S", -1)
    listen = f"127.0.0.1:{free_port()}"
    caller, remote = (
        PeerClient(member_node(CLUSTER, 2, "n2"), FaultTable("n2", None)),
        RemoteNode("n1", 1, listen),
    )
    async with serving(make_host(tmp_path, listen=listen)):
        first = await caller.connect(remote, Purpose.LOGS, 10)
        await caller.connect(remote, Purpose.BLOBS, 10)
        assert first.get_state() is grpc.ChannelConnectivity.READY
    await first.wait_for_state_change(grpc.ChannelConnectivity.READY)
    with pytest.raises(PeerUnreachable):
        await caller.connect(remote, Purpose.FORWARD, 10)
    assert first.get_state() is grpc.ChannelConnectivity.SHUTDOWN
    await caller.close()


async def test_a_node_that_stops_during_the_handshake_has_not_refused_a_certificate() -> None:
    async def stop(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(65536)
        writer.close()

    port = free_port()
    caller = PeerClient(member_node(CLUSTER, 2, "n2"), FaultTable("n2", None))
    async with await asyncio.start_server(stop, "127.0.0.1", node_port(port)):
        with pytest.raises(PeerUnreachable, match="cannot reach") as caught:
            await caller.unary_on_new_connection(RemoteNode("n1", 1, f"127.0.0.1:{port}"), NODE_INFO, b"", 10)
    assert "certificate" not in caught.value.message


OLD = datetime(2020, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize(
    ("server", "client", "reason"),
    [
        (node(CertificateSubject(1, CLUSTER), now=OLD), CLIENT, "has an expired certificate"),
        (node(CertificateSubject(1, CLUSTER), create_signer(7)), CLIENT, "belongs to another cluster"),
        (node(CertificateSubject(1)), CLIENT, "is a worker"),
    ],
)
async def test_an_error_says_why_a_connection_was_refused(
    tmp_path: Path, server: TlsConfig, client: TlsConfig, reason: str
) -> None:
    host = make_host(tmp_path, local=n1(server), listen=f"127.0.0.1:{free_port()}")
    certificates = client.trusted.decode()
    endpoints = Endpoints((("n1", host.address),), "", certificates)
    async with serving(host), AsyncClient(endpoints) as asking:
        with pytest.raises(NodeUnreachable, match=f"^n1 .*{reason}") as caught:
            await diagnostics.cluster_view(asking, timeout=30)
        assert caught.value.hint


@pytest.mark.parametrize(("days", "is_old"), [(170, False), (190, True)])
def test_a_certificate_is_old_after_half_of_its_time(days: int, is_old: bool) -> None:
    began = datetime.now(UTC) - timedelta(days=days)
    local = n1(node(CertificateSubject(1, CLUSTER), now=began))
    expires_at_ms = int((began + timedelta(days=365)).timestamp()) * 1000
    assert overdue_certificate_expires_at_ms(local) == (expires_at_ms if is_old else 0)
