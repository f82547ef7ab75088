"""Builds resource requests, and nodes with memory and GPUs."""

from __future__ import annotations

from raftd.spec.resources import Resources
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld

LABELS = (("gpus", "0,1"), ("mem", "8G"))


def resources(mem: int = 0, gpus: float = 0, **limits: int) -> Resources:
    """Build a resource request. ``mem`` is in GiB."""
    return Resources(mem * 1024, round(gpus * 1000), tuple(sorted(limits.items())))


def make_cluster(nodes: int = 1, slots: int = 4, settings: Settings | None = None) -> SchedulerWorld:
    """Return a world whose nodes each have 8 GiB and two GPUs."""
    world = SchedulerWorld(settings=settings)
    for number in range(1, nodes + 1):
        world.register(f"n{number}", slots=slots, labels=LABELS)
    return world


def running(world: SchedulerWorld) -> list[int]:
    return sorted(set(world.executing().values()))
