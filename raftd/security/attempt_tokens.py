"""Per-attempt access tokens: derived by the leader, verifiable by every member, and never persisted.

Each executor generates an in-memory secret at startup and sends it to every leader it attaches to. The leader derives a
token's key from that secret and a random per-attempt salt. The log stores only the *token verifier*: the salt and a
digest of the key. A new leader can therefore derive the same token, and one token reveals nothing about another.
"""

from __future__ import annotations

import hmac
import secrets
from hashlib import blake2s

SECRET_BYTES = 32
_KEY_BYTES = 16  # also the size of the key's digest
_SALT_BYTES = 8


def new_token_verifier(secret: bytes) -> bytes:
    """Create the token verifier for a new attempt from its executor's secret."""
    salt = secrets.token_bytes(_SALT_BYTES)
    return salt + _digest(_derive_key(secret, salt))


def derive_token(secret: bytes, token_verifier: bytes, task_id: int, fencing_token: object) -> str:
    """Derive an attempt's token. It embeds the attempt's identity so that a member can look up the token verifier."""
    return f"attempt-t{task_id}-{fencing_token}-{_derive_key(secret, token_verifier)}"


def verify(token: str, token_verifier: bytes) -> bool:
    """Return whether the token's key matches the token verifier."""
    return hmac.compare_digest(_digest(token.rpartition("-")[2]), token_verifier[_SALT_BYTES:])


def _derive_key(secret: bytes, token_verifier: bytes) -> str:
    return blake2s(token_verifier[:_SALT_BYTES], key=secret, digest_size=_KEY_BYTES).hexdigest()


def _digest(key: str) -> bytes:
    return blake2s(key.encode(), digest_size=_KEY_BYTES).digest()
