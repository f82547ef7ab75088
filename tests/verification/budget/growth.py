"""Memory leak harness: runs a simulated cluster under steady load and prints its allocation count after each round.

All cache and retention limits are lowered so that the first rounds saturate them.
"""

from __future__ import annotations

import asyncio
import gc
import os
import sys
from functools import partial

from raftctl import Submission
from raftctl.calls.sharing import lookup
from raftd.app import member_server
from raftd.base.config import NodeConfig
from raftd.node.change_feed import ChangeFeed
from raftd.scheduler.state import evictions, released_formats, tables
from tests.verification.budget import single_thread, workloads

TASKS_PER_ROUND = 200
ROUND_S = 70


class SteadyLoad(workloads.Workloads):
    def run(self, rounds: int) -> None:
        self._client.admin.set_settings({"max_finished_tasks": 20, "request_retention_ms": 60_000})
        for _ in range(rounds):
            for _ in range(TASKS_PER_ROUND // 2):
                self._client.result(self._client.submit(Submission("shell", ("true",))))
                self.call(1)
                self._loop.run_until_complete(asyncio.sleep(2 * ROUND_S / TASKS_PER_ROUND))
            gc.collect()
            print(sys.getallocatedblocks(), flush=True)


if __name__ == "__main__":
    single_thread.replace(single_thread, TIMEOUT_S=86_400)
    single_thread.replace(evictions, MAX_REMEMBERED=20)
    single_thread.replace(tables, _MAX_DECODED_PENDING=20)
    single_thread.replace(released_formats, _MAX_CACHED_DIFFERENCES=20)
    single_thread.replace(
        workloads,
        NodeConfig=partial(
            NodeConfig, snapshot_entries=20, snapshot_catchup_entries=5, output_retention_attempts=20
        ),
    )
    single_thread.replace(member_server, ChangeFeed=partial(ChangeFeed, 20))
    single_thread.replace(
        lookup, START_DIRECTORY=""
    )  # the nodes write there, so the client must not share it
    load = SteadyLoad()
    load.run(int(sys.argv[1]))
    os._exit(0)  # the fakes do not support shutdown
