"""Task kinds of the workload. Each attempt writes to a file, the ledger, what it does.

So the ledger shows what really happened, also if the cluster's records are wrong. Each line is
`WHAT TASK ATTEMPT TOKEN NANOSECONDS PID`, appended in one write, so that the lines are in the order of the events. An
attempt writes a line every 50 ms while it runs. This reveals an attempt that still runs after the cluster has declared
it dead.
"""

import os
import threading
import time

from raftd.tasks.context import TaskCancelled, TaskContext
from raftd.tasks.registry import Args, task

BEAT_S = 0.05


def run(ctx: TaskContext, args: Args) -> str:
    """Wait for a while, and then crash, fail or succeed.

    The arguments are `FILE DURATION_MS FAILING DYING RESULT_BYTES`. The first DYING attempts crash, the next FAILING
    attempts fail, and the one after them succeeds. The input must have RESULT_BYTES bytes, too.
    """
    path, duration_ms, failing, dying, result_bytes = args[0], *map(int, args[1:])
    ledger = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)

    def say(what: str) -> None:
        line = f"{what} {ctx.task_id} {ctx.attempt} {ctx.fencing_token} {time.time_ns()} {os.getpid()}\n"
        os.write(ledger, line.encode())

    say("start")
    try:
        never = threading.Event()
        end = time.monotonic() + duration_ms / 1000
        while (left_s := end - time.monotonic()) > 0:
            never.wait(min(left_s, BEAT_S))
            say("beat")
        if ctx.attempt <= dying:
            say("die")
            os._exit(9)
        if ctx.attempt <= dying + failing:
            say("fail")
            raise RuntimeError("as asked")
        if ctx.payload != (b"%d." % result_bytes * result_bytes)[:result_bytes]:
            return "the task got a wrong input"
        say("end")
        return f"{ctx.task_id} {ctx.attempt} {ctx.fencing_token}".ljust(result_bytes, ".")
    except TaskCancelled:
        say("stop")
        raise
    finally:
        os.close(ledger)


@task("workload", workdir=False)
def workload(ctx: TaskContext, args: Args) -> str:
    """Call ``run`` in the process of the slot."""
    return run(ctx, args)


@task("workload-isolated", isolated=True)
def workload_isolated(ctx: TaskContext, args: Args) -> str:
    """Call ``run`` in a new process for each attempt."""
    return run(ctx, args)
