"""Renders ``scripts/bench peers`` results into docs/performance.md and docs/images/performance.svg."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from typing import Any
from xml.sax.saxutils import escape

BEGIN, END = "<!-- written by scripts/bench peers: -->", "<!-- end -->"

OURS, BEFORE = "raft-scheduler", "before"
"""System names for this checkout and for the ``--before`` version, which is printed but never published."""

TITLES = {
    BEFORE: "before",
    OURS: "**this project**",
    "etcd": "etcd",
    "ray": "Ray",
    "dask": "Dask",
    "celery": "Celery, fsync each time",
    "celery-everysec": "Celery, fsync each second",
    "pool": "ProcessPoolExecutor",
    "joblib": "joblib",
    "hyperqueue": "HyperQueue",
    "parallel": "GNU parallel",
    "xargs": "xargs -P 3",
    "cp": "`cp` and `sync`",
}
ROLES = ("leader", "followers", "workers", "system", "client")


@dataclass(frozen=True, slots=True)
class Comparison:
    """Results of all rounds for all systems.

    Attributes:
        machine: hardware and software description.
        results: each system's metrics, one mapping per round. A failed round is empty.
    """

    machine: Mapping[str, str]
    rounds: int
    figures: Mapping[str, Sequence[Mapping[str, Any]]]

    @property
    def is_complete(self) -> bool:
        """Whether every measurement succeeded."""
        return all(map(all, self.figures.values()))

    def speedups(self, other: str, key: str) -> list[float]:
        """Return this project's speedup over another system in each round, worst first."""
        rounds = zip(self.figures.get(OURS, ()), self.figures[other], strict=False)
        ratios = [ours[key] / theirs[key] for ours, theirs in rounds if key in ours and key in theirs]
        return sorted(1 / ratio if key.endswith("_ms") else ratio for ratio in ratios)

    def values(self, system: str, key: str) -> list[float]:
        """Return a metric's value from each round that measured it."""
        return [one[key] for one in self.figures[system] if key in one]

    def systems(self, *keys: str) -> list[str]:
        """Return the systems that report any of these metrics."""
        return [system for system in self.figures if any(self.values(system, key) for key in keys)]

    def cpu_ms(self, system: str, work: str) -> dict[str, float]:
        """Return the median CPU time per operation by process role, such as ``leader``."""
        found = [one["cpu_ms"][work] for one in self.figures[system] if work in one.get("cpu_ms", ())]
        return {role: median(one[role] for one in found) for role in ROLES if found and role in found[0]}


def rate(*values: float) -> str:
    """Format a throughput, optionally followed by its range."""
    return _with_range([f"{value:,.0f}" for value in values])


def time(*values_ms: float) -> str:
    """Format a duration, optionally followed by its range. From 100 ms, the unit is seconds."""
    if values_ms[0] < 100:
        return _with_range([f"{value:.1f}" for value in values_ms], " ms")
    return _with_range([f"{value / 1000:.2f}" for value in values_ms], " s")


def _ratio(*values: float) -> str:
    return _with_range([f"{value:.2f}" for value in values])


def _with_range(shown: Sequence[str], unit: str = "") -> str:
    middle, *ends = shown if len(set(shown)) > 1 else shown[:1]
    return f"{middle}{unit}" + (f" ({' to '.join(ends)})" if ends else "")


CALLS = {
    "map": ("`map`, a second", rate),
    "submit": ("Loop of `submit`, a second", rate),
    "batches": ("Batches chosen by hand, a second", rate),
    "call_ms": ("One call at a time", time),
}
SHORT_CALLS = {
    "busy": ("`map` of calls of 3 ms, share of the cores", _ratio),
    "half_busy_ms": ("Shortest task that keeps the cores half busy", time),
}
VALUES = {
    "argument_ms": ("An argument of 100 MB", time),
    "result_ms": ("A result of 100 MB", time),
    "shared_ms": ("One array of 20 MB for 200 calls", time),
    "values_ms": ("50 calls that take and return 1 MB", time),
}
FILES = {"in_ms": ("`--in` of 1 GB", time), "out_ms": ("`--out` of 1 GB", time)}
PROGRAMS = {
    "programs": ("Programs a second", rate),
    "array": ("`run --array 1-1000 true`, a second", rate),
    "array_sdk": ("The same with the SDK", rate),
}
COMMITS = {
    "commit_ms": ("One client", time),
    "commits_64": ("64 callers, a second", rate),
    "commits_256": ("256 callers, a second", rate),
    "failover_ms": ("Failover, killed leader", time),
    "silent_ms": ("Failover, silent leader", time),
}
TABLES: dict[str, Mapping[str, tuple[str, Callable[..., str]]]] = {
    "Python calls": CALLS,
    "Calls of some milliseconds": SHORT_CALLS,
    "Large values": VALUES,
    "Files": FILES,
    "Programs": PROGRAMS,
    "Commits": COMMITS,
}
METRICS = {key: column for columns in TABLES.values() for key, column in columns.items()}

BASELINES = {
    **dict.fromkeys(VALUES, "the time of a process pool"),
    **dict.fromkeys(FILES, "the time of `cp` and `sync`"),
    "array": "the speed of the SDK",
    "busy": "the ideal speed",
}
"""Baseline descriptions for the metrics that are also reported as ratios."""


def render_tables(found: Comparison) -> str:
    """Render the generated section of performance.md."""
    lines = []
    for title, columns in TABLES.items():
        if found.systems(*columns):
            lines += [f"### {title}", "", *_figures(found, columns), ""]
    lines += ["### Baselines", "", *_baselines(found), ""]
    lines += ["### CPU time", "", *_cpu(found), "", "### Machine", ""]
    versions = ", ".join(
        dict.fromkeys(one["version"] for rows in found.figures.values() for one in rows if one)
    )
    machine = {**found.machine, "Versions": versions, "Rounds": str(found.rounds)}
    lines += _table(["", ""], [[name, value] for name, value in machine.items()])
    return "\n".join(lines)


def ratios(found: Comparison) -> str:
    """Render a table of this project's speedup over each other system."""
    keys = [key for key in METRICS if found.systems(key)]
    rows = [
        [TITLES[system], *(_spread(found.speedups(system, key), _ratio) for key in keys)]
        for system in found.figures
        if system != OURS
    ]
    return "\n".join(_table(["Speed, relative to", *(f">{key}" for key in keys)], rows))


def _baselines(found: Comparison) -> Iterator[str]:
    """Yield a table of this project's results relative to their baselines."""
    systems = [system for system in (BEFORE, OURS) if system in found.figures]
    rows = [
        [METRICS[key][0], baseline, *(_spread(_multiples(found, system, key), _ratio) for system in systems)]
        for key, baseline in BASELINES.items()
    ]
    yield from _table(["Work", "As a multiple of", *(f">{TITLES[system]}" for system in systems)], rows)


def _multiples(found: Comparison, system: str, key: str) -> list[float]:
    """Return a metric divided by its baseline, round by round."""
    if key == "busy":
        return found.values(system, key)
    other, base = (system, "array_sdk") if key == "array" else ("cp" if key in FILES else "pool", key)
    rounds = zip(found.figures[system], found.figures.get(other, ()), strict=False)
    return [ours[key] / theirs[base] for ours, theirs in rounds if key in ours and base in theirs]


def _figures(found: Comparison, columns: Mapping[str, tuple[str, Callable[..., str]]]) -> Iterator[str]:
    """Yield a table with each metric's median and range."""
    rows = [
        [TITLES[system], *(_spread(found.values(system, key), show) for key, (_, show) in columns.items())]
        for system in found.systems(*columns)
    ]
    yield from _table(["System", *(f">{title}" for title, _ in columns.values())], rows)


def _spread(values: Sequence[float], show: Callable[..., str]) -> str:
    return show(median(values), min(values), max(values)) if values else "-"


def _cpu(found: Comparison) -> Iterator[str]:
    works = {
        "submit": "a call in a loop of `submit`",
        "commit": "a commit, one client",
        "commits_256": "a commit, 256 callers",
    }
    rows = []
    for work, title in works.items():
        for system in found.figures:
            if spent := found.cpu_ms(system, work):
                cells = [f"{spent[role]:.3f}" if role in spent else "-" for role in ROLES]
                rows.append([title, TITLES[system], *cells, f"{sum(spent.values()):.3f}"])
    yield from _table(["Milliseconds of", "System", *(f">{role}" for role in ROLES), ">sum"], rows)


def _table(heads: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield a Markdown table. A ``>`` prefix on a header right-aligns the column."""
    yield f"| {' | '.join(head.removeprefix('>') for head in heads)} |"
    yield f"|{'|'.join('---:' if head.startswith('>') else '---' for head in heads)}|"
    for row in rows:
        yield f"| {' | '.join(row)} |"


def write(found: Comparison, docs: Path) -> None:
    """Update the generated section of performance.md and the chart."""
    found = replace(found, figures={name: rows for name, rows in found.figures.items() if name != BEFORE})
    page = docs / "performance.md"
    text = page.read_text(encoding="utf-8")
    before, rest = text.split(BEGIN)
    after = rest.split(END)[1]
    page.write_text(f"{before}{BEGIN}\n\n{render_tables(found)}\n\n{END}{after}", encoding="utf-8")
    (docs / "images" / "performance.svg").write_text(picture(found), encoding="utf-8")


# --- chart -----------------------------------------------------------------------------------------------------------

PANELS = {
    "map": ("Python calls a second with map and default settings (more is better)", rate),
    "submit": ("Python calls a second in a loop of submit (more is better)", rate),
    "batches": ("Python calls a second in batches chosen by hand (more is better)", rate),
    "call_ms": ("one Python call at a time (less is better)", time),
    "argument_ms": ("a Python call with an argument of 100 MB (less is better)", time),
    "programs": ("programs a second, three at a time (more is better)", rate),
    "commits_256": ("commits a second, 256 callers (more is better)", rate),
    "commit_ms": ("one commit at a time (less is better)", time),
    "failover_ms": ("failover: from killing the leader to the next commit (less is better)", time),
    "silent_ms": ("failover if the leader falls silent, as a lost machine does (less is better)", time),
}
WIDTH, LABEL, BAR, ROW, HEAD = 760, 250, 400, 24, 40
FONT = 'font-family="sans-serif" font-size="13"'


def picture(found: Comparison) -> str:
    """Render the medians as an SVG bar chart."""
    parts, top = [], 10
    for key, (title, show) in PANELS.items():
        values = {system: median(found.values(system, key)) for system in found.systems(key)}
        parts.append(f'<text x="10" y="{top + 20}" font-weight="bold">{escape(title)}</text>')
        top += HEAD - 8
        for system, value in values.items():
            length = max(1, round(BAR * value / max(values.values())))
            colour = "#2a7de1" if system == OURS else "#b4bcc8"
            name = escape(TITLES[system].strip("*"))
            parts.append(f'<text x="{LABEL - 8}" y="{top + 15}" text-anchor="end">{name}</text>')
            parts.append(
                f'<rect x="{LABEL}" y="{top + 2}" width="{length}" height="{ROW - 6}" fill="{colour}"/>'
            )
            parts.append(f'<text x="{LABEL + length + 6}" y="{top + 15}">{escape(show(value))}</text>')
            top += ROW
        top += 12
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {top}" {FONT}>'
    background = f'<rect width="{WIDTH}" height="{top}" fill="white"/>'
    return "\n".join([head, background, *parts, "</svg>\n"])
