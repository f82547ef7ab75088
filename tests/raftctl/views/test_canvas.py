"""Drawing images with half blocks.

A terminal cell (``▀``) shows two pixels, one above the other. A tile has three linear RGB floats per pixel.
"""

import math
import struct
from io import StringIO

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from rich.text import Text

from raftctl.views.canvas import Canvas
from raftctl.views.style import SafeConsole
from raftd.render.frame import FrameSpec, TileRect
from tests.support import EFFORT

RED = (255, 0, 0)
PIXEL_BYTES = struct.calcsize("<3f")


def draw(canvas: Canvas, columns: int, rows: int) -> list[str]:
    out = StringIO()
    SafeConsole(
        file=out, width=columns, height=rows, force_terminal=True, color_system="truecolor", no_color=False
    ).print(canvas)
    return out.getvalue().replace("\r", "").splitlines()


def cell(top: str, bottom: str) -> str:
    return f"\x1b[38;2;{top};48;2;{bottom}m▀\x1b[0m"


def test_pixels_keep_their_position_and_are_clamped_to_srgb() -> None:
    rect = TileRect(x=7, y=5, width=2, height=2)
    canvas = Canvas(rect)
    top_row = struct.pack("<3f", 1, 0, 0) + struct.pack("<3f", 0, 0.5, 0)
    bottom_row = struct.pack("<3f", 0, 0, 9) + struct.pack("<3f", math.nan, math.inf, -1)
    canvas.tiles[rect] = top_row + bottom_row

    # A linear 0.5 is 188 in sRGB.
    assert draw(canvas, columns=2, rows=24) == [cell("255;0;0", "0;0;255") + cell("0;188;0", "0;255;0")]


@settings(max_examples=30 * EFFORT)
@given(
    width=st.integers(1, 200), height=st.integers(1, 200), columns=st.integers(1, 30), rows=st.integers(1, 12)
)
def test_tiles_fit_any_terminal_without_gaps(width: int, height: int, columns: int, rows: int) -> None:
    frame = FrameSpec(width, height, tiles_x=min(width, 5), tiles_y=min(height, 3))
    canvas = Canvas(TileRect(x=0, y=0, width=width, height=height))
    # Add black tiles and redraw after each, as the live preview does. Any other cell in the result is a gap.
    for rect in map(frame.tile_rect, range(frame.tile_count)):
        canvas.tiles[rect] = bytes(PIXEL_BYTES * rect.width * rect.height)
        draw(canvas, columns=9, rows=9)
    incremental = draw(canvas, columns=9, rows=9)

    resized = draw(canvas, columns, rows)
    black_cell = cell(top="0;0;0", bottom="0;0;0")
    assert "".join(incremental + resized).replace(black_cell, "") == ""
    assert 0 < len(resized) <= rows
    assert 0 < resized[0].count("▀") <= columns


@pytest.mark.parametrize(
    ("tile_width", "labels", "expected"),
    [
        pytest.param(6, ["n1", "gpu-node-17"], "▀▀n1▀▀ode-17", id="long-label"),
        pytest.param(1, ["n10", "n11"], "n10▀▀▀▀▀▀▀▀▀", id="overlapping-labels"),
        pytest.param(12, ["\x1b[2J漢"], r"▀▀\x1b[2J?▀▀", id="control-and-wide-characters"),
    ],
)
def test_labels_are_truncated_and_escaped(tile_width: int, labels: list[str], expected: str) -> None:
    canvas = Canvas(TileRect(x=0, y=0, width=12, height=2))
    for index, label in enumerate(labels):
        canvas.labels[TileRect(index * tile_width, y=0, width=tile_width, height=2)] = label, RED
    assert [Text.from_ansi(line).plain for line in draw(canvas, columns=12, rows=24)] == [expected]
