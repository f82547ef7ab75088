"""Figures 7 and 8 of the paper, and their rule: only entries of the leader's own term commit by counting (§5.4.2)."""

import pytest

from raftd.raft.messages import AppendEntries, AppendEntriesReply, RequestVoteReply
from raftd.raft.types import Configuration, HardState, Role
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer

FIGURE_7 = {
    "a: misses one": [1, 1, 1, 4, 4, 5, 5, 6, 6],
    "b: misses many": [1, 1, 1, 4],
    "c: one extra entry": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
    "d: a later term's": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
    "e: missing and extra entries": [1, 1, 1, 4, 4, 4, 4],
    "f: entries of an old leader": [1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
}
LEADER_7 = [1, 1, 1, 4, 4, 5, 5, 6, 6, 6]


@pytest.mark.parametrize("terms", FIGURE_7.values(), ids=FIGURE_7.keys())
def test_figure_7_each_follower_becomes_equal_to_the_leader(terms: list[int]) -> None:
    hard_states = {node: HardState(7, 0, 0) for node in (1, 2, 3)}
    cluster = CoreCluster(3, logs={1: make_log(*LEADER_7), 2: make_log(*terms)}, hard_states=hard_states)
    cluster.elect(1)
    assert cluster[2].terms == [*LEADER_7, 8]
    assert cluster.logs_agree()


def test_figure_7_all_six_at_once() -> None:
    logs = {1: make_log(*LEADER_7)} | {
        n: make_log(*terms) for n, terms in enumerate(FIGURE_7.values(), start=2)
    }
    cluster = CoreCluster(7, logs=logs, hard_states={node: HardState(7, 0, 0) for node in range(1, 8)})
    cluster.elect(1)
    assert cluster.logs_agree()
    assert cluster[5].terms == [*LEADER_7, 8]


@pytest.mark.parametrize(("acknowledged", "commit"), [(1, 0), (2, 0), (3, 0), (4, 0), (5, 5)])
def test_only_entries_of_the_own_term_are_committed_by_counting(acknowledged: int, commit: int) -> None:
    """Two nodes. The leader of term 3 has entries of the terms 1, 2, 2 and 2, and its own no-op as entry 5."""
    peer = Peer(1, Configuration((1, 2)), log=make_log(1, 2, 2, 2), pre_vote=False)
    peer.campaign()
    peer.step(RequestVoteReply(2, 1, 3, granted=True))
    assert (peer.role, peer.terms) == (Role.LEADER, [1, 2, 2, 2, 3])
    peer.step(AppendEntriesReply(2, 1, 3, True, match_index=acknowledged))
    assert peer.commit == commit


@pytest.mark.parametrize(("acknowledged", "commit"), [(1, 0), (2, 0), (3, 3), (4, 4)])
def test_entries_of_earlier_terms_commit_with_the_first_entry_of_the_own_term(
    acknowledged: int, commit: int
) -> None:
    """Two nodes. The leader of term 3 has entries of the terms 1, 2, 3 and 3. The first one of term 3 is its no-op."""
    peer = Peer(1, Configuration((1, 2)), log=make_log(1, 2), pre_vote=False)
    peer.campaign()
    peer.step(RequestVoteReply(2, 1, 3, granted=True))
    peer.propose(b"x")
    assert (peer.term, peer.terms) == (3, [1, 2, 3, 3])
    peer.step(AppendEntriesReply(2, 1, 3, True, match_index=acknowledged))
    assert peer.commit == commit


def figure_8(*, in_e: bool) -> CoreCluster:
    """Play figure 8, (a) to (c).

    S1 leads term 2 and reaches only S2. S5 leads term 3 alone. S1 leads term 4 and replicates its entry of term 2 to a
    majority; with ``in_e`` also its own no-op, as in (e).
    """
    logs = {node: make_log(1) for node in range(1, 6)}
    cluster = CoreCluster(5, logs=logs, check_quorum=False, pre_vote=False, max_message_bytes=1)
    cluster.is_lost = lambda m: isinstance(m, AppendEntries) and m.receiver != 2
    cluster.elect(1)  # (a)
    assert (cluster[1].terms, cluster[2].terms, cluster[3].terms) == ([1, 2], [1, 2], [1])
    cluster.crash(1)
    cluster.is_lost = lambda m: isinstance(m, AppendEntries)
    cluster[5].campaign()  # S2 refuses, because its log is longer; S3 and S4 elect S5
    cluster.settle()
    assert (cluster[5].role, cluster[5].terms) == (Role.LEADER, [1, 3])  # (b)
    cluster.crash(5)
    cluster.restart(1)
    # (c): S1 sends its entry of term 2 to S3, but the no-op of its own term only to S2.
    cluster.is_lost = lambda m: (
        isinstance(m, AppendEntries)
        and (m.receiver not in (2, 3) or (m.receiver == 3 and not in_e and cluster[3].terms == [1, 2]))
    )
    for _ in (3, 4):  # S3 and S4 have already voted in term 3
        cluster[1].campaign()
        cluster.settle()
    assert (cluster[1].role, cluster[1].term) == (Role.LEADER, 4)
    return cluster


def test_figure_8_d_an_entry_of_an_old_term_on_a_majority_may_still_be_replaced() -> None:
    cluster = figure_8(in_e=False)
    progress = cluster[1].raw.state.tracker.progress
    assert [progress[node].match_index for node in (2, 3)] == [3, 2]
    assert cluster[1].commit == 0  # entry 2 is on three of five nodes, but not committed
    cluster.crash(1)
    cluster.restart(5)
    cluster.heal()
    for _ in (4, 5):  # in term 4 the others have already voted for S1
        cluster[5].campaign()
        cluster.settle()
    assert cluster.leaders() == [5]
    cluster.restart(1)
    cluster.tick(2)
    assert cluster[1].terms[:2] == cluster[2].terms[:2] == cluster[3].terms[:2] == [1, 3]


def test_figure_8_e_an_old_entry_is_committed_with_a_later_one_of_the_own_term() -> None:
    cluster = figure_8(in_e=True)
    assert cluster[1].commit == 3
    cluster.heal()
    cluster.crash(1)
    cluster.restart(5)
    for _ in range(3):
        cluster[5].campaign()
        cluster.settle()
        assert cluster[5].role is not Role.LEADER
    cluster.tick(40)
    assert len(cluster.leaders()) == 1
    assert cluster[5].terms[:3] == [1, 2, 4]


def test_figure_8_with_a_commit_learned_from_a_pre_vote() -> None:
    """S2 misses two elections, learns that its entry 2 is committed, and then hears from the deposed leader."""
    logs = {node: make_log(1, 1) if node <= 2 else make_log(1) for node in range(1, 6)}
    cluster = CoreCluster(5, logs=logs, max_message_bytes=1)

    # S5 leads term 2, but its conflicting entry 2 reaches nobody.
    cluster.isolate(2)
    cluster.is_lost = lambda m: isinstance(m, AppendEntries)
    cluster.elect(5)
    delayed = AppendEntries(5, 2, 2, 1, 1, tuple(cluster[5].disk.entries.held[1:]), 0)

    # S1 leads term 3 and commits entry 2 of term 1. S5 catches up only to that entry.
    cluster.is_lost = lambda m: 5 in (m.sender, m.receiver)
    cluster.elect(1)
    cluster.is_lost = lambda m: (
        isinstance(m, AppendEntries) and bool(m.entries) and cluster[5].terms == [1, 1]
    )
    cluster.tick(3, only=[1])
    assert (cluster[5].commit, cluster[2].commit, cluster[2].term) == (2, 0, 1)

    # S2 learns the commit index from S5's pre-vote, so it must reject the append from term 2.
    cluster.heal()
    cluster.isolate(2, 5)
    cluster[5].campaign()
    cluster.settle()
    cluster[2].step(delayed)
    assert (cluster[2].term, cluster[2].commit, cluster[2].terms) == (3, 2, [1, 1])

    cluster.heal()
    cluster.tick(3)
    assert cluster.leaders() == [1]
    assert cluster.logs_agree()
