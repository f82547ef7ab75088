"""Compares the speed of this checkout with that of the last release. ``scripts/nightly`` runs it.

The budget of ``scripts/test`` counts bytecodes. Only times show the work of C code, of the kernel and of slots.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from scripts.lib.bench import peers, report

RELEASE = "758639bbb644be5a9c54d8daf9e67189e5e264a6"  # version 0.4.0
ROUNDS = 5
TOLERANCE = 0.8
"""A figure may fall to this share of the speed of the release."""

METRICS = (*report.CALLS, "programs", "commit_ms", "commits_64", "commits_256", "failover_ms")
"""The figures that are quick to measure."""


def find_regressions(found: report.Comparison) -> list[str]:
    """Return the figures that are too slow in all rounds but one. In a single round, noise can halve any figure."""
    return [key for key in METRICS if found.speedups(report.BEFORE, key)[-2] < TOLERANCE]


def release() -> None:
    """Speed relative to the last release; fails if it is clearly lower."""
    with tempfile.TemporaryDirectory(prefix="bench-release-") as temporary:
        runners = {
            report.BEFORE: peers.runner_of(RELEASE, Path(temporary)),
            report.OURS: peers.Runner(report.OURS, Path(sys.executable)),
        }
        found = peers.compare(runners, ROUNDS, peers.DURATION_S, METRICS)
    print(report.ratios(found))
    if not found.is_complete:
        sys.exit("a measurement has failed")
    if slow := find_regressions(found):
        sys.exit(f"slower than the last release: {', '.join(slow)}\ntry: scripts/budget --against COMMIT")
