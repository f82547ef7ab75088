"""Assembling tiles into an image, and writing image files."""

import random
import struct
import subprocess
import sys
import zlib
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftctl.commands.render.image import (
    Image,
    Tile,
    TileError,
    assemble,
    check_output,
    encode_exr,
    encode_png,
    read_tile,
    read_tiles,
    write_image,
)
from raftctl.errors import UsageError
from raftd.tasks.render.frame import FrameSpec
from tests.raftctl.commands.render.tiles import pixel, tile_bytes
from tests.raftctl.harness.cli_runner import CliRunner


def make_tiles(frame: FrameSpec) -> list[Tile]:
    return [read_tile(tile_bytes(frame, number)) for number in range(frame.tile_count)]


@given(st.integers(1, 40), st.integers(1, 40), st.data())
def test_assemble_places_pixels_for_any_tile_order(width: int, height: int, data: st.DataObject) -> None:
    frame = FrameSpec(
        width, height, data.draw(st.integers(1, min(width, 9))), data.draw(st.integers(1, min(height, 9)))
    )
    tiles = data.draw(st.permutations(make_tiles(frame)))
    expected = b"".join(pixel(x, y) for y in range(height) for x in range(width))
    assert assemble(tiles) == Image(width, height, expected)


FRAME = FrameSpec(11, 7, 3, 2)


def test_read_tiles_parses_concatenated_tiles() -> None:
    assert list(read_tiles(b"".join(tile_bytes(FRAME, number) for number in range(6)))) == make_tiles(FRAME)
    assert list(read_tiles(b"")) == []


def test_corrupt_tiles_are_rejected() -> None:
    valid = tile_bytes(FRAME, 4)
    bad_version = bytearray(valid)
    bad_version[8] = 2
    bad_position = bytearray(valid)
    bad_position[28] = 99
    bad_size = bytearray(valid)

    bad_size[36:44] = b"\xff" * 8
    for data, message in (
        (b"", "incomplete tile header: 0 of"),
        (valid[:75], "incomplete tile header: 75 of"),
        (valid[:-1], "tile 4 is incomplete"),
        (valid + b"x", "1 trailing bytes after tile 4"),
        (b"X" + valid[1:], "missing RAFTTILE"),
        (bytes(bad_version), "format version 2: expected 1"),
        (bytes(bad_position), "tile 4 of 6 is outside its frame"),
        (bytes(bad_size), "incomplete"),
    ):
        with pytest.raises(TileError, match=message):
            read_tile(data)


def test_inconsistent_tiles_are_rejected() -> None:
    tiles = make_tiles(FRAME)
    foreign_tile = read_tile(tile_bytes(FrameSpec(11, 7, 3, 2, seed=2), 1))
    misplaced_tile = replace(tiles[1], number=0)
    for invalid_tiles, message in (
        ([], "there are no tiles"),
        (tiles[:3] + tiles[4:], "1 of 6 tiles are missing: 3"),
        ([*tiles, tiles[2]], "tile 2 appears twice"),
        ([tiles[0], foreign_tile, *tiles[2:]], "tiles 0 and 1 are from different frames"),
        ([replace(misplaced_tile, number=0), *tiles[1:]], "cover"),
    ):
        with pytest.raises(TileError, match=message):
            assemble(invalid_tiles)


def make_image() -> Image:
    rng = random.Random(3)
    values = [1.5 * rng.random() for _ in range(9 * 5 * 3)]  # some exceed 1, to test clipping
    return Image(9, 5, struct.pack(f"<{len(values)}f", *values))


def to_srgb(value: float) -> int:
    value = min(max(value, 0.0), 1.0)
    curve = 12.92 * value if value <= 0.0031308 else 1.055 * value ** (1 / 2.4) - 0.055
    return round(255 * curve)


def decode_png(data: bytes) -> tuple[int, int, bytes]:
    """Decode an 8-bit RGB PNG, independently of the code that wrote it."""
    width, height, depth, colour = struct.unpack(">IIBB", data[16:26])
    assert (depth, colour) == (8, 2)
    packed = b""
    offset = 8
    while offset < len(data):
        length, kind = struct.unpack_from(">I4s", data, offset)
        if kind == b"IDAT":
            packed += data[offset + 8 : offset + 8 + length]
        offset += 12 + length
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
        row.append((value + (0, left, up, (left + up) // 2, nearest)[kind]) & 0xFF)
    return row


def test_png_is_encoded_as_srgb() -> None:
    image = make_image()
    width, height, pixels = decode_png(encode_png(image))
    assert (width, height) == (9, 5)
    expected_pixels = [to_srgb(value) for value in struct.unpack("<135f", image.pixels)]
    assert all(abs(actual - expected) <= 1 for actual, expected in zip(pixels, expected_pixels, strict=True))


def test_encoding_depends_only_on_pixels() -> None:
    image = make_image()
    other = Image(9, 5, struct.pack("<f", 0.0) + image.pixels[4:])
    for encode_file in (encode_png, encode_exr):
        assert encode_file(image) == encode_file(make_image())
        assert encode_file(image) != encode_file(other)
    assert encode_exr(image)[:4] == b"\x76\x2f\x31\x01"  # the OpenEXR magic number


def test_exr_encoding_needs_no_helper_threads() -> None:
    # With one CPU, Mitsuba has no helper threads. Use a separate process, which can be stopped if it hangs.
    program = """
import drjit
from raftctl.commands.render.image import Image, encode_exr
drjit.set_thread_count(0)
assert encode_exr(Image(1, 1, bytes(12)))
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_image_is_written_atomically(tmp_path: Path) -> None:
    path = tmp_path / "out.png"
    path.write_bytes(b"older")
    with pytest.raises(TileError, match="cannot have 3 bytes"):
        write_image(Image(9, 5, b"abc"), path)
    assert path.read_bytes() == b"older"

    write_image(make_image(), path)
    assert path.read_bytes() == encode_png(make_image())

    write_image(make_image(), tmp_path / "OUT.EXR")
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["OUT.EXR", "out.png"]


def test_assemble_option_converts_tile_file_to_image(cli: CliRunner, tmp_path: Path) -> None:
    tiles = tmp_path / "reference.tiles"
    tiles.write_bytes(b"".join(tile_bytes(FRAME, number) for number in (5, 0, 3, 1, 2, 4)))
    cli("render", "--assemble", str(tiles), "-o", str(tmp_path / "out.png"))
    assert (tmp_path / "out.png").read_bytes() == encode_png(assemble(make_tiles(FRAME)))


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("out.jpg", "must end in .png or .exr"),
        ("out", "must end in .png or .exr"),
        ("no/out.png", "no such directory"),
    ],
)
def test_invalid_output_path_is_rejected(tmp_path: Path, name: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        check_output(tmp_path / name)
