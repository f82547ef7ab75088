"""Invitations and signing key fingerprints."""

from __future__ import annotations

from raftd.scheduler.state.model.encoding import Record

SUBMITTING_ROLES = ("submitter", "operator")


class Invitation(Record):
    """A token for a person or for workers.

    Attributes:
        role: one of ``raftd.security.join_file.INVITED_ROLES``.
        token_digest: SHA-256 of the token. The token itself is not stored.
        ends_ms: the cluster time at which the token ends; 0 for never.
        withdrawn: the token is not valid, but some of its workers still finish their tasks.
    """

    name: str
    role: str
    token_digest: bytes
    ends_ms: int = 0
    withdrawn: bool = False

    def is_valid(self, now_ms: int) -> bool:
        """Return whether it has neither expired nor been withdrawn."""
        return not self.withdrawn and not 0 < self.ends_ms <= now_ms

    @property
    def id(self) -> str:
        """A random id. Unlike the name, no later invitation has it."""
        return self.derive_id(self.token_digest)

    @staticmethod
    def derive_id(token_digest: bytes) -> str:
        """Return the id of the invitation whose token has this digest."""
        return token_digest[:16].hex()


class Keys(Record):
    """The keys that sign certificates, each as its fingerprint (``raftd.scheduler.rules.key_rotation``).

    Attributes:
        trusted: the valid keys. The first one signs. Empty if the cluster still has the key of its first join files.
        new: the key that is replacing the other one; empty if no renewal is in progress.
        removed_count: how many stores had been removed when the newest key was created.
    """

    trusted: tuple[str, ...] = ()
    new: str = ""
    removed_count: int = 0
