"""Task kinds for prime numbers; docs/guide/task-kinds.md explains them.

Servers import this module to check submissions. So import slow libraries only in the functions that need them.
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from raftd.errors import InvalidArguments
from raftd.tasks.context import TaskCancelled, TaskContext, TaskFailed
from raftd.tasks.registry import Args, task

MAX_NUMBER = 10**9
PROGRESS_EVERY = 1_000


def _bounds(args: Sequence[str]) -> tuple[int, int]:
    if len(args) != 2 or not all(arg.isascii() and arg.isdecimal() and len(arg) <= 10 for arg in args):
        raise InvalidArguments(
            "give two whole numbers: FROM TO", hint="raftctl submit count-primes -- 0 1000"
        )
    low, high = int(args[0]), int(args[1])
    if not low <= high <= MAX_NUMBER:
        raise InvalidArguments(
            f"{low} to {high}: the numbers must be from 0 to {MAX_NUMBER}, the smaller one first"
        )
    return low, high


def check_bounds(args: Sequence[str]) -> None:
    """Check the arguments in the server, at submission. `raftctl submit` shows the error."""
    _bounds(args)


def _primes(ctx: TaskContext, low: int, high: int) -> Iterator[int]:
    for number in range(max(low, 2), high + 1):
        if number % PROGRESS_EVERY == 0:
            ctx.progress((number - low) / max(1, high - low), f"at {number}")
        if all(number % divisor for divisor in range(2, int(number**0.5) + 1)):
            yield number


@task("count-primes", check=check_bounds)
def count_primes(ctx: TaskContext, args: Args) -> str:
    """Count the primes between two numbers."""
    low, high = _bounds(args)
    found = sum(1 for _ in _primes(ctx, low, high))
    return json.dumps({"from": low, "to": high, "primes": found})


@task("list-primes", check=check_bounds)
def list_primes(ctx: TaskContext, args: Args) -> str:
    """Write the primes to a blob, and return its digest. If the task is stopped, log how far it was."""
    low, high = _bounds(args)
    found = 0
    path = ctx.workdir / "primes"  # private, and deleted when the attempt ends
    with path.open("w") as file:
        try:
            for prime in _primes(ctx, low, high):
                print(prime, file=file)
                found += 1
        except TaskCancelled:
            ctx.log(f"stopped after {found} primes")  # clean up here, within the grace period
            raise
    if not found:
        raise TaskFailed("there is no prime in this range", json.dumps({"from": low, "to": high}).encode())
    return json.dumps({"primes": found, "blob": ctx.blobs.put(path)})


def _check_publish(args: Sequence[str]) -> None:
    if len(args) != 1 or not args[0].startswith("/"):
        raise InvalidArguments(
            "publish takes the absolute path of a file; pass the content with --stdin",
            hint="echo 42 | raftctl submit publish --stdin - -- /srv/shared/answer",
        )


@task("publish", check=_check_publish, isolated=True)
def publish(ctx: TaskContext, args: Args) -> str:
    """Write the payload to a shared file, unless a later attempt has already written it.

    A task may run more than once: if a node seems lost, its attempt may still run when the next one starts. The later
    attempt has a higher fencing token. The file stores the highest token, so that an earlier attempt is refused.
    """
    path = Path(args[0])
    mine = [int(part) for part in ctx.fencing_token.split(".")]
    with (path.parent / f"{path.name}.token").open("a+") as guard:
        fcntl.flock(guard, fcntl.LOCK_EX)
        guard.seek(0)
        greatest = json.loads(guard.read() or "[0, 0]")
        if mine < greatest:
            raise TaskFailed(f"token {ctx.fencing_token} is older than what was published")
        # Write the token before the content. If the attempt crashes in between, only earlier attempts are refused.
        guard.truncate(0)
        guard.write(json.dumps(mine))
        guard.flush()
        os.fsync(guard.fileno())
        fresh = path.with_name(f"{path.name}.{ctx.fencing_token}")
        fresh.write_bytes(ctx.payload)
        fresh.replace(path)
    return f"{len(ctx.payload)} bytes"
