"""The tokens of attempts. The leader makes them, and each member can check them, but no member stores what makes one.

Each executor draws a secret when it starts, keeps it in memory, and sends it to each leader. For each attempt, the
leader draws a salt. The key in the token is computed from both. The log has only the *seal*: the salt and a digest of
the key. So a new leader can make the same token again, and a token reveals nothing about any other one.
"""

from __future__ import annotations

import hmac
import secrets
from hashlib import blake2s

SECRET_BYTES = 32
_KEY_BYTES = 16  # of a key and of its digest
_SALT_BYTES = 8


def new_seal(secret: bytes) -> bytes:
    """Return the seal for a new attempt of the executor that has this secret."""
    salt = secrets.token_bytes(_SALT_BYTES)
    return salt + _digest(_derive_key(secret, salt))


def derive_token(secret: bytes, seal: bytes, task_id: int, fencing_token: object) -> str:
    """Return the token of an attempt. It names the attempt, so that a node can find the seal."""
    return f"attempt-t{task_id}-{fencing_token}-{_derive_key(secret, seal)}"


def verify(token: str, seal: bytes) -> bool:
    """Return whether a token has the key of the attempt with this seal."""
    return hmac.compare_digest(_digest(token.rpartition("-")[2]), seal[_SALT_BYTES:])


def _derive_key(secret: bytes, seal: bytes) -> str:
    return blake2s(seal[:_SALT_BYTES], key=secret, digest_size=_KEY_BYTES).hexdigest()


def _digest(key: str) -> bytes:
    return blake2s(key.encode(), digest_size=_KEY_BYTES).digest()
