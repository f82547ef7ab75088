"""Records the README animation from a real cluster. Run it with ``scripts/record``.

The output is a script-free SVG, so GitHub plays it. The frames sit side by side and are scrolled with CSS.
"""

import re
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from html import escape

from rich.console import Console
from rich.style import Style
from rich.terminal_theme import TerminalTheme
from rich.text import Text

from tests.e2e.live_screen import watch_status
from tests.support import ROOT
from tests.support.process_cluster import ProcessCluster, new_home
from tests.support.waiting import wait_until

COLUMNS, ROWS = 92, 27
FRAME_S = 0.5

THEME = TerminalTheme(
    (22, 27, 34),
    (220, 226, 232),
    [
        (72, 79, 88), (255, 123, 114), (86, 200, 110), (227, 179, 65),
        (78, 148, 235), (188, 140, 255), (57, 197, 207), (177, 186, 196),
    ],
)  # fmt: skip

# Sizes in pixels.
_CELL_WIDTH, _CELL_HEIGHT, _MARGIN = 9, 18, 12

# Lines and blocks are drawn as shapes, because the reader's font may leave gaps between them.
_BLOCKS = "▁▂▃▄▅▆▇█"
_STROKES = {
    "│": "m4.5 0v18",
    "╭": "m4.5 18v-4q0-4.5 4.5-4.5",
    "╮": "m4.5 18v-4q0-4.5-4.5-4.5",
    "╰": "m4.5 0v5q0 4.5 4.5 4.5",
    "╯": "m4.5 0v5q0 4.5-4.5 4.5",
}
_BARS = {"─": (9, 1), "━": (7, 5), "╸": (7, 5), "╺": (7, 5)} | {
    block: (15 - 2 * level, 2 + 2 * level) for level, block in enumerate(_BLOCKS)
}
"""Top offset and height of each character that is drawn as a rectangle."""
_WORD = f"[^ {''.join((*_BARS, *_STROKES))}]+"
_PIECE = re.compile(rf"([{''.join(_BARS)}])\1*|{_WORD}(?: {_WORD})*|\S")


def _render_line(line: Text, theme: TerminalTheme) -> Iterator[str]:
    """Yield the SVG elements of a line whose characters are all one cell wide."""
    column = 0
    for segment in line.render(Console()):
        style = segment.style or Style()
        colour = (style.color.get_truecolor(theme) if style.color else theme.foreground_color).hex
        paint = f' fill="{colour}"' if style.color else ""
        if style.dim:
            paint += ' class="d"'
        elif style.bold:
            paint += ' class="b"'
        for piece in _PIECE.finditer(segment.text):
            text = piece[0]
            x, width = (column + piece.start()) * _CELL_WIDTH, len(text) * _CELL_WIDTH
            if text in _STROKES:
                yield f'<path d="M{x} 0{_STROKES[text]}" class="f"/>'
            elif text[0] in _BARS:
                top, height = _BARS[text[0]]
                yield f'<path d="M{x} {top}h{width}v{height}H{x}"{paint}/>'
            else:
                yield f'<text x="{x}" y="14" textLength="{width}"{paint}>{escape(text)}</text>'
        column += segment.cell_length


def render_svg(frames: Sequence[Sequence[Text]], theme: TerminalTheme = THEME) -> str:
    """Render the frames as a looping SVG animation. Repeated lines are stored once."""
    width = max(line.cell_len for line in frames[0]) * _CELL_WIDTH + 2 * _MARGIN
    height = len(frames[0]) * _CELL_HEIGHT + 2 * _MARGIN
    line_ids: dict[str, int] = {}
    film = []
    for position, frame in enumerate(frames):
        frame_line_ids = [
            line_ids.setdefault("".join(_render_line(line, theme)), len(line_ids)) for line in frame
        ]
        uses = "".join(
            f'<use href="#l{line_id}" y="{row * _CELL_HEIGHT}"/>'
            for row, line_id in enumerate(frame_line_ids)
        )
        film.append(f'<g transform="translate({position * width + _MARGIN} {_MARGIN})">{uses}</g>\n')
    lines = "".join(f'<g id="l{line_id}">{shapes}</g>\n' for shapes, line_id in line_ids.items())
    return f"""<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}">
<style>
text {{ font: 15px Menlo, "DejaVu Sans Mono", Consolas, monospace }}
.b {{ font-weight: bold }}
.f {{ fill: none; stroke: {theme.foreground_color.hex} }}
.d, .f {{ opacity: .55 }}
#film {{ animation: play {len(frames) * FRAME_S:g}s steps({len(frames)}) infinite }}
@keyframes play {{ to {{ transform: translateX(-{len(frames) * width}px) }} }}
@media (prefers-reduced-motion) {{ #film {{ animation-play-state: paused }} }}
</style>
<rect width="{width}" height="{height}" rx="8" fill="{theme.background_color.hex}"/>
<defs>
{lines}</defs>
<g id="film" fill="{theme.foreground_color.hex}">
{"".join(film)}</g>
</svg>
"""


def _pause(seconds: float) -> None:
    end = time.monotonic() + seconds
    wait_until(lambda: time.monotonic() >= end, seconds + 60, "the end of the pause")


def _play_demo(cluster: ProcessCluster, commands: list[str]) -> None:
    """Run the demo commands, pausing for the viewer, and append each to `commands`."""
    _pause(3)
    for command, seconds in (("kill leader", 13), ("cluster start", 6)):
        commands.append(f"raftctl {command}")
        cluster.run(*command.split())
        _pause(seconds)


def record() -> list[list[Text]]:
    """Capture frames in real time. The last line of each shows the most recent command."""
    frames = []
    commands = ["raftctl status --watch"]
    with new_home() as home:
        cluster = ProcessCluster("default", home)
        cluster.run("cluster", "up", "-n", "5", "--slots", "2")
        with watch_status(cluster, COLUMNS, ROWS) as screen, ThreadPoolExecutor() as threads:
            # The limits leave some slots free, so that both tables have rows.
            for job in (
                "--name train --each lr=0.1,0.03,0.01,0.003 --each depth=3..12 --max-running 3 sleep {depth} {lr}",
                "--name convert --array 1-90 --max-running 3 sleep 2.{}",
            ):
                cluster.run("run", "-d", *job.split())
            _pause(31)  # fills the lanes
            demo = threads.submit(_play_demo, cluster, commands)
            while not wait([demo], FRAME_S).done:
                prompt = Text.assemble(("$ ", "green"), (commands[-1], "bold"))
                frames.append([*map(Text.from_ansi, screen.frames()[-1]), prompt])
            demo.result()
    return frames


if __name__ == "__main__":
    (ROOT / "docs" / "images" / "watch.svg").write_text(render_svg(record()), encoding="utf-8")
