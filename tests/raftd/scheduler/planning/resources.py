"""Builds resource requests, and nodes with memory and GPUs."""

from __future__ import annotations

from raftd.scheduler.state.model import Needs, Settings
from tests.raftd.scheduler.world import SchedulerWorld

LABELS = (("gpus", "0,1"), ("mem", "8G"))


def needs(mem: int = 0, gpus: float = 0, **limits: int) -> Needs:
    """Return needs with the memory in GiB."""
    return Needs(mem * 1024, round(gpus * 1000), tuple(sorted(limits.items())))


def cluster(nodes: int = 1, slots: int = 4, settings: Settings | None = None) -> SchedulerWorld:
    """Return nodes with 8G and two GPUs each."""
    world = SchedulerWorld(settings=settings)
    for number in range(1, nodes + 1):
        world.register(f"n{number}", slots=slots, labels=LABELS)
    return world


def running(world: SchedulerWorld) -> list[int]:
    return sorted(set(world.executing().values()))
