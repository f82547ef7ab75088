"""Tells nodes how far a consumer has read the output of `complete_output` tasks, so that they can free it.

Having sent the output is not enough, because megabytes can be in flight when a connection breaks.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine
from typing import Any

from raftctl.client.reads.output_cursor import LogCursor, LogUpdate
from raftctl.client.reads.output_events import TaskReader
from raftctl.client.reads.task_output import ack_output, release_output
from raftctl.client.routing.router import Router
from raftd.errors import RaftdError

MAX_ACKS_PER_NODE = 4

RETRY_INTERVAL_S = 1.0

FLUSH_TIMEOUT_S = 2.0
"""How long to wait for the last acknowledgements. Without one, a node buffers the output until it times out."""


class Acknowledger:
    """Sends acknowledgements in the background, at most one per attempt at a time. Use it on one event loop.

    Args:
        on_acked: called when a node has freed a task's output.
    """

    def __init__(self, router: Router, on_acked: Callable[[TaskReader], None]) -> None:
        self._router = router
        self._on_acked = on_acked
        self._positions: dict[tuple[str, int], LogCursor] = {}  # unconfirmed, by task id and attempt
        self._senders: set[asyncio.Task[None]] = set()
        # Limits are per node, so that a frozen node does not block tasks on the others.
        self._limits = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(MAX_ACKS_PER_NODE))

    def ack(self, task: TaskReader, update: LogUpdate, address: str) -> None:
        """Acknowledge an update that came from `address`, if its node is waiting for that."""
        if update.chunks and not update.ack_optional:
            key = update.cursor.task_id, update.cursor.attempt
            if key not in self._positions:
                self._spawn(self._send(task, key, update.node, address))
            self._positions[key] = update.cursor

    def release(self, cursor: LogCursor) -> None:
        """Let a running attempt continue without this consumer."""
        self._spawn(release_output(self._router, cursor.task_id, cursor.attempt))

    async def flush(self) -> None:
        """Wait up to `FLUSH_TIMEOUT_S` for the outstanding requests."""
        if self._senders:
            await asyncio.wait(self._senders, timeout=FLUSH_TIMEOUT_S)

    def stop(self) -> list[asyncio.Task[None]]:
        """Cancel and return the outstanding requests."""
        self._positions.clear()
        return [sender for sender in self._senders if sender.cancel()]

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        sender = asyncio.create_task(coroutine)
        self._senders.add(sender)
        sender.add_done_callback(self._senders.discard)

    async def _send(self, task: TaskReader, key: tuple[str, int], node: str, address: str) -> None:
        """Confirm an attempt's position until it stops moving. Failures matter only while it may be blocked."""
        confirmed = None
        while confirmed != self._positions[key]:
            try:
                async with self._limits[node]:
                    confirmed = self._positions[key]
                    await ack_output(self._router, address, confirmed)
            except RaftdError:
                if task.is_done or (task.cursor.task_id, task.cursor.attempt) != key:
                    break
                await asyncio.sleep(RETRY_INTERVAL_S)
                confirmed, address = None, self._router.nodes.best
            else:
                self._on_acked(task)
        del self._positions[key]
