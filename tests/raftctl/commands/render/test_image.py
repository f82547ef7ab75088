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
from tests.raftctl.harness.shell import Shell


def make_tiles(frame: FrameSpec) -> list[Tile]:
    return [read_tile(tile_bytes(frame, number)) for number in range(frame.tile_count)]


@given(st.integers(1, 40), st.integers(1, 40), st.data())
def test_every_pixel_is_in_its_place(width: int, height: int, data: st.DataObject) -> None:
    frame = FrameSpec(
        width, height, data.draw(st.integers(1, min(width, 9))), data.draw(st.integers(1, min(height, 9)))
    )
    tiles = data.draw(st.permutations(make_tiles(frame)))
    expected = b"".join(pixel(x, y) for y in range(height) for x in range(width))
    assert assemble(tiles) == Image(width, height, expected)


FRAME = FrameSpec(11, 7, 3, 2)


def test_a_file_of_tiles_can_be_read() -> None:
    assert list(read_tiles(b"".join(tile_bytes(FRAME, number) for number in range(6)))) == make_tiles(FRAME)
    assert list(read_tiles(b"")) == []


def test_damaged_tiles_are_refused() -> None:
    good = tile_bytes(FRAME, 4)
    version = bytearray(good)
    version[8] = 2
    far = bytearray(good)
    far[28] = 99
    huge = bytearray(good)
    huge[36:44] = b"\xff" * 8
    for data, message in (
        (b"", "incomplete tile header: 0 of"),
        (good[:75], "incomplete tile header: 75 of"),
        (good[:-1], "tile 4 is incomplete"),
        (good + b"x", "1 trailing bytes after tile 4"),
        (b"X" + good[1:], "missing RAFTTILE"),
        (bytes(version), "format version 2: expected 1"),
        (bytes(far), "tile 4 of 6 is outside its frame"),
        (bytes(huge), "incomplete"),
    ):
        with pytest.raises(TileError, match=message):
            read_tile(data)


def test_tiles_that_do_not_form_a_frame_are_refused() -> None:
    tiles = make_tiles(FRAME)
    other = read_tile(tile_bytes(FrameSpec(11, 7, 3, 2, seed=2), 1))
    moved = replace(tiles[1], number=0)
    for given_tiles, message in (
        ([], "there are no tiles"),
        (tiles[:3] + tiles[4:], "1 of 6 tiles are missing: 3"),
        ([*tiles, tiles[2]], "tile 2 appears twice"),
        ([tiles[0], other, *tiles[2:]], "tiles 0 and 1 are from different frames"),
        ([replace(moved, number=0), *tiles[1:]], "cover"),
    ):
        with pytest.raises(TileError, match=message):
            assemble(given_tiles)


def sample_image() -> Image:
    draw = random.Random(3).random
    return Image(9, 5, struct.pack("<135f", *(1.5 * draw() for _ in range(135))))


def srgb(value: float) -> int:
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
    raw, stride = zlib.decompress(packed), 3 * width
    rows: list[bytearray] = [bytearray(stride)]
    for row in range(height):
        line = raw[row * (stride + 1) : (row + 1) * (stride + 1)]
        rows.append(_unfilter(line[0], line[1:], rows[-1]))
    return width, height, b"".join(rows[1:])


def _unfilter(kind: int, line: bytes, above: bytearray) -> bytearray:
    row = bytearray()
    for index, value in enumerate(line):
        left, up = (row[index - 3] if index >= 3 else 0), above[index]
        corner = above[index - 3] if index >= 3 else 0
        estimate = left + up - corner
        nearest = min((left, up, corner), key=lambda known: abs(estimate - known))
        row.append((value + (0, left, up, (left + up) // 2, nearest)[kind]) & 0xFF)
    return row


def test_a_png_contains_the_picture_in_srgb() -> None:
    picture = sample_image()
    width, height, pixels = decode_png(encode_png(picture))
    assert (width, height) == (9, 5)
    wanted = [srgb(value) for value in struct.unpack("<135f", picture.pixels)]
    assert all(abs(got - want) <= 1 for got, want in zip(pixels, wanted, strict=True))


def test_files_are_equal_only_if_all_pixels_are_equal() -> None:
    picture = sample_image()
    other = Image(9, 5, struct.pack("<f", 0.0) + picture.pixels[4:])
    for encode_file in (encode_png, encode_exr):
        assert encode_file(picture) == encode_file(sample_image())
        assert encode_file(picture) != encode_file(other)
    assert encode_exr(picture)[:4] == b"\x76\x2f\x31\x01"


def test_an_exr_file_is_written_without_helper_threads() -> None:
    # With one CPU, Mitsuba has no helper threads. Use a separate process, which can be stopped if it hangs.
    program = """
import drjit
from raftctl.commands.render.image import Image, encode_exr
drjit.set_thread_count(0)
assert encode_exr(Image(1, 1, bytes(12)))
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_a_file_is_written_atomically(tmp_path: Path) -> None:
    path = tmp_path / "out.png"
    path.write_bytes(b"older")
    with pytest.raises(TileError, match="cannot have 3 bytes"):
        write_image(Image(9, 5, b"abc"), path)
    assert path.read_bytes() == b"older"
    write_image(sample_image(), path)
    assert path.read_bytes() == encode_png(sample_image())
    write_image(sample_image(), tmp_path / "OUT.EXR")
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["OUT.EXR", "out.png"]


def test_a_file_of_tiles_becomes_a_picture(shell: Shell, tmp_path: Path) -> None:
    tiles = tmp_path / "reference.tiles"
    tiles.write_bytes(b"".join(tile_bytes(FRAME, number) for number in (5, 0, 3, 1, 2, 4)))
    shell("render", "--assemble", str(tiles), "-o", str(tmp_path / "out.png"))
    assert (tmp_path / "out.png").read_bytes() == encode_png(assemble(make_tiles(FRAME)))


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("out.jpg", "must end in .png or .exr"),
        ("out", "must end in .png or .exr"),
        ("no/out.png", "no such directory"),
    ],
)
def test_an_invalid_output_path_is_refused_before_rendering(tmp_path: Path, name: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        check_output(tmp_path / name)
