"""Peers, messages and observers that several test modules share."""

from collections.abc import Sequence
from typing import Any

from raftd.raft.messages import Message, RequestVote
from raftd.raft.types import Configuration
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer

THREE_VOTERS = Configuration((1, 2, 3))


def record_deliveries(cluster: CoreCluster) -> list[Message]:
    """Return a list that collects every delivered message, until the next `heal`."""
    delivered: list[Message] = []

    def record(message: Message) -> bool:
        delivered.append(message)
        return False

    cluster.should_drop = record
    return delivered


def make_slow_peer(node: int = 1, configuration: Configuration = THREE_VOTERS, **options: Any) -> Peer:
    """Return a peer whose writes complete only on request."""
    peer = Peer(node, configuration, **options)
    peer.auto_persist = False
    return peer


def make_voter(*, log_terms: Sequence[int] = (), **settings: Any) -> Peer:
    """Return node 1 of three voters, with log entries of these terms."""
    return Peer(1, THREE_VOTERS, log=make_log(*log_terms), **settings)


def make_vote_request(
    term: int, last_log_index: int, last_log_term: int, *, sender: int = 2, **flags: bool
) -> RequestVote:
    return RequestVote(
        sender=sender,
        receiver=1,
        term=term,
        last_log_index=last_log_index,
        last_log_term=last_log_term,
        **flags,
    )


def configurations(cluster: CoreCluster) -> set[Configuration]:
    return {peer.configuration for peer in cluster.peers.values() if peer.is_up}


def make_cluster_with_spares(*added: int) -> CoreCluster:
    """Return a cluster of 1..3, led by 1, with these other nodes running but not added yet."""
    cluster = CoreCluster(voters=3).elect(1)
    for node in added:
        cluster.add(node)
    return cluster
