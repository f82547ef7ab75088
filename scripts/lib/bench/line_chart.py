"""Renders evenly spaced samples as stacked SVG line charts with a common x axis."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from itertools import cycle
from typing import TypeAlias
from xml.sax.saxutils import escape

from scripts.lib.bench.report import ROW_HEIGHT, TITLE_HEIGHT, render_svg

Panel: TypeAlias = dict[str, list[float]]
"""Each line's samples, by its label."""

LEFT = 55
PLOT_WIDTH = 630
PLOT_HEIGHT = 130
PANEL_HEIGHT = TITLE_HEIGHT + PLOT_HEIGHT + 10
INTERVALS = 4  # between the ticks of an axis
COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7")


def render_line_chart(panels: Mapping[str, Panel], x_max: int, x_unit: str) -> str:
    """Render panels, given by title. Both axes start at zero, and each line's last sample is at `x_max`."""
    parts = []
    top = 0
    for title, panel in panels.items():
        parts.append(f'<text x="10" y="{top + ROW_HEIGHT}" font-weight="bold">{escape(title)}</text>')
        parts += _render_panel(panel, top + TITLE_HEIGHT)
        top += PANEL_HEIGHT
    for tick in range(INTERVALS + 1):
        x = LEFT + PLOT_WIDTH * tick // INTERVALS
        label = f"{x_max * tick // INTERVALS:,} {x_unit}"
        parts.append(f'<text x="{x}" y="{top + 10}" text-anchor="middle">{escape(label)}</text>')
    return render_svg(parts, top + ROW_HEIGHT)


def _render_panel(panel: Panel, top: int) -> Iterator[str]:
    bottom = top + PLOT_HEIGHT
    peak = max(max(values) for values in panel.values())
    y_max = INTERVALS * _round_up(peak / INTERVALS)
    for tick in range(INTERVALS + 1):
        y = bottom - PLOT_HEIGHT * tick / INTERVALS
        yield f'<path d="M{LEFT} {y}h{PLOT_WIDTH}" stroke="#dde1e6"/>'
        yield f'<text x="{LEFT - 8}" y="{y + 4}" text-anchor="end">{y_max * tick / INTERVALS:g}</text>'

    legend_y = top
    for (label, values), colour in zip(panel.items(), cycle(COLOURS)):
        points = []
        for position, value in enumerate(values, start=1):
            x = LEFT + PLOT_WIDTH * position / len(values)
            y = bottom - PLOT_HEIGHT * value / y_max
            points.append(f"{x:.1f},{y:.1f}")
        yield f'<polyline points="{" ".join(points)}" fill="none" stroke="{colour}"/>'
        legend_y += ROW_HEIGHT
        yield f'<text x="{LEFT + PLOT_WIDTH + 12}" y="{legend_y}" fill="{colour}">{escape(label)}</text>'


def _round_up(value: float) -> float:
    """Round a positive number up to one significant digit."""
    magnitude = 10.0 ** math.floor(math.log10(value))
    return math.ceil(value / magnitude) * magnitude
