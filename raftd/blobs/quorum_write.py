"""Store the same blobs on more and more nodes, until a majority of the voters has them."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass

from raftd.base.stall_detection import MonitoredTask, record_progress
from raftd.errors import DiskFull, RaftdError, Unavailable
from raftd.scheduler.reads.blob_replication import quorum_size


@dataclass(frozen=True, slots=True)
class TransferTimeouts:
    """The times of transfers between nodes, in seconds.

    Attributes:
        hedge_s: if small blobs make no progress on a node for this long, also send them to one more node. A paused node
            never answers.
        stall_s: the same for a large blob, whose further copy would slow down the others. A reader asks the next holder
            after this time.
        timeout_s: give up if no node has made progress for this long.
        renew_s: how often to ask a node to keep its new copy, while the other copies are on their way. It must be much
            shorter than ``raftd.node.blob_gc.UNRECORDED_MS``.
    """

    hedge_s: float = 1.0
    stall_s: float = 5.0
    timeout_s: float = 20.0
    renew_s: float = 5.0


class QuorumWrite:
    """The transfers that store the same blobs on several nodes.

    The log does not list the new copies yet, so a node deletes its copy if it hears nothing about it for a while. So
    each copy is renewed until the round ends, and counts only if it was stored or renewed recently.

    Args:
        store: stores the blobs on the node with this name.
        renew: lets this node keep them for another while. Raises ``BlobNotFound`` if it does not have them.
        waiting: the nodes, in the order in which to try them.
        sent_bytes: how far each transfer is, as far as ``store`` counts that.

    Attributes:
        failures: by name, why a node did not store the blobs.
        full: the nodes whose disks are full.
        stalled: the nodes that made no progress at the end of the round.
    """

    def __init__(
        self,
        store: Callable[[str], Awaitable[None]],
        renew: Callable[[str], Awaitable[None]],
        candidates: Iterable[str],
        sent_bytes: Counter[str],
        timeouts: TransferTimeouts,
    ) -> None:
        self._store = store
        self._renew = renew
        self._candidates = list(candidates)
        self._sent_bytes = sent_bytes
        self._timeouts = timeouts
        self._now_s = asyncio.get_running_loop().time
        self._transfers: dict[str, MonitoredTask[None]] = {}
        self._expires_at_s: dict[str, float] = {}
        self._changed = asyncio.Event()
        self.failures: dict[str, str] = {}
        self.full: set[str] = set()
        self.stalled: set[str] = set()

    async def run(self, voters: Collection[str], next_voters: Collection[str], stall_s: float) -> set[str]:
        """Store the blobs. Return the nodes that have them, which may be too few.

        Args:
            next_voters: the voters after a change that is being prepared. Try to reach a majority of these, too, but
                do not wait for a stalled one: the present voters alone decide whether the cluster can work.
            stall_s: if a node makes no progress for this long, begin with one more.
        """
        timeout_s = self._timeouts.timeout_s
        try:
            while True:
                self._changed.clear()
                holders = self._poll_holders()
                for nodes in (next_voters, voters):
                    self._start_transfers(nodes, holders | self._active(stall_s))
                if has_majority(holders, voters):
                    if has_majority(holders, next_voters) or self._active(stall_s) <= holders:
                        break
                elif self._active(timeout_s) <= holders:
                    break
                await self._stop_surplus(holders, self._active(stall_s), (voters, next_voters))
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(stall_s, timeout_s) / 4):
                        await self._changed.wait()
            self.stalled = self._transfers.keys() - holders - self._active(min(stall_s, timeout_s))
            self.failures.update(dict.fromkeys(self.stalled, f"no progress for {timeout_s:g} s"))
            return holders
        finally:
            # If a further node has received the blobs anyway, its copy does no harm.
            await asyncio.gather(*(transfer.stop() for transfer in self._transfers.values()))
            # The traceback of a cancelled transfer refers to this round. That cycle would keep small blobs in memory.
            self._transfers.clear()

    def _poll_holders(self) -> set[str]:
        """Note the transfers that have failed, and return the nodes whose copies count now."""
        for name in [name for name, transfer in self._transfers.items() if transfer.task.done()]:
            try:
                self._transfers.pop(name).task.result()
            except (RaftdError, OSError) as error:
                self.failures[name] = str(error)
                if isinstance(error, DiskFull):
                    self.full.add(name)
        return {name for name in self._transfers if self._expires_at_s.get(name, 0.0) > self._now_s()}

    def _active(self, within_s: float) -> set[str]:
        return {name for name, transfer in self._transfers.items() if transfer.idle_s < within_s}

    def _start_transfers(self, nodes: Collection[str], expected: set[str]) -> None:
        missing_count = quorum_size(nodes) - len(expected.intersection(nodes))
        for name in [name for name in self._candidates if name in nodes][: max(0, missing_count)]:
            self._candidates.remove(name)
            self._transfers[name] = MonitoredTask(self._store_and_renew(name))
            self._transfers[name].task.add_done_callback(lambda _: self._changed.set())

    async def _stop_surplus(
        self, holders: set[str], active: set[str], groups: Iterable[Collection[str]]
    ) -> None:
        """If a stalled transfer moves again, stop the one that has sent least. It would only slow down the others."""
        newest_first = [name for name in reversed(self._transfers) if name in active - holders]
        victim = min(newest_first, key=lambda name: self._sent_bytes[name], default=None)
        if victim is not None and all(has_majority((holders | active) - {victim}, nodes) for nodes in groups):
            await self._transfers.pop(victim).stop()
            del self._sent_bytes[victim]
            self._expires_at_s.pop(victim, None)
            self._candidates.insert(0, victim)

    async def _store_and_renew(self, name: str) -> None:
        # Count from the request, as for a lease: this process may be paused before it reads the answer.
        sent_s = self._now_s()
        await self._store(name)
        self._extend_lease(name, sent_s)
        while True:
            await asyncio.sleep(sent_s + self._timeouts.renew_s - self._now_s())
            sent_s = self._now_s()
            with suppress(Unavailable):  # if this goes on, the node counts as stalled
                await self._renew(name)
                self._extend_lease(name, sent_s)

    def _extend_lease(self, name: str, sent_s: float) -> None:
        record_progress()
        self._expires_at_s[name] = sent_s + 3 * self._timeouts.renew_s
        self._changed.set()


def has_majority(holders: set[str], voters: Collection[str]) -> bool:
    """Return whether a majority of these voters is among the holders."""
    return len(holders.intersection(voters)) >= quorum_size(voters)
