"""Batches concurrent transfers of small blobs, because an RPC costs far more than their bytes.

A batch gets one try. If that fails, as it does on a node without the RPC, each blob falls back to its own stream, which
handles failover and explains errors.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

from raftctl.client.models import BlobRef
from raftd.base.background import BackgroundTasks
from raftd.base.frame_size import MIN_FRAME_BYTES
from raftd.errors import RaftdError

log = logging.getLogger(__name__)

GROUP_BYTES = MIN_FRAME_BYTES
GROUP_COUNT = 256
"""A group is sent immediately once it reaches either limit. Like a frame, it must arrive promptly on a slow link."""

SUSPEND_S = 30.0
"""How long only streams are used after a group has failed."""

Send: TypeAlias = Callable[[Mapping[str, bytes]], Awaitable[Mapping[str, bytes]]]
"""Transfers a group, given the data to upload by digest. Returns the downloaded data for each digest that succeeded."""


@dataclass(slots=True)
class _Group:
    uploads: dict[str, bytes] = field(default_factory=dict)
    size_bytes: int = 0
    waiter_count: int = 0
    is_due: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[Mapping[str, bytes]] = field(init=False)


class GroupQueue:
    """Batches the transfers in one direction. Blobs that arrive while a group is in flight form the next one."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._tasks = BackgroundTasks()
        self._open: _Group | None = None
        self._in_flight_count = 0
        self._suspended_until_s = -math.inf

    def accepts(self, size_bytes: int) -> bool:
        """Return whether to try `transfer` for a blob of this size."""
        return size_bytes <= GROUP_BYTES and time.monotonic() >= self._suspended_until_s

    async def transfer(self, ref: BlobRef, data: bytes = b"") -> bytes | None:
        """Return the blob's entry in the result of `Send`, or None if it needs a stream."""
        if (group := self._open) is None:
            group = self._open = _Group()
            group.task = self._tasks.spawn(self._run(group))
        group.uploads[ref.digest] = data
        group.size_bytes += ref.size_bytes
        if group.size_bytes >= GROUP_BYTES or len(group.uploads) == GROUP_COUNT:
            self._open = None
        if self._open is None or not self._in_flight_count:
            group.is_due.set()
        group.waiter_count += 1
        try:
            return (await asyncio.shield(group.task)).get(ref.digest)
        finally:
            group.waiter_count -= 1
            if not group.waiter_count and group.task.cancel() and self._open is group:
                self._open = None

    async def _run(self, group: _Group) -> Mapping[str, bytes]:
        await group.is_due.wait()
        if self._open is group:
            self._open = None
        self._in_flight_count += 1
        try:
            return await self._send(group.uploads) if self.accepts(0) else {}
        except RaftdError as error:
            log.debug("cannot transfer %d blobs together: %s", len(group.uploads), error)
            self._suspended_until_s = time.monotonic() + SUSPEND_S
            return {}
        finally:
            self._in_flight_count -= 1
            if self._open is not None:
                self._open.is_due.set()
