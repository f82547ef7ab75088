"""Cuts between the nodes of a local cluster: which pairs a fault cuts, their file, and how they are shown.

A cut is a pair of node names: messages from the first node to the second are dropped. All cuts of a cluster are in one
file, which every node reads (`raftd.transport.partitions`).
"""

import json
from collections.abc import Collection, Iterable, Sequence
from itertools import permutations, product

from raftctl.discovery.cluster_files import ClusterDirectory, replace_file
from raftctl.discovery.locks import lock_cluster
from raftctl.errors import UsageError

LOCK_TIMEOUT_S = 10.0

Cut = tuple[str, str]
"""(from, to): messages from the first node to the second are dropped."""


def partition(groups: Sequence[Sequence[str]], names: Sequence[str]) -> set[Cut]:
    """Return the cuts between these groups. The other nodes of `names` form one more group.

    Raises:
        UsageError: a node is in two groups, or all nodes are in one.
    """
    example = "raftctl partition n1,n2 n3,n4,n5"
    grouped = [name for group in groups for name in group]
    if duplicates := sorted({name for name in grouped if grouped.count(name) > 1}):
        raise UsageError(f"{', '.join(duplicates)} cannot be in two groups", example)
    cuts = _cuts_between([*groups, [name for name in names if name not in grouped]])
    if not cuts:
        raise UsageError("all nodes are in one group, so there is nothing to cut", example)
    return cuts


def isolate(targets: Collection[str], names: Sequence[str]) -> set[Cut]:
    """Return the cuts that isolate each of the chosen nodes from all other nodes of `names`."""
    return {pair for pair in permutations(names, 2) if pair[0] in targets or pair[1] in targets}


def update_cuts(
    directory: ClusterDirectory, *, add: Iterable[Cut] = (), remove: Iterable[Cut] = (), clear: bool = False
) -> None:
    """Change the cuts of a cluster. When this returns, the change holds for all nodes, also for those that start later.

    Cuts of nodes that the cluster no longer has are dropped, because a later node may get the same name. This does not
    take the cluster's lock, so a partition can be healed while ``cluster start`` still waits for a leader.

    Args:
        clear: remove all earlier cuts first. This also replaces a damaged file.
    """
    with lock_cluster(f"{directory.name}.cuts", LOCK_TIMEOUT_S, str(directory.partitions_file)):
        existing = frozenset() if clear else directory.read_partitions().difference(remove)
        names = set(directory.require().names)
        cuts = sorted(pair for pair in existing.union(add) if names.issuperset(pair))
        if cuts:
            replace_file(directory.partitions_file, json.dumps(cuts) + "\n")
        else:
            directory.partitions_file.unlink(missing_ok=True)  # this works on a full disk, too


def find_exact_groups(cuts: Iterable[Cut], names: Sequence[str]) -> list[list[str]] | None:
    """Return the groups that ``partition`` would need to make exactly these cuts; None if it cannot make them."""
    cut_set = set(cuts)
    groups = connected_components(cut_set, names)
    return groups if _cuts_between(groups) == cut_set else None


def format_cuts(cuts: Iterable[Cut], names: Sequence[str]) -> str:
    """Return the cuts as text for the user; empty if there are none.

    ``n1 n2 | n3 n4 n5`` are groups that cannot reach each other. ``n1 -> n2`` means that only messages from n1 to n2
    are dropped.
    """
    cut_set = set(cuts)
    groups = connected_components(cut_set, names)
    parts = [" | ".join(" ".join(group) for group in groups)] if len(groups) > 1 else []
    for sender, receiver in sorted(cut_set - _cuts_between(groups)):
        if (receiver, sender) not in cut_set:
            parts.append(f"{sender} -> {receiver}")
        elif sender < receiver:
            parts.append(f"{sender} <-> {receiver}")
    return ", ".join(parts)


def connected_components(cuts: set[Cut], names: Sequence[str]) -> list[list[str]]:
    """Return the groups of nodes between which the cuts drop all messages."""
    unvisited, groups = list(names), []
    while unvisited:
        group = [unvisited.pop(0)]
        for member in group:  # the loop also reaches the nodes that it adds to `group`
            neighbours = [
                name for name in unvisited if (member, name) not in cuts or (name, member) not in cuts
            ]
            group += neighbours
            unvisited = [name for name in unvisited if name not in neighbours]
        groups.append(sorted(group, key=list(names).index))
    return groups


def _cuts_between(groups: Sequence[Sequence[str]]) -> set[Cut]:
    """Return every pair of nodes in different groups, in both directions."""
    return {pair for senders, receivers in permutations(groups, 2) for pair in product(senders, receivers)}


def find_isolated(cuts: Iterable[Cut], names: Sequence[str]) -> list[str]:
    """Return the nodes that are cut off from all other nodes. One cut direction is enough."""
    links = {frozenset(pair) for pair in cuts}
    return [name for name in names if all({name, peer} in links for peer in names if peer != name)]
