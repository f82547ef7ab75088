"""Figures 7 and 8 of the paper, and their rule: only entries of the leader's own term commit by counting (§5.4.2).

As in the figures, a log is written as the terms of its entries: see ``make_log`` and ``peer.terms``. A new leader
appends a no-op of its own term. ``max_message_bytes=1`` limits each append to one entry, so that it can be lost alone.
"""

import pytest

from raftd.raft.messages import AppendEntries, AppendEntriesReply, Message, RequestVoteReply
from raftd.raft.types import Configuration, HardState, Role
from tests.raftd.raft.appends import make_append
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer

FIGURE_7_FOLLOWERS = {
    "a: one missing entry": [1, 1, 1, 4, 4, 5, 5, 6, 6],
    "b: many missing entries": [1, 1, 1, 4],
    "c: one extra entry": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
    "d: extra entries from a later term": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
    "e: missing and extra entries": [1, 1, 1, 4, 4, 4, 4],
    "f: entries from a deposed leader": [1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
}
FIGURE_7_LEADER = [1, 1, 1, 4, 4, 5, 5, 6, 6, 6]


@pytest.mark.parametrize("terms", FIGURE_7_FOLLOWERS.values(), ids=FIGURE_7_FOLLOWERS.keys())
def test_figure_7_follower_converges(terms: list[int]) -> None:
    hard_states = {node: HardState(term=7) for node in (1, 2, 3)}
    cluster = CoreCluster(
        voters=3, logs={1: make_log(*FIGURE_7_LEADER), 2: make_log(*terms)}, hard_states=hard_states
    )
    cluster.elect(1)
    assert cluster[2].terms == [*FIGURE_7_LEADER, 8]
    assert cluster.logs_agree()


def test_figure_7_all_followers_converge() -> None:
    all_terms = [FIGURE_7_LEADER, *FIGURE_7_FOLLOWERS.values()]
    logs = {node: make_log(*terms) for node, terms in enumerate(all_terms, start=1)}
    cluster = CoreCluster(voters=7, logs=logs, hard_states={node: HardState(term=7) for node in range(1, 8)})
    cluster.elect(1)
    assert cluster.logs_agree()
    assert cluster[5].terms == [*FIGURE_7_LEADER, 8]


@pytest.mark.parametrize(("acknowledged", "commit"), [(1, 0), (2, 0), (3, 0), (4, 0), (5, 5)])
def test_only_current_term_entries_commit_by_counting(acknowledged: int, commit: int) -> None:
    """Entry 5 is the leader's no-op."""
    peer = Peer(1, Configuration((1, 2)), log=make_log(1, 2, 2, 2), pre_vote=False)
    peer.campaign()
    peer.step(RequestVoteReply(sender=2, receiver=1, term=3, granted=True))
    assert peer.role is Role.LEADER
    assert peer.terms == [1, 2, 2, 2, 3]

    peer.step(AppendEntriesReply(sender=2, receiver=1, term=3, success=True, match_index=acknowledged))
    assert peer.commit == commit


@pytest.mark.parametrize(("acknowledged", "commit"), [(1, 0), (2, 0), (3, 3), (4, 4)])
def test_earlier_entries_commit_with_first_current_term_entry(acknowledged: int, commit: int) -> None:
    """Entry 3 is the leader's no-op."""
    peer = Peer(1, Configuration((1, 2)), log=make_log(1, 2), pre_vote=False)
    peer.campaign()
    peer.step(RequestVoteReply(sender=2, receiver=1, term=3, granted=True))
    peer.propose(b"x")
    assert peer.term == 3
    assert peer.terms == [1, 2, 3, 3]

    peer.step(AppendEntriesReply(sender=2, receiver=1, term=3, success=True, match_index=acknowledged))
    assert peer.commit == commit


def set_up_figure_8(*, replicate_no_op: bool) -> CoreCluster:
    """Reproduce figure 8, (a) to (c).

    S1 leads term 2 and reaches only S2. S5 leads term 3 alone. S1 leads term 4 and replicates its entry of term 2 to a
    majority; with ``replicate_no_op`` also its own no-op, as in (e).
    """
    logs = {node: make_log(1) for node in range(1, 6)}
    cluster = CoreCluster(voters=5, logs=logs, check_quorum=False, pre_vote=False, max_message_bytes=1)

    # (a): S1's entry reaches only S2.
    cluster.should_drop = lambda message: isinstance(message, AppendEntries) and message.receiver != 2
    cluster.elect(1)
    assert cluster[1].terms == [1, 2]
    assert cluster[2].terms == [1, 2]
    assert cluster[3].terms == [1]

    # (b): S5's entry reaches nobody.
    cluster.crash(1)
    cluster.should_drop = lambda message: isinstance(message, AppendEntries)
    cluster[5].campaign()  # S2 denies its vote because its log is longer; S3 and S4 elect S5
    cluster.settle()
    assert cluster[5].role is Role.LEADER
    assert cluster[5].terms == [1, 3]
    cluster.crash(5)
    cluster.restart(1)

    # (c): S1 sends its entry of term 2 to S3, but the no-op of its own term only to S2.
    def is_lost(message: Message) -> bool:
        if not isinstance(message, AppendEntries):
            return False
        if message.receiver == 3:
            has_old_entry = cluster[3].terms == [1, 2]
            return has_old_entry and not replicate_no_op
        return message.receiver != 2

    cluster.should_drop = is_lost
    for _ in range(2):  # S3 and S4 have already voted in term 3
        cluster[1].campaign()
        cluster.settle()
    assert cluster[1].role is Role.LEADER
    assert cluster[1].term == 4
    return cluster


def test_figure_8d_old_term_entry_on_majority_can_be_overwritten() -> None:
    cluster = set_up_figure_8(replicate_no_op=False)
    progress = cluster[1].raw.state.tracker.progress
    assert [progress[node].match_index for node in (2, 3)] == [3, 2]
    assert cluster[1].commit == 0  # entry 2 is on three of five nodes, but not committed

    cluster.crash(1)
    cluster.restart(5)
    cluster.heal()
    for _ in range(2):  # in term 4 the others have already voted for S1
        cluster[5].campaign()
        cluster.settle()
    assert cluster.leaders() == [5]

    cluster.restart(1)
    cluster.tick(2)
    assert cluster[1].terms[:2] == cluster[2].terms[:2] == cluster[3].terms[:2] == [1, 3]


def test_figure_8e_current_term_entry_commits_old_entry() -> None:
    cluster = set_up_figure_8(replicate_no_op=True)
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


def test_figure_8_with_commit_learned_from_pre_vote() -> None:
    """S2 misses two elections, learns that its entry 2 is committed, and then hears from the deposed leader."""
    logs = {node: make_log(1, 1) if node <= 2 else make_log(1) for node in range(1, 6)}
    cluster = CoreCluster(voters=5, logs=logs, max_message_bytes=1)

    # S5 leads term 2, but its conflicting entry 2 reaches nobody.
    cluster.isolate(2)
    cluster.should_drop = lambda message: isinstance(message, AppendEntries)
    cluster.elect(5)
    delayed = make_append(
        sender=5,
        receiver=2,
        term=2,
        prev_index=1,
        prev_term=1,
        entries=tuple(cluster[5].disk.entries.held[1:]),  # S5's entry 2
    )

    # S1 leads term 3 and commits entry 2 of term 1. S5 catches up only to that entry.
    cluster.should_drop = lambda message: 5 in (message.sender, message.receiver)
    cluster.elect(1)
    cluster.should_drop = lambda message: (
        isinstance(message, AppendEntries) and bool(message.entries) and cluster[5].terms == [1, 1]
    )
    cluster.tick(3, only=[1])

    assert cluster[5].commit == 2
    assert cluster[2].commit == 0
    assert cluster[2].term == 1

    # S2 learns the commit index from S5's pre-vote, so it must reject the append from term 2.
    cluster.heal()
    cluster.isolate(2, 5)
    cluster[5].campaign()
    cluster.settle()
    cluster[2].step(delayed)

    assert cluster[2].term == 3
    assert cluster[2].commit == 2
    assert cluster[2].terms == [1, 1]

    cluster.heal()
    cluster.tick(3)
    assert cluster.leaders() == [1]
    assert cluster.logs_agree()
