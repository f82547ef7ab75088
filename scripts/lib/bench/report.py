"""Renders ``scripts/bench peers`` results into docs/performance.md and docs/images/performance.svg."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from typing import Any
from xml.sax.saxutils import escape

BEGIN = "<!-- written by scripts/bench peers: -->"
END = "<!-- end -->"

OURS = "raft-scheduler"
BEFORE = "before"
"""The system name of the ``--before`` version, which is printed but never published."""

TITLES = {
    BEFORE: "before",
    OURS: "**this project**",
    "etcd": "etcd",
    "ray": "Ray",
    "dask": "Dask",
    "celery": "Celery, fsync always",
    "celery-everysec": "Celery, fsync every second",
    "dbos": "DBOS on PostgreSQL",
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
    results: Mapping[str, Sequence[Mapping[str, Any]]]

    @property
    def is_complete(self) -> bool:
        """Whether every measurement succeeded."""
        return all(all(rounds) for rounds in self.results.values())

    def speedups(self, peer: str, key: str) -> list[float]:
        """Return this project's speedup over another system in each round, worst first."""
        rounds = zip(self.results.get(OURS, ()), self.results[peer], strict=False)
        ratios = [ours[key] / theirs[key] for ours, theirs in rounds if key in ours and key in theirs]
        return sorted(1 / ratio if key.endswith("_ms") else ratio for ratio in ratios)

    def values(self, system: str, key: str) -> list[float]:
        """Return a metric's value from each round that measured it."""
        return [result[key] for result in self.results[system] if key in result]

    def systems(self, *keys: str) -> list[str]:
        """Return the systems that report any of these metrics."""
        return [system for system in self.results if any(self.values(system, key) for key in keys)]

    def cpu_ms(self, system: str, workload: str) -> dict[str, float]:
        """Return the median CPU time per operation by process role, such as ``leader``."""
        samples = [
            result["cpu_ms"][workload]
            for result in self.results[system]
            if workload in result.get("cpu_ms", ())
        ]
        return {
            role: median(result[role] for result in samples)
            for role in ROLES
            if samples and role in samples[0]
        }


def format_rate(*values: float) -> str:
    """Format a throughput, optionally followed by its range."""
    return _format_range([f"{value:,.0f}" for value in values])


def format_duration(*values_ms: float) -> str:
    """Format a duration, optionally followed by its range. From 100 ms, the unit is seconds."""
    if values_ms[0] < 100:
        return _format_range([f"{value:.1f}" for value in values_ms], " ms")
    return _format_range([f"{value / 1000:.2f}" for value in values_ms], " s")


def _format_ratio(*values: float) -> str:
    return _format_range([f"{value:.2f}" for value in values])


def _format_range(texts: Sequence[str], unit: str = "") -> str:
    middle, *bounds = texts
    if len(set(texts)) == 1:
        return f"{middle}{unit}"
    return f"{middle}{unit} ({' to '.join(bounds)})"


CALLS = {
    "map": ("`map`, per second", format_rate),
    "submit": ("`submit` loop, per second", format_rate),
    "batches": ("Manual batches, per second", format_rate),
    "call_ms": ("One call at a time", format_duration),
}
SHORT_CALLS = {
    "utilization": ("Utilization with a `map` of 3 ms calls", _format_ratio),
    "min_granularity_ms": ("Minimum task duration for 50% utilization", format_duration),
}
VALUES = {
    "argument_ms": ("100 MB argument", format_duration),
    "result_ms": ("100 MB result", format_duration),
    "shared_ms": ("20 MB array shared by 200 calls", format_duration),
    "values_ms": ("50 calls with 1 MB in and out", format_duration),
}
FILES = {
    "in_ms": ("1 GB input (`--in`)", format_duration),
    "out_ms": ("1 GB output (`--out`)", format_duration),
}
PROGRAMS = {
    "programs": ("Programs per second", format_rate),
    "array": ("`run --array 1-1000 true`, per second", format_rate),
    "array_sdk": ("Same array via the SDK", format_rate),
}
COMMITS = {
    "commit_ms": ("Latency, one client", format_duration),
    "commits_64": ("64 callers, per second", format_rate),
    "commits_256": ("256 callers, per second", format_rate),
    "failover_ms": ("Failover, killed leader", format_duration),
    "frozen_failover_ms": ("Failover, unresponsive leader", format_duration),
}
TABLES: dict[str, Mapping[str, tuple[str, Callable[..., str]]]] = {
    "Python calls": CALLS,
    "Task granularity": SHORT_CALLS,
    "Large values": VALUES,
    "Files": FILES,
    "Programs": PROGRAMS,
    "Commits": COMMITS,
}
METRICS = {key: column for columns in TABLES.values() for key, column in columns.items()}

BASELINES = {
    **dict.fromkeys(VALUES, "time with a process pool"),
    **dict.fromkeys(FILES, "time with `cp` and `sync`"),
    "array": "throughput via the SDK",
    "utilization": "ideal speed",
}
"""Baseline descriptions for the metrics that are also reported as ratios."""


def render_tables(comparison: Comparison) -> str:
    """Render the generated section of performance.md."""
    lines = []
    for title, columns in TABLES.items():
        if comparison.systems(*columns):
            lines += [f"### {title}", "", *_render_metrics(comparison, columns), ""]
    lines += ["### Baselines", "", *_render_baselines(comparison), ""]
    lines += ["### CPU time", "", *_render_cpu_times(comparison), "", "### Microbenchmark environment", ""]
    versions = ", ".join(
        dict.fromkeys(result["version"] for rows in comparison.results.values() for result in rows if result)
    )
    machine = {**comparison.machine, "Versions": versions, "Rounds": str(comparison.rounds)}
    lines += render_table(["Property", "Value"], [[name, value] for name, value in machine.items()])
    return "\n".join(lines)


def render_speedups(comparison: Comparison) -> str:
    """Render a table of this project's speedup over each other system."""
    keys = [key for key in METRICS if comparison.systems(key)]
    rows = [
        [TITLES[system], *(format_spread(comparison.speedups(system, key), _format_ratio) for key in keys)]
        for system in comparison.results
        if system != OURS
    ]
    return "\n".join(render_table(["Speed, relative to", *(f">{key}" for key in keys)], rows))


def _render_baselines(comparison: Comparison) -> Iterator[str]:
    """Yield a table of this project's results relative to their baselines."""
    systems = [system for system in (BEFORE, OURS) if system in comparison.results]
    rows = [
        [
            METRICS[key][0],
            baseline,
            *(
                format_spread(_divide_by_baseline(comparison, system, key), _format_ratio)
                for system in systems
            ),
        ]
        for key, baseline in BASELINES.items()
    ]
    yield from render_table(["Benchmark", "Relative to", *(f">{TITLES[system]}" for system in systems)], rows)


def _divide_by_baseline(comparison: Comparison, system: str, key: str) -> list[float]:
    """Return a metric divided by its baseline, round by round."""
    if key == "utilization":
        return comparison.values(system, key)
    if key == "array":
        peer, baseline_key = system, "array_sdk"
    elif key in FILES:
        peer, baseline_key = "cp", key
    else:
        peer, baseline_key = "pool", key
    rounds = zip(comparison.results[system], comparison.results.get(peer, ()), strict=False)
    return [
        ours[key] / theirs[baseline_key] for ours, theirs in rounds if key in ours and baseline_key in theirs
    ]


def _render_metrics(
    comparison: Comparison, columns: Mapping[str, tuple[str, Callable[..., str]]]
) -> Iterator[str]:
    """Yield a table with each metric's median and range."""
    rows = [
        [
            TITLES[system],
            *(
                format_spread(comparison.values(system, key), formatter)
                for key, (_, formatter) in columns.items()
            ),
        ]
        for system in comparison.systems(*columns)
    ]
    yield from render_table(["System", *(f">{title}" for title, _ in columns.values())], rows)


def format_spread(values: Sequence[float], formatter: Callable[..., str]) -> str:
    """Format the median and range of several rounds."""
    return formatter(median(values), min(values), max(values)) if values else "-"


def _render_cpu_times(comparison: Comparison) -> Iterator[str]:
    workloads = {
        "submit": "call in a `submit` loop",
        "commit_ms": "commit, one client",
        "commits_256": "commit, 256 callers",
    }
    rows = []
    for workload, title in workloads.items():
        for system in comparison.results:
            if cpu_ms := comparison.cpu_ms(system, workload):
                cells = [f"{cpu_ms[role]:.3f}" if role in cpu_ms else "-" for role in ROLES]
                rows.append([title, TITLES[system], *cells, f"{sum(cpu_ms.values()):.3f}"])
    yield from render_table(["CPU ms per", "System", *(f">{role}" for role in ROLES), ">total"], rows)


def render_table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield a Markdown table. A ``>`` prefix on a header right-aligns the column."""
    yield f"| {' | '.join(header.removeprefix('>') for header in headers)} |"
    yield f"|{'|'.join('---:' if header.startswith('>') else '---' for header in headers)}|"
    for row in rows:
        yield f"| {' | '.join(row)} |"


def replace_section(page: Path, begin: str, text: str) -> None:
    """Replace everything between the `begin` marker and the next `END` marker."""
    before, rest = page.read_text(encoding="utf-8").split(begin)
    _, after = rest.split(END, 1)
    page.write_text(f"{before}{begin}\n\n{text}\n\n{END}{after}", encoding="utf-8")


def write(comparison: Comparison, docs: Path) -> None:
    """Update the generated section of performance.md and the chart."""
    comparison = replace(
        comparison, results={name: rows for name, rows in comparison.results.items() if name != BEFORE}
    )
    replace_section(docs / "performance.md", BEGIN, render_tables(comparison))
    (docs / "images" / "performance.svg").write_text(render_chart(comparison), encoding="utf-8")


# --- chart -----------------------------------------------------------------------------------------------------------

PANELS = {
    "map": ("Python calls per second with map and default settings (higher is better)", format_rate),
    "submit": ("Python calls per second in a submit loop (higher is better)", format_rate),
    "batches": ("Python calls per second with manual batches (higher is better)", format_rate),
    "call_ms": ("one Python call at a time (lower is better)", format_duration),
    "argument_ms": ("a Python call with a 100 MB argument (lower is better)", format_duration),
    "programs": ("programs per second, three at a time (higher is better)", format_rate),
    "commits_256": ("commits per second, 256 callers (higher is better)", format_rate),
    "commit_ms": ("one commit at a time (lower is better)", format_duration),
    "failover_ms": (
        "failover: from killing the leader to the next commit (lower is better)",
        format_duration,
    ),
    "frozen_failover_ms": (
        "failover if the leader stops responding, like a lost machine (lower is better)",
        format_duration,
    ),
}
WIDTH = 760
LABEL_WIDTH = 250
BAR_WIDTH = 400
ROW_HEIGHT = 24
TITLE_HEIGHT = 40
FONT = 'font-family="sans-serif" font-size="13"'


def render_chart(comparison: Comparison) -> str:
    """Render the medians as an SVG bar chart."""
    parts = []
    top = 10
    for key, (title, formatter) in PANELS.items():
        values = {system: median(comparison.values(system, key)) for system in comparison.systems(key)}
        parts.append(f'<text x="10" y="{top + 20}" font-weight="bold">{escape(title)}</text>')
        top += TITLE_HEIGHT - 8
        for system, value in values.items():
            length = max(1, round(BAR_WIDTH * value / max(values.values())))
            colour = "#2a7de1" if system == OURS else "#b4bcc8"
            name = escape(TITLES[system].strip("*"))
            parts.append(f'<text x="{LABEL_WIDTH - 8}" y="{top + 15}" text-anchor="end">{name}</text>')
            parts.append(
                f'<rect x="{LABEL_WIDTH}" y="{top + 2}" width="{length}" height="{ROW_HEIGHT - 6}" fill="{colour}"/>'
            )
            parts.append(
                f'<text x="{LABEL_WIDTH + length + 6}" y="{top + 15}">{escape(formatter(value))}</text>'
            )
            top += ROW_HEIGHT
        top += 12
    return render_svg(parts, top)


def render_svg(parts: Sequence[str], height: int) -> str:
    """Wrap SVG elements in a document with a white background."""
    header = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" {FONT}>'
    background = f'<rect width="{WIDTH}" height="{height}" fill="white"/>'
    return "\n".join([header, background, *parts, "</svg>\n"])
