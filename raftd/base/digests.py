"""The digest of a blob: the BLAKE3 of its bytes, as 64 lower-case hex digits. The program ``b3sum`` prints the same.

Each byte of a blob is hashed several times on its way, so the speed of the hash function matters
(docs/internals/decisions/storage.md).
"""

from typing import IO

from blake3 import blake3

READ_BYTES = 256 * 1024


class Hash:
    """Computes the digest of bytes that arrive in pieces."""

    def __init__(self) -> None:
        self._hash = blake3()

    def update(self, data: bytes | memoryview) -> None:
        """Add the next piece."""
        self._hash.update(data)

    def digest(self) -> str:
        """Return the digest of all pieces so far."""
        return self._hash.hexdigest()


def digest_of(data: bytes | memoryview) -> str:
    """Return the digest of these bytes."""
    return blake3(data).hexdigest()


def digest_of_file(file: IO[bytes]) -> str:
    """Read a file to its end, and return the digest of what was read."""
    hasher = Hash()
    while data := file.read(READ_BYTES):
        hasher.update(data)
    return hasher.digest()
