"""A follower detects that its disk lost acknowledged entries, and the leader stops counting it.

No message, however late, makes a node with an intact disk believe that it has lost entries.
"""

from random import Random

import pytest

from raftd.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    InstallSnapshot,
    Message,
    RequestVote,
    TimeoutNow,
)
from raftd.raft.progress import ProgressState
from raftd.raft.types import Configuration, HardState, LostEntries, Role, Snapshot
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer
from tests.raftd.raft.soak import Soak

THREE = Configuration((1, 2, 3))


def after_loss(*, compacts: bool = False, new_entries: bool = False) -> CoreCluster:
    """Return a cluster led by 1. While 3 was down, its disk lost entries 3 and 4, which it had acknowledged."""
    cluster = CoreCluster(3).elect(1)
    cluster.propose(1, b"a", b"b", b"c")
    cluster.crash(3)
    if new_entries:
        cluster.propose(1, b"d")
    if compacts:
        cluster[1].take_snapshot()
    cluster[3].disk.lose_from(3)
    cluster.restart(3)
    return cluster


@pytest.mark.parametrize("compacts", [False, True], ids=["", "compacted"])
@pytest.mark.parametrize("new_entries", [False, True], ids=["", "new entries"])
def test_a_follower_detects_lost_entries_at_the_next_heartbeat(compacts: bool, new_entries: bool) -> None:
    cluster = after_loss(compacts=compacts, new_entries=new_entries)
    cluster.tick()
    lost = cluster[3].raw.lost_entries
    assert lost is not None
    assert "the leader of term 1 expects entry 4, but the log ends at entry 2" in lost.message
    assert "raftctl node replace" in lost.hint
    row = cluster[1].raw.status().progress[2]
    assert (row.node, row.state, row.match_index) == (3, ProgressState.LOST.value, 0)


def test_a_loss_is_detected_after_any_history() -> None:
    noticed = 0
    for seed in range(60):
        run = Soak(seed)
        run.run(200)
        cluster, random = run.cluster, Random(seed)
        [leader] = cluster.leaders()
        victim = cluster[random.choice(cluster[leader].configuration.members())]
        entries = victim.disk.entries
        if victim.id == leader or not entries.held:
            continue
        victim.crash()
        victim.disk.lose_from(random.randint(entries.first_index, entries.last_index))
        cluster.restart(victim.id)
        cluster.tick(3)
        assert victim.raw.lost_entries is not None, f"seed {seed}: {cluster}"
        noticed += 1
    assert noticed > 20


@pytest.mark.parametrize("probes", [False, True])
def test_a_proposal_is_not_sent_again_without_end(probes: bool) -> None:
    cluster = after_loss()
    if probes:
        cluster[1].raw.report_unreachable(3)
    refusals: list[Message] = []

    def count(message: Message) -> bool:
        if isinstance(message, AppendEntriesReply) and not message.success:
            refusals.append(message)
        return False

    cluster.is_lost = count
    cluster.propose(1, b"x")
    assert 0 < len(refusals) < 5


def lost_follower() -> Peer:
    peer = Peer(1, THREE, log=make_log(1, 1))
    [refusal] = peer.step(AppendEntries(2, 1, 1, 4, 1, (), 4, heartbeat=True))
    assert isinstance(refusal, AppendEntriesReply)
    assert refusal.lost_entries
    return peer


def test_a_node_that_lost_entries_neither_votes_nor_acknowledges() -> None:
    peer = lost_follower()
    for message in (
        RequestVote(3, 1, 5, 9, 4),
        RequestVote(3, 1, 5, 9, 4, transfer=True),
        RequestVote(3, 1, 5, 9, 4, pre_vote=True),
        AppendEntries(2, 1, 1, 2, 1, (), 2, round=3),
        AppendEntries(3, 1, 4, 0, 0, (), 0, heartbeat=True),
        InstallSnapshot(2, 1, 1, Snapshot(4, 1, THREE)),
        TimeoutNow(2, 1, 1),
    ):
        assert peer.step(message) == [], message
    assert peer.tick(50) == []
    assert peer.campaign() == []
    assert (peer.role, peer.term, peer.terms) == (Role.FOLLOWER, 1, [1, 1])


def test_a_node_that_lost_entries_refuses_each_heartbeat() -> None:
    [refusal] = lost_follower().step(AppendEntries(2, 1, 1, 4, 1, (), 4, heartbeat=True))
    assert isinstance(refusal, AppendEntriesReply)
    assert refusal.lost_entries


def leader_without_follower() -> Peer:
    """Return node 1, the leader of term 1, after node 3 has reported that it lost the acknowledged entries 1 and 2."""
    cluster = CoreCluster(3).elect(1)
    cluster.propose(1, b"a")
    leader = cluster[1].detach()
    leader.step(AppendEntriesReply(3, 1, 1, False, reject_index=2, heartbeat=True, lost_entries=True))
    return leader


def test_a_follower_that_lost_entries_does_not_count_for_commits() -> None:
    leader = leader_without_follower()
    leader.propose(b"b")
    leader.step(AppendEntriesReply(3, 1, 1, True, match_index=3))
    assert leader.commit == 2
    leader.step(AppendEntriesReply(2, 1, 1, True, match_index=3))
    assert leader.commit == 3


def test_a_follower_that_lost_entries_does_not_count_for_reads() -> None:
    leader = leader_without_follower()
    leader.raw.read_index(b"r")
    leader.work()
    leader.step(AppendEntriesReply(3, 1, 1, True, round=1, heartbeat=True))
    assert leader.reads == {}
    leader.step(AppendEntriesReply(2, 1, 1, True, round=1, heartbeat=True))
    assert leader.reads == {b"r": 2}


def test_a_follower_that_lost_entries_does_not_count_for_the_quorum_check() -> None:
    leader = leader_without_follower()
    for _ in range(21):
        leader.tick()
        leader.step(AppendEntriesReply(3, 1, 1, True, heartbeat=True))
    assert leader.role is Role.FOLLOWER


def test_an_answer_to_a_heartbeat_of_an_earlier_term_reports_no_lost_entries() -> None:
    """Node 1 leads again, and gets a late answer: node 3 refuses a heartbeat of node 1's first term as leader.

    The answer contains the new term. It must not look as if node 3 had lost entries.
    """
    leader = CoreCluster(3).elect(1)[1].detach()
    leader.step(AppendEntriesReply(3, 1, leader.term, False, reject_index=1, heartbeat=True))
    assert leader.raw.state.tracker.progress[3].state is ProgressState.REPLICATE


def test_a_late_refusal_reports_no_lost_entries() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.propose(1, b"a", b"b")
    leader = cluster[1].detach()
    for state in (ProgressState.REPLICATE, ProgressState.PROBE):
        progress = leader.raw.state.tracker.progress[3]
        assert progress.state is state
        leader.step(AppendEntriesReply(3, 1, 1, False, reject_index=3, hint_index=1, hint_term=1))
        assert (progress.state, progress.match_index) == (state, 3)
        leader.raw.report_unreachable(3)


def test_a_restarted_follower_with_all_entries_counts_as_before() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.propose(1, b"a", b"b")
    cluster.crash(3)
    cluster.propose(1, b"c")
    cluster.restart(3)
    cluster.tick(2)
    assert cluster.logs_agree()
    assert cluster[3].raw.lost_entries is None


def test_a_log_that_ends_before_the_stored_commit_index_is_refused_at_startup() -> None:
    with pytest.raises(LostEntries, match="entry 2 is committed, but the log ends at entry 1") as refused:
        Peer(1, THREE, log=make_log(1), hard_state=HardState(1, 0, 2))
    assert "raftctl node replace" in refused.value.hint
