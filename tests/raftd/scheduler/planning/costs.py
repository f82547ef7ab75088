"""Helpers for measuring planner cost on large states."""

from raftd.scheduler.state.commands import Batch, Command, Header
from tests.raftd.scheduler.world import SchedulerWorld


def apply_unchecked(world: SchedulerWorld, *commands: Command) -> None:
    """Apply an entry without the invariant checks, which would scan 100,000 records."""
    world.machine.apply(world.state.applied_index + 1, Batch(Header(world.now_ms, 0), commands))
