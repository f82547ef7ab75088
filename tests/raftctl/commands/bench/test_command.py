"""``raftctl bench``: its measurements, and its warnings about slow disks and busy machines."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from raftctl.commands.bench import measurements, timing
from raftctl.commands.bench.measurements import Baseline, BenchResult, Measurement, Workbench, diagnose
from raftd.errors import ExitCode
from tests.raftctl.harness.clients import make_client
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.functions import FunctionRunner
from tests.raftctl.harness.shell import Shell


@pytest.fixture
def slots(cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[FunctionRunner]:
    """Run the benchmark's tasks, with a reduced task count."""
    monkeypatch.setattr(measurements, "ROUND_S", 0.0)
    monkeypatch.setattr(measurements, "BURST_SIZE", 5)
    monkeypatch.setattr(measurements, "CONCURRENCY", 3)
    with FunctionRunner(cluster) as made:
        yield made


def test_everything_is_measured_and_deleted(
    shell: Shell, cluster: ThreadedCluster, slots: FunctionRunner
) -> None:
    value = shell("bench", "--duration", "0s", "-o", "json").value
    rows = {one["name"]: one for one in value["measurements"]}
    assert tuple(rows) == tuple(measurements.MEASUREMENTS)
    for name in ("commit", "task", "call"):
        assert rows[name]["p99_ms"] >= rows[name]["p50_ms"] > 0
        assert rows[name]["per_second"] is None
    assert all(rows[name]["per_second"] > 0 for name in ("commits", "bulk", "array", "calls"))
    assert value["skipped"] == {}
    assert (cluster.tasks, shell("job", "list", "-q").out) == ({}, "")


def test_the_results_fit_into_a_terminal(
    shell: Shell, slots: FunctionRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    ran = shell("bench", "--duration", "0s")
    assert ran.code == 0, ran.err
    assert all(f"\n{name} " in ran.out for name in measurements.MEASUREMENTS)
    assert "…" not in ran.out
    assert max(map(len, ran.out.splitlines())) <= 80


@pytest.mark.cluster(allow=())
def test_calls_need_a_node_that_allows_them(
    shell: Shell, cluster: ThreadedCluster, slots: FunctionRunner
) -> None:
    value = shell("bench", "--duration", "0s", "-o", "json").value
    assert list(value["skipped"]) == ["call", "calls"]
    ran = shell("bench", "calls")
    assert ran.code == ExitCode.REJECTED
    assert ran.err == (
        "error: calls cannot be measured: no node allows python tasks\n"
        "try: start `raftd run` again with --allow python\n"
    )


def test_other_work_goes_on_and_is_mentioned(
    shell: Shell, cluster: ThreadedCluster, slots: FunctionRunner
) -> None:
    cluster.hold()
    shell("submit", "noop")
    ran = shell("bench", "commit", "--duration", "0s", "-q")
    assert (ran.out, ran.err) == ("commit\n", "")
    ran = shell("bench", "commit", "--duration", "0s")
    assert "0 running and 1 pending tasks" in ran.err
    assert list(cluster.tasks) == ["t1"]


async def test_an_interrupted_run_leaves_nothing(cluster: ThreadedCluster, slots: FunctionRunner) -> None:
    """The interrupted benchmark also deletes the tasks that it was submitting, although it does not know their ids."""
    async with make_client(cluster) as client:
        unfinished = asyncio.Event()

        async def round_(bench: Workbench, figure: BenchResult) -> None:
            submitting = asyncio.gather(*(bench.submit_delayed() for _ in range(5)))
            await asyncio.sleep(0)
            submitting.cancel()
            unfinished.set()
            await submitting

        measuring = asyncio.create_task(Measurement("", round_).run(Workbench(client), 0))
        await unfinished.wait()
        with pytest.raises(asyncio.CancelledError):
            await measuring
    assert cluster.rpc_count("Submit")
    assert cluster.tasks == {}


def test_unknown_measurements_are_refused(shell: Shell) -> None:
    assert "unknown measurement 'speed'" in shell("bench", "speed").err
    ran = shell("bench", "--kill-leader")
    assert ran.code == ExitCode.USAGE
    assert "requires a local cluster" in ran.err


@pytest.mark.parametrize(
    ("fsync_ms", "loop_lag_ms", "load", "codes"),
    [
        (0.5, 5.0, 0.1, ["good", "limit"]),
        (25.0, 5.0, None, ["slow_disk", "limit"]),
        (0.5, 400.0, None, ["busy_machine", "limit"]),
        (25.0, 5.0, 6.0, ["slow_disk", "busy_machine", "limit"]),
    ],
)
def test_slow_disks_and_busy_machines_are_reported(
    fsync_ms: float, loop_lag_ms: float, load: float | None, codes: list[str]
) -> None:
    found = Baseline({"n1": 0.4, "n2": fsync_ms, "n3": fsync_ms}, fsync_ms, loop_lag_ms, load)
    said = diagnose(found, BenchResult(times_ms=[2.0]))
    assert [one.code for one in said] == codes
    waits_for_disk = "disk-bound" in said[-1].message
    assert waits_for_disk == (fsync_ms > 1)


def test_percentiles_are_measured_values() -> None:
    values = [float(value) for value in range(1, 201)]
    assert [timing.percentile(values, percent) for percent in (0, 50, 99, 100)] == [1, 100, 198, 200]
