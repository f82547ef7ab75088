"""Drives the leader's planner against a `SchedulerWorld`."""

from __future__ import annotations

from typing import NamedTuple

from raftd.scheduler.planning.planner import InFlight, Observations, PlanningView, place_new_tasks, plan
from raftd.scheduler.planning.prefetch import Prefetcher, plan_retractions
from raftd.scheduler.state.commands import Command
from raftd.scheduler.state.model import StopReason
from raftd.scheduler.state.replies import Effect, Rejection
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld

SHORT_RUN_MS = 1
"""A run time that makes a kind eligible for prefetching."""


class Leader:
    """The leader's planner for one `SchedulerWorld`. It learns run times from the applied entries."""

    def __init__(self, world: SchedulerWorld) -> None:
        self.world = world
        self.in_flight = InFlight()
        self.prefetcher = Prefetcher(world.state.nodes)
        self.disconnected: frozenset[str] = frozenset()

    def plan(self) -> tuple[Command, ...]:
        view = PlanningView(self.world.state, self.in_flight, self.prefetcher, self.world.planner_state)
        commands = plan(view, Observations(disconnected=self.disconnected), self.world.now_ms)
        self.in_flight.add(commands)
        return commands

    def apply(self, *commands: Command) -> None:
        result = self.world.apply(*commands)
        assert not [reply for reply in result.replies if isinstance(reply, Rejection)]
        self.in_flight.remove(commands)
        self.learn(self.world.effects)

    def learn(self, effects: list[Effect]) -> None:
        self.prefetcher.observe(effects)

    def place(self) -> None:
        """Plan and apply until there is nothing to do."""
        while commands := self.plan():
            self.apply(*commands)

    def train(self, kind: str, *run_ms: int) -> None:
        """Run tasks of this kind for these durations, to train the planner's run time estimate."""
        for duration_ms in run_ms:
            task_id = self.world.submit(kind)
            self.world.occupy(task_id)
            self.learn(self.world.effects)
            self.world.advance(duration_ms)
            self.vacate(task_id, duration_ms)

    def vacate(self, task_id: int, run_ms: int = 1) -> None:
        self.world.vacate(task_id, started_at_ms=self.world.now_ms - run_ms)
        self.learn(self.world.effects)

    def retractions(self) -> list[int]:
        """Return the ids of the prefetched tasks that the leader would retract now."""
        planned = plan_retractions(
            self.world.state,
            self.prefetcher.run_times,
            self.in_flight.stopping,
            self.disconnected,
            self.world.now_ms,
            self.world.planner_state.exclusions,
        )
        commands = list(planned)
        assert all(command.reason is StopReason.RETRACTED for command in commands)
        return [command.task_id for command in commands]


def make_leader(*names: str, slots: int = 1, prefetch_depth: int = 4) -> tuple[SchedulerWorld, Leader]:
    world = SchedulerWorld(names or ("n1",), slots=slots, settings=Settings(prefetch_depth=prefetch_depth))
    return world, Leader(world)


class BatchPlacement(NamedTuple):
    """A new task's slot. ``position`` is its submission's place in the batch, ``offset`` its place in the array."""

    position: int
    offset: int
    node: str
    slot: int


def place_in_batch(leader: Leader, *batch: Command) -> list[BatchPlacement]:
    view = PlanningView(leader.world.state, leader.in_flight, memo=leader.world.planner_state)
    commands = place_new_tasks(
        view, Observations(disconnected=leader.disconnected), batch, leader.world.now_ms
    )
    leader.in_flight.add(commands)
    return [
        BatchPlacement(command.position, command.offset, command.node, command.slot) for command in commands
    ]
