"""Drawing images with half blocks."""

import math
import struct
from io import StringIO

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from rich.text import Text

from raftctl.views.canvas import Canvas
from raftctl.views.style import SafeConsole
from raftd.tasks.render.frame import FrameSpec, TileRect
from tests.support import EFFORT

RED = (255, 0, 0)


def draw(canvas: Canvas, columns: int, rows: int) -> list[str]:
    out = StringIO()
    SafeConsole(
        file=out, width=columns, height=rows, force_terminal=True, color_system="truecolor", no_color=False
    ).print(canvas)
    return out.getvalue().replace("\r", "").splitlines()


def cell(top: str, bottom: str) -> str:
    return f"\x1b[38;2;{top};48;2;{bottom}m▀\x1b[0m"


def test_pixels_keep_their_position_and_are_clamped_to_srgb() -> None:
    rect = TileRect(7, 5, 2, 2)
    canvas = Canvas(rect)
    canvas.tiles[rect] = struct.pack("<12f", 1, 0, 0, 0, 0.5, 0, 0, 0, 9, math.nan, math.inf, -1)
    assert draw(canvas, 2, 24) == [cell("255;0;0", "0;0;255") + cell("0;188;0", "0;255;0")]


@settings(max_examples=30 * EFFORT)
@given(st.integers(1, 200), st.integers(1, 200), st.integers(1, 30), st.integers(1, 12))
def test_tiles_fit_any_terminal_without_gaps(width: int, height: int, columns: int, rows: int) -> None:
    frame = FrameSpec(width, height, min(width, 5), min(height, 3))
    canvas = Canvas(TileRect(0, 0, width, height))
    for rect in map(frame.tile_rect, range(frame.tile_count)):
        canvas.tiles[rect] = bytes(12 * rect.width * rect.height)
        draw(canvas, 9, 9)
    incremental = draw(canvas, 9, 9)

    resized = draw(canvas, columns, rows)
    assert not "".join(incremental + resized).replace(cell("0;0;0", "0;0;0"), "")
    assert 0 < len(resized) <= rows
    assert 0 < resized[0].count("▀") <= columns


@pytest.mark.parametrize(
    ("tile_width", "labels", "expected"),
    [
        (6, ["n1", "gpu-node-17"], "▀▀n1▀▀ode-17"),
        (1, ["n10", "n11"], "n10▀▀▀▀▀▀▀▀▀"),
        (12, ["\x1b[2J漢"], r"▀▀\x1b[2J?▀▀"),
    ],
)
def test_labels_are_truncated_and_escaped(tile_width: int, labels: list[str], expected: str) -> None:
    canvas = Canvas(TileRect(0, 0, 12, 2))
    for index, label in enumerate(labels):
        canvas.labels[TileRect(index * tile_width, 0, tile_width, 2)] = label, RED
    assert [Text.from_ansi(line).plain for line in draw(canvas, 12, 24)] == [expected]
