"""``raftctl bench``: measure a running cluster's latency and throughput."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Annotated, Any

import typer
from rich.console import Group, RenderableType
from rich.text import Text

from raftctl.base.durations import parse_duration_ms
from raftctl.base.hints import prog
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.cli.output import emit, notify, progress
from raftctl.client.async_client import AsyncClient
from raftctl.client.models import Status
from raftctl.cluster.launcher import Launcher
from raftctl.commands.bench import measurements
from raftctl.commands.bench.measurements import MEASUREMENTS, Baseline, BenchResult, Finding, Workbench
from raftctl.commands.cluster.local import open_launcher
from raftctl.errors import CliError, UsageError
from raftctl.views import style
from raftctl.views.data import dump_fields
from raftd.errors import ExitCode

app = CommandGroup()

FAILOVER = "failover"


@app.command()
async def bench(
    options: GlobalOptions,
    client: AsyncClient,
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="NAME", help=f"Any of {', '.join(MEASUREMENTS)}. [default: all]"),
    ] = None,
    duration: Annotated[
        str, typer.Option("--duration", metavar="20s", help="Approximate total duration.")
    ] = "20s",
    kill_leader: Annotated[
        bool,
        typer.Option("--kill-leader", help="Also kill the leader and measure failover time (local only)."),
    ] = False,
) -> None:
    """Measure how fast a cluster is, and say what limits it.

    The tasks of the cluster continue, and those of the benchmark are deleted. Use --duration 5m for steadier figures.

    Examples:
      raftctl bench
      raftctl bench commit commits --duration 5s
      raftctl bench --kill-leader
    """
    unknown = [name for name in names or () if name not in MEASUREMENTS]
    if unknown:
        raise UsageError(f"unknown measurement {unknown[0]!r}", f"one of: {', '.join(MEASUREMENTS)}")
    duration_s = parse_duration_ms(duration) / 1000
    with open_launcher(options) if kill_leader else nullcontext() as launcher, progress(options) as show:
        status = await client.status(recent_count=0)
        if launcher is not None:
            _check_failover(status)
        if status.pending or status.running:
            notify(options, f"note: results are degraded by {_describe_load(status)}")
        selected, skipped = _select_measurements(status, names or (), is_local=options.target.is_local)
        budget_s = duration_s / (len(selected) + kill_leader)
        bench = Workbench(client)
        show("checking disks")
        baseline = await measurements.probe_baseline(bench, local=options.target.is_local)
        results: dict[str, BenchResult] = {}
        rows: list[dict[str, Any]] = []
        for name in selected:
            measurement = MEASUREMENTS[name]
            show(f"{name}: {measurement.description} ({len(rows) + 1} of {len(selected) + kill_leader})")
            results[name] = await measurement.run(bench, budget_s)
            rows.append(_result_to_json(name, measurement.description, results[name]))
        if launcher is not None:
            result = await _measure_failover(bench, launcher, budget_s, show)
            rows.append(_result_to_json(FAILOVER, "leader kill to next submission", result))
    findings = measurements.diagnose(baseline, results.get("commit"))
    report = {
        "cluster": client.cluster,
        "leader": status.leader,
        "nodes": sum(not row.is_removed for row in status.nodes),
        "slots": sum(row.slots for row in status.nodes),
        "measurements": rows,
        "skipped": skipped,
        **_conditions_to_json(baseline, findings),
    }
    emit(options, report, [row["name"] for row in rows], lambda: _render_report(report, findings))


def _select_measurements(
    status: Status, names: Sequence[str], *, is_local: bool
) -> tuple[list[str], dict[str, str]]:
    """Return the measurements to run, and the reason for skipping each of the others.

    Raises:
        CliError: no node has slots, or an explicitly requested measurement cannot run.
    """
    kinds = {kind for row in status.nodes if row.slots for kind in row.kinds}
    if not kinds:
        raise CliError(
            "nothing can be measured: no node has slots", f"{prog()} node add --worker", ExitCode.REJECTED
        )
    selected, skipped = [], {}
    for name in names or MEASUREMENTS:
        kind = MEASUREMENTS[name].kind
        if kind in kinds:
            selected.append(name)
            continue
        reason = f"no node allows {kind} tasks"
        restart = f"{prog()} cluster restart" if is_local else "start `raftd run` again with"
        hint = f"{restart} --allow {kind}"
        if names:
            raise CliError(f"{name} cannot be measured: {reason}", hint, ExitCode.REJECTED)
        skipped[name] = f"{reason}; {hint}"
    return selected, skipped


def _describe_load(status: Status) -> str:
    return f"{status.running} running and {status.pending} pending tasks"


def _check_failover(status: Status) -> None:
    """Raise CliError if killing the leader could disrupt other work or lose the quorum."""
    if status.pending or status.running:
        raise CliError(
            f"killing the leader would disturb other work: {_describe_load(status)}",
            f"{prog()} cluster wait --for idle",
            ExitCode.REJECTED,
        )
    if status.quorum.up - 1 <= status.quorum.voters // 2:
        raise CliError(
            f"killing the leader would lose the quorum: {status.quorum.up} of {status.quorum.voters} voters are up",
            f"bring up three nodes: {prog()} cluster start, or {prog()} node add",
            ExitCode.REJECTED,
        )


async def _measure_failover(
    bench: Workbench, launcher: Launcher, duration_s: float, show: Callable[[str], None]
) -> BenchResult:
    """Kill the leader repeatedly for `duration_s` seconds, and measure each outage."""
    result = BenchResult()
    deadline_s = time.monotonic() + duration_s
    while not result.times_ms or time.monotonic() < deadline_s:
        show(f"{FAILOVER}: killing the leader (kill {len(result.times_ms) + 1})")
        result.times_ms.append(await measurements.kill_leader(bench, launcher))
    await bench.clean_up()
    return result


_COLOURS = {"good": "green", "slow_disk": "yellow", "busy_machine": "yellow"}


def _result_to_json(name: str, description: str, result: BenchResult) -> dict[str, Any]:
    """Convert a result to JSON data. ``per_second`` is null for latency measurements."""
    return {
        "name": name,
        "what": description,
        "p50_ms": _round_float(result.p50_ms),
        "p99_ms": _round_float(result.p99_ms),
        "per_second": _round_float(result.per_second),
        "count": len(result.times_ms) or None,
        "rounds": len(result.rates) or None,
    }


def _conditions_to_json(baseline: Baseline, findings: Sequence[Finding]) -> dict[str, Any]:
    """Convert the baseline and findings to JSON data."""
    return {
        **{key: _round_float(value) for key, value in dump_fields(baseline, fsync_ms="").items()},
        "fsync_ms": {name: _round_float(value) for name, value in baseline.fsync_ms.items()},
        "findings": [dump_fields(finding) for finding in findings],
    }


def _render_report(report: Mapping[str, Any], findings: Sequence[Finding]) -> Group:
    """Render the results table, followed by the findings."""
    columns = ("NAME", "MEASURED", ">P50", ">P99", ">A SECOND")
    note = f"nodes {report['nodes']}, slots {report['slots']}, leader {report['leader']}"
    table = style.make_table("Benchmark", *columns, note=note)
    for row in report["measurements"]:
        table.add_row(
            Text(row["name"], style="bold"),
            row["what"],
            _format_ms(row["p50_ms"]),
            _format_ms(row["p99_ms"]),
            "-" if row["per_second"] is None else f"{row['per_second']:,.0f}",
        )
    parts: list[RenderableType] = [table, Text()]
    for reason in dict.fromkeys(report["skipped"].values()):
        names = ", ".join(name for name, cause in report["skipped"].items() if cause == reason)
        parts.append(Text(f"not measured: {names}: {reason}", style="yellow"))
    for finding in findings:
        parts.append(Text(finding.message, style=_COLOURS.get(finding.code, "")))
        if finding.hint:
            parts.append(Text(f"  {finding.hint}", style="dim"))
    return Group(*parts)


def _format_ms(value: float | None) -> str:
    return "-" if value is None else f"{value:,.1f} ms" if value < 100 else f"{value:,.0f} ms"


def _round_float(value: Any) -> Any:
    return round(value, 3) if isinstance(value, float) else value
