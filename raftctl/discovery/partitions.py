"""Injected network partitions for local clusters.

A partition is a set of blocked one-way links between nodes. They are stored in a single file that every node reads
(see `raftd.transport.partitions`).
"""

import json
from collections.abc import Collection, Iterable, Sequence
from itertools import permutations, product

from raftctl.base.hints import prog
from raftctl.base.private_files import replace_file
from raftctl.discovery.cluster_files import ClusterDirectory
from raftctl.discovery.locks import lock_cluster
from raftd.base.durability import remove_file
from raftd.errors import InvalidRequest

LOCK_TIMEOUT_S = 10.0

BlockedLink = tuple[str, str]
"""A (sender, receiver) pair whose messages are dropped."""


def partition(groups: Sequence[Sequence[str]], names: Sequence[str]) -> set[BlockedLink]:
    """Return the blocked links that separate `groups`. Any remaining `names` form an additional group.

    Raises:
        InvalidRequest: groups overlap, or one group contains every node.
    """
    example = f"{prog()} partition n1,n2 n3,n4,n5"
    grouped = [name for group in groups for name in group]
    if duplicates := sorted({name for name in grouped if grouped.count(name) > 1}):
        raise InvalidRequest(f"{', '.join(duplicates)} cannot be in two groups", example)
    blocked_links = _blocked_links_between([*groups, [name for name in names if name not in grouped]])
    if not blocked_links:
        raise InvalidRequest("all nodes are in one group, so there is nothing to partition", example)
    return blocked_links


def isolate(targets: Collection[str], names: Sequence[str]) -> set[BlockedLink]:
    """Return the blocked links that isolate each target from all other nodes."""
    return {pair for pair in permutations(names, 2) if pair[0] in targets or pair[1] in targets}


def update_blocked_links(
    directory: ClusterDirectory,
    *,
    add: Iterable[BlockedLink] = (),
    remove: Iterable[BlockedLink] = (),
    clear: bool = False,
) -> None:
    """Update the partitions file. On return, the change applies to all nodes, including those started later.

    Links to removed nodes are dropped, because their names may be reused. The cluster lock is not taken, so a
    partition can be healed while ``cluster start`` is waiting for a leader.

    Args:
        clear: discard the existing blocked links first. This also repairs a corrupt file.
    """
    with lock_cluster(f"{directory.name}.partitions", LOCK_TIMEOUT_S, str(directory.partitions_file)):
        existing = frozenset() if clear else directory.read_partitions().difference(remove)
        names = set(directory.require().names)
        blocked_links = sorted(pair for pair in existing.union(add) if names.issuperset(pair))
        if blocked_links:
            replace_file(directory.partitions_file, json.dumps(blocked_links) + "\n")
        else:
            remove_file(directory.partitions_file)  # works even on a full disk


def find_exact_groups(blocked_links: Iterable[BlockedLink], names: Sequence[str]) -> list[list[str]] | None:
    """Invert `partition`: return the groups that yield exactly these blocked links, or None if there are none."""
    cut_set = set(blocked_links)
    groups = connected_components(cut_set, names)
    return groups if _blocked_links_between(groups) == cut_set else None


def format_blocked_links(blocked_links: Iterable[BlockedLink], names: Sequence[str]) -> str:
    """Format blocked links for display, or return "" if there are none.

    ``n1 n2 | n3 n4 n5`` denotes mutually unreachable groups, and ``n1 -> n2`` a link that is blocked one way.
    """
    cut_set = set(blocked_links)
    groups = connected_components(cut_set, names)
    parts = [" | ".join(" ".join(group) for group in groups)] if len(groups) > 1 else []
    for sender, receiver in sorted(cut_set - _blocked_links_between(groups)):
        if (receiver, sender) not in cut_set:
            parts.append(f"{sender} -> {receiver}")
        elif sender < receiver:
            parts.append(f"{sender} <-> {receiver}")
    return ", ".join(parts)


def connected_components(blocked_links: set[BlockedLink], names: Sequence[str]) -> list[list[str]]:
    """Group the nodes into weakly connected components, between which all messages are dropped."""
    unvisited, groups = list(names), []
    while unvisited:
        group = [unvisited.pop(0)]
        for member in group:  # breadth-first search: `group` grows during iteration
            peers = [
                name
                for name in unvisited
                if (member, name) not in blocked_links or (name, member) not in blocked_links
            ]
            group += peers
            unvisited = [name for name in unvisited if name not in peers]
        groups.append(sorted(group, key=list(names).index))
    return groups


def _blocked_links_between(groups: Sequence[Sequence[str]]) -> set[BlockedLink]:
    """Return every pair of nodes in different groups, in both directions."""
    return {pair for senders, receivers in permutations(groups, 2) for pair in product(senders, receivers)}


def find_isolated(blocked_links: Iterable[BlockedLink], names: Sequence[str]) -> list[str]:
    """Return the nodes whose links to all peers are blocked in at least one direction."""
    links = {frozenset(pair) for pair in blocked_links}
    return [name for name in names if all({name, peer} in links for peer in names if peer != name)]
