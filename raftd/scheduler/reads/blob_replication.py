"""Which blobs have too few copies, and which are lost. Each blob should be on a majority of all voters."""

from __future__ import annotations

from collections.abc import Collection, Sized
from typing import NamedTuple

from raftd.scheduler.state.members import Standing
from raftd.scheduler.state.model import Health
from raftd.scheduler.state.replicated import State

LOST_AFTER_MS = 300_000
"""If a voter is down for this long, its copies do not count. Most voters return sooner."""


def quorum_size(voters: Sized) -> int:
    """Return how many of these voters must have a blob."""
    return len(voters) // 2 + 1


def remaining_voters(state: State) -> list[str]:
    """Return the names of the voters, except those whose removal is in the log already."""
    return [member.name for member in state.members if member.standing is Standing.VOTER]


def next_voters(state: State) -> list[str]:
    """Return the names of the voters after the changes that the leader prepares; without any, the present ones."""
    departing = {member.store_id for member in state.members if member.departing}
    return [
        member.name
        for member in state.members
        if not member.departing and (member.standing is Standing.VOTER or member.replaces in departing)
    ]


def live_voters(state: State, now_ms: int, lost_after_ms: int = LOST_AFTER_MS) -> list[str]:
    """Return the voters whose copies count at this cluster time."""

    def is_live(name: str) -> bool:
        node = state.nodes.get(name)
        return node is None or node.health is Health.UP or now_ms - node.down_at_ms < lost_after_ms

    return list(filter(is_live, remaining_voters(state)))


def under_replicated(state: State, voters: Collection[str]) -> dict[tuple[str, ...], set[int]]:
    """Return the keys of the blobs with too few copies on these voters, by their holders. Do not change the sets."""
    quorum = quorum_size(remaining_voters(state))
    return {
        holders: keys
        for holders, keys in state.indexes.blobs_by_holders.items()
        if sum(name in voters for name in holders) < quorum
    }


class BlobHealth(NamedTuple):
    """How many blobs have too few copies, and how many others have none."""

    degraded_count: int
    lost_count: int


def blob_health(state: State, now_ms: int) -> BlobHealth:
    """Count the blobs that lack copies. The time that this takes does not grow with the number of blobs."""
    degraded = under_replicated(state, live_voters(state, now_ms))
    lost_count = len(degraded.pop((), ()))
    return BlobHealth(sum(map(len, degraded.values())), lost_count)
