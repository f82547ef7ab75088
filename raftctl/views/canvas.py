"""Draws images in a terminal. Each cell is a half block, whose two colours show two roughly square dots."""

import struct
from collections.abc import Iterator
from functools import lru_cache
from math import ceil

from rich.cells import cell_len
from rich.color import Color, ColorSystem
from rich.console import COLOR_SYSTEMS, Console, ConsoleOptions, RenderResult
from rich.segment import ControlType, Segment
from rich.style import Style

from raftctl.base.text import sanitize
from raftd.render.frame import TileRect

Rgb = tuple[int, ...]

_PIXEL = struct.Struct("<3f")
_CHECKERBOARD = ((68, 68, 68), (88, 88, 88))  # distinct from dark and light terminal backgrounds
_LABEL_TEXT = (0, 0, 0)
_MIN_LABEL_WIDTH = len("n12")
_RESERVED_LINES = 4  # for the command, its messages and the next prompt


class Canvas:
    """A rich renderable that scales a possibly incomplete image to fit the terminal.

    Args:
        bounds: the part of the frame to show.
        caption_lines: how many lines to leave free below the image.

    Attributes:
        tiles: each finished tile's pixels, as row-major linear RGB float32. Tiles may be added, but not changed.
        labels: the text and background colour to draw over a tile.
    """

    def __init__(self, bounds: TileRect, caption_lines: int = 0) -> None:
        self.tiles: dict[TileRect, bytes] = {}
        self.labels: dict[TileRect, tuple[str, Rgb]] = {}
        self._bounds = bounds
        self._caption_lines = caption_lines
        self._reset(0, 0)

    def _reset(self, width: int, height: int) -> None:
        self._width, self._height = width, height
        self._dots: list[list[Rgb]] = [
            [_CHECKERBOARD[(x // 2 + y // 2) % 2] for x in range(width)] for y in range(height)
        ]
        self._painted_count = 0

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        self._fit(options.max_width, options.size.height - _RESERVED_LINES - self._caption_lines)
        system = COLOR_SYSTEMS[console.color_system or "standard"]
        overlay = self._place_labels(system)
        for line in range(self._height // 2):
            pairs = enumerate(zip(self._dots[2 * line], self._dots[2 * line + 1], strict=True))
            text = "".join(overlay.get((x, line)) or _format_cell("▀", *pair, system) for x, pair in pairs)
            # Rich writes control segments verbatim, instead of measuring and styling thousands of cells per frame.
            yield Segment(f"\r{text}", control=[(ControlType.CARRIAGE_RETURN,)])
            yield Segment.line()

    def _fit(self, columns: int, lines: int) -> None:
        """Scale the new tiles, or all of them if the terminal was resized."""
        scale = min(columns / self._bounds.width, 2 * lines / self._bounds.height)
        size = max(1, round(self._bounds.width * scale)), 2 * max(1, round(self._bounds.height * scale / 2))
        if size != (self._width, self._height):
            self._reset(*size)
        for rect in list(self.tiles)[self._painted_count :]:
            self._paint(rect, self.tiles[rect])
        self._painted_count = len(self.tiles)

    def _paint(self, rect: TileRect, pixels: bytes) -> None:
        bounds = self._bounds
        columns = list(_sample_axis(rect.x - bounds.x, rect.width, bounds.width / self._width))
        for row, ys in _sample_axis(rect.y - bounds.y, rect.height, bounds.height / self._height):
            for column, xs in columns:
                samples = [
                    _PIXEL.unpack_from(pixels, (y * rect.width + x) * _PIXEL.size) for y in ys for x in xs
                ]
                self._dots[row][column] = tuple(map(_mean_srgb, zip(*samples, strict=True)))

    def _place_labels(self, system: ColorSystem) -> dict[tuple[int, int], str]:
        """Centre each label on its tile, unless it would overlap another. Return the cells by column and line."""
        bounds, cells = self._bounds, dict[tuple[int, int], str]()
        scale = self._width / bounds.width
        for rect, (label, colour) in self.labels.items():
            # Truncate on the left, because node names tend to share a prefix.
            text = sanitize(label)[-max(int(rect.width * scale), _MIN_LABEL_WIDTH) :]
            left = round((rect.x - bounds.x + rect.width / 2) * scale - len(text) / 2)
            left = min(max(left, 0), self._width - len(text))
            line = int((rect.y - bounds.y + rect.height / 2) * self._height / bounds.height) // 2
            new_cells = {
                (x, line): _format_cell(char if cell_len(char) == 1 else "?", _LABEL_TEXT, colour, system)
                for x, char in enumerate(text, left)
            }
            if cells.keys().isdisjoint(new_cells):
                cells |= new_cells
        return cells


def _sample_axis(start: int, length: int, pixels_per_dot: float) -> Iterator[tuple[int, list[int]]]:
    """Along one axis, yield each dot whose centre lies in a tile, with the offsets of three pixels to average."""
    for dot in range(ceil(start / pixels_per_dot - 0.5), ceil((start + length) / pixels_per_dot - 0.5)):
        offsets = (int((dot + fraction) * pixels_per_dot) - start for fraction in (1 / 6, 3 / 6, 5 / 6))
        yield dot, [min(max(offset, 0), length - 1) for offset in offsets]


def _mean_srgb(samples: tuple[float, ...]) -> int:
    """Average linear intensities, and encode the result as 8-bit sRGB."""
    mean = min(1.0, max(0.0, sum(samples) / len(samples)))  # this argument order maps NaN to 0
    return round(255 * (12.92 * mean if mean <= 0.0031308 else 1.055 * mean ** (1 / 2.4) - 0.055))


@lru_cache(maxsize=2**16)
def _format_cell(char: str, foreground: Rgb, background: Rgb, system: ColorSystem) -> str:
    style = Style.from_color(Color.from_rgb(*foreground), Color.from_rgb(*background))
    return style.render(char, color_system=system)
