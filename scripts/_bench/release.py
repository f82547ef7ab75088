"""Compares the speed of this checkout with that of the last release. ``scripts/nightly`` runs it.

The budget of ``scripts/test`` counts bytecodes. Only times show the work of C code, of the kernel and of slots.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from scripts._bench import peers, report

RELEASE = "d408e5131270a0fef8161b89993941b2b04ab981"  # version 0.2.0
ROUNDS = 5
TOLERANCE = 0.8
"""A figure may fall to this share of the expected speed."""

FIGURES = (*report.CALLS, "programs", "commit_ms", "commits_64", "commits_256", "failover_ms")
"""The figures that are quick to measure."""

EXPECTED = {"batches": 0.15, "call_ms": 0.5, "commit_ms": 0.5, "programs": 0.65, "failover_ms": 0.8}
"""The known losses (docs/performance.md), as speeds relative to `RELEASE`. Empty this when you change `RELEASE`."""


def too_slow(found: report.Comparison) -> list[str]:
    """Return the figures that are too slow in all rounds but one. In a single round, noise can halve any figure."""
    return [
        key for key in FIGURES if found.speedups(report.BEFORE, key)[-2] < TOLERANCE * EXPECTED.get(key, 1.0)
    ]


def release() -> None:
    """Speed relative to the last release; fails if it is clearly lower."""
    with tempfile.TemporaryDirectory(prefix="bench-release-") as temporary:
        runners = {
            report.BEFORE: peers.runner_of(RELEASE, Path(temporary)),
            report.OURS: peers.Runner(report.OURS, Path(sys.executable)),
        }
        found = peers.compare(runners, ROUNDS, peers.DURATION_S, FIGURES)
    print(report.ratios(found))
    if not found.is_complete:
        sys.exit("a measurement has failed")
    if slow := too_slow(found):
        sys.exit(f"slower than the last release: {', '.join(slow)}\ntry: scripts/budget --against COMMIT")
