"""Frame options, tile decoding and image encoding for ``raftctl render``.

``raftd.tasks.render.tile`` documents the tile format: a 76-byte header (magic, version, frame size, tile count and
number, rectangle, frame digest), followed by row-major linear RGB as little-endian float32. raftctl does not import
that module; a test keeps the two in sync.

Mitsuba is imported only to encode images, as PNG (8-bit sRGB) or OpenEXR (linear float32).
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from raftctl.cli.input_files import read_file
from raftctl.errors import CliError
from raftd.base.replacing import replacing
from raftd.tasks.render import INSTALL, PACKAGE

MAGIC: Final = b"RAFTTILE"
FORMAT_VERSION: Final = 1
HEADER: Final = struct.Struct("<8s9I32s")
PIXEL_BYTES: Final = 12


class TileError(ValueError):
    """The tiles are corrupt or do not form exactly one frame."""


@dataclass(frozen=True, slots=True)
class Tile:
    """The decoded result of a render task.

    Attributes:
        frame_width, frame_height: the frame size in pixels.
        tile_count: the number of tiles in the frame.
        number: the tile's zero-based index, in row-major order.
        x, y, width, height: the tile's rectangle in the frame, in pixels.
        frame_digest: identifies the frame; shared by all its tiles.
        pixels: row-major linear RGB, float32.
    """

    frame_width: int
    frame_height: int
    tile_count: int
    number: int
    x: int
    y: int
    width: int
    height: int
    frame_digest: bytes
    pixels: bytes


@dataclass(frozen=True, slots=True)
class Image:
    """A complete frame in linear RGB: little-endian float32, row-major from the top left."""

    width: int
    height: int
    pixels: bytes


def read_tile(data: bytes) -> Tile:
    """Decode a single tile.

    Raises:
        TileError: the data is malformed or truncated, or has an unknown version.
    """
    tile, end = _read_at(data, 0)
    if end != len(data):
        raise TileError(f"{len(data) - end} trailing bytes after tile {tile.number}")
    return tile


def read_tiles(data: bytes) -> Iterator[Tile]:
    """Decode concatenated tiles from ``python -m raftd.tasks.render --out FILE``. Raises like `read_tile`."""
    offset = 0
    while offset < len(data):
        tile, offset = _read_at(data, offset)
        yield tile


def assemble(tiles: Iterable[Tile]) -> Image:
    """Assemble a frame from its tiles, which may be in any order.

    Raises:
        TileError: tiles are missing, duplicated or from different frames.
    """
    rest = iter(tiles)
    first = next(rest, None)
    if first is None:
        raise TileError("there are no tiles")
    stride = first.frame_width * PIXEL_BYTES
    pixels = bytearray(stride * first.frame_height)
    placed: set[int] = set()
    area = 0
    for tile in (first, *rest):
        _check_same_frame(tile, first, placed)
        placed.add(tile.number)
        area += tile.width * tile.height
        row_bytes = tile.width * PIXEL_BYTES
        for row in range(tile.height):
            start = (tile.y + row) * stride + tile.x * PIXEL_BYTES
            pixels[start : start + row_bytes] = tile.pixels[row * row_bytes : (row + 1) * row_bytes]
    missing = sorted(set(range(first.tile_count)) - placed)
    if missing:
        preview = ", ".join(map(str, missing[:10])) + (", ..." if len(missing) > 10 else "")
        raise TileError(f"{len(missing)} of {first.tile_count} tiles are missing: {preview}")
    if area != first.frame_width * first.frame_height:
        raise TileError(f"the tiles cover {area} of {first.frame_width * first.frame_height} pixels")
    return Image(first.frame_width, first.frame_height, bytes(pixels))


def _read_at(data: bytes, offset: int) -> tuple[Tile, int]:
    if len(data) - offset < HEADER.size:
        raise TileError(f"incomplete tile header: {len(data) - offset} of {HEADER.size} bytes")
    magic, version, *geometry, digest = HEADER.unpack_from(data, offset)
    if magic != MAGIC:
        raise TileError("not a tile: missing RAFTTILE signature")
    if version != FORMAT_VERSION:
        raise TileError(f"unsupported tile format version {version}: expected {FORMAT_VERSION}")
    start = offset + HEADER.size
    frame_width, frame_height, tile_count, number, x, y, width, height = geometry
    end = start + width * height * PIXEL_BYTES
    if end > len(data):
        raise TileError(f"tile {number} is incomplete: {len(data) - start} of {end - start} bytes of pixels")
    pixels = data[start:end]
    tile = Tile(frame_width, frame_height, tile_count, number, x, y, width, height, digest, pixels)
    _check_placement(tile)
    return tile, end


def _check_placement(tile: Tile) -> None:
    inside = tile.x + tile.width <= tile.frame_width and tile.y + tile.height <= tile.frame_height
    if not inside or tile.number >= tile.tile_count or not tile.width or not tile.height:
        raise TileError(f"tile {tile.number} of {tile.tile_count} is outside its frame")


def _check_same_frame(tile: Tile, first: Tile, placed: set[int]) -> None:
    shape = (tile.frame_width, tile.frame_height, tile.tile_count, tile.frame_digest)
    if shape != (first.frame_width, first.frame_height, first.tile_count, first.frame_digest):
        raise TileError(f"tiles {first.number} and {tile.number} are from different frames")
    if tile.number in placed:
        raise TileError(f"tile {tile.number} appears twice")


KIND = "render-tile"


@dataclass(frozen=True, slots=True)
class FrameOptions:
    """Render settings for a frame. None selects the cluster default.

    Attributes:
        width, height: the frame size in pixels.
        samples: camera rays per pixel.
        tiles: the tile grid, as (columns, rows).
        seed: the random seed for the scene and the noise.
        scene: ``spheres``, or ``blob:DIGEST`` for an uploaded bundle.
    """

    width: int | None = None
    height: int | None = None
    samples: int | None = None
    tiles: tuple[int, int] = (8, 8)
    seed: int | None = None
    scene: str | None = None

    @property
    def tile_count(self) -> int:
        """The number of tiles, and therefore of tasks."""
        return self.tiles[0] * self.tiles[1]

    @property
    def size_prefix(self) -> str:
        """A message prefix such as ``"640x360 pixels, "``; empty for the default size."""
        return f"{self.width}x{self.height} pixels, " if self.width and self.height else ""

    def array_args(self) -> list[str]:
        """Return the job array's arguments. The cluster expands ``{}`` to the tile number."""
        args = ["{}", "--tiles", f"{self.tiles[0]}x{self.tiles[1]}"]
        for name in ("width", "height", "samples", "seed", "scene"):
            value = getattr(self, name)
            if value is not None:
                args += [f"--{name}", str(value)]
        return args


def parse_tiles(text: str) -> tuple[int, int]:
    """Parse COLUMNSxROWS, such as ``8x8``. Raises ValueError if it is malformed."""
    match = re.fullmatch(r"(?ai)(0*[1-9]\d*)x(0*[1-9]\d*)", text)
    if match is None:
        raise ValueError(f"invalid tiles {text!r}: expected COLUMNSxROWS, like 8x8")
    return int(match[1]), int(match[2])


SUFFIXES: Final = (".png", ".exr")


def check_output(path: Path) -> None:
    """Validate the output path before rendering starts.

    Raises:
        ValueError: the suffix is not .png or .exr, or the directory does not exist.
        OSError: the path is relative and the working directory was deleted.
        CliError: Mitsuba is not installed.
    """
    if find_spec(PACKAGE) is None:
        raise CliError(f"images require {PACKAGE}, which is not installed", INSTALL)
    if path.suffix.lower() not in SUFFIXES:
        raise ValueError(f"{path.name}: an image must end in .png or .exr")
    if not path.absolute().parent.is_dir():
        raise ValueError(f"{path.parent}: no such directory")


def write_image(image: Image, path: Path) -> None:
    """Atomically write an image as PNG or EXR, depending on the suffix.

    Raises:
        ValueError: see `check_output`.
        OSError: the file cannot be written.
    """
    check_output(path)
    data = encode_png(image) if path.suffix.lower() == ".png" else encode_exr(image)
    with replacing(path) as file:
        file.write(data)


def assemble_file(tiles: Path, path: Path) -> None:
    """Assemble a tile file (see `read_tiles`) and write the image to `path`.

    Raises:
        TileError: the tiles do not form exactly one frame.
        ValueError: see `check_output`.
        OSError: a file cannot be read or written.
    """
    check_output(path)
    write_image(assemble(read_tiles(read_file(tiles))), path)


def encode_png(image: Image) -> bytes:
    """Encode an image as 8-bit sRGB PNG."""
    mi = load_mitsuba()
    pixels = _to_bitmap(image).convert(mi.Bitmap.PixelFormat.RGB, mi.Struct.Type.UInt8, srgb_gamma=True)
    return _encode(pixels, mi.Bitmap.FileFormat.PNG)


def encode_exr(image: Image) -> bytes:
    """Encode an image as linear float32 OpenEXR."""
    import drjit

    # The OpenEXR writer hangs without a worker thread, and single-CPU machines have none by default. The count includes
    # the calling thread.
    threads = drjit.thread_count()
    drjit.set_thread_count(2)
    try:
        return _encode(_to_bitmap(image), load_mitsuba().Bitmap.FileFormat.OpenEXR)
    finally:
        drjit.set_thread_count(threads)


def _to_bitmap(image: Image) -> Any:
    mi = load_mitsuba()
    stride = image.width * PIXEL_BYTES
    if len(image.pixels) != stride * image.height:
        raise TileError(f"an image of {image.width}x{image.height} cannot have {len(image.pixels)} bytes")
    rows = [image.pixels[start : start + stride] for start in range(0, len(image.pixels), stride)]
    # PFM: a three-line text header, then float32 rows from the bottom up.
    stream = mi.MemoryStream()
    stream.write(f"PF\n{image.width} {image.height}\n-1.0\n".encode() + b"".join(reversed(rows)))
    stream.seek(0)
    return mi.Bitmap(stream, mi.Bitmap.FileFormat.PFM)


def _encode(bitmap: Any, file_format: Any) -> bytes:
    stream = load_mitsuba().MemoryStream()
    bitmap.write(stream, file_format)
    return bytes(stream.raw_buffer())


def load_mitsuba() -> Any:
    """Import and return Mitsuba. The first call takes about 0.3 s."""
    import mitsuba

    if mitsuba.variant() is None:
        mitsuba.set_variant("scalar_rgb")
    return mitsuba
