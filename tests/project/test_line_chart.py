"""The chart that ``scripts/bench steady`` writes."""

from xml.etree import ElementTree

from scripts.lib.bench.line_chart import LEFT, PLOT_HEIGHT, PLOT_WIDTH, render_line_chart
from scripts.lib.bench.report import TITLE_HEIGHT


def test_samples_are_scaled_to_rounded_axes() -> None:
    chart = ElementTree.fromstring(render_line_chart({"memory": {"n1": [0, 100]}}, 2_000, "tasks"))
    y_max = 120
    bottom = TITLE_HEIGHT + PLOT_HEIGHT

    [line] = chart.findall("{*}polyline")
    first, last = line.attrib["points"].split()
    assert first == f"{LEFT + PLOT_WIDTH / 2:.1f},{bottom:.1f}"
    assert last == f"{LEFT + PLOT_WIDTH:.1f},{bottom - PLOT_HEIGHT * 100 / y_max:.1f}"
    assert {"memory", "n1", str(y_max), "2,000 tasks"} <= set(chart.itertext())
