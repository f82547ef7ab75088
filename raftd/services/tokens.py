"""The tokens of invitations and of attempts.

Each contains a name, and a code that only owners of a key can compute. So every node can check who made a token,
without storing it.
"""

from __future__ import annotations

import hmac
import re
import secrets
from dataclasses import dataclass

from raftd.scheduler.model import FencingToken
from raftd.transport.channels import LocalNode, hex_id


def _sign(key: str, cluster_id: int, name: str) -> str:
    """Return the token for a name. It is valid only in one cluster."""
    return f"{name}-{hmac.digest(key.encode(), f'{hex_id(cluster_id)} {name}'.encode(), 'sha256').hex()}"


@dataclass(frozen=True, slots=True)
class InvitationId:
    """The invitation that a token belongs to."""

    role: str
    name: str


class InvitationTokens:
    """Makes and reads the tokens of invitations. ``InvitationCalls`` knows whether they are still valid.

    The key is the token of the cluster. A worker does not have it, and so accepts no invitation.
    """

    _PATTERN = re.compile(rb"(invited-([a-z]+)-([A-Za-z0-9._-]+)-[0-9a-f]{32})-[0-9a-f]{64}")

    def __init__(self, local: LocalNode) -> None:
        self._key = local.token
        self._cluster_id = local.cluster_id

    def make(self, role: str, name: str) -> str:
        """Return a new token."""
        return _sign(self._key, self._cluster_id, f"invited-{role}-{name}-{secrets.token_hex(16)}")

    def read(self, text: bytes) -> InvitationId | None:
        """Return the invitation that a token belongs to, or None if this is not a token that a member has made."""
        found = self._PATTERN.fullmatch(text)
        if found is None or not self._key:
            return None
        if not hmac.compare_digest(_sign(self._key, self._cluster_id, found[1].decode()).encode(), text):
            return None
        return InvitationId(found[2].decode(), found[3].decode())


@dataclass(frozen=True, slots=True)
class AttemptId:
    """The attempt that a token belongs to."""

    task_id: int
    token: FencingToken


def attempt_key(token: str) -> str:
    """Return the key for the tokens of attempts, from the cluster's token.

    Workers get only this key. So they can give their attempts tokens, but cannot make the calls of an operator.
    """
    return hmac.digest(token.encode(), b"attempts", "sha256").hex()


class AttemptTokens:
    """Makes and reads the tokens of attempts, which contain the identity of the attempt."""

    _PATTERN = re.compile(rb"attempt-t([0-9]{1,20})-([0-9]{1,20})\.([0-9]{1,20})-[0-9a-f]{64}")

    def __init__(self, local: LocalNode) -> None:
        self._key = local.attempt_key or attempt_key(local.token)
        self._cluster_id = local.cluster_id

    def make(self, task_id: int, token: FencingToken) -> str:
        """Return the token of an attempt."""
        return _sign(self._key, self._cluster_id, f"attempt-t{task_id}-{token}")

    def read(self, text: bytes) -> AttemptId | None:
        """Return the attempt that a token belongs to, or None if this is not a valid token of an attempt."""
        found = self._PATTERN.fullmatch(text)
        if found is None:
            return None
        task_id, epoch, counter = map(int, found.groups())
        attempt = AttemptId(task_id, FencingToken(epoch, counter))
        is_valid = hmac.compare_digest(self.make(task_id, attempt.token).encode(), text)
        return attempt if is_valid else None
