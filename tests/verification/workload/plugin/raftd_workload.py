"""Workload task kinds. Each attempt logs its progress to the ledger file.

The ledger is the ground truth, independent of the cluster's records. Each line is `EVENT TASK ATTEMPT TOKEN NANOSECONDS
PID`, appended in a single write to preserve event order. A running attempt logs a heartbeat every 50 ms, which exposes
attempts that keep running after the cluster has declared them dead.
"""

import os
import threading
import time

from raftd.tasks.context import AttemptCancelled, TaskContext
from raftd.tasks.registry import Args, task

HEARTBEAT_S = 0.05


def run(ctx: TaskContext, args: Args) -> str:
    """Sleep, then crash, fail or succeed.

    The arguments are `FILE DURATION_MS FAILING DYING RESULT_BYTES`. The first DYING attempts crash, the next FAILING
    attempts fail, and the next one succeeds. The input must also be RESULT_BYTES long.
    """
    path = args[0]
    duration_ms, failing, dying, result_bytes = map(int, args[1:])
    ledger = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)

    def log(event: str) -> None:
        line = f"{event} {ctx.task_id} {ctx.attempt} {ctx.fencing_token} {time.time_ns()} {os.getpid()}\n"
        os.write(ledger, line.encode())

    log("start")
    try:
        never = threading.Event()
        deadline_s = time.monotonic() + duration_ms / 1000
        while (remaining_s := deadline_s - time.monotonic()) > 0:
            never.wait(min(remaining_s, HEARTBEAT_S))
            log("beat")
        if ctx.attempt <= dying:
            log("die")
            os._exit(ctx.attempt)  # the same status twice would fail the task
        if ctx.attempt <= dying + failing:
            log("fail")
            raise RuntimeError("injected failure")
        if ctx.payload != (b"%d." % result_bytes * result_bytes)[:result_bytes]:
            return "unexpected payload"
        log("end")
        return f"{ctx.task_id} {ctx.attempt} {ctx.fencing_token}".ljust(result_bytes, ".")
    except AttemptCancelled:
        log("stop")
        raise
    finally:
        os.close(ledger)


@task("workload", workdir=False)
def workload(ctx: TaskContext, args: Args) -> str:
    """Call ``run`` in the slot process."""
    return run(ctx, args)


@task("workload-isolated", isolated=True)
def workload_isolated(ctx: TaskContext, args: Args) -> str:
    """Call ``run`` in a new process for each attempt."""
    return run(ctx, args)
