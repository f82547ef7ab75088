"""A picture of ``raftctl render``: the options of its tasks, the tiles that they return, and the file.

The format of a tile is documented in ``raftd.tasks.render.tile`` (``raftctl`` does not import it; a test checks that
both agree): a header of 76 bytes (magic, version, frame size, tile count and number, rectangle, digest of the frame),
then linear RGB as little-endian float32, row by row.

Mitsuba writes the image files: PNG (8 bits per channel, sRGB) or OpenEXR (linear float32). It is imported only for
that.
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
    """The tiles are damaged, or are not exactly the tiles of one frame."""


@dataclass(frozen=True, slots=True)
class Tile:
    """One tile, as a task returns it.

    Attributes:
        frame_width, frame_height: size of the frame in pixels.
        tile_count: how many tiles the frame has.
        number: the number of this tile. Tiles are numbered row by row, from 0.
        x, y, width, height: its place in the frame, in pixels.
        frame_digest: identifies the frame; all its tiles have the same digest.
        pixels: linear RGB, float32, row by row.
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
    """A whole frame: linear RGB, little-endian float32, row by row from the top left."""

    width: int
    height: int
    pixels: bytes


def read_tile(data: bytes) -> Tile:
    """Read one tile.

    Raises:
        TileError: the bytes are not a tile, are incomplete, or have an unknown version.
    """
    tile, end = _read_at(data, 0)
    if end != len(data):
        raise TileError(f"there are {len(data) - end} more bytes after tile {tile.number}")
    return tile


def read_tiles(data: bytes) -> Iterator[Tile]:
    """Read the tiles in a file that ``python -m raftd.tasks.render --out FILE`` has written, one after the other.

    Raises:
        TileError: as for ``read_tile``.
    """
    offset = 0
    while offset < len(data):
        tile, offset = _read_at(data, offset)
        yield tile


def assemble(tiles: Iterable[Tile]) -> Image:
    """Put the tiles of one frame together, in any order.

    Raises:
        TileError: there are no tiles, they are from different frames, one appears twice, or some are missing.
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
        raise TileError(
            f"a tile is incomplete: it has {len(data) - offset} bytes, but its header has {HEADER.size}"
        )
    magic, version, *geometry, digest = HEADER.unpack_from(data, offset)
    if magic != MAGIC:
        raise TileError("this is not a tile: it does not begin with RAFTTILE")
    if version != FORMAT_VERSION:
        raise TileError(
            f"the tile has format version {version}, but this version of raftctl reads version {FORMAT_VERSION}"
        )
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
        raise TileError(f"tile {tile.number} of {tile.tile_count} is outside of its frame")


def _check_same_frame(tile: Tile, first: Tile, placed: set[int]) -> None:
    shape = (tile.frame_width, tile.frame_height, tile.tile_count, tile.frame_digest)
    if shape != (first.frame_width, first.frame_height, first.tile_count, first.frame_digest):
        raise TileError(f"tiles {first.number} and {tile.number} are from different frames")
    if tile.number in placed:
        raise TileError(f"tile {tile.number} appears twice")


# --- the arguments of the tasks --------------------------------------------------------------------------------------


KIND = "render-tile"


@dataclass(frozen=True, slots=True)
class FrameOptions:
    """The options of a frame; None means the cluster's default.

    Attributes:
        width, height: size of the frame in pixels.
        samples: camera rays per pixel.
        tiles: columns and rows of tiles.
        seed: for the scene and the noise.
        scene: ``spheres``, or ``blob:DIGEST`` of a bundle in the blob store.
    """

    width: int | None = None
    height: int | None = None
    samples: int | None = None
    tiles: tuple[int, int] = (8, 8)
    seed: int | None = None
    scene: str | None = None

    @property
    def tile_count(self) -> int:
        """Return the number of tiles, which is the number of tasks."""
        return self.tiles[0] * self.tiles[1]

    @property
    def size_prefix(self) -> str:
        """Return the size as the beginning of a message: ``"640x360 pixels, "``, or ``""`` for the default size."""
        return f"{self.width}x{self.height} pixels, " if self.width and self.height else ""

    def array_args(self) -> list[str]:
        """Return the arguments of the array of tasks; the cluster replaces ``{}`` by the number of the tile."""
        args = ["{}", "--tiles", f"{self.tiles[0]}x{self.tiles[1]}"]
        for name in ("width", "height", "samples", "seed", "scene"):
            value = getattr(self, name)
            if value is not None:
                args += [f"--{name}", str(value)]
        return args


def parse_tiles(text: str) -> tuple[int, int]:
    """Read ``8x8``. Raises ValueError if the text is not of the form COLUMNSxROWS."""
    match = re.fullmatch(r"(?ai)(0*[1-9]\d*)x(0*[1-9]\d*)", text)
    if match is None:
        raise ValueError(f"tiles {text!r} is not of the form COLUMNSxROWS, for example 8x8")
    return int(match[1]), int(match[2])


SUFFIXES: Final = (".png", ".exr")


def check_output(path: Path) -> None:
    """Check the path of a picture before it is rendered.

    Raises:
        ValueError: its suffix is not .png or .exr, or its directory does not exist.
        OSError: the path is relative, and the current directory does not exist any more.
        CliError: Mitsuba, which writes the files, is not installed.
    """
    if find_spec(PACKAGE) is None:
        raise CliError(f"pictures need the package {PACKAGE}, which is not installed here", INSTALL)
    if path.suffix.lower() not in SUFFIXES:
        raise ValueError(f"{path.name}: a picture must end in .png or .exr")
    if not path.absolute().parent.is_dir():
        raise ValueError(f"{path.parent}: there is no such directory")


def write_image(image: Image, path: Path) -> None:
    """Write a picture as PNG or EXR, depending on the suffix. An existing file is replaced completely or not at all.

    Raises:
        ValueError: as ``check_output``.
        OSError: the file cannot be written.
    """
    check_output(path)
    data = encode_png(image) if path.suffix.lower() == ".png" else encode_exr(image)
    with replacing(path) as file:
        file.write(data)


def assemble_file(tiles: Path, path: Path) -> None:
    """Write the picture for a file of tiles, such as ``python -m raftd.tasks.render --out FILE`` writes.

    Raises:
        TileError: the file does not contain exactly the tiles of one frame.
        ValueError: as ``check_output``.
        OSError: a file cannot be read or written.
    """
    check_output(path)
    write_image(assemble(read_tiles(read_file(tiles))), path)


def encode_png(image: Image) -> bytes:
    """Return the picture as PNG: sRGB, 8 bits per channel."""
    mi = load_mitsuba()
    pixels = _to_bitmap(image).convert(mi.Bitmap.PixelFormat.RGB, mi.Struct.Type.UInt8, srgb_gamma=True)
    return _encode(pixels, mi.Bitmap.FileFormat.PNG)


def encode_exr(image: Image) -> bytes:
    """Return the picture as OpenEXR: linear RGB, float32."""
    import drjit

    # Without a helper thread the OpenEXR writer waits forever, and on a machine with one CPU there is none by default.
    # The number includes the calling thread.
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
        raise TileError(f"a picture of {image.width}x{image.height} cannot have {len(image.pixels)} bytes")
    rows = [image.pixels[start : start + stride] for start in range(0, len(image.pixels), stride)]
    # PFM: three lines of text, then float32 rows from the bottom up.
    stream = mi.MemoryStream()
    stream.write(f"PF\n{image.width} {image.height}\n-1.0\n".encode() + b"".join(reversed(rows)))
    stream.seek(0)
    return mi.Bitmap(stream, mi.Bitmap.FileFormat.PFM)


def _encode(bitmap: Any, file_format: Any) -> bytes:
    stream = load_mitsuba().MemoryStream()
    bitmap.write(stream, file_format)
    return bytes(stream.raw_buffer())


def load_mitsuba() -> Any:
    """Import Mitsuba, which takes about 0.3 s the first time, and return the module."""
    import mitsuba

    if mitsuba.variant() is None:
        mitsuba.set_variant("scalar_rgb")
    return mitsuba
