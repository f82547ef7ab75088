"""Blob digests: BLAKE3 as 64 lowercase hex digits, as printed by ``b3sum``.

Every byte is hashed several times in transit, so hash throughput matters.
"""

from typing import IO

from blake3 import blake3

READ_BYTES = 256 * 1024


class Hash:
    """An incremental digest."""

    def __init__(self) -> None:
        self._hash = blake3()

    def update(self, data: bytes | memoryview) -> None:
        """Hash the next chunk."""
        self._hash.update(data)

    def digest(self) -> str:
        """Return the digest of the data so far."""
        return self._hash.hexdigest()


def digest_of(data: bytes | memoryview) -> str:
    """Return the digest of ``data``."""
    return blake3(data).hexdigest()


def digest_of_file(file: IO[bytes]) -> str:
    """Return the digest of a file from its current position to EOF."""
    hasher = Hash()
    while data := file.read(READ_BYTES):
        hasher.update(data)
    return hasher.digest()
