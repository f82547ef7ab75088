"""Which results ``scripts/bench peers`` reports, and under which label."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.lib.bench import report, rounds, systems, workload_comparison


class TunableSystem(systems.Pool):
    """A system whose first and last settings are neither the lowest nor the highest."""

    def apply_tunings(self, metric: str) -> Iterator[None]:
        for setting in (2.0, 1.0, 4.0, 3.0):
            self.setting = setting
            yield


class FakeRound(rounds.Round):
    """Reports the system's setting as both the result and the CPU time."""

    _system: TunableSystem

    async def _measure_once(self, name: str) -> float:
        self.cpu_ms[name] = {"system": self._system.setting}
        return self._system.setting


@pytest.mark.parametrize(
    ("metric", "best"),
    [pytest.param("call_ms", 1.0, id="lowest latency"), pytest.param("submit", 4.0, id="highest throughput")],
)
async def test_round_reports_best_tuning_with_its_cpu_time(metric: str, best: float) -> None:
    benchmark = FakeRound(TunableSystem(), duration_s=1, scale=1)
    assert await benchmark.measure(metric) == best
    assert benchmark.cpu_ms == {metric: {"system": best}}


def test_baseline_keeps_its_version_after_next_release(tmp_path: Path) -> None:
    page = tmp_path / "performance.md"
    page.write_text(f"{workload_comparison.BEGIN}\n{report.END}\n")
    usage = [{"wall_ms": 1000, "cpu_ms": 500, "peak_mib": 70}]

    for workload, version in (("trees", "7.0"), ("svc", "8.0")):
        result = {"machine": {}, "release": version, "systems": {report.OURS: usage, report.BEFORE: usage}}
        workload_comparison.publish({workload: result}, tmp_path)

    # The titles of "trees" and "svc" end with their data sets. Next come our time and the baseline release's time.
    text = page.read_text()
    assert "iris | 1.00 s | 7.0: 1.00 s | - |" in text
    assert "digits | 1.00 s | 8.0: 1.00 s | - |" in text
