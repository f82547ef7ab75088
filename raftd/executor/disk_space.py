"""Reports the node's disk space to the leader once an attempt's inputs have not fit (``planning.disk_space``)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from raftd.executor.attach_loop import AttachLoop
from raftd.executor.slot_core import SlotCore
from raftd.scheduler.attach.messages import AttemptFinished, DiskSpace
from raftd.spec.reasons import ReasonCode
from raftd.spec.resources import MIB

log = logging.getLogger(__name__)

SAMPLE_INTERVAL_S = 1.0
TRACKING_S = 3_600.0
"""How long after its last refusal a node reports its space. The leader then tries the waiting tasks there again."""

Measure = Callable[[int], Awaitable[DiskSpace]]
"""Evicts cached blobs until that many bytes can be staged, and returns the space apart from claims.

Raises ``OSError``.
"""


class SpaceMonitor:
    """Samples the disk space after a refusal, and evicts cached blobs for the refused task. Does no I/O."""

    def __init__(self, name: str, measure: Measure, attach: AttachLoop, slots: SlotCore) -> None:
        self._name = name
        self._measure = measure
        self._attach = attach
        self._slots = slots
        self._needed_bytes = 0
        self._until_s = 0.0
        self._has_refused = asyncio.Event()

    def on_not_started(self, finished: AttemptFinished) -> AttemptFinished:
        """Start sampling if the attempt was refused for lack of space. Return the report to send."""
        reason = finished.reason
        if reason is None or reason.code != ReasonCode.NO_DISK_SPACE:
            return finished
        if not self._has_refused.is_set():
            log.warning("t%d is requeued: %s", finished.task_id, reason.text)
            self._attach.set_disk_space(DiskSpace())
        self._needed_bytes = max(self._needed_bytes, reason.size_bytes)
        self._until_s = asyncio.get_running_loop().time() + TRACKING_S
        self._has_refused.set()
        return replace(finished, reason=reason.with_fields(node=self._name))

    async def run(self) -> None:
        """Sample until cancelled."""
        while await self._has_refused.wait():
            needed_bytes, self._needed_bytes = self._needed_bytes, 0
            try:
                space = await self._measure(needed_bytes)
            except OSError as error:  # the health probe reports a broken disk
                log.debug("cannot measure the disk space: %s", error)
            else:
                claimed_bytes = sum(attempt.claimed_bytes for attempt in self._slots.running())
                # Clamped, because tasks can forge claims.
                capacity_bytes = min(max(space.capacity_bytes + claimed_bytes, 0), 2**62)
                capacity_bytes -= capacity_bytes % MIB  # smaller changes are not worth a heartbeat
                self._attach.set_disk_space(replace(space, capacity_bytes=capacity_bytes))
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            if asyncio.get_running_loop().time() >= self._until_s:
                self._has_refused.clear()
                self._attach.set_disk_space(None)
