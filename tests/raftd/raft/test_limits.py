"""Tests for dropped proposals: too much uncommitted data, oversized entries, and proposals to followers.

Also covers the validation of ``Config`` and ``Configuration``. Tests isolate the leader to keep its proposals
uncommitted. Entry 1 is always the leader's no-op.
"""

import pytest

from raftd.raft.types import NO_NODE, Config, Configuration, EntryTooLarge, NotLeader, UncommittedLimit
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.peer import Peer


def test_uncommitted_limit_rejects_only_proposals_that_exceed_it() -> None:
    cluster = CoreCluster(voters=3, max_uncommitted_bytes=100).elect(1)
    cluster.isolate(1)
    cluster.propose(1, b"x" * 60)
    with pytest.raises(UncommittedLimit) as exc_info:
        cluster.propose(1, b"x" * 60)
    assert exc_info.value.uncommitted_bytes == 60
    assert exc_info.value.limit_bytes == 100

    # Proposals that fit are still accepted.
    cluster.propose(1, b"")
    cluster.propose(1, b"x" * 40)
    assert cluster[1].raw.status().uncommitted_bytes == 100

    # Committing releases the quota.
    cluster.heal()
    cluster.tick(2)
    assert cluster[1].raw.status().uncommitted_bytes == 0
    cluster.propose(1, b"x" * 60)


def test_first_uncommitted_proposal_may_exceed_limit() -> None:
    cluster = CoreCluster(voters=3, max_uncommitted_bytes=100).elect(1)
    cluster.isolate(1)
    cluster.propose(1, b"x" * 1000)
    with pytest.raises(UncommittedLimit):
        cluster.propose(1, b"x")


def test_reelection_resets_uncommitted_bytes() -> None:
    cluster = CoreCluster(voters=3, max_uncommitted_bytes=100).elect(1)
    cluster.isolate(1)
    cluster.propose(1, b"x" * 100)

    # Node 1 steps down without a quorum. With node 2 down, only node 1 can win, as its log is longer than node 3's.
    cluster.tick(20, only=[1])
    assert cluster[1].raw.status().uncommitted_bytes == 0
    cluster.heal()
    cluster.crash(2)
    cluster.tick(30)

    assert cluster.leaders() == [1]
    assert cluster[1].raw.status().uncommitted_bytes == 0


def test_oversized_entry_rejects_whole_batch() -> None:
    cluster = CoreCluster(voters=3, max_entry_bytes=10).elect(1)
    with pytest.raises(EntryTooLarge) as exc_info:
        cluster.propose(1, b"x", b"y" * 11)
    assert exc_info.value.size_bytes == 11
    assert exc_info.value.limit_bytes == 10
    assert cluster[1].terms == [1]  # the log holds only the no-op
    cluster.propose(1, b"y" * 10)


def test_propose_batch_returns_log_position() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    proposed = cluster[1].raw.propose_batch([b"a", b"b", b"c"])
    assert proposed.term == 1
    assert proposed.first_index == 2
    assert proposed.last_index == 4
    assert cluster[1].raw.propose(b"d").index == 5


def test_empty_batch_is_rejected() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    with pytest.raises(ValueError, match="the batch is empty"):
        cluster[1].raw.propose_batch([])


def test_follower_rejects_proposal_with_leader_hint() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    with pytest.raises(NotLeader) as exc_info:
        cluster[3].raw.propose(b"x")
    assert exc_info.value.leader == 1


def test_rejection_has_no_hint_if_leader_is_unknown() -> None:
    with pytest.raises(NotLeader) as exc_info:
        Peer(1, Configuration((1, 2, 3))).raw.propose(b"x")
    assert exc_info.value.leader == NO_NODE


def test_committed_entries_per_ready_are_limited() -> None:
    cluster = CoreCluster(voters=1, max_committed_bytes_per_ready=100).elect(1)
    peer = cluster[1]
    peer.auto_persist = False
    peer.raw.propose_batch([b"x" * 30] * 5)
    peer.process_ready()
    peer.persist()

    batch_sizes = []
    while peer.raw.has_ready():
        batch_sizes.append(len(peer.take_ready().committed_entries))
    # With the per-entry overhead, two entries exceed the limit.
    assert batch_sizes == [1, 1, 1, 1, 1]


@pytest.mark.parametrize(
    "settings",
    [
        {"id": 0},
        {"heartbeat_ticks": 0},
        {"election_ticks": 2},  # must exceed heartbeat_ticks, which defaults to 2
        {"max_message_bytes": 0},
        {"disk_stall_ticks": -1},
    ],
)
def test_invalid_config_is_rejected(settings: dict[str, int]) -> None:
    (name,) = settings
    with pytest.raises(ValueError, match=name):
        Config(**{"id": 1, "jitter": lambda n: 0, **settings})  # type: ignore[arg-type]  # jitter is not among the settings


def test_configuration_sorts_and_deduplicates_voters() -> None:
    assert Configuration((3, 1, 2, 1)).voters == (1, 2, 3)
    assert Configuration((1, 2, 3), outgoing=(1, 4, 5)).all_voters() == (1, 2, 3, 4, 5)


def test_invalid_configuration_is_rejected() -> None:
    with pytest.raises(ValueError, match="both"):
        Configuration((1, 2), learners=(2,))
    with pytest.raises(ValueError, match="positive"):
        Configuration((0, 1))


def test_uncommitted_limit_counts_whole_batch() -> None:
    peer = CoreCluster(voters=3, max_uncommitted_bytes=30).elect(1)[1].detach()
    peer.propose(bytes(10))
    with pytest.raises(UncommittedLimit):
        peer.propose(bytes(10), bytes(11))
    peer.propose(bytes(10), bytes(10))
