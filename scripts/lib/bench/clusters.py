"""Benchmarks that need a disposable local cluster.

Results are medians and ranges with their sample size, never a best run. Each benchmark's docstring is its help text.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from raftctl import AsyncClient, Submission
from raftctl.cluster.launcher import Launcher
from raftctl.cluster.ports import find_free_ports
from raftctl.cluster.start_errors import NodesFailed
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.process import send_signal
from scripts.lib.bench.processes import cpu_ms, memory_mib
from scripts.lib.bench.timing import percentile

RAFTCTL = str(Path(sys.executable).parent / "raftctl")
KILLS = 50
ENTRIES = 200_000
IDLE_S = 30.0
TILES = 64
FRAME = ("--width", "400", "--height", "225", "--tiles", "8x8", "--samples", "256")


def raftctl(*argv: str) -> str:
    """Run raftctl and return its stdout. Exit with its error message if it fails."""
    process = subprocess.run((RAFTCTL, *argv), capture_output=True, text=True, check=False)
    if process.returncode:
        sys.exit(f"raftctl {' '.join(argv)}: exit {process.returncode}\n{process.stderr}")
    return process.stdout


@contextmanager
def temporary_cluster(nodes: int, *options: str) -> Iterator[None]:
    """Run a local cluster for the duration of the block. `options` are passed to ``cluster up``."""
    raftctl("cluster", "up", "-n", str(nodes), "--slots", "1", "-q", *options)
    try:
        yield
    finally:
        raftctl("cluster", "down", "--purge", "-q")


def print_result(name: str, value: str, conditions: str) -> None:
    """Print one row of the results table."""
    print(f"{name:<46} {value:<34} {conditions}", flush=True)


def format_spread(values: list[float], unit: str) -> str:
    """Format values as ``median unit (min to max)``."""
    return f"{statistics.median(values):.1f} {unit} ({min(values):.1f} to {max(values):.1f})"


def time_action(action: Callable[[], object]) -> float:
    """Run `action` and return its wall-clock time in seconds."""
    start_s = time.monotonic()
    action()
    return time.monotonic() - start_s


def bench_start() -> None:
    """Latency of `cluster up -n 5` and `submit noop`."""
    times = []
    submit_times_ms = []
    for _ in range(5):
        times.append(time_action(lambda: raftctl("cluster", "up", "-n", "5", "-q")))
        submit_times_ms += [1000 * time_action(lambda: raftctl("submit", "noop")) for _ in range(2)]
        raftctl("cluster", "down", "--purge", "-q")
    print_result("cluster up -n 5", format_spread(times, "s"), "5 runs, including interpreter startup")
    print_result(
        "raftctl submit noop", format_spread(submit_times_ms, "ms"), "10 runs, including interpreter startup"
    )


async def kill_leader(client: AsyncClient, launcher: Launcher) -> float:
    """Kill and restart the leader. Return the milliseconds until the cluster accepted a task again."""
    leader = (await client.status(recent_count=0)).leader
    process = launcher.directory.process(leader) if leader else None
    if process is None:
        sys.exit("the cluster has no running leader")
    start_s = time.monotonic()
    send_signal(process.identity, signal.SIGKILL)
    await client.submit(Submission("noop", delay=3_600))
    elapsed_ms = 1000 * (time.monotonic() - start_s)
    if failures := (await launcher.start()).failures:
        raise NodesFailed(failures)
    return elapsed_ms


def bench_failover() -> None:
    """Time from killing the leader to the next acknowledged command."""

    async def measure() -> list[float]:
        launcher = Launcher(ClusterDirectory("default"))
        async with AsyncClient() as client:
            return [await kill_leader(client, launcher) for _ in range(KILLS)]

    with temporary_cluster(5):
        times_ms = asyncio.run(measure())
    print_result(
        "failover after SIGKILL of the leader",
        format_spread(times_ms, "ms"),
        f"{KILLS} kills, 5 nodes",
    )
    print_result("failover, p99", f"{percentile(times_ms, 99):.1f} ms", f"{KILLS} kills, 5 nodes")


def bench_idle() -> None:
    """CPU time and memory of idle nodes."""
    with temporary_cluster(5):
        pids = [node["pid"] for node in json.loads(raftctl("node", "list", "-o", "json"))]
        time.sleep(IDLE_S)  # let startup activity settle
        before_ms = {pid: cpu_ms([pid]) for pid in pids}
        time.sleep(IDLE_S)
        percents = [(cpu_ms([pid]) - before_ms[pid]) / IDLE_S / 10 for pid in pids]
        memory = [memory_mib(pid) for pid in pids]
    print_result(
        "idle node CPU (100 % is one core)",
        format_spread(percents, "%"),
        f"5 nodes over {IDLE_S:.0f} s",
    )
    print_result("idle node memory (PSS)", format_spread(memory, "MiB"), "without supervisor and slots")


def bench_growth() -> None:
    """Memory use and log size after 200,000 entries."""
    with tempfile.TemporaryDirectory() as scratch:
        listen = f"127.0.0.1:{find_free_ports(1)[0]}"
        argv = (sys.executable, "-m", "scripts.lib.bench.growth", f"{scratch}/data", listen, str(ENTRIES))
        process = subprocess.run(argv, capture_output=True, text=True, check=False)
    if process.returncode:
        sys.exit(f"growth: exit {process.returncode}\n{process.stderr}")
    initial_mib, peak_mib, final_mib, elapsed_s, first_index, last_index, log_mib = json.loads(process.stdout)
    conditions = f"1 node, {last_index} entries in {elapsed_s:.0f} s"
    print_result(
        "memory: initial, peak, final", f"{initial_mib:.0f}, {peak_mib:.0f}, {final_mib:.0f} MiB", conditions
    )
    print_result("log size on disk", f"{log_mib:.0f} MiB", f"entries {first_index} to {last_index}")


def bench_render() -> None:
    """Render time on five nodes versus without a cluster."""
    cores = os.cpu_count() or 1
    with tempfile.TemporaryDirectory() as scratch:
        with temporary_cluster(5):
            raftctl("submit", "--array", "0-4", "--wait", "render-tile", "--", "0", "--samples", "1")
            pids = [node["pid"] for node in json.loads(raftctl("node", "list", "-o", "json"))]
            initial_nodes_ms = cpu_ms(pids)
            initial_client_ms = children_cpu_ms()
            on_cluster_s = time_action(lambda: raftctl("render", *FRAME, "-o", f"{scratch}/a.png"))
            nodes_ms = cpu_ms(pids) - initial_nodes_ms
            client_ms = children_cpu_ms() - initial_client_ms

        before_ms = children_cpu_ms()
        baseline_s = time_action(lambda: render_locally(Path(scratch), cores)) / cores
        baseline_ms = (children_cpu_ms() - before_ms) / cores

    print_result("64-tile frame on 5 nodes", f"{on_cluster_s:.1f} s", f"400x225, 256 samples, {cores} cores")
    print_result(
        "64-tile frame without a cluster",
        f"{baseline_s:.1f} s",
        f"{cores} concurrent frames, one process each, / {cores}",
    )
    print_result("cluster speedup", f"{baseline_s / on_cluster_s:.2f}", "1 run of each")
    print_result(
        "CPU time per tile: rendering, nodes, client",
        ", ".join(f"{used_ms / TILES:.0f}" for used_ms in (baseline_ms, nodes_ms, client_ms)) + " ms",
        "nodes: the 5 raftd processes, excluding slots",
    )


def children_cpu_ms() -> float:
    """Return the CPU time of child processes that have exited."""
    times = os.times()
    return 1000 * (times.children_user + times.children_system)


def render_locally(scratch: Path, frames: int) -> None:
    """Render frames concurrently, one process each, to load as many cores as the cluster does."""
    reference = (sys.executable, "-m", "raftd.tasks.render", *FRAME, "--out")
    renderers = [subprocess.Popen((*reference, f"{scratch}/{index}.tiles")) for index in range(frames)]
    exit_codes = [renderer.wait() for renderer in renderers]
    if any(exit_codes):
        sys.exit("the reference render failed")
