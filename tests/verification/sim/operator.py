"""Simulated operator that changes membership, transfers leadership and requests snapshots.

Requests go to the current leader. If a response is lost, the operator reads the outcome from the cluster.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import TYPE_CHECKING, cast

from raftd.errors import RaftdError
from raftd.scheduler.state.members import MemberRecord, MemberStatus
from tests.verification.sim.network import Host

if TYPE_CHECKING:
    from tests.verification.sim.machine import Machine, SimulatedNode
    from tests.verification.sim.world import SimulatedWorld

MAX_MACHINES = 9
"""Maximum number of machines per run, including removed ones."""
MAX_VOTERS = 5
CHANGE_TIMEOUT_S = 4.0


class Operator:
    """Sends random administrative requests during a run."""

    def __init__(self, world: SimulatedWorld) -> None:
        self._world = world
        self._rng = Random(f"{world.plan.seed}/operator")
        self._busy = False
        self._joining: list[Machine] = []
        """Machines that are running but have not joined yet."""
        self._being_removed: set[str] = set()
        """Members whose removal was requested."""

    async def change_members(self) -> None:
        """Add, promote, replace or remove a member, unless a change is already in progress."""
        if self._busy:
            return
        self._busy = True
        try:
            await self._change()
        finally:
            self._busy = False

    async def transfer(self, successor: str = "") -> None:
        """Transfer leadership, by default to a random member."""
        target = successor or self._rng.choice(("", *(member.name for member in self._members())))
        if await self._call_leader(lambda host: host.membership.transfer(target, timeout=CHANGE_TIMEOUT_S)):
            self._world.trace.count("leadership transferred")

    def can_lose(self, name: str) -> bool:
        """Return whether this is a voter whose loss leaves a quorum, regardless of pending changes."""
        machines = [machine for machine in self._world.machines if not machine.retired]
        views = {host.state.members for host in self._world.hosts}
        voters = {member.name for member in self._members() if member.status is MemberStatus.VOTER}
        is_settled = len(views) == 1 and all(machine.up for machine in machines)
        is_joint = any(member.status is MemberStatus.LEAVING for member in self._members())
        return is_settled and not is_joint and name in voters and len(voters - self._being_removed) >= 3

    def snapshot(self) -> None:
        """Trigger a snapshot on a random node."""
        hosts = self._world.hosts
        if hosts:
            host = self._rng.choice(hosts)
            host.process.start(lambda: _take_snapshot(host))

    def retire_non_members(self) -> None:
        """Shut down the machines that the remaining members have removed."""
        remaining = self._remaining_hosts()
        member_ids = (
            {member.store_id for member in _most_up_to_date(remaining).state.members} if remaining else set()
        )
        for machine in self._world.machines:
            if member_ids and machine.store_id not in member_ids:
                machine.retire()

    async def _change(self) -> None:
        rng = self._rng
        members = self._members()
        voters = [member for member in members if member.voter]
        action = rng.choice(("add", "add", "replace", "remove", "promote"))
        if action == "remove" and len(voters) > 1:
            # Remove a member with a lost disk first: removing a healthy voter could cost the quorum.
            lost = [member for member in members if self._world.by_name(member.name).lost]
            await self._remove(rng.choice(lost or members))
        elif action == "promote":
            learners = [member.name for member in members if not member.voter]
            if learners:
                name = rng.choice(learners)
                await self._call_leader(lambda host: host.membership.promote(name, timeout=CHANGE_TIMEOUT_S))
        elif action == "replace" and voters:
            await self._add(rng.choice(voters).name)
        elif len(voters) < MAX_VOTERS:
            await self._add("")
        removed_ids = set().union(*(host.state.removed_stores for host in self._remaining_hosts()))
        for machine in self._world.machines:
            if machine.store_id in removed_ids:
                self._world.call_later(0.5 + rng.random() * 3, machine.retire)

    async def _add(self, replaces: str) -> None:
        world = self._world
        if not self._joining and len(world.machines) < MAX_MACHINES:
            self._joining.append(world.add_machine())
        if not self._joining:
            return
        machine = self._joining[0]
        machine.start()
        world.blob_invariants.record_removal_request(replaces)
        learner = self._rng.random() < 0.2
        added = await self._call_leader(
            lambda host: host.membership.add(
                machine.name,
                machine.store_id,
                f"{machine.name}:1",
                learner=learner,
                replaces=replaces,
                timeout=CHANGE_TIMEOUT_S,
            )
        )
        if added or any(member.store_id == machine.store_id for member in self._members()):
            world.trace.count("member added")
            self._joining.remove(machine)

    async def _remove(self, member: MemberRecord) -> None:
        self._world.blob_invariants.record_removal_request(member.name)
        self._being_removed.add(member.name)
        was_leader = any(
            host.node.is_leader and host.store_id == member.store_id for host in self._world.hosts
        )
        if await self._call_leader(
            lambda host: host.membership.remove(member.name, timeout=CHANGE_TIMEOUT_S)
        ):
            self._world.trace.count("leader removed" if was_leader else "member removed")

    async def _call_leader(self, request: Callable[[SimulatedNode], Awaitable[object]]) -> bool:
        """Send a request to the apparent leader; return whether it is known to have succeeded."""
        leaders = [host.store_id for host in self._world.hosts if host.node.is_leader]
        if not leaders:
            return False

        async def handler(host: Host) -> object:
            return await request(cast("SimulatedNode", host))

        try:
            await self._world.network.call(self._rng.choice(leaders), handler, CHANGE_TIMEOUT_S + 1)
        except RaftdError as error:
            self._world.trace.log(f"operator request failed: {error.code}: {error.message}")
            return False
        return True

    def _members(self) -> tuple[MemberRecord, ...]:
        hosts = self._world.hosts
        return _most_up_to_date(hosts).state.members if hosts else ()

    def _remaining_hosts(self) -> list[SimulatedNode]:
        """Return the nodes that have not applied their own removal.

        A removed node may be the only one to know that its removal is committed, and must then inform its peers
        (docs/internals/decisions.md). It is therefore shut down only once a peer has applied the removal.
        """
        return [host for host in self._world.hosts if host.store_id not in host.state.removed_stores]


def _most_up_to_date(hosts: Sequence[SimulatedNode]) -> SimulatedNode:
    return max(hosts, key=lambda host: host.state.applied_index)


async def _take_snapshot(host: SimulatedNode) -> None:
    try:
        await host.snapshots.take_snapshot()
    except RaftdError as error:
        host.world.trace.log(f"{host.name} cannot take a snapshot: {error.code}")
