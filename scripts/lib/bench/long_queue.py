"""What a long queue costs a cluster of three members: memory, snapshots, failovers and restarts."""

from __future__ import annotations

import asyncio
import signal
import sys
import time
from collections.abc import Awaitable, Callable

from raftctl import AsyncClient, Submission
from raftctl.client import diagnostics
from raftctl.cluster.launcher import Launcher
from raftctl.cluster.start_errors import NodesFailed
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.process import send_signal
from scripts.lib.bench.clusters import format_spread, print_result, raftctl
from scripts.lib.bench.leader import slotless_cluster
from scripts.lib.bench.processes import resident_mib

MEMBERS = ("n1", "n2", "n3")
BATCH_SIZE = 10_000
"""A larger job array would create its tasks on demand, which takes almost no memory."""
KILLS = 3
TIMEOUT_S = 600.0

Submitter = Callable[[AsyncClient, range], Awaitable[None]]


async def submit_array(client: AsyncClient, indices: range) -> None:
    """Submit the tasks as one job array."""
    await client.submit(Submission("noop", array=indices))


async def submit_separately(client: AsyncClient, indices: range) -> None:
    """Submit each task with its own argument and request id."""
    for reply in await client.submit_many([Submission("sleep", (str(index / 1000),)) for index in indices]):
        if isinstance(reply, Exception):
            raise reply


async def _time_s(operation: Awaitable[object]) -> float:
    start_s = time.monotonic()
    await operation
    return time.monotonic() - start_s


async def _fail_over(client: AsyncClient) -> tuple[float, float]:
    """Kill the leader. Return the seconds until the next commit, and then until it has restarted and caught up."""
    directory, leader = ClusterDirectory("default"), (await client.status(recent_count=0)).leader
    if not leader or (process := directory.process(leader)) is None:
        sys.exit("the cluster has no running leader")

    async def restart() -> None:
        if failures := (await Launcher(directory, TIMEOUT_S).start()).failures:
            raise NodesFailed(failures)

    send_signal(process.identity, signal.SIGKILL)
    return await _time_s(client.submit(Submission("noop"))), await _time_s(restart())


async def _measure(name: str, submit: Submitter, count: int) -> None:
    async with AsyncClient(timeout=TIMEOUT_S) as client:
        first_term = (await client.status(recent_count=0)).term
        batches = [range(count)[first : first + BATCH_SIZE] for first in range(0, count, BATCH_SIZE)]
        fill_s = sum([await _time_s(submit(client, batch)) for batch in batches])
        print_result(f"{count:,} pending tasks, {name}", f"submitted in {fill_s:.0f} s", "3 members")

        snapshots_s = [await _time_s(diagnostics.take_snapshot(client, member)) for member in MEMBERS]
        infos = [await diagnostics.node_info(client, member) for member in MEMBERS]
        print_result(
            "  snapshot", format_spread(snapshots_s, "s"), f"{infos[0].snapshot_bytes / 2**20:.0f} MiB"
        )
        print_result(
            "  memory (RSS)", format_spread([resident_mib(info.pid) for info in infos], "MiB"), "per member"
        )

        kills = [await _fail_over(client) for _ in range(KILLS)]
        print_result("  failover", format_spread([1000 * kill[0] for kill in kills], "ms"), f"{KILLS} kills")
        print_result("  restart", format_spread([kill[1] for kill in kills], "s"), "from the snapshot")

        status = await client.status(recent_count=0)
        print_result("  other elections", str(status.term - first_term - KILLS), "besides one per kill")
        if status.pending != count + KILLS:
            sys.exit(f"{status.pending:,} tasks are pending instead of {count + KILLS:,}")


def run_queue(name: str, submit: Submitter, count: int) -> None:
    """Queue `count` tasks on a new cluster, and print what they cost."""
    with slotless_cluster():
        raftctl("settings", f"max_queue={count + KILLS}", f"max_queue_memory_bytes={4 * 2**30}")
        asyncio.run(_measure(name, submit, count))


def bench_million() -> None:
    """Memory, snapshot time, failover and restart time with a million pending tasks."""
    run_queue("in job arrays", submit_array, 1_000_000)
    run_queue("separate", submit_separately, 1_000_000)
