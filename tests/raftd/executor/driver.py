"""A killable stand-in for raftd: `driver.py DIRECTORY LEASE_MS ARGV...`.

It starts an executor that runs ARGV as a `shell` attempt, and prints events as JSON lines: `ready` with the
supervisor's pid, and `finished` with the attempt's outcome. A line on stdin shuts it down.
"""

import asyncio
import json
import sys
from pathlib import Path

from tests.raftd.executor.fakes import ExecutorHarness, make_assignment, token


def emit(event: str, **fields: object) -> None:
    print(json.dumps({"event": event, **fields}), flush=True)


async def main() -> None:
    directory, lease_ms, *argv = sys.argv[1:]
    harness = ExecutorHarness(Path(directory), lease_ms=int(lease_ms))

    async def report_outcome() -> None:
        emit("finished", outcome=(await harness.leader.wait_for_report(token(1))).outcome.name)

    harness.leader.heartbeat_ms = max(20, int(lease_ms) // 3)
    async with harness:
        emit("ready", supervisor=harness.executor.supervisor.pid)
        if argv:
            harness.leader.start(make_assignment(1, "shell", *argv))
        reporter = asyncio.create_task(report_outcome())
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)
        reporter.cancel()


if __name__ == "__main__":
    asyncio.run(main())
