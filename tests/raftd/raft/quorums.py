"""Reference quorum arithmetic, independent of ``raftd.raft.quorum``."""

from itertools import combinations

from raftd.raft.types import Configuration


def is_quorum(configuration: Configuration, nodes: set[int]) -> bool:
    """Return whether these nodes are a majority of the voters, in both halves of a joint configuration."""
    halves = [half for half in (configuration.voters, configuration.outgoing) if half]
    return all(2 * len(nodes.intersection(half)) > len(half) for half in halves)


def quorums(configuration: Configuration) -> list[set[int]]:
    """Enumerate all quorums by brute force."""
    voters = configuration.all_voters()
    subsets = [set(nodes) for size in range(len(voters) + 1) for nodes in combinations(voters, size)]
    return [subset for subset in subsets if is_quorum(configuration, subset)]
