"""Helpers for measuring planner cost on large states."""

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from raftd.scheduler.state.commands import Batch, Command, Header
from tests.raftd.scheduler.world import SchedulerWorld


def count_calls(function: Callable[[], Any]) -> int:
    """Count the Python and C function calls that ``function`` makes, as a clock-free measure of cost."""
    count = 0

    def on_event(frame: FrameType, event: str, argument: object) -> None:
        nonlocal count
        if event in ("call", "c_call"):
            count += 1

    sys.setprofile(on_event)
    try:
        function()
    finally:
        sys.setprofile(None)
    return count


def apply_unchecked(world: SchedulerWorld, *commands: Command) -> None:
    """Apply an entry without the invariant checks, which would scan 100,000 records."""
    world.machine.apply(world.state.applied_index + 1, Batch(Header(world.now_ms, 0), commands))
