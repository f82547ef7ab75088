"""``scripts/bench peers workloads``: runs `workloads` on this checkout, the last release and other systems.

docs/performance.json keeps the published results by workload, so that any of them can be remeasured alone.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

from scripts.lib.bench import peers, release, report
from scripts.lib.bench.peers import ROOT, ROUNDS, Runner, log
from scripts.lib.bench.report import BEFORE, OURS
from scripts.lib.bench.workloads import WORKLOADS
from tests.support.old_versions import LAST_RELEASE

BEGIN = "<!-- written by scripts/bench peers workloads: -->"
TITLES = report.TITLES | {
    BEFORE: "Previous release",
    "joblib": "loky",
    "dask": "Dask cluster",
    "pool": "process pool",
    "mitsuba": "plain Mitsuba",
}
TOLERANCE = 0.005
"""Maximum difference between two systems' scores or brightness values: about one step of an 8-bit image."""

Results = dict[str, dict[str, Any]]
"""For each workload: a ``machine`` description, the baseline ``release``, and ``systems``, which holds each
system's `Meter.usage` per round."""


def main(arguments: Sequence[str]) -> None:
    """Measure the selected workloads. Exit with status 1 if any fails, after publishing the others."""
    options = _parse_args(arguments)
    keys = [key for key in WORKLOADS if key in (options.names or WORKLOADS) and key not in options.skip]
    is_published = options.rounds >= ROUNDS and options.scale == 1 and not options.no_write
    results: Results = {}
    with tempfile.TemporaryDirectory(prefix="bench-workloads-") as scratch:
        runners = _prepare_runners(options.environments.absolute(), Path(scratch))
        machine = peers.describe_machine() | {
            "Versions": _describe_versions(runners),
            "Rounds": str(options.rounds),
        }
        for group in dict.fromkeys(WORKLOADS[key].group for key in keys):
            group_keys = [key for key in keys if WORKLOADS[key].group == group]
            measured = _measure_group(runners, group_keys, options.rounds, options.scale)
            for key, systems in measured.items():
                results[key] = {"machine": machine, "release": LAST_RELEASE, "systems": systems}
            if is_published and measured:
                publish(results, ROOT / "docs")

    print(render(results))
    log("updated docs/performance.md" if is_published and results else "docs/performance.md is unchanged")
    if failed := [key for key in keys if key not in results]:
        sys.exit(f"some workloads failed\ntry: scripts/bench peers workloads {' '.join(failed)}")


def _parse_args(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/bench peers workloads",
        description="Run real workloads on this checkout, the last release and other systems. "
        f"A full-scale run of at least {ROUNDS} rounds updates their rows in docs/performance.md.",
    )
    add = parser.add_argument
    add("names", nargs="*", metavar="WORKLOAD", help=f"any of {', '.join(WORKLOADS)}; default: all")
    add("--skip", nargs="+", default=[], metavar="WORKLOAD", help="workloads to omit")
    add("--rounds", type=int, default=ROUNDS, metavar="N", help=f"default: {ROUNDS}")
    add("--scale", type=float, default=1.0, help="workload size multiplier; default: 1")
    add("--no-write", action="store_true", help="only print the results")
    add("--environments", type=Path, default=ROOT / "build/bench", metavar="DIR", help="default: build/bench")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.names + options.skip if name not in WORKLOADS]:
        parser.error(f"unknown workload: {unknown[0]}")
    if min(options.rounds, options.scale) <= 0:
        parser.error("--rounds and --scale must be greater than 0")
    return options


def _prepare_runners(environments: Path, scratch: Path) -> dict[str, Runner]:
    """Install the systems. All but Ray share one environment, and so the same library versions."""
    installer = peers.Installer(environments)
    python = installer.make_environment("workloads", ("scikit-learn", "distributed"))
    ray_python = installer.prepare("ray")
    if python is None or ray_python is None:
        sys.exit("cannot install the other systems")
    # Take this project's dependencies from the development environment.
    (site_packages,) = python.parents[1].glob("lib/*/site-packages")
    (site_packages / "development.pth").write_text(sysconfig.get_path("purelib"))
    return {
        BEFORE: replace(release.prepare_release(scratch), python=python),
        **{name: Runner(name, python) for name in (OURS, "joblib", "dask", "pool", "mitsuba")},
        "ray": Runner("ray", ray_python),
    }


def _describe_versions(runners: Mapping[str, Runner]) -> str:
    program = (
        "import sys, importlib.metadata as m; print(*(f'{n} {m.version(n)}' for n in sys.argv[1:]), sep=', ')"
    )
    packages = {OURS: (OURS, "scikit-learn", "joblib", "dask", "mitsuba"), "ray": ("ray",)}
    return ", ".join(
        subprocess.check_output((runners[system].python, "-c", program, *names), text=True).strip()
        for system, names in packages.items()
    )


def _measure_group(
    runners: Mapping[str, Runner], keys: Sequence[str], rounds: int, scale: float
) -> dict[str, dict[str, list[Any]]]:
    """Return the usage by workload, system and round, or nothing if a run fails or the systems' outputs differ."""
    usage: dict[str, dict[str, list[Any]]] = {
        key: {name: [] for name in (OURS, *WORKLOADS[key].peers)} for key in keys
    }
    names = [name for name in runners if any(name in usage[key] for key in keys)]
    outputs: dict[str, list[float]] = {}
    for round_index, name in peers.interleave(names, rounds):
        start_s = time.monotonic()
        results = peers.measure(
            runners[name], "workloads", str(scale), *(key for key in keys if name in usage[key])
        )
        times = ", ".join(f"{key} {result['usage']['wall_ms']} ms" for key, result in results.items())
        log(
            f"round {round_index + 1}/{rounds}, {name}: {time.monotonic() - start_s:.0f} s  {times or 'FAILED'}"
        )
        if not results:
            return {}
        for key, result in results.items():
            pairs = zip(result["output"], outputs.setdefault(key, result["output"]), strict=True)
            if not all(abs(value - expected) <= TOLERANCE for value, expected in pairs):
                log(f"{key}: the output of {name} differs from that of the first run")
                return {}
            usage[key][name].append(result["usage"])
    return usage


def publish(results: Results, docs: Path) -> None:
    """Merge results into performance.json and regenerate their section of performance.md."""
    path = docs / "performance.json"
    merged = (json.loads(path.read_text()) if path.exists() else {}) | results
    path.write_text(json.dumps(merged, indent=1) + "\n")
    report.replace_section(docs / "performance.md", BEGIN, render(merged))


def render(results: Results) -> str:
    """Render the results as Markdown tables."""
    lines = []
    for heading, formatter in (("Wall time", _format_time), ("CPU time and peak memory", _format_resources)):
        rows = []
        for key in WORKLOADS:
            if key not in results:
                continue
            cells = {name: formatter(rounds) for name, rounds in results[key]["systems"].items()}
            ours = cells.pop(OURS)
            before = f"{results[key]['release']}: {cells.pop(BEFORE)}" if BEFORE in cells else "-"
            others = "; ".join(f"{TITLES[name]} {cell}" for name, cell in cells.items())
            rows.append([WORKLOADS[key].title, ours, before, others or "-"])
        headers = ["Workload", f">{TITLES[OURS]}", f">{TITLES[BEFORE]}", "Other systems"]
        lines += [f"### {heading}", "", *report.render_table(headers, rows), ""]

    # Rows can come from different runs, so list every distinct value.
    machines = [result["machine"] for result in results.values()]
    fields = machines[0] if machines else ()
    rows = [[field, "; ".join(dict.fromkeys(machine[field] for machine in machines))] for field in fields]
    return "\n".join(
        [*lines, "### Workload environment", "", *report.render_table(["Property", "Value"], rows)]
    )


def _format_time(rounds: Sequence[Mapping[str, float]]) -> str:
    return report.format_spread([usage["wall_ms"] for usage in rounds], report.format_duration)


def _format_resources(rounds: Sequence[Mapping[str, float]]) -> str:
    cpu_ms, peak_mib = (median(usage[key] for usage in rounds) for key in ("cpu_ms", "peak_mib"))
    return f"{cpu_ms / 1000:.2f} s, {peak_mib:,.0f} MiB"
