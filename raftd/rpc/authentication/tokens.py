"""The syntax of invitation tokens and attempt tokens."""

from __future__ import annotations

import hashlib
import re
import secrets
from dataclasses import dataclass

from raftd.scheduler.state.model import Invitation
from raftd.spec.records import FencingToken

_INVITATION = re.compile(rb"(invited-[a-z]+-([A-Za-z0-9._-]{1,64})-[0-9a-f]{32})@([0-9]{1,18})")
_ATTEMPT = re.compile(rb"attempt-t([0-9]{1,18})-([0-9]{1,18})\.([0-9]{1,18})-[0-9a-f]{32}")


@dataclass(frozen=True, slots=True)
class InvitationToken:
    """A parsed ``SECRET@INDEX`` token. It is valid if the replicated state contains the secret's digest.

    Attributes:
        name: the invitation name embedded in the secret; used only in error messages.
        digest: the secret's SHA-256.
        index: an upper bound on the log index at which the invitation was created.
    """

    name: str
    digest: bytes
    index: int

    @property
    def invitation(self) -> str:
        """The invitation id."""
        return Invitation.derive_id(self.digest)

    @staticmethod
    def make_secret(role: str, name: str) -> str:
        """Generate the secret for a new token."""
        return f"invited-{role}-{name}-{secrets.token_hex(16)}"

    @staticmethod
    def parse(data: bytes) -> InvitationToken | None:
        """Parse an invitation token; return None if it is malformed."""
        match = _INVITATION.fullmatch(data)
        if match is None:
            return None
        digest = hashlib.sha256(match[1]).digest()
        return InvitationToken(match[2].decode(), digest, int(match[3]))


@dataclass(frozen=True, slots=True)
class AttemptId:
    """The attempt that a token belongs to."""

    task_id: int
    token: FencingToken

    @staticmethod
    def parse(data: bytes) -> AttemptId | None:
        """Parse an attempt token, or return None. ``raftd.security.attempt_tokens`` verifies it."""
        match = _ATTEMPT.fullmatch(data)
        return match and AttemptId(int(match[1]), FencingToken(int(match[2]), int(match[3])))
