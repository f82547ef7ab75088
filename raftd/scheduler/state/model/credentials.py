"""Invitations and signing key fingerprints."""

from __future__ import annotations

from raftd.spec.encoding import Record

SUBMITTING_ROLES = ("submitter", "operator")


class Invitation(Record):
    """A revocable credential for a user or for workers.

    Attributes:
        role: one of ``raftd.security.join_file.INVITED_ROLES``.
        token_digest: the token's SHA-256 hash. The token itself is never stored.
        expires_at_ms: the expiry in cluster time; 0 for never.
        revoked: if set, the record remains only while its workers finish their tasks.
    """

    name: str
    role: str
    token_digest: bytes
    expires_at_ms: int = 0
    revoked: bool = False

    def is_valid(self, now_ms: int) -> bool:
        """Return whether the invitation is neither expired nor revoked."""
        return not self.revoked and not 0 < self.expires_at_ms <= now_ms

    @property
    def id(self) -> str:
        """A random id. Unlike the name, it is never reused."""
        return self.derive_id(self.token_digest)

    @staticmethod
    def derive_id(token_digest: bytes) -> str:
        """Derive an invitation id from its token digest."""
        return token_digest[:16].hex()


class Keys(Record):
    """Fingerprints of the certificate signing keys (``rules.key_rotation``).

    Attributes:
        trusted: the valid keys, of which the first signs. Empty while the cluster still uses its bootstrap key.
        new: the incoming key; empty unless a rotation is in progress.
        removed_count: the number of removed stores when the newest key was created.
    """

    trusted: tuple[str, ...] = ()
    new: str = ""
    removed_count: int = 0
