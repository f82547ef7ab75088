"""The tokens of invitations and of attempts."""

from __future__ import annotations

import hashlib
import re
import secrets
from dataclasses import dataclass

from raftd.scheduler.state.model import FencingToken, Invitation

_INVITATION = re.compile(rb"(invited-[a-z]+-([A-Za-z0-9._-]{1,64})-[0-9a-f]{32})@([0-9]{1,18})")
_ATTEMPT = re.compile(rb"attempt-t([0-9]{1,18})-([0-9]{1,18})\.([0-9]{1,18})-[0-9a-f]{32}")


@dataclass(frozen=True, slots=True)
class InvitationToken:
    """The token of an invitation: a random secret, ``@``, and an index. It is valid because its digest is in the log.

    Attributes:
        name: the name in the secret, only for error messages.
        digest: SHA-256 of the secret.
        index: a node that has applied the log up to this index has seen the invitation.
    """

    name: str
    digest: bytes
    index: int

    @property
    def invitation(self) -> str:
        """The id of its invitation."""
        return Invitation.id_of(self.digest)

    @staticmethod
    def make_secret(role: str, name: str) -> str:
        """Return the secret of a new token."""
        return f"invited-{role}-{name}-{secrets.token_hex(16)}"

    @staticmethod
    def read(text: bytes) -> InvitationToken | None:
        """Return the parts of a token, or None if it does not look like the token of an invitation."""
        found = _INVITATION.fullmatch(text)
        if found is None:
            return None
        digest = hashlib.sha256(found[1]).digest()
        return InvitationToken(found[2].decode(), digest, int(found[3]))


@dataclass(frozen=True, slots=True)
class AttemptId:
    """The attempt that a token belongs to."""

    task_id: int
    token: FencingToken

    @staticmethod
    def read(text: bytes) -> AttemptId | None:
        """Return the attempt that a token names, or None. ``raftd.security.attempt_tokens`` says if it is valid."""
        found = _ATTEMPT.fullmatch(text)
        return found and AttemptId(int(found[1]), FencingToken(int(found[2]), int(found[3])))
