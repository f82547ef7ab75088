"""Helpers for all tests: waiting for a condition instead of sleeping, and free loopback ports.

This is the only file of the tests that may sleep. All other tests wait for a condition through these functions.
"""

import asyncio
import cProfile
import functools
import itertools
import os
import resource
import shutil
import socket
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from raftd.base.filesystem import RealFileSystem
from raftd.storage.identity import read_identity, read_incarnation, write_incarnation

T = TypeVar("T")

ROOT = Path(__file__).parents[2]

POLL_S = 0.01

EFFORT = int(os.environ.get("TEST_EFFORT", "1"))
"""Multiplies the number of random cases per test. ``scripts/nightly`` sets it; in ``scripts/test`` it is 1."""


def repository_files(*patterns: str) -> list[Path]:
    """Return the files that match these globs. Each must match, so that moving files cannot disable a check."""
    files = []
    for pattern in patterns:
        matches = sorted(path for path in ROOT.glob(pattern) if path.is_file())
        assert matches, f"no file matches {pattern}"
        files += matches
    return files


def wait_until(predicate: Callable[[], T], timeout_s: float, what: str) -> T:
    """Call `predicate` until it returns a true value, and return that.

    Many predicates run a command. The pause between two calls is twice as long as a call. Otherwise the predicates
    would slow down the processes for which the test waits.

    Raises AssertionError with the text `what` after `timeout_s` seconds.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        began = time.monotonic()
        if value := predicate():
            return value
        _give_up_at(deadline, timeout_s, what)
        time.sleep(max(POLL_S, 2 * (time.monotonic() - began)))


async def eventually(
    predicate: Callable[[], T | Awaitable[T]], timeout_s: float, what: str, *, poll_s: float = POLL_S
) -> T:
    """Like `wait_until`, on the event loop; `predicate` may be a coroutine function."""
    deadline = time.monotonic() + timeout_s
    while True:
        began = time.monotonic()
        value = predicate()
        if isinstance(value, Awaitable):
            value = await value
        if value:
            return value
        _give_up_at(deadline, timeout_s, what)
        await asyncio.sleep(max(poll_s, 2 * (time.monotonic() - began)))


def _give_up_at(deadline: float, timeout_s: float, what: str) -> None:
    if time.monotonic() >= deadline:
        raise AssertionError(f"timed out after {timeout_s} s waiting for: {what}")


PORTS_OF_ONE_PROCESS = 400


@functools.cache
def _own_ports() -> tuple[socket.socket, Iterator[int]]:
    """Return the ports that only this process uses for its tests, and a socket at the first port of their range.

    The socket keeps the range: other processes that run tests cannot bind it, and take another range. All ranges are
    below the ports of local clusters, and below those that the system uses for outgoing connections.
    """
    for first in range(2_000, 10_000, PORTS_OF_ONE_PROCESS):
        claim = socket.socket()
        try:
            claim.bind(("127.0.0.1", first))
        except OSError:
            claim.close()
            continue
        return claim, itertools.cycle(range(first + 1, first + PORTS_OF_ONE_PROCESS - 2, 3))
    raise AssertionError("no range of ports is free for the tests")


def free_ports(count: int) -> list[int]:
    """Return distinct loopback ports for nodes, which are free now together with the next two: for nodes and metrics.

    No other test gets them before this process has used up its range.
    """
    _, own = _own_ports()
    found: list[int] = []
    while len(found) < count:
        port = next(own)
        with ExitStack() as stack, suppress(OSError):  # another program uses one of them
            for number in range(port, port + 3):
                probe = stack.enter_context(socket.socket())
                probe.setsockopt(
                    socket.SOL_SOCKET, socket.SO_REUSEADDR, 1
                )  # as servers do: ignore closed connections
                probe.bind(("127.0.0.1", number))
            found.append(port)
    return found


def free_port() -> int:
    """Return one free port; see `free_ports`."""
    return free_ports(1)[0]


@contextmanager
def no_free_descriptor() -> Iterator[None]:
    """Use up all file descriptors of this process until the block ends."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    lowest_free = os.dup(0)
    os.close(lowest_free)
    resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def put_back(saved: Path, data: Path) -> None:
    """Restore a data directory from an old copy, as from a file system snapshot.

    The node cannot detect the copy by its inodes.
    """
    for path in data.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        elif path.name != "identity.json":
            path.unlink()
    shutil.copytree(saved, data, dirs_exist_ok=True, ignore=shutil.ignore_patterns("identity.json"))
    fs = RealFileSystem()
    store_id = read_identity(fs, str(data)).store_id
    write_incarnation(fs, str(data), store_id, read_incarnation(fs, str(data), store_id))


def calls_of(work: Callable[[], object]) -> int:
    """Return how many calls of functions the work makes. Unlike its time, this is the same on a busy machine."""
    with cProfile.Profile() as profile:
        work()
    return sum(entry.callcount for entry in profile.getstats())
