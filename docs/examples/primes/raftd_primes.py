"""Task kinds for prime numbers; docs/guide/task-kinds.md explains them.

Nodes import this module to validate submissions, so keep slow imports inside the functions that need them.
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from raftd.errors import InvalidArguments
from raftd.tasks.context import AttemptCancelled, AttemptFailed, TaskContext
from raftd.tasks.registry import Args, task

MAX_NUMBER = 10**9
PROGRESS_INTERVAL = 1_000


def _parse_bounds(args: Sequence[str]) -> tuple[int, int]:
    if len(args) != 2 or not all(arg.isascii() and arg.isdecimal() and len(arg) <= 10 for arg in args):
        raise InvalidArguments(
            "expected two non-negative integers: FROM TO", hint="raftctl submit count-primes -- 0 1000"
        )
    low, high = int(args[0]), int(args[1])
    if not low <= high <= MAX_NUMBER:
        raise InvalidArguments(
            f"{low} to {high}: the numbers must be from 0 to {MAX_NUMBER}, the smaller one first"
        )
    return low, high


def check_bounds(args: Sequence[str]) -> None:
    """Validate the arguments on the leader at submission. `raftctl submit` shows the error."""
    _parse_bounds(args)


def _primes(ctx: TaskContext, low: int, high: int) -> Iterator[int]:
    for number in range(max(low, 2), high + 1):
        if number % PROGRESS_INTERVAL == 0:
            ctx.progress((number - low) / max(1, high - low), f"at {number}")
        if all(number % divisor for divisor in range(2, int(number**0.5) + 1)):
            yield number


@task("count-primes", check=check_bounds)
def count_primes(ctx: TaskContext, args: Args) -> str:
    """Count the primes between two numbers."""
    low, high = _parse_bounds(args)
    found = sum(1 for _ in _primes(ctx, low, high))
    return json.dumps({"from": low, "to": high, "primes": found})


@task("list-primes", check=check_bounds)
def list_primes(ctx: TaskContext, args: Args) -> str:
    """Write the primes to a blob, and return its digest. Log the count so far if cancelled."""
    low, high = _parse_bounds(args)
    found = 0
    path = ctx.workdir / "primes"  # private, and deleted when the attempt ends
    with path.open("w") as file:
        try:
            for prime in _primes(ctx, low, high):
                print(prime, file=file)
                found += 1
        except AttemptCancelled:
            ctx.log(f"stopped after {found} primes")  # clean up here, within the grace period
            raise
    if not found:
        raise AttemptFailed("no primes in this range", json.dumps({"from": low, "to": high}).encode())
    return json.dumps({"primes": found, "blob": ctx.blobs.put(path)})


def _check_publish(args: Sequence[str]) -> None:
    if len(args) != 1 or not args[0].startswith("/"):
        raise InvalidArguments(
            "publish takes the absolute path of a file; pass the content with --stdin",
            hint="echo 42 | raftctl submit publish --stdin - -- /srv/shared/result",
        )


@task("publish", check=_check_publish, isolated=True)
def publish(ctx: TaskContext, args: Args) -> str:
    """Write the payload to a shared file, unless a later attempt has already written it.

    Execution is at-least-once, and an attempt on an unreachable node may overlap with its successor. A sidecar file
    records the highest fencing token, so that stale attempts are rejected.
    """
    path = Path(args[0])
    token = [int(part) for part in ctx.fencing_token.split(".")]
    with (path.parent / f"{path.name}.token").open("a+") as token_file:
        fcntl.flock(token_file, fcntl.LOCK_EX)
        token_file.seek(0)
        highest = json.loads(token_file.read() or "[0, 0]")
        if token < highest:
            raise AttemptFailed(f"token {ctx.fencing_token} is older than what was published")
        # Persist the token first, so that stale attempts stay fenced off even if this one crashes.
        token_file.truncate(0)
        token_file.write(json.dumps(token))
        token_file.flush()
        os.fsync(token_file.fileno())
        temporary = path.with_name(f"{path.name}.{ctx.fencing_token}")
        temporary.write_bytes(ctx.payload)
        temporary.replace(path)
    return f"{len(ctx.payload)} bytes"
