"""Records the rendering guide's preview from a real cluster. Run it with ``scripts/record render``.

The output is a script-free SVG. Each frame is a layer with only the cells that changed, which keeps the file small.
"""

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from html import escape
from itertools import groupby

from rich.console import Console
from rich.style import Style
from rich.terminal_theme import TerminalTheme
from rich.text import Text

from tests.e2e.animation import FRAME_S, THEME
from tests.e2e.render_preview import parse_frames, start_render
from tests.support import ROOT
from tests.support.process_cluster import ProcessCluster, new_home
from tests.support.waiting import wait_until

COLUMNS, ROWS = 96, 32
HOLD_FRAMES = 8
SAMPLES = os.environ.get("SAMPLES", "256")
_DOT_PIXELS = 9

Cell = tuple[int, int, str, str, str]
"""The x and y position in dots, the character, and the foreground and background colours."""


def _iter_cells(frame: Sequence[Text], columns: int, theme: TerminalTheme) -> Iterator[Cell]:
    console = Console()
    for row, line in enumerate(frame):
        segments = (line + " " * (columns - line.cell_len)).render(console)
        chars = ((char, segment.style or Style()) for segment in segments for char in segment.text)
        for x, (char, style) in enumerate(chars):
            foreground = style.color.get_truecolor(theme) if style.color else theme.foreground_color
            background = style.bgcolor.get_truecolor(theme) if style.bgcolor else theme.background_color
            yield x, 2 * row, char, foreground.hex, background.hex


def _render_layer(cells: set[Cell]) -> str:
    dots = defaultdict[str, str](str)
    text = ""
    for x, y, char, foreground, background in sorted(cells):
        dots[foreground if char == "▀" else background] += f"M{x} {y}h1"
        dots[background] += f"M{x} {y + 1}h1"
        if char not in "▀ ":
            text += f'<text x="{x}.5" y="{y + 1}" fill="{foreground}">{escape(char)}</text>'
    return "".join(f'<path stroke="{colour}" d="{path}"/>' for colour, path in dots.items()) + text


def render_svg(frames: Sequence[Sequence[Text]], theme: TerminalTheme = THEME) -> str:
    """Render the frames as a looping SVG animation. With reduced motion, it shows the last frame."""
    columns = max(line.cell_len for frame in frames for line in frame)
    width, height = columns + 2, 2 * len(frames[0]) + 2
    count = len(frames) + HOLD_FRAMES
    rules = layers = ""
    previous: set[Cell] = set()
    for index, frame in enumerate(frames):
        cells = set(_iter_cells(frame, columns, theme))
        rules += f"@keyframes f{index} {{ from {{ opacity: 0 }} {index / count:.1%} {{ opacity: 1 }} }}\n"
        layers += f'<g style="animation-name: f{index}">{_render_layer(cells - previous)}</g>\n'
        previous = cells
    return f"""<svg xmlns="http://www.w3.org/2000/svg" width="{width * _DOT_PIXELS}" height="{height * _DOT_PIXELS}"
viewBox="-1 -1.5 {width} {height}">
<style>
text {{ font: 1.6px Menlo, "DejaVu Sans Mono", Consolas, monospace; text-anchor: middle }}
g {{ shape-rendering: crispEdges; animation: {count * FRAME_S:g}s step-end infinite }}
@media (prefers-reduced-motion) {{ g {{ animation-duration: 0s }} }}
{rules}</style>
<rect x="-1" y="-1.5" width="{width}" height="{height}" rx="1" fill="{theme.background_color.hex}"/>
{layers}</svg>
"""


def record() -> list[list[Text]]:
    """Capture every distinct preview. The last line of each shows the most recent command."""
    with new_home() as home:
        cluster = ProcessCluster("default", home)
        cluster.up(5, default_timers=True)
        with start_render(cluster, COLUMNS, ROWS, "--samples", SAMPLES) as (process, terminal):
            wait_until(lambda: re.search(r" \d\d/64", terminal.text()), 300, "the first tiles")
            killed_at = terminal.text().count("/64")
            cluster.run("kill", "leader")
            assert process.wait() == 0, terminal.screen()
    frames = parse_frames(terminal)
    height = max(map(len, frames))
    for index, frame in enumerate(frames):
        frame[-1:-1] = [Text()] * (height - len(frame))
        command = f"render --samples {SAMPLES}" if index < killed_at else "kill leader"
        frame.append(Text.assemble(("$ ", "green"), f"raftctl {command}"))
    return [list(group)[-1] for _, group in groupby(frames, lambda frame: frame[:-2])]


if __name__ == "__main__":
    (ROOT / "docs" / "images" / "render.svg").write_text(render_svg(record()), encoding="utf-8")
