"""Detection of under-replicated and lost blobs. Every blob should have replicas on a majority of the voters."""

from __future__ import annotations

from collections.abc import Collection, Sized
from typing import NamedTuple

from raftd.scheduler.state.members import MemberStatus
from raftd.scheduler.state.model import Health
from raftd.scheduler.state.model.blobs import ReplicaSet
from raftd.scheduler.state.replicated import State

LOST_AFTER_MS = 300_000
"""A voter's replicas stop counting after this much downtime. Most outages are shorter."""


def quorum_size(voters: Sized) -> int:
    """Return the required replica count for a set of voters."""
    return len(voters) // 2 + 1


def remaining_voters(state: State) -> list[str]:
    """Return the voter names, excluding voters whose removal is already in the log."""
    return [member.name for member in state.members if member.status is MemberStatus.VOTER]


def next_voters(state: State) -> list[str]:
    """Return the voter names as they will be once any ongoing decommissioning completes."""
    decommissioning = {member.store_id for member in state.members if member.decommissioning}
    return [
        member.name
        for member in state.members
        if not member.decommissioning
        and (member.status is MemberStatus.VOTER or member.replaces in decommissioning)
    ]


def live_voters(state: State, now_ms: int, lost_after_ms: int = LOST_AFTER_MS) -> list[str]:
    """Return the voters whose replicas count: those that are up or only recently went down."""

    def is_live(name: str) -> bool:
        node = state.nodes.get(name)
        return node is None or node.health is Health.UP or now_ms - node.down_at_ms < lost_after_ms

    return list(filter(is_live, remaining_voters(state)))


def under_replicated(state: State, voters: Collection[str]) -> dict[ReplicaSet, set[int]]:
    """Return the keys of blobs with too few readable replicas on ``voters``, by replica set. Do not modify them."""
    quorum = quorum_size(remaining_voters(state))
    return {
        locations: keys
        for locations, keys in state.indexes.blobs_by_locations.items()
        if sum(name in voters for name in locations.readable) < quorum
    }


class BlobHealth(NamedTuple):
    """The number of blobs with too few readable replicas, with only unreadable ones, and with none at all."""

    degraded_count: int
    unreadable_count: int
    lost_count: int


def blob_health(state: State, now_ms: int) -> BlobHealth:
    """Count degraded, unreadable and lost blobs, in time independent of the number of blobs."""
    degraded = under_replicated(state, live_voters(state, now_ms))
    lost_count = len(degraded.pop(ReplicaSet((), ()), ()))
    unreadable_count = sum([len(keys) for replicas, keys in degraded.items() if replicas.is_unreadable])
    return BlobHealth(sum(map(len, degraded.values())) - unreadable_count, unreadable_count, lost_count)
