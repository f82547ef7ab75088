"""Certificates of the nodes of a cluster: who signs them, what they contain, and when a node needs a new one.

Each cluster has a signing key of its own, which only members have. ``raftd.security.tls`` explains the names in
a certificate, and uses the certificates.

Keys and certificates are PEM texts, as gRPC and ``ssl`` expect them. This module reads no clock: callers pass the time.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftd.errors import InvalidRequest
from raftd.security.tls import CertificateSubject, key_id, parse_subject, pem_blocks, signer_name, store_name

MEMBER_LIFETIME = timedelta(days=365)
WORKER_LIFETIME = timedelta(days=1)

CLOCK_SKEW = timedelta(hours=1)
"""A certificate is valid from this long before it is issued, because the clocks of machines differ."""

FOREVER = (datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))
"""When the certificate of a signing key is valid. The end is that of RFC 5280 for certificates that do not end."""

_CURVE = ec.SECP256R1
"""gRPC refuses Ed25519 certificates, and RSA keys are slow to create."""


def create_key() -> bytes:
    """Return a new private key."""
    return _encode_private(ec.generate_private_key(_CURVE()))


def private_key(text: bytes) -> bytes:
    """Return the private key in a PEM text that also contains its certificate."""
    return _encode_private(_load_private(text))


def public_key(key: bytes) -> bytes:
    """Return the public key of a private key. A worker sends it to a member, which signs a certificate for it."""
    return _encode_public(_load_private(key).public_key())


def derive_store_id(public: bytes) -> int:
    """Return the store id of the worker that has this public key.

    Because the id is computed from the key, no other key can get a certificate for the same store.

    Raises:
        InvalidRequest: this is not a public key that nodes use.
    """
    encoded = _load_public(public).public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return (int.from_bytes(hashlib.sha256(encoded).digest()[:8]) >> 1) + 1


@dataclass(frozen=True, slots=True, repr=False)
class Signer:
    """A key that signs certificates. While it is being replaced, this contains the old key and the new one.

    Attributes:
        key: the private keys. The first one signs. Only members have them.
        certificate: the certificates of the keys, in the same order. Nodes and clients need them to verify the
            certificates of others, and accept those of all these keys.
    """

    key: bytes
    certificate: bytes

    def belongs_to(self, cluster_id: int) -> bool:
        """Return whether all keys were created for this cluster."""
        subject = _common_name(signer_name(cluster_id))
        return all(
            x509.load_pem_x509_certificate(pem).subject == subject for pem in pem_blocks(self.certificate)
        )

    @property
    def keys(self) -> dict[str, Signer]:
        """Each key by its fingerprint. It covers the private key too, so a certificate cannot come with another one."""
        pairs = zip(pem_blocks(self.key), pem_blocks(self.certificate), strict=False)
        return {hashlib.sha256(key + pem).hexdigest(): Signer(key, pem) for key, pem in pairs}

    @property
    def token(self) -> str:
        """The cluster's token that belongs to the first key. Only the first token of a cluster is random instead."""
        return hmac.digest(pem_blocks(self.key)[0], b"token", "sha256").hex()


def select_keys(trusted: Sequence[str], current: Signer, *received: Signer) -> Signer:
    """Return the keys that a member must use: those that the log names, if it has them.

    A member keeps its own keys if they are of a later step. It applies old entries when it has started or joined.

    Args:
        trusted: the fingerprints in the applied state.
        own: the keys that the member uses now.
        received: what another member has sent.
    """
    known = {name: key for signer in (current, *received) for name, key in signer.keys.items()}
    if not trusted or not known.keys() >= set(trusted):
        return current
    chosen = [known[name] for name in trusted]
    target = Signer(b"".join(key.key for key in chosen), b"".join(key.certificate for key in chosen))
    return current if is_newer(current.certificate, target.certificate) else target


def is_newer(trusted: bytes, other: bytes) -> bool:
    """Return whether these signing certificates are of a later step than others (``raftd.scheduler.rules.key_rotation``)."""
    first, second = ([_not_before(pem) for pem in pem_blocks(text)] for text in (trusted, other))
    return (max(first), first[0], min(first)) > (max(second), second[0], min(second))


def create_signer(cluster_id: int, replaces: bytes = b"") -> Signer:
    """Return a new signing key, with a certificate that does not end.

    Args:
        cluster_id: the cluster.
        replaces: the certificates of the present keys. The new one begins a second later. This orders the keys, and
            needs no clock.
    """
    start = max(map(_not_before, pem_blocks(replaces))) + timedelta(seconds=1) if replaces else FOREVER[0]
    key_pem = create_key()
    key = _load_private(key_pem)
    subject = _common_name(signer_name(cluster_id))
    usage = x509.KeyUsage(
        digital_signature=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=True,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )
    certificate = (
        _builder(subject, subject, key.public_key(), key.public_key(), start, FOREVER[1])
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .sign(key, hashes.SHA256())
    )
    return Signer(key_pem, certificate.public_bytes(serialization.Encoding.PEM))


def issue(
    signer: Signer,
    public: bytes,
    subject: CertificateSubject,
    now: datetime,
    lifetime: timedelta | None = None,
) -> bytes:
    """Return a certificate for a node.

    Args:
        signer: the signing key of the cluster.
        public: the public key of the node.
        owner: the node. The caller must know that the public key belongs to it.
        now: the time.
        lifetime: how long the certificate is valid; None for ``MEMBER_LIFETIME`` or ``WORKER_LIFETIME``.

    Raises:
        InvalidRequest: this is not a public key that nodes use.
    """
    if lifetime is None:
        lifetime = MEMBER_LIFETIME if subject.is_member else WORKER_LIFETIME
    return _sign(signer, public, subject, now - CLOCK_SKEW, now + lifetime)


def issue_non_expiring(signer: Signer, public: bytes, subject: CertificateSubject) -> bytes:
    """Return a certificate as ``issue`` does, which is valid whatever the clock shows.

    This is for local clusters: a laptop may sleep for years, or start with its clock in 1970.
    """
    return _sign(signer, public, subject, *FOREVER)


def _sign(
    signer: Signer, public: bytes, subject: CertificateSubject, not_before: datetime, not_after: datetime
) -> bytes:
    key = _load_private(signer.key)
    issuer = x509.load_pem_x509_certificate(signer.certificate).subject
    names = x509.SubjectAlternativeName([x509.DNSName(name) for name in subject.names])
    usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
    certificate = (
        _builder(
            _common_name(store_name(subject.store_id)),
            issuer,
            _load_public(public),
            key.public_key(),
            not_before,
            not_after,
        )
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(usage, critical=False)
        .add_extension(names, critical=False)
        .sign(key, hashes.SHA256())
    )
    return certificate.public_bytes(serialization.Encoding.PEM)


@dataclass(frozen=True, slots=True)
class Validity:
    """When a node's certificate was issued, and when it ends."""

    issued: datetime
    expires: datetime

    def needs_renewal(self, now: datetime) -> bool:
        """Return whether a twelfth of the time has passed. Then the node asks for a new certificate."""
        return now >= self.issued + (self.expires - self.issued) / 12

    def is_overdue(self, now: datetime) -> bool:
        """Return whether half of the time has passed: the renewal has failed for a long time. Users must know it."""
        return now >= self.issued + (self.expires - self.issued) / 2

    def is_expired(self, now: datetime) -> bool:
        """Return whether other nodes refuse the certificate."""
        return now > self.expires


@lru_cache(maxsize=4096)
def issuer_key_id(certificate: bytes, trusted: bytes) -> str:
    """Return the ``key_id`` of the key that has signed a node's certificate; empty if it is not one of ``trusted``.

    Only the signature shows this: a key can write any issuer into a certificate.
    """
    parsed = x509.load_pem_x509_certificate(certificate)
    for pem in pem_blocks(trusted):
        with suppress(InvalidSignature, ValueError):
            parsed.verify_directly_issued_by(x509.load_pem_x509_certificate(pem))
            return key_id(pem)
    return ""


def is_usable(pem: bytes, trusted: bytes, now: datetime) -> bool:
    """Return whether a PEM text with a private key also contains a valid certificate of the key that signs now."""
    if b"BEGIN CERTIFICATE" not in pem:
        return False
    return bool(issuer_key_id(pem, pem_blocks(trusted)[0])) and not read_validity(pem).is_expired(now)


def read_subject(certificate: bytes) -> CertificateSubject:
    """Return the node that a certificate was issued to."""
    extensions = x509.load_pem_x509_certificate(certificate).extensions
    names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return parse_subject(name.encode() for name in names.get_values_for_type(x509.DNSName))


def check_pem(text: bytes, *, signing: bool) -> None:
    """Raise ``ValueError`` unless a PEM text has intact keys, certificates, or both in the same order.

    Args:
        signing: whether these are signing keys. Each has a certificate, which it has signed itself.
    """
    blocks = pem_blocks(text)
    try:
        keys = [_load_private(pem).public_key() for pem in blocks if b"PRIVATE KEY" in pem]
        certificates = [x509.load_pem_x509_certificate(pem) for pem in blocks if b"PRIVATE KEY" not in pem]
        certified = [pem.public_key() for pem in certificates]
        for pem in certificates if signing else ():
            pem.verify_directly_issued_by(pem)
    except Exception as error:  # the library has many errors for this, without a common base class
        raise ValueError("a key or a certificate in it is not valid") from error
    if not (certificates if signing else keys) or b"".join(blocks).split() != text.split():
        raise ValueError("a key or a certificate in it is missing or incomplete")
    if keys and certificates and keys != certified:
        raise ValueError("its keys and certificates do not belong together")


def read_validity(certificate: bytes) -> Validity:
    """Return when a node's certificate was issued, and when it ends."""
    parsed = x509.load_pem_x509_certificate(certificate)
    return Validity(parsed.not_valid_before_utc + CLOCK_SKEW, parsed.not_valid_after_utc)


def _not_before(certificate: bytes) -> datetime:
    """Return from when on the certificate of a signing key is valid."""
    return x509.load_pem_x509_certificate(certificate).not_valid_before_utc


def _common_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public: ec.EllipticCurvePublicKey,
    issuer_public: ec.EllipticCurvePublicKey,
    not_before: datetime,
    not_after: datetime,
) -> x509.CertificateBuilder:
    """Return what the certificates of signing keys and of nodes have in common.

    Both contain the identifiers of the two keys. While the signing key is being replaced, there are two signing
    certificates with the same name, and the identifier says which of them to use.
    """
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(not_before)
        .not_valid_after(not_after)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_public), critical=False)
    )


def _load_private(key: bytes) -> ec.EllipticCurvePrivateKey:
    parsed = serialization.load_pem_private_key(key, None)
    if not isinstance(parsed, ec.EllipticCurvePrivateKey):
        raise InvalidRequest("this is not a private key of a node or a cluster")
    return parsed


def _load_public(key: bytes) -> ec.EllipticCurvePublicKey:
    """Read a public key, which can come from any program that has a worker's token."""
    try:
        parsed = serialization.load_pem_public_key(key)
    except (ValueError, UnsupportedAlgorithm) as error:
        raise InvalidRequest(f"this is not a public key: {error}") from None
    if not isinstance(parsed, ec.EllipticCurvePublicKey) or not isinstance(parsed.curve, _CURVE):
        raise InvalidRequest(f"a node needs a key of the curve {_CURVE.name}")
    return parsed


def _encode_private(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _encode_public(public: ec.EllipticCurvePublicKey) -> bytes:
    return public.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
