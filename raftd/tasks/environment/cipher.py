"""Encryption of runtime environment blobs (``raftd.tasks.environment.runtime_env``).

Import this module lazily: ``cryptography`` costs 6 ms and 8 MB. Within this file that import must stay at module level,
because an interpreter may later see only the submitter's packages (``raftd.slot.patches.own_packages``).
"""

from __future__ import annotations

from functools import lru_cache

from cryptography.fernet import Fernet, InvalidToken

from raftd import __version__
from raftd.tasks.failure import NotStarted


@lru_cache(maxsize=64)
def encrypt(data: bytes) -> tuple[str, bytes]:
    """Encrypt with a fresh key and return ``(key, ciphertext)``.

    Results are cached, so that tasks with the same environment share one blob.
    """
    key = Fernet.generate_key()
    return key.decode(), Fernet(key).encrypt(data)


def decrypt(data: bytes, key: str) -> bytes:
    """Return the plaintext. Raises ``ValueError`` if the key is missing, and ``NotStarted`` if it is wrong."""
    if not key:
        raise ValueError("cannot decrypt the runtime environment: the task has no key")
    try:
        return Fernet(key).decrypt(data)
    except (InvalidToken, ValueError):
        # Another client version may use a different key scheme, so requeue the task.
        raise NotStarted(f"raftd {__version__} on this node cannot decrypt the runtime environment") from None
