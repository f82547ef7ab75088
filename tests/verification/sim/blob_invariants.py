"""The invariants about the copies of blobs. They read the simulated disks, and believe no node."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from raftd.scheduler.state.indexes import blob_key
from raftd.scheduler.state.members import Standing
from raftd.scheduler.state.model import BlobRecord
from raftd.scheduler.state.replicated import State
from tests.verification.sim.plan import FAULTS_OF_COPIES

if TYPE_CHECKING:
    from tests.verification.sim.world import SimulatedWorld


class Copies:
    """Checks the invariants when an entry is applied for the first time, and after each change of a blob store.

    - BlobsKept: what a task refers to has holders, and each holder has its copy, unless a fault has destroyed it.
      Read errors may take all holders off the record, but the blob must stay intact on some disk.
    - BlobsHandedOver: when a member gives up its vote, a majority of the remaining voters has intact copies of its
      blobs. If it may not have answered, one is enough.
    """

    def __init__(self, world: SimulatedWorld) -> None:
        self._world = world
        self.records: list[BlobRecord] = []
        self._copy_count = 0
        self._voters: set[str] = set()
        self._destroyed_at_s: dict[tuple[str, str], float] = {}
        """By node and digest: when a fault has last destroyed this copy."""
        self._changes: dict[str, tuple[float, set[str]]] = {}
        """For each member that should leave: when the operator first asked for this, and the blobs at that time."""

    def destroyed(self, name: str, digest: str) -> None:
        """Note that a fault has destroyed a copy."""
        self._destroyed_at_s[name, digest] = self._world.loop.time()

    def should_leave(self, name: str) -> None:
        """Note that the operator asks to remove or replace a member."""
        self._changes.setdefault(name, (self._world.loop.time(), {one.ref.digest for one in self.records}))

    def applied(self, state: State) -> None:
        """Check the state after the newest entry."""
        voters = {member.name for member in state.members if member.standing is Standing.VOTER}
        for name in sorted(self._voters - voters):
            self._check_handed_over(name, voters)
        self._voters, self.records = voters, list(state.blobs.values())
        lost = state.indexes.blob_refcounts.keys() - {
            blob_key(one.ref.digest) for one in self.records if one.holders
        }
        lost -= {blob_key(digest) for _, digest in self._destroyed_at_s}
        if "unreadable blobs" in self._world.plan.faults:
            names = [machine.name for machine in self._world.machines]
            lost = {key for key in lost if not self._intact(f"{key:064x}", names)}
        for node in state.nodes.values() if lost else ():
            for task_id in (*node.occupants, *(one for queue in node.reserved for one in queue)):
                # An attempt names a blob before it stores it.
                lost -= {blob_key(digest) for digest in state.tasks[task_id].stored}
        if lost:
            self._world.checks.fail(
                "BlobsKept", f"a task refers to blob {min(lost):064x}, and no node has it"
            )
        self.check_holders()

    def check_holders(self) -> None:
        """Check the disks of all holders."""
        for record in self.records:
            digest = record.ref.digest
            for name in record.holders:
                local = self._world.by_name(name).blob_disk.local
                is_missing = local.stat(digest) is None and not local.is_unreadable(digest)
                if is_missing and (name, digest) not in self._destroyed_at_s:
                    self._world.checks.fail("BlobsKept", f"{name} has deleted its copy of blob {digest}")
        count = sum(host.blobs.local.usage()[0] for host in self._world.hosts)
        if count < self._copy_count and len(self._world.hosts) == len(self._world.machines):
            self._world.trace.count("blob deleted")
        self._copy_count = count

    def _check_handed_over(self, leaving: str, voters: Collection[str]) -> None:
        world = self._world
        began_s, digests = self._changes[leaving]
        has_answered = set(world.plan.faults) <= set(FAULTS_OF_COPIES) and not world.by_name(leaving).gone
        for record in self.records:
            digest = record.ref.digest
            if leaving not in record.holders:
                continue
            # A copy that was destroyed during the change may have been verified before.
            excused = {name for name in voters if self._destroyed_at_s.get((name, digest), -1) >= began_s}
            found = self._intact(digest, voters) | excused
            # The store of a newer blob may have begun before the change, and ended after the last check.
            if len(found) < (len(voters) // 2 + 1 if has_answered and digest in digests else 1):
                world.checks.fail(
                    "BlobsHandedOver",
                    f"{leaving} has left, and of {sorted(voters)}, only {sorted(found)} have blob {digest[:12]}",
                )
            world.trace.count("blob handed over")

    def are_repaired(self) -> bool:
        """Return whether each blob is intact on a majority of the voters, or is nowhere and has no living holder."""
        living = {name for name in self._voters if not self._world.by_name(name).gone}
        for record in self.records:
            holders, intact = living.intersection(record.holders), self._intact(record.ref.digest, living)
            if (holders or intact) and len(holders & intact) <= len(self._voters) // 2:
                return False
        return True

    def _intact(self, digest: str, names: Collection[str]) -> set[str]:
        return {name for name in names if self._world.by_name(name).blob_disk.is_intact(digest)}
