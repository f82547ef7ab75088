"""Soak test: each node's memory, file descriptors and disk use under a sustained, mixed load.

The load fills every retention limit several times, so a curve that keeps rising indicates a leak.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import mean

from raftctl import Client, Submission
from raftctl.discovery.cluster_files import ClusterDirectory
from scripts.lib.bench.clusters import print_result, raftctl, temporary_cluster
from scripts.lib.bench.line_chart import Panel, render_line_chart
from scripts.lib.bench.peers import ROOT
from scripts.lib.bench.processes import count_descriptors, descendants, resident_mib
from tests.verification.workload.observer import MIB, used_bytes

CHART = ROOT / "docs" / "images" / "steady.svg"

# About a twentieth of the default limits, which would take hours to fill several times.
SETTINGS = ("max_finished_tasks=5000", "request_retention_ms=1m", "blob_retention_ms=1m")
NODE_CONFIG = """
output_retention_attempts = 500
snapshot_entries = 1_000
snapshot_catchup_entries = 250
segment_bytes = 1_048_576
"""

WORKER = "w1"
TIMEOUT_S = 300

ROUND_S = 4.0
"""Rounds are paced, because whatever is retained for a fixed time grows with the load."""

PRINTING_CALLS = 150
FAILING_CALLS = 20
ARRAY_TASKS = 316
CANCELLED_TASKS = 10
FILE_SIZES_BYTES = (20_000, 1_000_000)  # one is stored in a pack, the other in its own file
TASKS_PER_ROUND = PRINTING_CALLS + FAILING_CALLS + ARRAY_TASKS + CANCELLED_TASKS + 2 * len(FILE_SIZES_BYTES)


@contextlib.contextmanager
def _cluster_with_low_limits() -> Iterator[None]:
    with tempfile.TemporaryDirectory() as scratch:
        config = Path(scratch, "node.toml")
        config.write_text(NODE_CONFIG, encoding="utf-8")
        with temporary_cluster(3, "--workers", "1", "--config", str(config), "--timeout", f"{TIMEOUT_S}s"):
            raftctl("settings", *SETTINGS)
            raftctl("node", "label", WORKER, "steady=yes")
            yield


def _run_calls(client: Client) -> None:
    with contextlib.redirect_stdout(io.StringIO()):  # the client prints what its calls print
        client.gather([client.call(print, os.urandom(200).hex()) for _ in range(PRINTING_CALLS)])
    for future in [client.call(divmod, 1, 0) for _ in range(FAILING_CALLS)]:
        with contextlib.suppress(ZeroDivisionError):
            future.result()


def _run_programs(client: Client, size_bytes: int) -> None:
    """Pass a new file to a program that returns another one, and to a program that fails twice on the worker."""
    with tempfile.TemporaryDirectory() as scratch:
        path = Path(scratch, "input")
        path.write_bytes(os.urandom(size_bytes))
        files = client.upload_files(path)
    argv = ("sh", "-c", "cat input input >output; echo done")
    succeeding = client.submit(Submission("shell", argv, files=files, outputs=("output",)))
    failing = client.submit(
        Submission("shell", ("false",), files=files, require={"steady": "yes"}, retries=1, backoff="1ms..1ms")
    )
    list(client.logs(succeeding.task_id, follow=True))
    [task] = client.wait(succeeding.task_id)
    client.blobs.get(task.output_files["output"].digest)
    client.wait(failing.task_id)


def _run_round(name: str) -> None:
    """Connect a new client, and run calls, programs, a named job and a cancelled job."""
    with Client(timeout=TIMEOUT_S) as client:
        delayed = client.submit(Submission("noop", array=range(CANCELLED_TASKS), delay="1h"))
        _run_calls(client)
        for size_bytes in FILE_SIZES_BYTES:
            _run_programs(client, size_bytes)
        client.submit(Submission("noop", name=name, array=range(ARRAY_TASKS)))
        client.wait(name)
        client.cancel(delayed.job_id)


def _sample(node: str, pid: int) -> dict[str, float]:
    """Return a node's resource usage, by panel title."""
    children_mib = 0.0
    for child in descendants(pid):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the process has exited
            children_mib += resident_mib(child)
    return {
        "raftd memory (MiB)": resident_mib(pid),
        "child process memory (MiB)": children_mib,
        "raftd file descriptors": count_descriptors(pid),
        "disk use (MiB)": used_bytes(ClusterDirectory("default").node(node)) / MIB,
    }


def _print_quarters(name: str, values: list[float]) -> None:
    length = len(values) // 4
    means = [mean(values[quarter * length : (quarter + 1) * length]) for quarter in range(4)]
    print_result(name, ", ".join(f"{value:.1f}" for value in means), "mean of each quarter")


def bench_steady(minutes: float = 60, chart: Path = CHART) -> None:
    """Memory, descriptors and disk use over an hour of mixed load; updates the chart in docs."""
    panels: dict[str, Panel] = defaultdict(lambda: defaultdict(list))
    rounds = 0
    with _cluster_with_low_limits():
        end_s = time.monotonic() + 60 * minutes
        pids = {node["id"]: node["pid"] for node in json.loads(raftctl("node", "list", "-o", "json"))}
        while (start_s := time.monotonic()) < end_s:
            rounds += 1
            _run_round(f"round-{rounds}")
            time.sleep(max(0.0, start_s + ROUND_S - time.monotonic()))
            for node, pid in pids.items():
                for title, value in _sample(node, pid).items():
                    panels[title][node].append(value)
        print(raftctl("node", "list", "-o", "wide"))  # shows the leader, the term and the log length

    task_count = rounds * TASKS_PER_ROUND
    print_result("tasks", f"{task_count:,}", f"{rounds} clients in {minutes} minutes")
    for title, panel in panels.items():
        for name, values in panel.items():
            _print_quarters(f"{title}, {name}", values)
    chart.write_text(render_line_chart(panels, task_count, "tasks"), encoding="utf-8")
