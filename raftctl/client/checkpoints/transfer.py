"""Blocking checkpoint transfers inside a task, which wait out outages.

Each transfer has its own connection and thread. Nothing is then shared with a save that a signal handler has
interrupted, and the task can fork between two saves.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path
from typing import BinaryIO

from raftctl.client.blobs.keepalive import BlobKeepalive
from raftctl.client.blobs.store import BlobStore
from raftctl.client.process.loop_thread import LoopThread
from raftctl.client.routing.retry import retry
from raftctl.client.routing.router import Router
from raftctl.client.routing.sender import Sender
from raftctl.discovery.find import find_endpoints
from raftd import errors
from raftd.base.blob_files import HEADROOM_BYTES
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.records import BlobRef
from raftd.tasks.staging import free_bytes

GIVE_UP_S = 90.0
"""How long to wait for disk space or a format switch. Members need up to 35 s to delete a replaced checkpoint."""

_POLL_S = 1.0
_FIRST_TIMEOUT_S = 3.0
"""The first try is short, so that a task reports an outage before its lease expires. An election is faster."""


def notify(text: str) -> None:
    """Write a line to the task's stderr. ``print`` would fail in a signal handler that has interrupted another."""
    os.write(2, os.fsencode(f"raftctl: {text}\n"))


def wait_for_space(directory: Path, size_bytes: int) -> None:
    """Wait until this node's disk has room for `size_bytes` and the log's headroom, or raise DiskFull."""
    needed_bytes = size_bytes + HEADROOM_BYTES
    if free_bytes(directory) >= needed_bytes:
        return
    node, deadline_s = os.environ["RAFTD_NODE"], time.monotonic() + GIVE_UP_S
    notify(f"waiting for disk space for the checkpoint on {node}")
    while free_bytes(directory) < needed_bytes:
        if time.monotonic() >= deadline_s:
            message = f"no space for the checkpoint on {node}; the stored checkpoint is unchanged"
            raise errors.DiskFull(message, "free space in that node's data directory, or save less")
        time.sleep(_POLL_S)


def download(ref: BlobRef, file: BinaryIO) -> None:
    """Download a checkpoint into a file. Raises DataLost if no member has an intact replica."""
    _run(lambda _, store: store.receive(ref, file, "the checkpoint"))


def upload(file: BinaryIO, number: int, *, is_object: bool) -> None:
    """Store a file, and make it the checkpoint of this process's task.

    Raises:
        Rejected: a save with a higher `number` has finished first.
        DiskFull: that problem has lasted for `GIVE_UP_S`.
        Unauthenticated, StaleToken: the attempt is no longer current.
    """
    request = pb.SetCheckpointRequest(number=number, is_object=is_object)

    async def save(sender: Sender, store: BlobStore) -> None:
        if not request.digest:
            file.seek(0)
            request.digest = (await store.send(file, "the checkpoint")).digest
        try:
            await sender.call(lambda s: s.scheduler.SetCheckpoint, request)
        except errors.BlobNotFound as error:  # collected or lost during an outage
            request.digest = ""
            raise errors.Unavailable(error.message) from error

    _run(save)


def _run(operation: Callable[[Sender, BlobStore], Awaitable[None]]) -> None:
    """Connect to the task's cluster, and repeat an operation until it succeeds or fails permanently."""
    endpoints = find_endpoints()
    timeout_s, deadline_s = _FIRST_TIMEOUT_S, math.inf
    notices: set[str] = set()

    def should_retry(error: errors.RaftdError) -> bool:
        nonlocal timeout_s, deadline_s
        timeout_s = endpoints.timeout_s(None)
        if isinstance(error, errors.DiskFull):
            deadline_s = min(deadline_s, time.monotonic() + GIVE_UP_S)
            if time.monotonic() >= deadline_s:
                return False
        elif not error.retryable:
            return False
        if error.code not in notices:
            notices.add(error.code)
            notify(f"waiting for the cluster to transfer the checkpoint: {error.message}")
        return True

    async def run() -> None:
        router = Router(endpoints, endpoints.timeout_s(None))

        def try_once() -> Awaitable[None]:
            sender = Sender(router, timeout_s)
            return operation(sender, BlobStore(sender, lambda: None, BlobKeepalive(sender)))

        try:
            await retry(try_once, should_retry)
        finally:
            await router.close()

    with closing(LoopThread()) as thread:
        thread.run(run())
