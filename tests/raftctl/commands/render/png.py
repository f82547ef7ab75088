"""A minimal PNG decoder (RFC 2083)."""

from __future__ import annotations

import struct
import zlib


def decode_png(data: bytes) -> tuple[int, int, bytes]:
    """Decode an 8-bit RGB PNG, independently of the code that wrote it."""
    width, height, depth, colour = struct.unpack(">IIBB", data[16:26])  # the IHDR chunk
    assert depth == 8
    assert colour == 2  # RGB

    # After the 8-byte signature, each chunk has a length, a type, data and a checksum.
    packed = b""
    offset = 8
    while offset < len(data):
        length, kind = struct.unpack_from(">I4s", data, offset)
        if kind == b"IDAT":
            packed += data[offset + 8 : offset + 8 + length]
        offset += 12 + length

    # Each row starts with its filter type.
    raw = zlib.decompress(packed)
    stride = 3 * width
    rows: list[bytearray] = [bytearray(stride)]
    for row in range(height):
        line = raw[row * (stride + 1) : (row + 1) * (stride + 1)]
        rows.append(_unfilter(line[0], line[1:], rows[-1]))
    return width, height, b"".join(rows[1:])


def _unfilter(kind: int, line: bytes, above: bytearray) -> bytearray:
    """Reverse a PNG row filter: None, Sub, Up, Average or Paeth."""
    row = bytearray()
    for index, value in enumerate(line):
        left = row[index - 3] if index >= 3 else 0
        up = above[index]
        corner = above[index - 3] if index >= 3 else 0
        estimate = left + up - corner
        nearest = min((left, up, corner), key=lambda neighbour: abs(estimate - neighbour))
        predictions = (0, left, up, (left + up) // 2, nearest)
        row.append((value + predictions[kind]) & 0xFF)
    return row
