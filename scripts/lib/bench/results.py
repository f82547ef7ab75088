"""docs/performance.json, the source of all published figures."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[3]
PATH = "docs/performance.json"
COMPARISON = "comparison"
FEATURES = "features"
FAILOVER = "failover"
MAX_BUSY_PERCENT = 20

Figures = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Run:
    """One benchmark's figures and their origin.

    Attributes:
        commit: the last commit that changed the product code.
        scale: the multiplier of all sizes and durations.
        busy_percent: the machine's CPU use before the run, if known.
        fsync_ms: the median time to write and sync 4 KiB, if known.
        task_steps: the amount of work in a one-second task, if the run has such tasks.
        figures: each round's figures, by system or case. Failed measurements are missing. A job that did not finish
            has the reason instead of a duration.
    """

    version: str
    commit: str
    machine: str
    date: str
    rounds: int = 1
    scale: float = 1.0
    busy_percent: int | None = None
    fsync_ms: float | None = None
    task_steps: int = 0
    figures: dict[str, list[Figures]] = field(default_factory=dict)

    @property
    def is_trial(self) -> bool:
        """Whether the run was scaled or shared the machine, which makes its figures meaningless."""
        return self.scale != 1 or (self.busy_percent or 0) > MAX_BUSY_PERCENT

    @property
    def setup(self) -> tuple[object, ...]:
        """What two runs must have in common for their figures to be merged."""
        return self.commit, self.machine, self.rounds, self.scale, self.is_trial

    def values(self, name: str, key: str) -> list[Any]:
        """Return a figure from each round that measured it."""
        return [figures[key] for figures in self.figures.get(name, ()) if key in figures]


def load(root: Path = ROOT) -> dict[str, Run]:
    """Return the latest run of each benchmark."""
    return {name: Run(**fields) for name, fields in json.loads((root / PATH).read_bytes()).items()}


def save(benchmark: str, run: Run, root: Path = ROOT) -> None:
    """Replace one benchmark's run."""
    runs = load(root) | {benchmark: run}
    (root / PATH).write_text(json.dumps(runs, default=asdict, indent=1) + "\n")
