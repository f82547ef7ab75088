"""Soak test: member memory under a light, sustained load."""

from __future__ import annotations

import asyncio
import json
import time

from raftctl import AsyncClient, Submission
from scripts.lib.bench.clusters import cluster, figure, raftctl
from scripts.lib.bench.processes import memory_mib

TASKS_A_SECOND = 15


def steady(minutes: int = 45, nodes: int = 3) -> None:
    """Member memory over 45 minutes, at 15 `echo` tasks per second."""

    async def load(pids: list[int]) -> None:
        began_s = time.monotonic()
        async with AsyncClient() as client:
            for number in range(1, 60 * TASKS_A_SECOND * minutes + 1):
                await asyncio.sleep(began_s + number / TASKS_A_SECOND - time.monotonic())
                await client.submit(Submission("shell", ("echo", str(number))))
                if number % (60 * TASKS_A_SECOND) == 0:
                    figure(
                        f"memory after {(time.monotonic() - began_s) / 60:.0f} minutes",
                        ", ".join(f"{memory_mib(pid):.1f}" for pid in pids) + " MiB",
                        f"{number:,} tasks submitted",
                    )

    with cluster(nodes):
        # With default settings, finished tasks would take two hours to reach the retention limit.
        raftctl("settings", "tasks_kept=2000", "request_retention_ms=1m")
        asyncio.run(load([node["pid"] for node in json.loads(raftctl("node", "list", "-o", "json"))]))
