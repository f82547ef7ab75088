"""Tests for splitting a frame into tiles, and for ``render-tile`` arguments.

The arguments are a tile number and frame options. The default frame has 400x225 pixels in 8x8 tiles.
``check`` validates the arguments, and raises ``InvalidArguments`` if it rejects them.
"""

import subprocess
import sys
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.errors import InvalidArguments
from raftd.render.frame import (
    MAX_TILE_PIXELS,
    FrameSpec,
    TileRequest,
    check,
    parse_args,
    parse_frame_args,
)

DIGEST = "0123456789abcdef" * 4


@st.composite
def frames(draw: st.DrawFn) -> FrameSpec:
    width, height = draw(st.integers(1, 300)), draw(st.integers(1, 300))
    tiles_x = draw(st.integers(1, min(width, 40)))
    tiles_y = draw(st.integers(1, min(height, 40)))
    return FrameSpec(width, height, tiles_x, tiles_y)


@given(frames())
def test_tiles_cover_every_pixel_exactly_once(frame: FrameSpec) -> None:
    tiles_per_pixel = [0] * (frame.width * frame.height)
    for tile in range(frame.tile_count):
        rect = frame.tile_rect(tile)
        assert rect.width > 0
        assert rect.height > 0
        for y in range(rect.y, rect.y + rect.height):
            start = y * frame.width + rect.x
            for pixel in range(start, start + rect.width):
                tiles_per_pixel[pixel] += 1
    assert set(tiles_per_pixel) == {1}


@given(frames())
def test_tiles_are_evenly_sized_and_in_row_major_order(frame: FrameSpec) -> None:
    rects = [frame.tile_rect(tile) for tile in range(frame.tile_count)]
    assert max(rect.width for rect in rects) - min(rect.width for rect in rects) <= 1
    assert max(rect.height for rect in rects) - min(rect.height for rect in rects) <= 1
    assert [(rect.y, rect.x) for rect in rects] == sorted((rect.y, rect.x) for rect in rects)


def test_default_frame_is_400x225_in_8x8_tiles() -> None:
    request = parse_args(["42"])
    assert request == TileRequest(FrameSpec(width=400, height=225, tiles_x=8, tiles_y=8), tile=42)
    # Tile 42 is in column 2 of row 5, counting from zero.
    assert (request.rect.width, request.rect.height) == (50, 28)
    assert (request.rect.x, request.rect.y) == (2 * 50, 5 * 28)


def test_options_are_accepted_in_any_position_and_form() -> None:
    expected = TileRequest(
        FrameSpec(width=64, height=36, tiles_x=4, tiles_y=2, samples=9, seed=7, scene=f"blob:{DIGEST}"),
        tile=5,
    )
    argv = ["--width", "64", "--height=36", "--samples", "9", "--tiles=4x2", "--seed", "7"]
    assert parse_args(["5", *argv, "--scene", f"blob:{DIGEST}"]) == expected
    assert parse_args([f"--scene=blob:{DIGEST}", *argv, "5"]) == expected
    assert parse_frame_args([*argv, "--scene", f"blob:{DIGEST}"]) == expected.frame


def test_scene_digest_omits_blob_prefix() -> None:
    assert FrameSpec(scene=f"blob:{DIGEST}").scene_digest == DIGEST


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ([], "render-tile requires a tile number"),
        (["64"], "tile 64 is outside the frame: 8x8 tiles are numbered 0 to 63"),
        (["-1"], "tile -1 is outside the frame: 8x8 tiles are numbered 0 to 63"),
        (["4", "--tiles", "2x2"], "tile 4 is outside the frame: 2x2 tiles are numbered 0 to 3"),
        (["4x"], "invalid tile '4x': expected an integer"),
        (["4.0"], "invalid tile '4.0': expected an integer"),
        ([""], "invalid tile '': expected an integer"),
        # An Arabic-Indic digit, which int() would accept.
        (["\u0664"], "invalid tile '\u0664': expected an integer"),
        (["9" * 5000], "expected an integer"),
        (["1", "2"], "render-tile takes one tile number, got '1' '2'"),
        (["1", "--width"], "--width requires a value"),
        (["1", "--width", "0"], "width 0 is out of range: 1 to 16384 pixels"),
        (["1", "--width", "16385"], "width 16385 is out of range: 1 to 16384 pixels"),
        (["1", "--height", "1e3"], "invalid height '1e3': expected an integer"),
        (["1", "--height", "-5"], "height -5 is out of range: 1 to 16384 pixels"),
        (["1", "--samples", "0"], "samples 0 is out of range: 1 to 65536 rays per pixel"),
        (["1", "--samples", "65537"], "samples 65537 is out of range: 1 to 65536 rays per pixel"),
        (["1", "--seed", "-1"], "seed -1 is out of range: 0 to 4294967295"),
        (["1", "--seed", "4294967296"], "seed 4294967296 is out of range: 0 to 4294967295"),
        (["1", "--seed", "1", "--seed=2"], "--seed is given twice"),
        (["1", "--tiles", "8"], "invalid tiles '8': expected COLUMNSxROWS"),
        (["1", "--tiles", "8x8x8"], "invalid tiles '8x8x8': expected COLUMNSxROWS"),
        (["1", "--tiles", "0x8"], "tiles 0x8: there must be at least one column and one row"),
        (["1", "--tiles", "401x1"], "tiles 401x1 do not fit into a frame of 400x225 pixels"),
        (["1", "--tiles", "1x226"], "tiles 1x226 do not fit into a frame of 400x225 pixels"),
        (
            ["1", "--tiles", "300x300", "--width", "300", "--height", "300"],
            "tiles 300x300: 90000 tiles (limit: 65536)",
        ),
        (
            ["0", "--tiles", "1x1", "--width", "4097", "--height", "1024"],
            "tiles 1x1 of 4097x1024 are up to 4195328 pixels each (limit: 4194304)",
        ),
        (["1", "--scene", "teapot"], "unknown scene 'teapot'"),
        (["1", "--scene", "blob:" + DIGEST.upper()], "unknown scene"),
        (["1", "--scene", "blob:" + DIGEST + "\n"], "unknown scene"),
        (["1", "--scene", "blob:../../etc/passwd"], "unknown scene 'blob:../../etc/passwd'"),
        (["1", "--colour", "red"], "render-tile has no option '--colour'"),
        (["1", "--"], "render-tile has no option '--'"),
    ],
)
def test_invalid_argument_error_includes_value(args: list[str], message: str) -> None:
    with pytest.raises(InvalidArguments) as exc_info:
        check(args)
    assert message in str(exc_info.value)
    assert len(str(exc_info.value)) < 400, "long values must be truncated"


def test_limits_are_inclusive() -> None:
    check(["0", "--width", "16384", "--height", "16384", "--tiles", "8x8", "--samples", "65536"])
    check(["0", "--width", "1", "--height", "1", "--tiles", "1x1", "--samples", "1", "--seed", "0"])
    check(["0", "--width", "4096", "--height", str(MAX_TILE_PIXELS // 4096), "--tiles", "1x1"])


@given(st.lists(st.text(max_size=12), max_size=6))
def test_arbitrary_arguments_parse_or_raise_invalid_arguments(args: list[str]) -> None:
    try:
        check(args)
    except InvalidArguments:
        return
    assert parse_args(args).rect.width > 0


def test_frame_args_reject_tile_number() -> None:
    with pytest.raises(InvalidArguments, match="a frame takes options only, got '7'"):
        parse_frame_args(["7"])


def test_every_field_changes_the_digest_and_the_seed() -> None:
    base = FrameSpec(width=64, height=36, tiles_x=4, tiles_y=4, samples=8, seed=1)
    others = [
        replace(base, width=65),
        replace(base, height=37),
        replace(base, tiles_x=5),
        replace(base, tiles_y=5),
        replace(base, samples=9),
        replace(base, seed=2),
        replace(base, scene=f"blob:{DIGEST}"),
    ]
    assert len({frame.digest() for frame in [base, *others]}) == len(others) + 1
    assert base.tile_seed(0) not in {frame.tile_seed(0) for frame in others}


def test_every_tile_has_its_own_seed() -> None:
    frame = FrameSpec(width=64, height=36, tiles_x=4, tiles_y=4, samples=8, seed=1)
    assert len({frame.tile_seed(tile) for tile in range(frame.tile_count)}) == frame.tile_count


def test_seeds_never_change() -> None:
    # During an upgrade, old and new versions of raftd render tiles of the same image. All must use the same seeds.
    assert FrameSpec().digest().hex() == "3e12f3a22d8041fff2addf1c70baad1ac934146a20c12190775977bb45bf8ce9"
    assert [FrameSpec().tile_seed(tile) for tile in (0, 1, 63)] == [347767039, 1617700992, 994674084]


def test_argument_check_does_not_import_renderer() -> None:
    program = """
import sys
from raftd.render import frame, tile

frame.check(["3"])
print(sorted({"mitsuba", "drjit", "numpy", "asyncio", "grpc"} & set(sys.modules)))
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert result.stdout.strip() == "[]"
