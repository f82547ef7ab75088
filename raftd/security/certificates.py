"""The cluster's certificate authority (CA): issuing, inspecting and renewing node certificates.

Each cluster has its own signing key, held only by members. ``raftd.security.tls`` documents the subject names.

Keys and certificates are PEM-encoded, as gRPC and ``ssl`` expect. This module reads no clock; callers pass the time.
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
"""Certificates are backdated by this much to tolerate clock skew."""

NO_EXPIRY = (datetime(1970, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))
"""The validity period of CA certificates. The end is RFC 5280's value for certificates that never expire."""

_CURVE = ec.SECP256R1
"""gRPC rejects Ed25519 certificates, and RSA keys are slow to generate."""


def create_key() -> bytes:
    """Generate a private key."""
    return _encode_private(ec.generate_private_key(_CURVE()))


def private_key(bundle: bytes) -> bytes:
    """Extract the private key from a PEM bundle."""
    return _encode_private(_load_private(bundle))


def public_key(key: bytes) -> bytes:
    """Derive the public key from a private key. A worker sends it to a member to request a certificate."""
    return _encode_public(_load_private(key).public_key())


def derive_store_id(public: bytes) -> int:
    """Derive a worker's store id from its public key, so that no other key can be certified for that store.

    Raises:
        InvalidRequest: the key is malformed or of an unsupported type.
    """
    encoded = _load_public(public).public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return (int.from_bytes(hashlib.sha256(encoded).digest()[:8]) >> 1) + 1


@dataclass(frozen=True, slots=True, repr=False)
class Signer:
    """The CA's signing key. During key rotation, it holds both the old and the new key.

    Attributes:
        key: the private keys, held only by members. The first one signs.
        certificate: the CA certificates, in the same order. Nodes and clients trust all of them.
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
        """The keys by fingerprint. A fingerprint covers both certificate and private key, so neither can be swapped."""
        pairs = zip(pem_blocks(self.key), pem_blocks(self.certificate), strict=False)
        return {hashlib.sha256(key + pem).hexdigest(): Signer(key, pem) for key, pem in pairs}

    @property
    def token(self) -> str:
        """The cluster token derived from the first key. A cluster's initial token is random instead."""
        return hmac.digest(pem_blocks(self.key)[0], b"token", "sha256").hex()


def select_keys(trusted: Sequence[str], current: Signer, *received: Signer) -> Signer:
    """Select the signing keys that the log specifies, provided that the member has them all.

    Never reverts to an earlier rotation step: a member replays old entries after it restarts or joins.

    Args:
        trusted: the fingerprints in the applied state.
        current: the keys in use.
        received: keys received from another member.
    """
    available = {digest: key for signer in (current, *received) for digest, key in signer.keys.items()}
    if not trusted or not available.keys() >= set(trusted):
        return current
    chosen = [available[digest] for digest in trusted]
    target = Signer(b"".join(key.key for key in chosen), b"".join(key.certificate for key in chosen))
    return current if is_newer(current.certificate, target.certificate) else target


def is_newer(trusted: bytes, other: bytes) -> bool:
    """Return whether one CA bundle is at a later step than another (``raftd.scheduler.rules.key_rotation``)."""
    first, second = ([_not_before(pem) for pem in pem_blocks(bundle)] for bundle in (trusted, other))
    return (max(first), first[0], min(first)) > (max(second), second[0], min(second))


def create_signer(cluster_id: int, replaces: bytes = b"") -> Signer:
    """Generate a signing key with a non-expiring CA certificate.

    Args:
        replaces: the current CA certificates. The new one's validity starts a second later, which orders the keys
            without relying on a clock.
    """
    start = max(map(_not_before, pem_blocks(replaces))) + timedelta(seconds=1) if replaces else NO_EXPIRY[0]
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
        _builder(subject, subject, key.public_key(), key.public_key(), start, NO_EXPIRY[1])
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
    """Issue a node certificate.

    Args:
        public: the node's public key. The caller must have verified that it belongs to ``subject``.
        lifetime: defaults to ``MEMBER_LIFETIME`` or ``WORKER_LIFETIME``.

    Raises:
        InvalidRequest: the key is malformed or of an unsupported type.
    """
    if lifetime is None:
        lifetime = MEMBER_LIFETIME if subject.is_member else WORKER_LIFETIME
    return _sign(signer, public, subject, now - CLOCK_SKEW, now + lifetime)


def issue_non_expiring(signer: Signer, public: bytes, subject: CertificateSubject) -> bytes:
    """Like ``issue``, but the certificate is valid regardless of the clock.

    Intended for local clusters: a laptop may be suspended for years, or boot with its clock set to 1970.
    """
    return _sign(signer, public, subject, *NO_EXPIRY)


def _sign(
    signer: Signer, public: bytes, subject: CertificateSubject, not_before: datetime, not_after: datetime
) -> bytes:
    key = _load_private(signer.key)
    issuer = x509.load_pem_x509_certificate(signer.certificate).subject
    names = x509.SubjectAlternativeName([x509.DNSName(name) for name in subject.names])
    usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
    common_name = _common_name(store_name(subject.store_id))
    certificate = (
        _builder(common_name, issuer, _load_public(public), key.public_key(), not_before, not_after)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(usage, critical=False)
        .add_extension(names, critical=False)
        .sign(key, hashes.SHA256())
    )
    return certificate.public_bytes(serialization.Encoding.PEM)


@dataclass(frozen=True, slots=True)
class Validity:
    """A node certificate's validity period."""

    issued: datetime
    expires: datetime

    def needs_renewal(self, now: datetime) -> bool:
        """Return whether renewal is due: a twelfth of the lifetime has elapsed, or it has not begun yet."""
        return not self.is_valid(now) or now >= self.issued + (self.expires - self.issued) / 12

    def is_overdue(self, now: datetime) -> bool:
        """Return whether half the lifetime has elapsed. Renewal has then been failing long enough to warn users."""
        return now >= self.issued + (self.expires - self.issued) / 2

    def is_valid(self, now: datetime) -> bool:
        """Return whether peers accept the certificate. One issued by a clock that was ahead is not yet valid."""
        return self.issued - CLOCK_SKEW <= now <= self.expires


@lru_cache(maxsize=4096)
def issuer_key_id(certificate: bytes, trusted: bytes) -> str:
    """Return the ``key_id`` of the trusted key that signed a certificate, or "" if none did.

    Verifies the signature, because the issuer field can be forged.
    """
    parsed = x509.load_pem_x509_certificate(certificate)
    for pem in pem_blocks(trusted):
        with suppress(InvalidSignature, ValueError):
            parsed.verify_directly_issued_by(x509.load_pem_x509_certificate(pem))
            return key_id(pem)
    return ""


def is_usable(pem: bytes, trusted: bytes, now: datetime) -> bool:
    """Return whether a PEM bundle contains a currently valid certificate issued by the active signing key."""
    if b"BEGIN CERTIFICATE" not in pem:
        return False
    return bool(issuer_key_id(pem, pem_blocks(trusted)[0])) and read_validity(pem).is_valid(now)


def read_subject(certificate: bytes) -> CertificateSubject:
    """Return the node that a certificate was issued to."""
    extensions = x509.load_pem_x509_certificate(certificate).extensions
    names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return parse_subject(name.encode() for name in names.get_values_for_type(x509.DNSName))


def check_pem(bundle: bytes, *, signing: bool) -> None:
    """Raise ``ValueError`` unless a PEM bundle holds well-formed keys, certificates, or matching pairs in order.

    Args:
        signing: whether these are signing keys, each of which needs a self-signed certificate.
    """
    blocks = pem_blocks(bundle)
    try:
        keys = [_load_private(pem).public_key() for pem in blocks if b"PRIVATE KEY" in pem]
        certificates = [x509.load_pem_x509_certificate(pem) for pem in blocks if b"PRIVATE KEY" not in pem]
        certified_keys = [pem.public_key() for pem in certificates]
        for pem in certificates if signing else ():
            pem.verify_directly_issued_by(pem)
    except Exception as error:  # cryptography's exceptions have no common base class
        raise ValueError("invalid key or certificate") from error
    if not (certificates if signing else keys) or b"".join(blocks).split() != bundle.split():
        raise ValueError("missing or incomplete key or certificate")
    if keys and certificates and keys != certified_keys:
        raise ValueError("keys and certificates do not match")


def read_validity(certificate: bytes) -> Validity:
    """Return a node certificate's validity period, excluding the backdating."""
    parsed = x509.load_pem_x509_certificate(certificate)
    return Validity(parsed.not_valid_before_utc + CLOCK_SKEW, parsed.not_valid_after_utc)


def _not_before(certificate: bytes) -> datetime:
    return x509.load_pem_x509_certificate(certificate).not_valid_before_utc


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public: ec.EllipticCurvePublicKey,
    issuer_public: ec.EllipticCurvePublicKey,
    not_before: datetime,
    not_after: datetime,
) -> x509.CertificateBuilder:
    """Return a builder with the fields common to CA and node certificates.

    The key identifiers disambiguate the two CA certificates that share a subject during key rotation.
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
        raise InvalidRequest("expected an elliptic-curve private key")
    return parsed


def _load_public(key: bytes) -> ec.EllipticCurvePublicKey:
    """Parse an untrusted public key. Anyone with a worker token can supply one."""
    try:
        parsed = serialization.load_pem_public_key(key)
    except (ValueError, UnsupportedAlgorithm) as error:
        raise InvalidRequest(f"invalid public key: {error}") from None
    if not isinstance(parsed, ec.EllipticCurvePublicKey) or not isinstance(parsed.curve, _CURVE):
        raise InvalidRequest(f"a node key must use curve {_CURVE.name}")
    return parsed


def _encode_private(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _encode_public(public: ec.EllipticCurvePublicKey) -> bytes:
    return public.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
