"""Single-bit error correction with CRC-32.

The CRC-32 polynomial is primitive, so in a message of up to 2**32 bits every single-bit error has a distinct syndrome
(the stored checksum XOR the computed one). The syndrome therefore identifies the flipped bit.
"""

from __future__ import annotations

from zlib import crc32

_ONES = (1 << 32) - 1
_TABLE = [crc32(bytes([byte]), _ONES) ^ _ONES for byte in range(256)]
"""The CRC lookup table. Advancing by one byte is ``register >> 8 ^ _TABLE[register & 255]``."""
_LOW_BYTES = {entry >> 24: byte for byte, entry in enumerate(_TABLE)}
"""Maps the register's high byte to its previous low byte, so that the CRC can be run backwards."""
_LAST_BYTE = {_TABLE[1 << bit]: bit for bit in range(8)}
"""Maps the syndrome of an error in the last byte to the flipped bit."""


def find_flipped_bit(message: bytes | memoryview, syndrome: int) -> int | None:
    """Return the position of the flipped bit, or None if this is not a single-bit error.

    Bit 0 is the least significant bit of the first byte.

    Args:
        message: the message as read.
        syndrome: the stored checksum XOR the computed one; must be nonzero.
    """
    for position in range(len(message) - 1, -1, -1):
        if syndrome in _LAST_BYTE:
            return 8 * position + _LAST_BYTE[syndrome]
        low = _LOW_BYTES[syndrome >> 24]
        syndrome = (syndrome ^ _TABLE[low]) << 8 | low
    return None
