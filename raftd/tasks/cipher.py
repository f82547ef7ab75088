"""Encrypts and decrypts the blob with the surroundings of a task (``raftd.tasks.surroundings``).

Import this module only when it is needed: ``cryptography`` takes 6 ms and 8 MB. Keep that import at the top of this
file, because an interpreter may later find only the packages of its program (``raftd.slot.own_packages``).
"""

from __future__ import annotations

from functools import lru_cache

from cryptography.fernet import Fernet, InvalidToken

from raftd import __version__
from raftd.tasks.context import NotStarted


@lru_cache(maxsize=64)
def encrypt(data: bytes) -> tuple[str, bytes]:
    """Return a new key, and the data encrypted with it.

    If the same data was encrypted recently, return the same key and the same result again. So a client stores only one
    blob for many tasks with the same environment.
    """
    key = Fernet.generate_key()
    return key.decode(), Fernet(key).encrypt(data)


def decrypt(data: bytes, key: str) -> bytes:
    """Return the data that was encrypted. Raises ``ValueError`` without a key, and ``NotStarted`` for a wrong one."""
    if not key:
        raise ValueError(
            "the environment of the submitter cannot be decrypted: the task does not have its key"
        )
    try:
        return Fernet(key).decrypt(data)
    except (InvalidToken, ValueError):
        # Another version of the client may use keys in another way. So give the task back.
        raise NotStarted(
            f"raftd {__version__} on this node cannot decrypt the environment of the submitter"
        ) from None
