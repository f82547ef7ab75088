"""Synthetic tiles whose pixel values depend on their coordinates."""

import struct

from raftd.render.frame import FrameSpec, TileRequest
from raftd.render.tile import encode


def pixel(x: int, y: int) -> bytes:
    return struct.pack("<3f", x, y, x * y + 0.5)


def tile_bytes(frame: FrameSpec, number: int) -> bytes:
    rect = frame.tile_rect(number)
    rows = range(rect.y, rect.y + rect.height)
    columns = range(rect.x, rect.x + rect.width)
    return encode(TileRequest(frame, number), b"".join(pixel(x, y) for y in rows for x in columns))
