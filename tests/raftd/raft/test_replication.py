"""Replication to followers: consistency check, conflicts, probing, streaming, windows (Raft paper §5.3)."""

from typing import Any

import pytest

from raftd.raft.messages import AppendEntries, AppendEntriesReply, Message
from raftd.raft.progress import ProgressState
from raftd.raft.types import Configuration, Entry, EntryType, HardState
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer

THREE_VOTERS = Configuration((1, 2, 3))


def make_follower(*terms: int, term: int = 2) -> Peer:
    return Peer(1, THREE_VOTERS, log=make_log(*terms), hard_state=HardState(term, 0, 0))


def make_append(
    prev: tuple[int, int], *terms: int, commit: int = 0, term: int = 9, heartbeat: bool = False
) -> AppendEntries:
    """Return an append from node 2. ``prev`` is the (index, term) before entries with these ``terms``."""
    entries = tuple(Entry(t, prev[0] + i, EntryType.NORMAL, b"%d" % t) for i, t in enumerate(terms, start=1))
    return AppendEntries(2, 1, term, *prev, entries, commit, heartbeat=heartbeat)


def reply_to(peer: Peer, message: AppendEntries) -> AppendEntriesReply:
    [reply] = peer.step(message)
    assert isinstance(reply, AppendEntriesReply)
    return reply


def filter_appends(messages: list[Message], to: int | None = None) -> list[AppendEntries]:
    return [
        message
        for message in messages
        if isinstance(message, AppendEntries) and not message.heartbeat and to in (None, message.receiver)
    ]


@pytest.mark.parametrize(
    ("prev", "terms", "expected_terms", "match"),
    [
        ((2, 2), [3], [1, 2, 3], 3),
        ((1, 1), [3, 4], [1, 3, 4], 3),
        ((0, 0), [1], [1, 2], 1),
        ((0, 0), [3], [3], 1),
        ((1, 1), [2], [1, 2], 2),
        ((2, 2), [], [1, 2], 2),
        ((0, 0), [], [1, 2], 0),
    ],
)
def test_append_overwrites_only_conflicting_entries(
    prev: tuple[int, int], terms: list[int], expected_terms: list[int], match: int
) -> None:
    peer = make_follower(1, 2)
    reply = reply_to(peer, make_append(prev, *terms))
    assert peer.terms == expected_terms
    assert (reply.success, reply.match_index) == (True, match)


@pytest.mark.parametrize(
    ("prev", "hint"),
    [((3, 3), (2, 2)), ((2, 3), (2, 2)), ((2, 1), (1, 1)), ((9, 1), (1, 1)), ((1, 2), (1, 1))],
)
def test_mismatched_append_is_rejected_with_hint(prev: tuple[int, int], hint: tuple[int, int]) -> None:
    peer = make_follower(1, 2)
    reply = reply_to(peer, make_append(prev, 9))
    assert peer.terms == [1, 2]
    assert (reply.success, reply.reject_index, (reply.hint_index, reply.hint_term)) == (False, prev[0], hint)


@pytest.mark.parametrize(
    ("message", "commit"),
    [
        (make_append((1, 1), commit=2), 1),
        (make_append((1, 1), 2, commit=9), 2),
        (make_append((1, 1), 2, 2, commit=2), 2),
        (make_append((2, 2), commit=1), 1),
        (make_append((0, 0), commit=2, heartbeat=True), 0),
        (make_append((3, 3), 3, commit=3), 0),
    ],
)
def test_follower_commit_is_capped_at_append_end(message: AppendEntries, commit: int) -> None:
    peer = make_follower(1, 2)
    peer.step(message)
    assert peer.commit == commit


def test_heartbeat_commit_is_capped_at_match_index() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"x")
    cluster[1].raw.tick()
    cluster[1].process_ready()
    heartbeats = {
        message.receiver: message
        for message in cluster.network
        if isinstance(message, AppendEntries) and message.heartbeat
    }
    assert (heartbeats[2].prev_log_index, heartbeats[2].leader_commit) == (2, 2)
    assert (heartbeats[3].prev_log_index, heartbeats[3].leader_commit) == (1, 1)


def make_leader(*terms: int, **settings: Any) -> Peer:
    """Return node 1, the new leader of 1..3. No follower has replied yet.

    Args:
        terms: the terms of the entries in its log before its own no-op.
    """
    cluster = CoreCluster(3, logs={1: make_log(*terms)}, **settings)
    cluster.should_drop = lambda message: isinstance(message, AppendEntries)
    cluster.elect(1)
    return cluster[1].detach()


def make_streaming_leader(**settings: Any) -> Peer:
    """Return node 1, the leader of 1..3, after nodes 2 and 3 have acknowledged its no-op."""
    peer = make_leader(**settings)
    peer.step(*(AppendEntriesReply(node, 1, peer.term, True, match_index=1) for node in (2, 3)))
    return peer


def test_term_hints_find_common_entry_in_one_round_trip() -> None:
    cluster = CoreCluster(3, logs={1: make_log(1, 2, 2, 4, 4, 4, 4), 2: make_log(1, 2, 2, *[3] * 8)})
    cluster[1].campaign()
    probes: list[tuple[int, int]] = []
    hints: list[tuple[int, int]] = []

    def record(message: Message) -> bool:
        if isinstance(message, AppendEntries) and message.receiver == 2 and not message.heartbeat:
            probes.append((message.prev_log_index, message.prev_log_term))
        if isinstance(message, AppendEntriesReply) and message.sender == 2 and not message.success:
            hints.append((message.hint_index, message.hint_term))
        return False

    cluster.should_drop = record
    cluster.settle()
    assert probes[:2] == [(7, 4), (3, 2)]
    assert hints == [(7, 3)]
    assert cluster[2].terms == [1, 2, 2, 4, 4, 4, 4, 5]


def test_probe_is_resent_once_per_heartbeat_reply() -> None:
    peer = make_leader()
    sent = [message for _ in range(10) for message in peer.propose(b"x")]
    assert filter_appends(sent, to=2) == []  # the append with the no-op is not acknowledged yet
    heartbeat_reply = AppendEntriesReply(2, 1, peer.term, True, heartbeat=True)
    for extra_count in range(3):
        [probe] = filter_appends(peer.step(heartbeat_reply))
        assert (probe.prev_log_index, len(probe.entries)) == (0, 11 + extra_count)
        assert filter_appends(peer.propose(b"y"), to=2) == []


def test_heartbeat_reply_does_not_end_probing() -> None:
    peer = make_leader(1, 1, 1)
    peer.step(AppendEntriesReply(2, 1, peer.term, True, heartbeat=True))
    assert peer.raw.state.tracker.progress[2].state is ProgressState.PROBE
    assert peer.raw.state.tracker.progress[2].match_index == 0


def test_full_window_delays_appends_until_ack() -> None:
    peer = make_streaming_leader(max_inflight_messages=3)
    append_counts = [len(filter_appends(peer.propose(b"x"), to=2)) for _ in range(5)]
    assert append_counts == [1, 1, 1, 0, 0]

    first_batch = filter_appends(peer.step(AppendEntriesReply(2, 1, peer.term, True, match_index=2)), to=2)
    # The entries that had to wait are sent together.
    assert [[entry.index for entry in message.entries] for message in first_batch] == [[5, 6]]

    assert filter_appends(peer.propose(b"x"), to=2) == []
    second_batch = filter_appends(peer.step(AppendEntriesReply(2, 1, peer.term, True, match_index=4)), to=2)
    assert [[entry.index for entry in message.entries] for message in second_batch] == [[7]]


def test_window_is_limited_in_bytes() -> None:
    peer = make_streaming_leader(max_inflight_messages=100, max_inflight_bytes=200)
    append_counts = [len(filter_appends(peer.propose(b"x" * 100), to=2)) for _ in range(4)]
    assert append_counts == [1, 1, 0, 0]


def test_duplicate_ack_does_not_free_window() -> None:
    peer = make_streaming_leader(max_inflight_messages=2)
    peer.propose(b"a")
    peer.propose(b"b")
    peer.propose(b"c")
    assert len(filter_appends(peer.step(AppendEntriesReply(2, 1, peer.term, True, match_index=2)), to=2)) == 1
    peer.propose(b"d")
    assert filter_appends(peer.step(AppendEntriesReply(2, 1, peer.term, True, match_index=2)), to=2) == []


def test_empty_append_recovers_lost_window() -> None:
    cluster = CoreCluster(3, max_inflight_messages=2).elect(1)
    cluster.isolate(3)
    for data in (b"a", b"b", b"c", b"d"):
        cluster.propose(1, data)
    assert cluster[1].raw.state.tracker.progress[3].inflights.is_full()
    cluster.heal()
    cluster.tick(2)
    assert cluster.logs_agree()


def test_lost_appends_are_resent_without_new_proposals() -> None:
    cluster = CoreCluster(3).elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"a")
    cluster.heal()
    cluster.tick(2)
    assert cluster.logs_agree()


def test_lost_probe_is_resent() -> None:
    cluster = CoreCluster(3)
    cluster.should_drop = lambda message: isinstance(message, AppendEntries) and not message.heartbeat
    cluster.elect(1)
    cluster.heal()
    cluster.tick(2)
    assert cluster.logs_agree()


def test_append_size_limit_allows_at_least_one_entry() -> None:
    peer = make_streaming_leader(max_message_bytes=300)
    sent = filter_appends(peer.propose(b"x" * 1000, *[b"y" * 100] * 4), to=2)
    assert [[entry.index for entry in message.entries] for message in sent] == [[2], [3, 4], [5, 6]]


def test_proposals_in_one_ready_are_batched() -> None:
    peer = make_streaming_leader()
    for _ in range(5):
        peer.raw.propose(b"x")
    assert [len(message.entries) for message in filter_appends(peer.process_ready(), to=2)] == [5]


def test_unreachable_follower_is_probed() -> None:
    peer = make_streaming_leader()
    peer.propose(b"lost")
    peer.raw.report_unreachable(2)
    [probe] = filter_appends(peer.process_ready(), to=2)
    assert (probe.prev_log_index, len(probe.entries)) == (1, 1)
    peer.raw.report_unreachable(2)
    assert peer.process_ready() == []


def test_stale_rejection_is_ignored() -> None:
    peer = make_streaming_leader()
    peer.propose(b"x")
    peer.step(AppendEntriesReply(2, 1, peer.term, True, match_index=2))
    assert peer.step(AppendEntriesReply(2, 1, peer.term, False, reject_index=2)) == []
    assert peer.step(AppendEntriesReply(2, 1, peer.term, False, reject_index=1)) == []
    assert peer.raw.state.tracker.progress[2].next_index == 3


def test_learner_replicates_but_does_not_count_toward_commit() -> None:
    cluster = CoreCluster(3, learners=[4]).elect(1)
    cluster.propose(1, b"x")
    assert cluster[4].terms == [1, 1]
    cluster.crash(2, 3)
    cluster.propose(1, b"y")
    assert cluster[4].terms == [1, 1, 1]
    assert cluster[1].commit == 2


def test_follower_behind_compacted_log_receives_no_appends() -> None:
    cluster = CoreCluster(3, logs={n: make_log(1, 1, 1) for n in (1, 2)}, hard_states={1: HardState(1, 0, 3)})
    for log in (cluster[1].disk.entries, cluster[1].log_reader):
        log.compact(2)
    cluster.crash(1)
    cluster[1].start()

    cluster[1].campaign()
    cluster.settle()
    cluster.tick(3)
    assert cluster[1].commit == 4
    assert cluster[2].terms == [1, 1, 1, 2]
    assert cluster[3].terms == []
    assert cluster[3].leader == 1


def test_append_starting_below_commit_index_is_accepted() -> None:
    peer = Peer(1, THREE_VOTERS, log=make_log(1, 1, 1, 1), hard_state=HardState(2, 0, 3))
    reply = reply_to(peer, make_append((1, 1), 1, commit=2))
    assert (reply.match_index, peer.terms, peer.commit) == (2, [1, 1, 1, 1], 3)
    reply = reply_to(peer, make_append((1, 1), 1, 1, 2, 2))
    assert (reply.match_index, peer.terms, peer.commit) == (5, [1, 1, 1, 2, 2], 3)
