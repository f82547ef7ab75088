"""Benchmarks that need a disposable local cluster, and so cannot be part of ``raftctl bench``.

Results are medians and ranges with their sample size, never a best run. Each benchmark's docstring is its help text.
"""

from __future__ import annotations

import asyncio
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from raftctl import AsyncClient
from raftctl.cluster.launcher import Launcher
from raftctl.cluster.ports import find_free_ports
from raftctl.commands.bench.measurements import Workbench, kill_leader
from raftctl.commands.bench.timing import percentile
from raftctl.discovery.cluster_files import ClusterDirectory
from scripts.lib.bench.processes import cpu_ms, memory_mib

RAFTCTL = str(Path(sys.executable).parent / "raftctl")
KILLS = 50
ENTRIES = 200_000
IDLE_S = 30.0
TILES = 64
FRAME = ("--width", "400", "--height", "225", "--tiles", "8x8", "--samples", "256")


def raftctl(*words: str) -> str:
    """Run raftctl and return its stdout. Exit with its error message if it fails."""
    ran = subprocess.run((RAFTCTL, *words), capture_output=True, text=True, check=False)
    if ran.returncode:
        sys.exit(f"raftctl {' '.join(words)}: exit {ran.returncode}\n{ran.stderr}")
    return ran.stdout


@contextmanager
def cluster(nodes: int) -> Iterator[None]:
    """Run a local cluster for the duration of the block."""
    raftctl("cluster", "up", "-n", str(nodes), "-q")
    try:
        yield
    finally:
        raftctl("cluster", "down", "--purge", "-q")


def figure(name: str, value: str, how: str) -> None:
    """Print one row of the results table."""
    print(f"{name:<46} {value:<34} {how}", flush=True)


def spread(values: list[float], unit: str) -> str:
    """Format values as ``median unit (min to max)``."""
    return f"{statistics.median(values):.1f} {unit} ({min(values):.1f} to {max(values):.1f})"


def seconds(action: Callable[[], object]) -> float:
    """Run `action` and return its wall-clock time in seconds."""
    began_s = time.monotonic()
    action()
    return time.monotonic() - began_s


def start() -> None:
    """Latency of `cluster up -n 5` and `submit noop`."""
    times, submits = [], []
    for _ in range(5):
        times.append(seconds(lambda: raftctl("cluster", "up", "-n", "5", "-q")))
        submits += [1000 * seconds(lambda: raftctl("submit", "noop")) for _ in range(2)]
        raftctl("cluster", "down", "--purge", "-q")
    figure("cluster up -n 5", spread(times, "s"), "5 runs, including interpreter startup")
    figure("raftctl submit noop", spread(submits, "ms"), "10 runs, the same")


def failover() -> None:
    """Time from killing the leader to the next acknowledged command."""

    async def measure() -> list[float]:
        launcher = Launcher(ClusterDirectory("default"))
        async with AsyncClient() as client:
            return [await kill_leader(Workbench(client), launcher) for _ in range(KILLS)]

    with cluster(5):
        times_ms = asyncio.run(measure())
    figure(
        "from SIGKILL of the leader to the next command", spread(times_ms, "ms"), f"{KILLS} kills, 5 nodes"
    )
    figure("the same, p99", f"{percentile(times_ms, 99):.1f} ms", "the same kills")


def idle() -> None:
    """CPU time and memory of idle nodes."""
    with cluster(5):
        pids = [node["pid"] for node in json.loads(raftctl("node", "list", "-o", "json"))]
        time.sleep(IDLE_S)  # let startup activity settle
        before_ms = {pid: cpu_ms([pid]) for pid in pids}
        time.sleep(IDLE_S)
        percents = [(cpu_ms([pid]) - before_ms[pid]) / IDLE_S / 10 for pid in pids]
        memory = [memory_mib(pid) for pid in pids]
    figure("an idle node: CPU use (100 % is one core)", spread(percents, "%"), f"5 nodes over {IDLE_S:.0f} s")
    figure("an idle node: memory of raftd (PSS)", spread(memory, "MiB"), "without supervisor and slots")


def growth() -> None:
    """Memory use and log size after 200,000 entries."""
    with tempfile.TemporaryDirectory() as scratch:
        listen = f"127.0.0.1:{find_free_ports(1)[0]}"
        child = (sys.executable, "-m", "scripts.lib.bench.growth", f"{scratch}/data", listen, str(ENTRIES))
        ran = subprocess.run(child, capture_output=True, text=True, check=False)
    if ran.returncode:
        sys.exit(f"growth: exit {ran.returncode}\n{ran.stderr}")
    before, most, after, took_s, first_index, last_index, log_mib = json.loads(ran.stdout)
    how = f"1 node, {last_index} entries in {took_s:.0f} s"
    figure("memory: initial, peak, final", f"{before:.0f}, {most:.0f}, {after:.0f} MiB", how)
    figure("log size on disk", f"{log_mib:.0f} MiB", f"entries {first_index} to {last_index}")


def render() -> None:
    """Render time on five nodes versus without a cluster."""
    cores = os.cpu_count() or 1
    with tempfile.TemporaryDirectory() as scratch:
        with cluster(5):
            raftctl("submit", "--array", "0-4", "--wait", "render-tile", "--", "0", "--samples", "1")
            pids = [node["pid"] for node in json.loads(raftctl("node", "list", "-o", "json"))]
            nodes_ms, client_ms = -cpu_ms(pids), -children_cpu_ms()
            on_cluster_s = seconds(lambda: raftctl("render", *FRAME, "-o", f"{scratch}/a.png"))
            nodes_ms, client_ms = nodes_ms + cpu_ms(pids), client_ms + children_cpu_ms()
        before_ms = children_cpu_ms()
        alone_s = seconds(lambda: render_alone(Path(scratch), cores)) / cores
        alone_ms = (children_cpu_ms() - before_ms) / cores
    figure("a frame of 64 tiles on 5 nodes", f"{on_cluster_s:.1f} s", f"400x225, 256 samples, {cores} cores")
    figure(
        "the same without a cluster",
        f"{alone_s:.1f} s",
        f"{cores} concurrent frames, one process each, / {cores}",
    )
    figure("speed of the cluster, relative to that", f"{alone_s / on_cluster_s:.2f}", "1 run of each")
    figure(
        "CPU time per tile: rendering, nodes, client",
        ", ".join(f"{used_ms / TILES:.0f}" for used_ms in (alone_ms, nodes_ms, client_ms)) + " ms",
        "nodes: the 5 raftd processes, excluding slots",
    )


def children_cpu_ms() -> float:
    """Return the CPU time of child processes that have exited."""
    times = os.times()
    return 1000 * (times.children_user + times.children_system)


def render_alone(scratch: Path, frames: int) -> None:
    """Render frames concurrently, one process each, to load as many cores as the cluster does."""
    reference = (sys.executable, "-m", "raftd.tasks.render", *FRAME, "--out")
    renderers = [subprocess.Popen((*reference, f"{scratch}/{number}.tiles")) for number in range(frames)]
    exit_codes = [renderer.wait() for renderer in renderers]
    if any(exit_codes):
        sys.exit("the reference was not rendered")
