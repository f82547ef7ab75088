"""A single node that writes log entries as fast as its disk takes them: ``python -m scripts.lib.bench.growth DIR PORT N``.

`clusters.growth` runs this in a process of its own. It prints the memory of the process in MiB (at the start, at most,
at the end), the seconds that it took, the first and last index of the log, and the size of the log in MiB.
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

AT_ONCE = 2_000


def _end(error: BaseException) -> NoReturn:
    raise SystemExit(f"the node ended: {error}")


async def main(directory: Path, listen: str, entries: int) -> None:
    """Write this many entries, and print the figures that the module docstring lists."""
    proposals.MAX_CLIENT_COMMANDS = 1  # each command is a log entry of its own
    (joined,) = join_file.prepare("growth", [listen], allow=())
    config = NodeConfig(directory, listen=listen, slots=1, join_file=directory.with_suffix(".join"))
    join_file.write(config.join_file, joined, replace=True)
    create_bootstrap_dir(directory, joined.name, joined.cluster_id, joined.members, config.segment_bytes)
    server = MemberServer(config, DataDirectory.open(str(directory)), _end)
    await server.start()
    while not server.member.node.is_leader:
        await server.member.node.leader_changed()
    pid = os.getpid()
    began_s, first, most = time.monotonic(), memory_mib(pid), 0.0
    command = [Cancel(task_id=10**9)]  # there is no such task: the state stays empty
    while (last := server.member.node.status().last_index) < entries:
        await asyncio.gather(*(server.member.node.propose(command, timeout=60) for _ in range(AT_ONCE)))
        most = max(most, memory_mib(pid))
    took_s = time.monotonic() - began_s
    log_mib = sum(entry.stat().st_size for entry in os.scandir(directory / "log")) / 2**20
    print(
        json.dumps(
            [first, most, memory_mib(pid), took_s, server.member.node.status().first_index, last, log_mib]
        )
    )
    await server.stop()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])))
