"""Tests for certificates: TLS verification, subjects and renewal."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from raftd.base.filesystem import RealFileSystem
from raftd.errors import InvalidRequest, WrongIdentity
from raftd.security.certificates import (
    CLOCK_SKEW,
    Signer,
    create_key,
    create_signer,
    issue,
    issuer_key_id,
    public_key,
    read_validity,
    select_keys,
)
from raftd.security.tls import CertificateSubject, cluster_name, key_id, parse_subject, store_name
from raftd.storage.key_files import CERTIFICATE_FILE, TRUSTED_FILE, write_certificate

CLUSTER = 0xC1
NOW = datetime.now(UTC)
MEMBER = CertificateSubject(0x1A, CLUSTER)
WORKER = CertificateSubject(0x2B)


class Node:
    """A node with a certificate in a directory."""

    def __init__(
        self,
        path: Path,
        signer: Signer,
        owner: CertificateSubject,
        trusted: bytes = b"",
        now: datetime = NOW,
        lifetime: timedelta | None = None,
    ) -> None:
        path.mkdir()
        self.key = create_key()
        self.certificate = issue(signer, public_key(self.key), owner, now, lifetime)
        self.trusted = trusted or signer.certificate
        self.path = path
        write_certificate(RealFileSystem(), str(path), self.key, self.certificate, self.trusted)

    def context(self, *, server: bool) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_cert_chain(self.path / CERTIFICATE_FILE)
        context.load_verify_locations(self.path / TRUSTED_FILE)
        return context


def connect(client: Node, server: Node, name: str) -> tuple[CertificateSubject, CertificateSubject]:
    """Perform an in-memory TLS handshake, and return the peer subjects that the server and the client see."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (
        client.context(server=False).wrap_bio(to_client, to_server, server_hostname=name),
        server.context(server=True).wrap_bio(to_server, to_client, server_side=True),
    )
    waiting = list(ends)
    for _ in range(10):
        for end in list(waiting):
            try:
                end.do_handshake()
                waiting.remove(end)
            except ssl.SSLWantReadError:
                pass  # it waits for the other end
    assert not waiting
    client_seen, server_seen = (parse_subject(alt_names(end.getpeercert())) for end in reversed(ends))
    return client_seen, server_seen


def alt_names(certificate: Any) -> list[bytes]:
    return [name.encode() for _, name in certificate["subjectAltName"]]


def test_nodes_know_each_other_by_their_certificates(tmp_path: Path) -> None:
    signer = create_signer(CLUSTER)
    member, worker = Node(tmp_path / "m", signer, MEMBER), Node(tmp_path / "w", signer, WORKER)
    assert connect(worker, member, store_name(0x1A)) == (WORKER, MEMBER)
    assert connect(member, worker, store_name(0x2B)) == (MEMBER, WORKER)


def test_a_client_that_knows_only_an_address_accepts_members_and_no_workers(tmp_path: Path) -> None:
    signer = create_signer(CLUSTER)
    member, worker = Node(tmp_path / "m", signer, MEMBER), Node(tmp_path / "w", signer, WORKER)
    assert connect(worker, member, cluster_name(CLUSTER)) == (WORKER, MEMBER)
    for name in (cluster_name(CLUSTER), store_name(0x1A)):
        with pytest.raises(ssl.SSLCertVerificationError, match="Hostname mismatch"):
            connect(member, worker, name)


def test_certificates_of_other_clusters_and_of_nodes_are_refused(tmp_path: Path) -> None:
    ours, theirs = create_signer(CLUSTER), create_signer(CLUSTER)
    member = Node(tmp_path / "m", ours, MEMBER)
    with pytest.raises(ssl.SSLCertVerificationError, match="certificate verify failed"):
        connect(member, Node(tmp_path / "stranger", theirs, WORKER), store_name(0x2B))
    forged = Node(tmp_path / "forged", Signer(member.key, member.certificate), WORKER)
    (forged.path / CERTIFICATE_FILE).write_bytes(forged.key + forged.certificate + member.certificate)
    with pytest.raises(ssl.SSLCertVerificationError, match="invalid CA certificate"):
        connect(member, forged, store_name(0x2B))


@pytest.mark.parametrize("new_first", [True, False])
def test_the_signing_key_can_be_replaced(tmp_path: Path, new_first: bool) -> None:
    old, new = create_signer(CLUSTER), create_signer(CLUSTER)
    both = new.certificate + old.certificate if new_first else old.certificate + new.certificate
    before, after = Node(tmp_path / "m", old, MEMBER, both), Node(tmp_path / "w", new, WORKER, both)
    assert connect(before, after, store_name(0x2B)) == (MEMBER, WORKER)
    assert connect(after, before, store_name(0x1A)) == (WORKER, MEMBER)


def combine_signers(*keys: Signer) -> Signer:
    return Signer(b"".join(one.key for one in keys), b"".join(one.certificate for one in keys))


def test_a_member_follows_the_keys_in_the_log_and_never_goes_back() -> None:
    steps = [old := create_signer(CLUSTER)]
    for _ in range(2):
        new = create_signer(CLUSTER, old.certificate)
        steps += [combine_signers(old, new), combine_signers(new, old), old := new]
    for at, own in enumerate(steps):
        for earlier in steps[:at]:  # the member applies old entries, and even has their keys
            assert select_keys(list(earlier.keys), own, earlier) == own
        for later in steps[at:]:
            assert select_keys(list(later.keys), own, later) == later
        assert select_keys((), own, steps[-1]) == own
    assert select_keys(list(steps[1].keys), steps[0]) == steps[0], "it has not received the new key yet"


def test_a_certificate_in_the_log_is_not_accepted_with_another_private_key() -> None:
    old = create_signer(CLUSTER)
    new = create_signer(CLUSTER, old.certificate)
    assert (
        select_keys(list(combine_signers(old, new).keys), old, Signer(create_key(), new.certificate)) == old
    )


def test_only_the_signature_shows_which_key_has_made_a_certificate() -> None:
    old, new = create_signer(CLUSTER), create_signer(CLUSTER)
    forged = issue(Signer(old.key, new.certificate), public_key(create_key()), MEMBER, NOW)
    assert issuer_key_id(forged, new.certificate + old.certificate) == key_id(old.certificate)
    assert not issuer_key_id(forged, new.certificate)


def test_a_certificate_is_valid_an_hour_before_it_is_issued_and_ends(tmp_path: Path) -> None:
    signer = create_signer(CLUSTER)
    member = Node(tmp_path / "m", signer, MEMBER)
    fast_clock = Node(tmp_path / "fast", signer, WORKER, now=NOW + timedelta(minutes=59))
    assert connect(member, fast_clock, store_name(0x2B)) == (MEMBER, WORKER)
    with pytest.raises(ssl.SSLCertVerificationError, match="not yet valid"):
        connect(
            member, Node(tmp_path / "early", signer, WORKER, now=NOW + timedelta(hours=2)), store_name(0x2B)
        )
    with pytest.raises(ssl.SSLCertVerificationError, match="expired"):
        connect(
            member, Node(tmp_path / "late", signer, WORKER, now=NOW - timedelta(days=2)), store_name(0x2B)
        )


async def test_grpc_accepts_the_certificates_and_names_the_caller(tmp_path: Path) -> None:
    signer = create_signer(CLUSTER)
    member, worker = Node(tmp_path / "m", signer, MEMBER), Node(tmp_path / "w", signer, WORKER)

    async def answer(_: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
        names = context.auth_context()["x509_subject_alternative_name"]
        return f"{parse_subject(names).store_id:x}".encode()

    server = grpc.aio.server()
    method: grpc.RpcMethodHandler[bytes, bytes] = grpc.unary_unary_rpc_method_handler(answer)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test", {"Name": method}),))
    accepts = grpc.ssl_server_credentials([(member.key, member.certificate)], member.trusted, True)
    port = server.add_secure_port("127.0.0.1:0", accepts)
    await server.start()
    shows = grpc.ssl_channel_credentials(worker.trusted, worker.key, worker.certificate)
    options = [("grpc.ssl_target_name_override", store_name(0x1A))]
    async with grpc.aio.secure_channel(f"127.0.0.1:{port}", shows, options) as channel:
        call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/test/Name")
        reply = await call(b"", timeout=20)
    await server.stop(None)
    assert reply == b"2b"


@pytest.mark.parametrize(
    ("owner", "length"),
    [(MEMBER, timedelta(days=365)), (WORKER, timedelta(days=1)), (WORKER, timedelta(seconds=20))],
)
def test_a_certificate_is_renewed_after_a_twelfth_of_its_time(
    owner: CertificateSubject, length: timedelta
) -> None:
    now = NOW.replace(microsecond=0)
    given = length if length < timedelta(days=1) else None
    found = read_validity(issue(create_signer(CLUSTER), public_key(create_key()), owner, now, given))
    assert (found.issued, found.expires) == (now, now + length)
    moment = timedelta(milliseconds=1)
    assert [found.needs_renewal(now + length / 12 + by) for by in (-moment, moment)] == [False, True]
    assert [found.is_overdue(now + length / 2 + by) for by in (-moment, moment)] == [False, True]
    assert [found.is_valid(now + length + by) for by in (-moment, moment)] == [True, False]
    assert [found.needs_renewal(now - CLOCK_SKEW + by) for by in (-moment, moment)] == [True, False]


@pytest.mark.parametrize(
    "names",
    [
        (),
        (cluster_name(CLUSTER),),
        (store_name(1), store_name(2)),
        (store_name(1), "m1.example.org"),
        (store_name(1), cluster_name(1), cluster_name(2)),
        ("\xff.raftd",),
    ],
)
def test_a_certificate_with_other_names_belongs_to_no_node(names: tuple[str, ...]) -> None:
    with pytest.raises(WrongIdentity, match="not a node certificate"):
        parse_subject(name.encode("latin-1") for name in names)


def test_only_public_keys_of_the_usual_kind_are_signed() -> None:
    def encoded(key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey) -> bytes:
        return key.public_key().public_bytes(
            serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
        )

    signer = create_signer(CLUSTER)
    strange = (b"", b"\xff", create_key(), encoded(ec.generate_private_key(ec.SECP384R1())))
    for key in (*strange, encoded(rsa.generate_private_key(65537, 2048))):
        with pytest.raises(InvalidRequest):
            issue(signer, key, WORKER, NOW)


def test_only_the_owner_can_read_the_key(tmp_path: Path) -> None:
    node = Node(tmp_path / "m", create_signer(CLUSTER), MEMBER)
    assert (node.path / CERTIFICATE_FILE).stat().st_mode & 0o777 == 0o600
    assert sorted(path.name for path in node.path.iterdir()) == [CERTIFICATE_FILE, TRUSTED_FILE]
