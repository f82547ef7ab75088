"""Simulated operator that changes node eligibility, labels and scheduler settings.

Changes are random during fault injection. Afterwards, ``unblock`` makes every task runnable, or cancels it.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING, cast

from raftd.errors import RaftdError
from raftd.scheduler.rules.settings import SETTING_RANGES
from raftd.scheduler.state.commands import Cancel, Command, SetEligibility, SetLabels, SetPaused, SetSettings
from raftd.scheduler.state.indexes import tasks_for_job
from raftd.scheduler.state.model import Eligibility, Health, Node
from raftd.scheduler.state.replicated import State
from raftd.spec.settings import Placement
from tests.verification.sim.loop import sleep
from tests.verification.sim.network import Host

if TYPE_CHECKING:
    from tests.verification.sim.machine import SimulatedNode
    from tests.verification.sim.world import SimulatedWorld

LABELS = ("disk", "zone")
"""Every node has both labels, each with the value 0 or 1. Some tasks require the value 1 for one label or both."""
CAPACITY_LABELS = {"gpus": "0,1", "mem": "8G"}
"""Every node's capacity. The operator lowers it temporarily."""
TIMEOUT_S = 2.0
MAX_LEASE_MS = 12_000


def initial_labels(seed: int, store_id: int) -> dict[str, str]:
    """Return the labels from a node's own configuration."""
    rng = Random(f"{seed}/labels/{store_id}")
    return {name: rng.choice("01") for name in LABELS} | CAPACITY_LABELS


class SettingsOperator:
    """Changes cluster settings and node labels during a run."""

    def __init__(self, world: SimulatedWorld) -> None:
        self._world = world
        self._rng = Random(f"{world.plan.seed}/steward")

    async def run(self, until_s: float) -> None:
        """Make random changes until the deadline."""
        while self._world.plan.settings_interval_s:
            await sleep(self._rng.expovariate(1 / self._world.plan.settings_interval_s))
            if self._world.loop.time() >= until_s:
                return
            state = self._latest_state()
            if state is not None and state.nodes:
                await self._propose((self._random_command(state),))

    async def raise_lease(self) -> None:
        """Double the lease, up to ``MAX_LEASE_MS``."""
        state = self._latest_state()
        if state is not None and 2 * state.settings.lease_ms <= MAX_LEASE_MS:
            await self._propose((SetSettings((("lease_ms", 2 * state.settings.lease_ms),)),))

    async def unblock(self) -> None:
        """Keep making all nodes eligible, resuming paused tasks and cancelling schedules until the run finishes."""
        while not self._world.clients_stopped:
            state = self._latest_state()
            if state is not None:
                commands = [
                    command
                    for node in state.nodes.values()
                    for command in self._unblock_commands(state, node)
                ]
                commands += [
                    SetPaused(False, task_id) for task_id in tasks_for_job(state.indexes.paused, 0, limit=20)
                ]
                commands += [Cancel(task.id) for task, _ in state.schedules()][:20]
                commands += self._cancel_stranded_tasks(state)[:20]
                if commands or state.retries:  # even an empty entry advances a retry
                    await self._propose(tuple(commands))
            await sleep(0.5)

    def _random_command(self, state: State) -> Command:
        rng = self._rng
        name = rng.choice(sorted(state.nodes))
        roll = rng.randrange(10)
        if roll < 3:
            return SetEligibility(name, Eligibility.READY)
        if roll < 4:
            return SetEligibility(name, Eligibility.CORDONED)
        if roll < 6:
            deadline_ms = rng.choice((0, 1, state.cluster_time_ms + rng.choice((50, 500, 2_000))))
            return SetEligibility(name, Eligibility.DRAINING, deadline_ms)
        if roll < 8:
            if self._world.plan.shared_resources and rng.random() < 0.5:
                return SetLabels(
                    name, (rng.choice((("gpus", "1"), ("mem", "4G"), *CAPACITY_LABELS.items())),)
                )
            label = rng.choice(LABELS)
            if rng.random() < 0.3:
                return SetLabels(name, (), (label,))
            return SetLabels(name, ((label, rng.choice("01")),))
        changes = (
            ("placement", rng.choice((Placement.SPREAD, Placement.BINPACK))),
            ("ageing_ms", rng.choice((0, 1_000, 300_000))),
            ("prefetch_depth", rng.choice((0, 1, 2, 8))),
            ("max_dependencies", rng.choice((3, 1_000))),
        )
        selection = rng.sample(changes, rng.choice((1, 2)))
        if rng.random() < 0.25:
            # This setting cannot be raised, which must cause the whole request to be rejected.
            selection.append(("request_retention_ms", SETTING_RANGES["request_retention_ms"].maximum))
        return SetSettings(tuple((setting, int(value)) for setting, value in selection))

    def _unblock_commands(self, state: State, node: Node) -> list[Command]:
        if node.health is not Health.UP or node.store_id in state.removed_stores:
            return []
        commands: list[Command] = []
        if node.eligibility is not Eligibility.READY:
            commands.append(SetEligibility(node.name, Eligibility.READY))
        required_labels = dict.fromkeys(LABELS, "1") | CAPACITY_LABELS
        if required_labels != {name: dict(node.all_labels).get(name) for name in required_labels}:
            commands.append(SetLabels(node.name, tuple(sorted(required_labels.items()))))
        return commands

    def _cancel_stranded_tasks(self, state: State) -> list[Command]:
        """Cancel tasks that wait for a payload on a lost disk. The cluster cannot know that it will never return."""
        digests = self._world.blob_invariants.stranded_digests()
        if not digests:
            return []
        commands: list[Command] = [
            Cancel(task.id)
            for task in state.tasks.values()
            if not task.state.terminal and task.spec.payload_ref and task.spec.payload_ref.digest in digests
        ]
        self._world.trace.count("stranded task cancelled", len(commands))
        return commands

    def _latest_state(self) -> State | None:
        """Return the most up-to-date node's state, or None if all nodes are down."""
        hosts = self._world.hosts
        return max(hosts, key=lambda host: host.state.applied_index).state if hosts else None

    async def _propose(self, commands: tuple[Command, ...]) -> None:
        """Send commands to an apparent leader. The scheduler invariants check their effects."""
        leaders = [host.store_id for host in self._world.hosts if host.node.is_leader]
        if not leaders:
            return

        async def handler(host: Host) -> object:
            return await cast("SimulatedNode", host).node.propose(commands, timeout=TIMEOUT_S)

        try:
            await self._world.network.call(self._rng.choice(leaders), handler, TIMEOUT_S + 1)
        except RaftdError as error:
            self._world.trace.log(f"settings request failed: {error.code}")
