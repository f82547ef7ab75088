"""Blob replication invariants, checked against the simulated disks rather than against what nodes report."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from itertools import chain
from typing import TYPE_CHECKING

from raftd.scheduler.state.indexes import blob_key
from raftd.scheduler.state.members import MemberStatus
from raftd.scheduler.state.model import BlobRecord
from raftd.scheduler.state.replicated import State
from tests.verification.sim.plan import REPLICA_FAULTS

if TYPE_CHECKING:
    from tests.verification.sim.world import SimulatedWorld


def _pending_uploads(state: State) -> set[int]:
    """Return the blob keys of unfinished attempts, which reference a blob before they store it."""
    keys: set[int] = set()
    for node in state.nodes.values():
        for task_id in chain(node.occupants, *node.prefetched):
            keys.update(blob_key(digest) for digest in state.tasks[task_id].pinned_blobs)
    return keys


class BlobInvariants:
    """Checks blob replicas when an entry is first applied, and after every blob store change.

    - NoBlobLoss: every referenced blob has locations, and each has its replica unless a fault destroyed it. Read
      errors destroy nothing.
    - BlobHandoff: when a member stops being a voter, its blobs are intact on a majority of the remaining voters.
      One replica suffices if the member may have been unreachable.
    """

    def __init__(self, world: SimulatedWorld) -> None:
        self._world = world
        self.records: list[BlobRecord] = []
        self._replica_count = 0
        self._voters: set[str] = set()
        self._destroyed_at_s: dict[tuple[str, str], float] = {}
        """(Node, digest) -> when a fault last destroyed that replica."""
        self._removals: dict[str, tuple[float, set[str]]] = {}
        """Member -> when its removal was first requested, and the blobs that it stored then."""
        self._unreplicated: set[str] = set()
        """The blobs that a sole voter stored, and that have had no other location since."""

    def record_destroyed(self, name: str, digest: str) -> None:
        """Record that a fault destroyed a replica."""
        self._destroyed_at_s[name, digest] = self._world.loop.time()

    def record_removal_request(self, name: str) -> None:
        """Record a request to remove or replace a member."""
        digests = {record.ref.digest for record in self.records if name in record.locations}
        self._removals.setdefault(name, (self._world.loop.time(), digests))

    def on_applied(self, state: State) -> None:
        """Check the state after the latest entry."""
        voters = {member.name for member in state.members if member.status is MemberStatus.VOTER}
        for name in sorted(self._voters - voters):
            self._check_handoff(name, voters)
        self._voters = voters
        self.records = list(state.blobs.values())
        single = {record.ref.digest for record in self.records if len(record.locations) == 1}
        self._unreplicated = single if len(voters) == 1 else single & self._unreplicated
        lost = state.indexes.blob_refcounts.keys() - {
            blob_key(record.ref.digest) for record in self.records if record.locations
        }
        lost -= {blob_key(digest) for _, digest in self._destroyed_at_s}
        if lost:
            lost -= _pending_uploads(state)
        if lost:
            self._world.checker.fail("NoBlobLoss", f"referenced blob {min(lost):064x} has no replica")
        self.check_locations()

    def check_locations(self) -> None:
        """Check that every location still has its replica."""
        stores = {machine.name: machine.blob_disk.local for machine in self._world.machines}
        for record in self.records:
            digest = record.ref.digest
            for name in record.locations:
                local = stores[name]
                is_missing = local.stat(digest) is None and not local.is_unreadable(digest)
                if is_missing and (name, digest) not in self._destroyed_at_s:
                    self._world.checker.fail("NoBlobLoss", f"{name} deleted its replica of blob {digest}")
        count = sum(host.blobs.local.usage()[0] for host in self._world.hosts)
        if count < self._replica_count and len(self._world.hosts) == len(self._world.machines):
            self._world.trace.count("blob deleted")
        self._replica_count = count

    def _check_handoff(self, leaving: str, voters: Collection[str]) -> None:
        world = self._world
        requested_s, digests = self._removals[leaving]
        was_reachable = set(world.plan.faults) <= set(REPLICA_FAULTS) and not world.by_name(leaving).lost
        for record in self.records:
            digest = record.ref.digest
            if leaving not in record.locations:
                continue
            # A replica destroyed during the membership change may already have been verified.
            exempt = {name for name in voters if self._destroyed_at_s.get((name, digest), -1) >= requested_s}
            replicas = self._intact_nodes(digest, voters) | exempt
            # A write or repair may have added this location after the last check.
            required = len(voters) // 2 + 1 if was_reachable and digest in digests else 1
            if len(replicas) < required:
                world.checker.fail(
                    "BlobHandoff",
                    f"{leaving} has left, and of {sorted(voters)}, only {sorted(replicas)} have blob {digest[:12]}",
                )
            if was_reachable and len(replicas) <= len(voters) // 2:
                world.trace.count("replica recorded on a leaving member")
            world.trace.count("blob handed off")

    def are_repaired(self) -> bool:
        """Return whether every blob is intact on a majority of the voters, or has no live replica or location."""
        live_voters = {name for name in self._voters if not self._world.by_name(name).lost}
        for record in self.records:
            locations = live_voters.intersection(record.locations)
            intact = self._intact_nodes(record.ref.digest, live_voters)
            readable = intact.intersection(record.replicas.readable)
            if (locations or intact) and len(readable) <= len(self._voters) // 2:
                return False
        return True

    def is_retained(self, digest: str) -> bool:
        """Return whether a blob has a record, and a location with an intact replica unless a fault destroyed one."""
        record = next((record for record in self.records if record.ref.digest == digest), None)
        was_destroyed = any(digest == destroyed for _, destroyed in self._destroyed_at_s)
        return record is not None and (was_destroyed or bool(self._intact_nodes(digest, record.locations)))

    def stranded_digests(self) -> set[str]:
        """Return the blobs whose only location is a lost disk, because others were destroyed or never existed."""
        destroyed_counts = Counter(digest for _, digest in self._destroyed_at_s)
        on_lost_disk = {
            record.ref.digest
            for record in self.records
            if record.locations and all(self._world.by_name(name).lost for name in record.locations)
        }
        destroyed = {digest for digest in on_lost_disk if destroyed_counts[digest] > 1}
        unreplicated = (on_lost_disk & self._unreplicated) - destroyed
        self._world.trace.count("last replica on a lost disk", len(destroyed))
        self._world.trace.count("sole voter's replica on a lost disk", len(unreplicated))
        return destroyed | unreplicated

    def _intact_nodes(self, digest: str, names: Collection[str]) -> set[str]:
        return {name for name in names if self._world.by_name(name).blob_disk.is_intact(digest)}
