"""A local cluster on a multi-user machine, where others can bind its unused ports and may sniff its traffic."""

import socket
import socketserver
import ssl
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest

from raftctl import Client
from raftctl.client.submission import Submission
from raftd.base.addresses import node_port, split_address
from raftd.errors import ExitCode
from raftd.security import join_file
from raftd.security.certificates import create_signer, read_validity
from raftd.security.tls import CertificateSubject
from tests.e2e.secret_leaks import CAPTURE
from tests.support.certificates import issue_tls_config
from tests.support.hosts import network
from tests.support.process_cluster import ClusterFactory, ProcessCluster
from tests.support.waiting import wait_until

SETTINGS = b"\0\0\0\4\0\0\0\0\0"
"""An HTTP/2 server's first frame. A plaintext client responds by sending its RPC."""


class Impostor(socketserver.ThreadingTCPServer):
    """Another user's server, listening on a node's unused port.

    Attributes:
        received: the data from each connection, excluding any TLS handshake.
    """

    allow_reuse_address = True

    def __init__(self, port: int, tls: ssl.SSLContext | None) -> None:
        super().__init__(("127.0.0.1", port), socketserver.BaseRequestHandler)
        self._tls = tls
        self.received: list[bytearray] = []

    def finish_request(self, request: object, client_address: object) -> None:
        assert isinstance(request, socket.socket)
        data = bytearray()
        self.received.append(data)
        request.settimeout(1)
        with (
            suppress(OSError),  # the client rejected this server or stopped sending
            request if self._tls is None else self._tls.wrap_socket(request, server_side=True) as connection,
        ):
            connection.sendall(SETTINGS)
            while part := connection.recv(65536):
                data += part


@contextmanager
def impostors(*ports: int, tls: ssl.SSLContext | None = None) -> Iterator[list[Impostor]]:
    with ExitStack() as stack:
        servers = [stack.enter_context(Impostor(port, tls)) for port in ports]
        for server in servers:
            threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}).start()
            stack.callback(server.shutdown)
        yield servers


def forge_tls_context(cluster: ProcessCluster, node: str, directory: Path) -> ssl.SSLContext:
    """Return a TLS context whose certificate has a member's names but is signed by another key."""
    cluster_id = int(join_file.read(cluster.join_file).cluster_id, 16)
    owner = CertificateSubject(int(cluster.nodes()[node]["store_id"], 16), cluster_id)
    (directory / "forged.pem").write_bytes(issue_tls_config(owner, create_signer(cluster_id)).identity)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "forged.pem")
    context.set_alpn_protocols(["h2"])
    return context


def test_token_is_not_sent_to_impostor_on_leader_port(make_cluster: ClusterFactory, tmp_path: Path) -> None:
    cluster = make_cluster(3, "--workers", "1", default_timers=True)
    cluster.run("node", "label", "w1", "at=w1")
    leader = cluster.leader()
    address = cluster.nodes()[leader]["address"]
    forged_tls = forge_tls_context(cluster, leader, tmp_path)
    _, port = split_address(address)
    cluster.run("kill", leader)

    # A plaintext impostor, then one with a forged certificate, takes both of the dead leader's ports.
    for tls in (None, forged_tls):
        with impostors(port, node_port(port), tls=tls) as (client_port, peer_port):
            cluster.run("--address", address, "--timeout", "1s", "task", "list", code=ExitCode.UNAVAILABLE)
            # The task on the worker authenticates with its own token.
            status = (sys.executable, "-m", "raftctl", "status")
            cluster.run("submit", "--wait", "--require", "at=w1", "shell", "--", *status)
            addresses = [node_address for _, node_address in cluster.endpoints().addresses]
            with Client(cluster.endpoints(address, *addresses)) as client:
                assert client.submit(Submission("noop")).task_id
            wait_until(lambda: peer_port.received, timeout_s=30, what="the other nodes connect to the port")

        assert client_port.received
        received = b"".join((*client_port.received, *peer_port.received))
        # The plaintext impostor sees only the start of TLS handshakes. With the other, no handshake completes.
        if tls is None:
            for secret in (cluster.token.encode(), b"authorization", b"raftd-"):
                assert secret not in received
        else:
            assert not received


def test_local_worker_survives_port_change_and_revoked_invitation(
    make_cluster: ClusterFactory,
) -> None:
    cluster = make_cluster(1, "--workers", "1")
    cluster.run("node", "label", "w1", "at=w1")
    on_worker = ("submit", "--wait", "--require", "at=w1", "--timeout", "60s", "noop")
    worker_pid = cluster.pid("w1")
    _, port = split_address(cluster.nodes()["n1"]["address"])

    # The worker follows the member to a new port without restarting.
    cluster.run("node", "stop", "n1")
    with impostors(port):
        result = cluster.run("cluster", "start")
        assert "n1 now uses port" in result.stderr
    cluster.run(*on_worker)
    assert cluster.pid("w1") == worker_pid

    # After its invitation is revoked, a cluster restart lets it rejoin.
    cluster.run("cluster", "revoke", "local-workers", "--now")
    cluster.run("cluster", "restart")
    cluster.run("node", "label", "w1", "at=w1")
    cluster.run(*on_worker)

    # A local cluster's certificates never expire.
    member_certificate = ssl.get_server_certificate(split_address(cluster.nodes()["n1"]["address"])).encode()
    for certificate in (
        member_certificate,
        (cluster.directory / "w1" / "data" / "certificate.pem").read_bytes(),
    ):
        validity = read_validity(certificate)
        assert validity.issued < datetime(1971, 1, 1, tzinfo=UTC)
        assert validity.is_valid(datetime(9000, 1, 1, tzinfo=UTC))


@pytest.mark.hosts
def test_loopback_traffic_is_encrypted(tmp_path: Path) -> None:
    with network("laptop", directory=tmp_path) as hosts:
        laptop = hosts["laptop"]
        capture = laptop.home / "capture"
        laptop.start(CAPTURE)  # a packet sniffer that writes to that file
        wait_until(capture.exists, timeout_s=30, what="the capture")

        laptop.run("raftctl cluster up -n 1 --workers 1 --slots 1 && raftctl node cordon n1", timeout_s=120)
        argument = "a-secret-argument"
        assert argument[::-1] in laptop.run(f"raftctl run sh -c 'echo {argument} | rev'")

        # A final plaintext packet proves that the sniffer works and has caught up.
        laptop.run("echo the-end >/dev/udp/127.0.0.1/9")
        wait_until(
            lambda: b"the-end" in capture.read_bytes(),
            timeout_s=30,
            what="the capture contains the plaintext marker",
        )

        tokens = [join_file.read(file).token for file in laptop.home.rglob("*.join")]
        assert len(tokens) == 2  # the member's and the worker's
        for secret in (*tokens, "Bearer", argument, argument[::-1]):
            assert secret.encode() not in capture.read_bytes()
