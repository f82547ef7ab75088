"""The report that ``scripts/bench peers`` writes. No test measures anything.

Results map each system to one dict of metrics per round. Metrics that end in "_ms" are durations; for the others,
higher is better. `report.OURS` is this checkout, and `report.BEFORE` is the last release.
"""

from __future__ import annotations

import inspect
import re
import subprocess
import sys
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from scripts.lib.bench import peers, release, report, rounds, sized_workloads, systems, workload_comparison

CALLS = {
    "version": "Ray 1",
    "map": 8000.0,
    "submit": 1000.0,
    "call_ms": 2.0,
    "cpu_ms": {"submit": {"system": 0.5, "client": 0.25}},
}
COMMITS = {
    "version": "etcd 3",
    "commit_ms": 1.0,
    "commits_64": 5000.0,
    "commits_256": 9000.0,
    "failover_ms": 1500.0,
    "cpu_ms": {"commit_ms": {"leader": 0.5, "followers": 0.5, "client": 0.1}},
}


def scale_figures(figures: dict[str, Any], factor: float) -> dict[str, Any]:
    return {key: value * factor if isinstance(value, float) else value for key, value in figures.items()}


@pytest.fixture
def comparison() -> report.Comparison:
    """Sample benchmark results: three rounds on two systems, at 1, 0.5 and 2 times the figures above."""
    results = {
        "ray": [scale_figures(CALLS, factor) for factor in (1, 0.5, 2)],
        "etcd": [scale_figures(COMMITS, factor) for factor in (1, 0.5, 2)],
    }
    return report.Comparison(machine={"Memory": "24 GiB"}, rounds=3, results=results)


def test_tables_show_medians_ranges_and_cpu_time(comparison: report.Comparison) -> None:
    lines = report.render_tables(comparison).splitlines()
    assert "| Ray | 8,000 (4,000 to 16,000) | 1,000 (500 to 2,000) | - | 2.0 ms (1.0 to 4.0) |" in lines
    assert (
        "| etcd | 1.0 ms (0.5 to 2.0) | 5,000 (2,500 to 10,000) | 9,000 (4,500 to 18,000) | 1.50 s (0.75 to 3.00) |"
        " - |" in lines
    )
    assert "| call in a `submit` loop | Ray | - | - | - | 0.500 | 0.250 | 0.750 |" in lines
    assert "| Versions | Ray 1, etcd 3 |" in lines


def test_ratios_use_baseline_from_same_round() -> None:
    ours = {
        "version": "1",
        "result_ms": 900.0,
        "in_ms": 800.0,
        "array": 90.0,
        "array_sdk": 100.0,
        "utilization": 0.8,
    }
    figures: dict[str, list[dict[str, Any]]] = {
        report.OURS: [{}, ours],  # no result in the first round
        "pool": [{"version": "2", "result_ms": duration_ms} for duration_ms in (1.0, 300.0)],
        "cp": [{"version": "3", "in_ms": 100.0}] * 2,
    }

    text = report.render_tables(report.Comparison(machine={}, rounds=2, results=figures))

    assert "process pool | 3.00 |" in text  # 900 ms / 300 ms, both from the second round
    assert "`sync` | 8.00 |" in text  # 800 ms / 100 ms
    assert "SDK | 0.90 |" in text  # array / array_sdk
    assert "ideal speed | 0.80 |" in text


@pytest.mark.parametrize("cost_ms", [0.2, 4.0, 11.0])
def test_min_granularity_equals_per_task_overhead(cost_ms: float) -> None:
    """The minimum granularity is the task duration that gives 50% utilization."""

    def utilization_at(duration_ms: float) -> float:
        return duration_ms / (duration_ms + cost_ms)

    granularity_ms = sized_workloads.find_min_granularity_ms(utilization_at)
    assert granularity_ms == pytest.approx(cost_ms, rel=0.02)


def test_write_replaces_only_marked_section(comparison: report.Comparison, tmp_path: Path) -> None:
    page = tmp_path / "performance.md"
    (tmp_path / "images").mkdir()
    page.write_text(f"above\n{report.BEGIN}\nold\n{report.END}\nbelow\n")

    for _ in range(2):  # the second write must replace the first
        report.write(comparison, tmp_path)
        text = page.read_text()
        assert text.startswith(f"above\n{report.BEGIN}\n")
        assert text.endswith(f"{report.END}\nbelow\n")
        assert text.count("### Commits") == 1
        assert "old" not in text

    image = ElementTree.parse(tmp_path / "images" / "performance.svg").getroot()
    assert len(image.findall("{*}rect")) == 1 + 3 + 3  # the background, and three bars per system


def test_every_system_has_benchmark_and_title() -> None:
    assert peers.PEERS.keys() == systems.SYSTEMS.keys() == report.TITLES.keys() - {report.BEFORE}
    assert rounds.METRICS.keys() == report.METRICS.keys()


@pytest.mark.parametrize(
    ("metric", "percent_of_release", "regressions"),
    [
        pytest.param("map", (50, 50, 50, 50, 200), ["map"], id="half the throughput in four rounds"),
        pytest.param("map", (50, 50, 50, 90, 90), [], id="half the throughput in three rounds"),
        pytest.param("commit_ms", (20, 20, 20, 20, 20), [], id="lower latency"),
        pytest.param("commit_ms", (900, 900, 900, 900, 900), ["commit_ms"], id="higher latency"),
    ],
)
def test_regression_requires_all_but_one_slow_round(
    metric: str, percent_of_release: tuple[int, ...], regressions: list[str]
) -> None:
    before = dict.fromkeys(report.METRICS, 100)
    ours = [before | {metric: value} for value in percent_of_release]
    figures = {report.BEFORE: [before] * 5, report.OURS: ours}
    assert release.find_regressions(report.Comparison(machine={}, rounds=5, results=figures)) == regressions


def test_benchmark_process_imports_no_internals() -> None:
    """The benchmark also runs against the last release, whose internal modules have other names."""
    program = """
import sys
sys.modules.update(raftd=None, raftctl=None)  # importing either now fails
from scripts.lib.bench import rounds, workloads
"""
    subprocess.run([sys.executable, "-c", program], cwd=peers.ROOT, check=True)

    imports = re.findall(r"(?:from|import) (raft[\w.]+)", inspect.getsource(systems.RaftScheduler))
    assert set(imports) == {"raftctl"}


def test_remeasuring_a_workload_keeps_other_rows_and_sections(tmp_path: Path) -> None:
    page = tmp_path / "performance.md"
    microbenchmarks = f"{report.BEGIN}\nold\n{report.END}\n"
    page.write_text(f"{workload_comparison.BEGIN}\n{report.END}\n{microbenchmarks}")

    for key, wall_ms in (("trees", 1110), ("svc", 2220), ("trees", 3330)):
        usage = {"wall_ms": wall_ms, "cpu_ms": 500, "peak_mib": 70}
        workload_comparison.publish({key: {"machine": {}, "systems": {report.OURS: [usage]}}}, tmp_path)

    text = page.read_text()
    assert re.findall(r"\| ([\d.]+) s \|", text) == ["3.33", "2.22"]
    assert text.count("0.50 s, 70 MiB") == 2
    assert text.endswith(microbenchmarks)
