"""Certificates of the nodes of a cluster: who signs them, what they contain, and when a node needs a new one.

Each cluster has a signing key of its own, which only members have. ``raftd.security.encryption`` explains the names in
a certificate, and uses the certificates.

Keys and certificates are PEM texts, as gRPC and ``ssl`` expect them. This module reads no clock: callers pass the time.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftd.errors import InvalidRequest
from raftd.security.encryption import Owner, signer_name, store_name

MEMBER_LIFETIME = timedelta(days=365)
WORKER_LIFETIME = timedelta(days=1)

CLOCK_DIFFERENCE = timedelta(hours=1)
"""A certificate is valid from this long before it is issued, because the clocks of machines differ."""

ALWAYS = (datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))
"""When the certificate of a signing key is valid. The end is that of RFC 5280 for certificates that do not end."""

KEY_STEP = WORKER_LIFETIME
"""How long each of the two steps takes in which the signing key is replaced (``valid_keys``).

Workers learn of a new key when they renew their certificates. So after the first step, each worker with a valid
certificate accepts the new key. After the second step, no worker has a certificate of the old key any more.
"""

_CURVE = ec.SECP256R1
"""gRPC refuses Ed25519 certificates, and RSA keys are slow to create."""


def create_key() -> bytes:
    """Return a new private key."""
    return _encode_private(ec.generate_private_key(_CURVE()))


def private_key(text: bytes) -> bytes:
    """Return the private key in a PEM text that also contains its certificate."""
    return _encode_private(_private(text))


def public_key(key: bytes) -> bytes:
    """Return the public key of a private key. A worker sends it to a member, which signs a certificate for it."""
    return _encode(_private(key).public_key())


def store_id_of(public: bytes) -> int:
    """Return the store id of the worker that has this public key.

    Because the id is computed from the key, no other key can get a certificate for the same store.

    Raises:
        InvalidRequest: this is not a public key that nodes use.
    """
    encoded = _public(public).public_bytes(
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

    @property
    def is_being_replaced(self) -> bool:
        """Whether certificates of several keys are accepted."""
        return len(_parts(self.certificate)) > 1

    def belongs_to(self, cluster_id: int) -> bool:
        """Return whether all keys were created for this cluster."""
        subject = _subject(signer_name(cluster_id))
        return all(x509.load_pem_x509_certificate(one).subject == subject for one in _parts(self.certificate))

    @property
    def created_at(self) -> datetime:
        """When the newest key was created."""
        return max(map(_begin, _parts(self.certificate)))

    @property
    def replaced_at(self) -> datetime:
        """From when on only certificates of the newest key are accepted."""
        return self.created_at + 2 * KEY_STEP


def valid_keys(now: datetime, *known: Signer) -> Signer:
    """Return which of the known signing keys are valid at a time, with the key that signs first.

    A new key replaces the old one in two steps, which take ``KEY_STEP`` each:

    1. The old key signs, and the nodes learn to accept certificates of the new one.
    2. The new key signs, and the nodes still accept certificates of the old one.

    After that, only the new key is valid. Each node decides this from the time in the certificate of the new key, so
    the nodes need not agree on each step.
    """
    keys = {
        certificate: key
        for signer in known
        for certificate, key in zip(_parts(signer.certificate), _parts(signer.key), strict=True)
    }
    found = sorted(keys, key=lambda one: (_begin(one), one))

    def newest(steps: int) -> int:
        """Return the position of the newest key that is at least this many steps old; 0 if there is none."""
        return max((at for at, one in enumerate(found) if _begin(one) + steps * KEY_STEP <= now), default=0)

    signing = found[newest(1)]
    valid = [signing, *(one for one in found[newest(2) :] if one != signing)]
    return Signer(b"".join(keys[one] for one in valid), b"".join(valid))


def create_signer(cluster_id: int, begin: datetime = ALWAYS[0]) -> Signer:
    """Return a new signing key, with a certificate that does not end.

    Args:
        cluster_id: the cluster.
        begin: the time, if the key replaces another one.
    """
    created = create_key()
    key = _private(created)
    subject = _subject(signer_name(cluster_id))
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
        _builder(subject, subject, key.public_key(), key.public_key(), begin, ALWAYS[1])
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .sign(key, hashes.SHA256())
    )
    return Signer(created, certificate.public_bytes(serialization.Encoding.PEM))


def issue(
    signer: Signer, public: bytes, owner: Owner, now: datetime, lifetime: timedelta | None = None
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
        lifetime = MEMBER_LIFETIME if owner.is_member else WORKER_LIFETIME
    return _sign(signer, public, owner, now - CLOCK_DIFFERENCE, now + lifetime)


def issue_endless(signer: Signer, public: bytes, owner: Owner) -> bytes:
    """Return a certificate as ``issue`` does, which is valid whatever the clock shows.

    This is for local clusters: a laptop may sleep for years, or start with its clock in 1970.
    """
    return _sign(signer, public, owner, *ALWAYS)


def _sign(signer: Signer, public: bytes, owner: Owner, begins: datetime, ends: datetime) -> bytes:
    key = _private(signer.key)
    issuer = x509.load_pem_x509_certificate(signer.certificate).subject
    names = x509.SubjectAlternativeName([x509.DNSName(name) for name in owner.names])
    usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
    certificate = (
        _builder(
            _subject(store_name(owner.store_id)),
            issuer,
            _public(public),
            key.public_key(),
            begins,
            ends,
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
    ends: datetime

    @property
    def is_endless(self) -> bool:
        """Whether the certificate is one of ``issue_endless``. It never needs a renewal because of its age."""
        return self.ends == ALWAYS[1]

    def needs_renewal(self, now: datetime) -> bool:
        """Return whether a twelfth of the time has passed. Then the node asks for a new certificate."""
        return now >= self.issued + (self.ends - self.issued) / 12

    def is_overdue(self, now: datetime) -> bool:
        """Return whether half of the time has passed: the renewal has failed for a long time. Users must know it."""
        return now >= self.issued + (self.ends - self.issued) / 2

    def has_ended(self, now: datetime) -> bool:
        """Return whether other nodes refuse the certificate."""
        return now > self.ends


def has_newer_key(certificates: bytes, known: bytes) -> bool:
    """Return whether these signing certificates contain a newer key than the one that signs in ``known``."""
    return max(map(_begin, _parts(certificates))) > _begin(_parts(known)[0])


def is_usable(own: bytes, now: datetime) -> bool:
    """Return whether a PEM text with a private key also contains a certificate that has not ended."""
    return b"BEGIN CERTIFICATE" in own and not validity_of(own).has_ended(now)


def validity_of(certificate: bytes) -> Validity:
    """Return when a node's certificate was issued, and when it ends."""
    found = x509.load_pem_x509_certificate(certificate)
    return Validity(found.not_valid_before_utc + CLOCK_DIFFERENCE, found.not_valid_after_utc)


def _parts(text: bytes) -> list[bytes]:
    """Return the keys or certificates in a PEM text."""
    return re.findall(rb"-----BEGIN .*?-----END [^\n]*\n", text, re.DOTALL)


def _begin(certificate: bytes) -> datetime:
    """Return from when on the certificate of a signing key is valid."""
    return x509.load_pem_x509_certificate(certificate).not_valid_before_utc


def _subject(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public: ec.EllipticCurvePublicKey,
    issuer_public: ec.EllipticCurvePublicKey,
    begins: datetime,
    ends: datetime,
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
        .not_valid_before(begins)
        .not_valid_after(ends)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_public), critical=False)
    )


def _private(key: bytes) -> ec.EllipticCurvePrivateKey:
    found = serialization.load_pem_private_key(key, None)
    if not isinstance(found, ec.EllipticCurvePrivateKey):
        raise InvalidRequest("this is not a private key of a node or a cluster")
    return found


def _public(key: bytes) -> ec.EllipticCurvePublicKey:
    """Read a public key, which can come from any program that has a worker's token."""
    try:
        found = serialization.load_pem_public_key(key)
    except (ValueError, UnsupportedAlgorithm) as error:
        raise InvalidRequest(f"this is not a public key: {error}") from None
    if not isinstance(found, ec.EllipticCurvePublicKey) or not isinstance(found.curve, _CURVE):
        raise InvalidRequest(f"a node needs a key of the curve {_CURVE.name}")
    return found


def _encode_private(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _encode(public: ec.EllipticCurvePublicKey) -> bytes:
    return public.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
