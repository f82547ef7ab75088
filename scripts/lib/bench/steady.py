"""Soak test: member memory under a light, sustained load."""

from __future__ import annotations

import asyncio
import json
import time

from raftctl import AsyncClient, Submission
from scripts.lib.bench.clusters import print_result, raftctl, temporary_cluster
from scripts.lib.bench.processes import memory_mib

TASKS_PER_SECOND = 15


def bench_steady(minutes: int = 45, nodes: int = 3) -> None:
    """Member memory over 45 minutes, at 15 `echo` tasks per second."""

    async def generate_load(pids: list[int]) -> None:
        start_s = time.monotonic()
        async with AsyncClient() as client:
            for task_count in range(1, 60 * TASKS_PER_SECOND * minutes + 1):
                await asyncio.sleep(start_s + task_count / TASKS_PER_SECOND - time.monotonic())
                await client.submit(Submission("shell", ("echo", str(task_count))))
                if task_count % (60 * TASKS_PER_SECOND) == 0:
                    print_result(
                        f"memory after {(time.monotonic() - start_s) / 60:.0f} minutes",
                        ", ".join(f"{memory_mib(pid):.1f}" for pid in pids) + " MiB",
                        f"{task_count:,} tasks submitted",
                    )

    with temporary_cluster(nodes):
        # With default settings, finished tasks would take two hours to reach the retention limit.
        raftctl("settings", "max_finished_tasks=2000", "request_retention_ms=1m")
        asyncio.run(
            generate_load([node["pid"] for node in json.loads(raftctl("node", "list", "-o", "json"))])
        )
