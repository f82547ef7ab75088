"""Performance regression check against the last release, run by ``scripts/nightly speed``.

It complements the bytecode budget, which cannot see time spent in C code, the kernel or slot processes.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median

from scripts.lib.bench import peers
from scripts.lib.bench.metrics import METRICS, OURS
from scripts.lib.bench.results import ROOT, Figures
from tests.support.old_versions import LAST_RELEASE, export_packages, find_release

ROUNDS = 5
TOLERANCE = 0.8
"""Minimum acceptable speed, as a fraction of the release's."""

KEYS = ("failover_ms", "call_ms", "submit", "map", "batches", "programs", "commit_ms", "commits_256")
"""Metrics that are quick to measure."""


def _list_speedups(before: Sequence[Figures], after: Sequence[Figures], key: str) -> list[float]:
    """Return the speedup in each round, worst first."""
    cost = METRICS[key].cost
    return sorted(cost(old[key]) / cost(new[key]) for old, new in zip(before, after, strict=True))


def find_regressions(before: Sequence[Figures], after: Sequence[Figures]) -> list[str]:
    """Return the metrics that miss `TOLERANCE` in all but at most one round. Noise can halve any single result."""
    return [key for key in KEYS if _list_speedups(before, after, key)[-2] < TOLERANCE]


def _measure_pairs(commit: str) -> tuple[list[Figures], list[Figures]]:
    """Return the figures of a commit and of this checkout. Exit if a measurement fails."""
    checkout = peers.Runner(OURS, Path(sys.executable), wrapper=())
    rounds: dict[str, list[Figures]] = {"before": [], "after": []}
    with tempfile.TemporaryDirectory(prefix="bench-release-") as scratch:
        packages = export_packages(commit, Path(scratch, "before"))
        runners = {"before": replace(checkout, python_path=f"{packages}:{ROOT}"), "after": checkout}
        for name in peers.interleave(list(runners), ROUNDS):
            figures = peers.measure(runners[name], KEYS)
            if not figures.keys() >= set(KEYS):
                sys.exit("a measurement failed")
            rounds[name].append(figures)
    return rounds["before"], rounds["after"]


def main(arguments: Sequence[str]) -> None:
    """Compare this checkout's speed with the last release, and fail on a clear regression."""
    parser = argparse.ArgumentParser(prog="scripts/bench release", description=main.__doc__)
    parser.add_argument("--against", metavar="COMMIT", help="compare with this commit instead")
    try:
        commit = parser.parse_args(arguments).against or find_release(LAST_RELEASE)
    except LookupError as error:
        sys.exit(str(error))
    before, after = _measure_pairs(commit)
    for key in KEYS:
        speedups = _list_speedups(before, after, key)
        print(f"{key:<12} {median(speedups):.2f} times as fast ({speedups[0]:.2f} to {speedups[-1]:.2f})")
    if regressions := find_regressions(before, after):
        sys.exit(f"slower than {commit}: {', '.join(regressions)}\ntry: scripts/budget --against {commit}")
