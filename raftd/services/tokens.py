"""The tokens of invitations and of attempts."""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from dataclasses import dataclass

from raftd.scheduler.model import FencingToken
from raftd.transport.channels import LocalNode, hex_id


def _sign(key: str, cluster_id: int, name: str) -> str:
    """Return the token for a name. It is valid only in one cluster."""
    return f"{name}-{hmac.digest(key.encode(), f'{hex_id(cluster_id)} {name}'.encode(), 'sha256').hex()}"


_INVITATION = re.compile(
    rb"(invited-[a-z]+-([A-Za-z0-9._-]{1,64})-[0-9a-f]{32}(?:-[0-9a-f]{64})?)(?:@([0-9]{1,18}))?"
)
_UNKNOWN_INDEX = 10**18


@dataclass(frozen=True, slots=True)
class InvitationToken:
    """The token of an invitation: a random secret, ``@``, and an index. It is valid because its digest is in the log.

    Attributes:
        name: the name in the secret, only for error messages.
        digest: SHA-256 of the secret.
        index: a node that has applied the log up to this index has seen the invitation. Older tokens have no index,
            and a longer secret. Only the leader can be sure that such a token is not valid.
    """

    name: str
    digest: bytes
    index: int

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
        return InvitationToken(found[2].decode(), digest, int(found[3] or _UNKNOWN_INDEX))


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
