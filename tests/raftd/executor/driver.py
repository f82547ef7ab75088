"""A process that takes the place of raftd, for tests that kill it: `driver.py DIRECTORY LEASE_MS ARGV...`.

It starts an executor, which runs ARGV as a `shell` attempt. It writes what happens as JSON lines to stdout: `ready`
with the supervisor's process id, and `ended` with the outcome of the attempt. A line on stdin makes it shut down.
"""

import asyncio
import json
import sys
from pathlib import Path

from tests.raftd.executor.fakes import Rig, assignment, token


def say(what: str, **more: object) -> None:
    print(json.dumps({"what": what, **more}), flush=True)


async def main() -> None:
    directory, lease_ms, *argv = sys.argv[1:]
    rig = Rig(Path(directory), lease_ms=int(lease_ms))

    async def report_end() -> None:
        say("ended", outcome=(await rig.leader.end_of(token(1))).outcome.name)

    rig.leader.heartbeat_ms = max(20, int(lease_ms) // 3)
    async with rig:
        say("ready", supervisor=rig.executor.supervisor.pid)
        if argv:
            rig.leader.start(assignment(1, "shell", *argv))
        reporter = asyncio.create_task(report_end())
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)
        reporter.cancel()


if __name__ == "__main__":
    asyncio.run(main())
