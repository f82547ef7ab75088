"""What a long queue costs a cluster of three members: memory, snapshots, failovers and restarts."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Awaitable, Callable
from statistics import median

from raftctl import AsyncClient, Submission
from raftctl.cluster.launcher import Launcher
from raftctl.cluster.start_errors import NodesFailed
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.process import send_signal
from scripts.lib.bench.clusters import raftctl
from scripts.lib.bench.leader import slotless_cluster
from scripts.lib.bench.processes import resident_mib
from scripts.lib.bench.results import Figures

MEMBERS = ("n1", "n2", "n3")
BATCH_SIZE = 10_000
"""A larger job array would create its tasks on demand, which takes almost no memory."""
KILLS = 3
TIMEOUT_S = 600.0

Submitter = Callable[[AsyncClient, range], Awaitable[None]]


async def submit_array(client: AsyncClient, indices: range) -> None:
    """Submit the tasks as one job array."""
    await client.submit(Submission("noop", array=indices, no_keep=True))


async def submit_separately(client: AsyncClient, indices: range) -> None:
    """Submit each task with its own argument and request id."""
    for reply in await client.submit_many(
        [Submission("sleep", (str(index / 1000),), no_keep=True) for index in indices]
    ):
        if isinstance(reply, Exception):
            raise reply


async def _time_s(operation: Awaitable[object]) -> float:
    start_s = time.monotonic()
    await operation
    return time.monotonic() - start_s


async def _fail_over(client: AsyncClient) -> tuple[float, float]:
    """Kill the leader. Return the seconds until the next commit, and then until it has restarted and caught up."""
    directory, leader = ClusterDirectory("default"), (await client.status(recent_count=0)).leader
    if not leader or (process := directory.processes.latest(leader)) is None:
        raise RuntimeError("the cluster has no running leader")

    async def restart() -> None:
        if failures := (await Launcher(directory, TIMEOUT_S).start()).failures:
            raise NodesFailed(failures)

    send_signal(process.identity, signal.SIGKILL)
    return await _time_s(client.submit(Submission("noop"))), await _time_s(restart())


async def _measure(submit: Submitter, count: int) -> Figures:
    async with AsyncClient(timeout=TIMEOUT_S) as client:
        first_term = (await client.status(recent_count=0)).term
        batches = [range(count)[first : first + BATCH_SIZE] for first in range(0, count, BATCH_SIZE)]
        fill_s = sum([await _time_s(submit(client, batch)) for batch in batches])

        snapshots_s = [await _time_s(client._internal.cluster.take_snapshot(member)) for member in MEMBERS]
        infos = [await client._internal.cluster.node_info(member) for member in MEMBERS]
        memory_mib = median(resident_mib(info.pid) for info in infos)

        kills = [await _fail_over(client) for _ in range(KILLS)]
        status = await client.status(recent_count=0)
        if status.pending != count + KILLS:
            raise RuntimeError(f"{status.pending:,} tasks are pending instead of {count + KILLS:,}")
    return {
        "submit_s": fill_s,
        "memory_mib": memory_mib,
        "snapshot_s": median(snapshots_s),
        "snapshot_mib": infos[0].snapshot_bytes / 2**20,
        "failover_ms": 1000 * median(failover_s for failover_s, _ in kills),
        "restart_s": median(restart_s for _, restart_s in kills),
        "other_elections": status.term - first_term - KILLS,
    }


def run_queue(submit: Submitter, count: int) -> Figures:
    """Queue `count` tasks on a new cluster, and return what they cost."""
    with slotless_cluster():
        raftctl("settings", f"max_queue={count + KILLS}", f"max_queue_memory_bytes={4 * 2**30}")
        return asyncio.run(_measure(submit, count))
