"""Performance regression check against the last release, run by ``scripts/nightly speed``.

It complements the bytecode budget, which cannot see time spent in C code, the kernel or slot processes.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from scripts.lib.bench import peers, report
from tests.support.old_versions import LAST_RELEASE, find_release

ROUNDS = 5
TOLERANCE = 0.8
"""Minimum acceptable speed, as a fraction of the release's."""

METRICS = (*report.CALLS, "programs", "commit_ms", "commits_64", "commits_256", "failover_ms")
"""Metrics that are quick to measure."""


def prepare_release(directory: Path) -> peers.Runner:
    """Return a runner for the last release. Exit if the history lacks it."""
    try:
        commit = find_release(LAST_RELEASE)
    except LookupError as error:
        sys.exit(str(error))
    return peers.prepare_revision(commit, directory)


def find_regressions(comparison: report.Comparison) -> list[str]:
    """Return the metrics that miss `TOLERANCE` in all but at most one round. Noise can halve any single result."""
    return [key for key in METRICS if comparison.speedups(report.BEFORE, key)[-2] < TOLERANCE]


def bench_release() -> None:
    """Speed relative to the last release; fails on a clear regression."""
    with tempfile.TemporaryDirectory(prefix="bench-release-") as scratch:
        runners = {
            report.BEFORE: prepare_release(Path(scratch)),
            report.OURS: peers.Runner(report.OURS, Path(sys.executable)),
        }
        comparison = peers.compare(runners, ROUNDS, peers.DURATION_S, METRICS)
    print(report.render_speedups(comparison))
    if not comparison.is_complete:
        sys.exit("a measurement failed")
    if regressions := find_regressions(comparison):
        sys.exit(
            f"slower than the last release: {', '.join(regressions)}\ntry: scripts/budget --against COMMIT"
        )
