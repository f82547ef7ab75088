"""Send the same data to more and more nodes, until enough of them have stored it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

from raftd.errors import DiskFull, RaftdError


class Round:
    """The transfers that store the same data on several nodes.

    Args:
        push: stores the data on the node with this name.
        replicas: on how many nodes the data must be.
        holders: the nodes that already have it.
        waiting: the other nodes, in the order in which to try them.

    Attributes:
        holders: the nodes that have the data now.
        failures: for each other node that was tried, by name: why it did not store the data.
        full: the nodes whose disks are full.
        late: the nodes that had not answered when enough others had, or at the end of the time.
    """

    def __init__(
        self,
        push: Callable[[str], Awaitable[None]],
        replicas: int,
        holders: Iterable[str],
        waiting: Iterable[str],
    ) -> None:
        self._push = push
        self._replicas = replicas
        self._waiting = list(waiting)
        self._pushes: dict[asyncio.Future[None], str] = {}
        self.holders = set(holders)
        self.failures: dict[str, str] = {}
        self.full: set[str] = set()
        self.late: set[str] = set()

    @property
    def has_enough(self) -> bool:
        """Whether enough nodes have the data."""
        return len(self.holders) >= self._replicas

    async def run(self, hedge_s: float, timeout_s: float) -> None:
        """Send the data to more and more nodes until enough of them have it, all were tried, or the time is over.

        Args:
            hedge_s: if no node answers for this long, also send the data to one more node.
            timeout_s: how long to try.
        """
        try:
            async with asyncio.timeout(timeout_s):
                await self._run(hedge_s)
        except TimeoutError:
            for name in self._pushes.values():
                self.failures.setdefault(name, f"no answer within {round(1000 * timeout_s)} ms")
            for name in self._waiting:
                self.failures.setdefault(name, "not tried in time")
        finally:
            await self._cancel()

    async def _run(self, hedge_s: float) -> None:
        while not self.has_enough:
            while self._waiting and len(self.holders) + len(self._pushes) < self._replicas:
                self._start_one()
            if not self._pushes:
                return
            done, _ = await asyncio.wait(
                self._pushes, timeout=hedge_s if self._waiting else None, return_when=asyncio.FIRST_COMPLETED
            )
            for push in done:
                self._settle(push)
            if not done:
                self._start_one()

    async def _cancel(self) -> None:
        """Cancel the transfers that have not ended. If a node has received the data anyway, its copy does no harm."""
        self.late.update(self._pushes.values())
        for push in self._pushes:
            push.cancel()
        for push in self._pushes:
            with suppress(asyncio.CancelledError, RaftdError, OSError):
                await push

    def _start_one(self) -> None:
        name = self._waiting.pop(0)
        self._pushes[asyncio.ensure_future(self._push(name))] = name

    def _settle(self, push: asyncio.Future[None]) -> None:
        name = self._pushes.pop(push)
        try:
            push.result()
        except (RaftdError, OSError) as error:
            self.failures[name] = str(error)
            if isinstance(error, DiskFull):
                self.full.add(name)
        else:
            self.holders.add(name)
