"""How ``scripts/bench`` records and reports figures. No test measures anything."""

from __future__ import annotations

import inspect
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from scripts.lib.bench import measure, peers, release, report, results, rounds, systems
from scripts.lib.bench.metrics import METRICS, OURS, TITLES

RUN = results.Run(
    version="9.0",
    commit="abc",
    machine="2 cores",
    date="2030-01-01",
    figures={
        OURS: [{"map": 100, "submit": 100, "call_ms": 10}],
        "ray": [{"map": 200, "submit": 50, "call_ms": 2, "result_ms": 1}],
        "dask": [{"map": 50, "call_ms": 20}],
    },
)


def test_losses_list_only_better_systems_largest_gap_first() -> None:
    assert report.render_losses(RUN).splitlines()[2:] == [
        f"| {METRICS['call_ms'].title} | 10 ms | Ray (5x) |",
        f"| {METRICS['map'].title} | 100/s | Ray (2x) |",
    ]


@pytest.mark.parametrize("failure", [[{"killed": 1}], []], ids=["killed attempt", "failed run"])
def test_surviving_size_ends_at_first_failure(failure: list[results.Figures]) -> None:
    run = replace(RUN, figures={"500": [{"killed": 0}], "750": failure, "1000": [{"killed": 0}]})
    assert re.findall(r"\d+", report.describe_survivors(run)) == ["500", "750"]


def test_new_results_make_all_outputs_stale_until_written(tmp_path: Path) -> None:
    outputs = {*report.PAGES, report.CHART}
    (tmp_path / report.CHART).parent.mkdir(parents=True)
    for name in (*outputs, results.PATH):
        shutil.copy(results.ROOT / name, tmp_path / name)

    results.save(results.COMPARISON, RUN, tmp_path)
    assert report.render_stale(tmp_path).keys() == outputs
    report.write(tmp_path)
    assert not report.render_stale(tmp_path)
    assert results.load(tmp_path)["failover"] == results.load()["failover"]


def test_repeating_one_system_keeps_only_comparable_figures() -> None:
    run = replace(RUN, figures={})
    kept = measure.keep_other_systems(run, RUN, ["ray"])
    assert (kept.values(OURS, "map"), kept.values("ray", "map")) == ([100], [])

    newer = replace(run, commit="def")
    assert not measure.keep_other_systems(newer, RUN, list(TITLES)).figures
    with pytest.raises(SystemExit):
        measure.keep_other_systems(newer, RUN, ["ray"])


class TunableSystem(systems.Pool):
    """A system whose first and last settings are neither the lowest nor the highest."""

    def apply_tunings(self, metric: str) -> Iterator[None]:
        for setting in (2.0, 1.0, 4.0, 3.0):
            self.setting = setting
            yield


class FakeRound(rounds.Round):
    """Reports the system's setting as the result."""

    _system: TunableSystem

    async def _measure_once(self, name: str) -> float:
        return self._system.setting


@pytest.mark.parametrize(("metric", "best"), [("call_ms", 1.0), ("submit", 4.0)])
async def test_round_reports_best_tuning(metric: str, best: float) -> None:
    assert await FakeRound(TunableSystem(), scale=1).measure(metric) == best


def test_every_system_has_benchmark_and_title() -> None:
    measured = {OURS}.union(*(metric.peers for metric in METRICS.values()))
    assert peers.PEERS.keys() == systems.SYSTEMS.keys() == TITLES.keys() == measured
    assert measure.SIZING.keys() == report.SIZING_TABLES.keys()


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
    before = dict.fromkeys(METRICS, 100)
    ours = [before | {metric: value} for value in percent_of_release]
    assert release.find_regressions([before] * 5, ours) == regressions


def test_benchmark_process_imports_no_internals() -> None:
    """The benchmark also runs against the last release, whose internal modules have other names."""
    program = """
import sys
sys.modules.update(raftd=None, raftctl=None)  # importing either now fails
from scripts.lib.bench import rounds, workloads
"""
    subprocess.run([sys.executable, "-c", program], cwd=results.ROOT, check=True)

    imports = re.findall(r"(?:from|import) (raft[\w.]+)", inspect.getsource(systems.RaftScheduler))
    assert set(imports) == {"raftctl"}
