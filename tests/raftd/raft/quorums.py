"""Enumerates quorums by brute force, as a reference for the quorum arithmetic."""

from itertools import combinations

from raftd.raft.types import Configuration


def quorums(configuration: Configuration) -> list[set[int]]:
    """Return every set of voters that is a majority, in both halves of a joint configuration."""
    sides = [set(side) for side in (configuration.voters, configuration.outgoing) if side]
    voters = configuration.all_voters()
    subsets = [set(c) for size in range(len(voters) + 1) for c in combinations(voters, size)]
    return [subset for subset in subsets if all(2 * len(subset & side) > len(side) for side in sides)]
