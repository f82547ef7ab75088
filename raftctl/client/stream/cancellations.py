"""Cancels tasks and jobs in the background, in batches."""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from raftctl.base.text import pluralize
from raftctl.client.routing.sender import Sender
from raftctl.client.stream.outages import OutageDetector
from raftd import errors
from raftd.errors.futures import ClusterLost
from raftd.pb import scheduler_pb2 as pb

log = logging.getLogger(__name__)  # warnings go to stderr by default

CANCEL_BATCH_SIZE = 10_000  # the server's limit
FLUSH_TIMEOUT_S = 5.0  # how long closing and Ctrl-C wait for outstanding cancellations


class CancelQueue:
    """Retries cancellations until the cluster confirms them. Use it on the event loop.

    Attributes:
        ids: the unconfirmed task and job ids.
        is_abandoned: set by a caller that has given up waiting, until the cluster confirms a cancellation.
    """

    def __init__(self, sender: Sender, outages: OutageDetector) -> None:
        self._sender = sender
        self._outages = outages
        self.ids: list[str] = []
        self.is_abandoned = False
        self._task: asyncio.Task[None] | None = None

    @property
    def flush_timeout_s(self) -> float:
        """How long a flush should wait for the cluster."""
        return 0 if self.is_abandoned else FLUSH_TIMEOUT_S

    def add(self, ident: str) -> None:
        """Cancel a task or job."""
        self.ids.append(ident)
        if self._task is None:
            self._task = asyncio.create_task(self._send())

    async def join(self) -> None:
        """Wait until the queue is empty or sending has failed."""
        if self._task is not None:
            await asyncio.wait([self._task])

    def stop(self) -> list[asyncio.Task[None]]:
        """Stop sending. Return the cancelled asyncio tasks for the caller to await."""
        task, self._task = self._task, None
        return [task] if task is not None and task is not asyncio.current_task() and task.cancel() else []

    async def _send(self) -> None:
        try:
            while self.ids:
                request = pb.CancelRequest(ids=self.ids[:CANCEL_BATCH_SIZE])
                await self._outages.retry(partial(self._sender.call, lambda s: s.scheduler.Cancel, request))
                del self.ids[: len(request.ids)]
                self.is_abandoned = False
        except ClusterLost:
            return  # all awaited tasks have already failed, and the ids remain unconfirmed
        except errors.RaftdError as error:
            log.warning("cannot cancel %s: %s", pluralize(len(self.ids), "task"), error)
        finally:
            if self._task is asyncio.current_task():
                self._task = None
