"""Drives a single node's log at full speed, as a subprocess of the ``growth`` benchmark::

    python -m scripts.lib.bench.growth DIRECTORY ADDRESS ENTRIES

Prints a JSON list: initial, peak and final memory (MiB), elapsed seconds, first and last log index, and log size (MiB).
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from pathlib import Path
from typing import NoReturn

from raftd.app.bootstrap import create_bootstrap_dir
from raftd.app.member_server import MemberServer
from raftd.base.config import NodeConfig
from raftd.node import proposals
from raftd.scheduler.state.commands import Cancel
from raftd.security import join_file
from raftd.storage.directory import DataDirectory
from scripts.lib.bench.processes import memory_mib

CONCURRENT_PROPOSALS = 2_000


def _on_fatal_error(error: BaseException) -> NoReturn:
    raise SystemExit(f"the node failed: {error}")


async def main(directory: Path, listen: str, entries: int) -> None:
    """Append `entries` log entries and print the results."""
    proposals.MAX_CLIENT_COMMANDS = 1  # disable batching: one entry per command
    (credentials,) = join_file.prepare("growth", [listen], allow=())
    config = NodeConfig(directory, listen=listen, slots=1, join_file=directory.with_suffix(".join"))
    join_file.write(config.join_file, credentials, replace=True)
    create_bootstrap_dir(
        directory, credentials.name, credentials.cluster_id, credentials.members, config.segment_bytes
    )
    server = MemberServer(config, DataDirectory.open(str(directory)), _on_fatal_error)
    await server.start()
    while not server.member.node.is_leader:
        await server.member.node.leader_changed()

    pid = os.getpid()
    start_s = time.monotonic()
    initial_mib = memory_mib(pid)
    peak_mib = 0.0
    command = [Cancel(task_id=10**9)]  # a nonexistent task, so the state stays empty
    while (last_index := server.member.node.status().last_index) < entries:
        await asyncio.gather(
            *(server.member.node.propose(command, timeout=60) for _ in range(CONCURRENT_PROPOSALS))
        )
        peak_mib = max(peak_mib, memory_mib(pid))

    elapsed_s = time.monotonic() - start_s
    log_mib = sum(entry.stat().st_size for entry in os.scandir(directory / "log")) / 2**20
    print(
        json.dumps(
            [
                initial_mib,
                peak_mib,
                memory_mib(pid),
                elapsed_s,
                server.member.node.status().first_index,
                last_index,
                log_mib,
            ]
        )
    )
    await server.stop()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])))
