"""Replication to followers: consistency check, conflicts, probing, streaming, windows (Raft paper §5.3).

A leader first probes a follower with one append at a time. After an ack, it streams appends, limited by a window of
unacknowledged ones.

A `Peer` is one Raft core with a simulated disk. Its `step`, `tick`, `campaign` and `propose` return the messages it
sent; calls on `peer.raw` send and write nothing until `process_ready`. A log is written as its entries' terms:
`make_log(1, 1, 2)`, `peer.terms`. By default, a peer starts in its last entry's term.

A `CoreCluster` connects peers, and delivers all messages after each of its `tick`, `propose` and `settle` calls.
With empty logs, `elect` leaves the leader in term 1 with its no-op committed as entry 1. Heartbeats go out on every
tick. The election timeout is 10 ticks for node 1, 11 for node 2, and so on. `heal` removes partitions and the
`should_drop` filter. `detach` disconnects a peer, so that the test can play the other nodes.
"""

from functools import partial
from typing import Any

import pytest

from raftd.raft.messages import AppendEntries, AppendEntriesReply, Message
from raftd.raft.progress import ProgressState
from raftd.raft.types import Configuration, HardState
from tests.raftd.raft.appends import make_append
from tests.raftd.raft.builders import record_deliveries
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer

THREE_VOTERS = Configuration((1, 2, 3))

# An append from node 2, whose term is high enough for any entry in these tests.
leader_append = partial(make_append, sender=2, term=9)


def make_follower(*, log_terms: list[int]) -> Peer:
    """Return node 1 with log entries of these terms."""
    return Peer(1, THREE_VOTERS, log=make_log(*log_terms), hard_state=HardState(term=2))


def reply_to(peer: Peer, message: AppendEntries) -> AppendEntriesReply:
    [reply] = peer.step(message)
    assert isinstance(reply, AppendEntriesReply)
    return reply


def acknowledge(leader: Peer, *, match_index: int) -> list[AppendEntries]:
    """Deliver an ack from node 2, and return the appends that the leader sends it in response."""
    ack = AppendEntriesReply(sender=2, receiver=1, term=leader.term, success=True, match_index=match_index)
    return filter_appends(leader.step(ack), to=2)


def entry_indexes(append: AppendEntries) -> list[int]:
    return [entry.index for entry in append.entries]


def filter_appends(messages: list[Message], to: int | None = None) -> list[AppendEntries]:
    return [
        message
        for message in messages
        if isinstance(message, AppendEntries) and not message.heartbeat and to in (None, message.receiver)
    ]


@pytest.mark.parametrize(
    ("message", "expected_terms", "match"),
    [
        pytest.param(leader_append(prev_index=2, prev_term=2, entry_terms=[3]), [1, 2, 3], 3, id="new entry"),
        pytest.param(
            leader_append(prev_index=1, prev_term=1, entry_terms=[3, 4]), [1, 3, 4], 3, id="conflict at end"
        ),
        pytest.param(leader_append(entry_terms=[1]), [1, 2], 1, id="duplicate of first entry"),
        pytest.param(leader_append(entry_terms=[3]), [3], 1, id="conflict at start"),
        pytest.param(
            leader_append(prev_index=1, prev_term=1, entry_terms=[2]), [1, 2], 2, id="duplicate of last entry"
        ),
        pytest.param(leader_append(prev_index=2, prev_term=2), [1, 2], 2, id="empty at end"),
        pytest.param(leader_append(), [1, 2], 0, id="empty at start"),
    ],
)
def test_append_overwrites_only_conflicting_entries(
    message: AppendEntries, expected_terms: list[int], match: int
) -> None:
    peer = make_follower(log_terms=[1, 2])
    reply = reply_to(peer, message)
    assert peer.terms == expected_terms
    assert reply.success
    assert reply.match_index == match


@pytest.mark.parametrize(
    ("prev_index", "prev_term", "hint_index", "hint_term"),
    [
        pytest.param(3, 3, 2, 2, id="beyond log end"),
        pytest.param(2, 3, 2, 2, id="later term"),
        pytest.param(2, 1, 1, 1, id="earlier term"),
        pytest.param(9, 1, 1, 1, id="beyond log end with earlier term"),
        pytest.param(1, 2, 1, 1, id="first entry differs"),
    ],
)
def test_mismatched_append_is_rejected_with_hint(
    prev_index: int, prev_term: int, hint_index: int, hint_term: int
) -> None:
    """The hint is the follower's last entry whose index and term are at most `prev_index` and `prev_term`."""
    peer = make_follower(log_terms=[1, 2])
    reply = reply_to(peer, leader_append(prev_index=prev_index, prev_term=prev_term, entry_terms=[9]))
    assert peer.terms == [1, 2]
    assert not reply.success
    assert reply.reject_index == prev_index
    assert reply.hint_index == hint_index
    assert reply.hint_term == hint_term


@pytest.mark.parametrize(
    ("message", "commit"),
    [
        pytest.param(leader_append(prev_index=1, prev_term=1, commit=2), 1, id="empty append"),
        pytest.param(
            leader_append(prev_index=1, prev_term=1, entry_terms=[2], commit=9), 2, id="commit beyond entries"
        ),
        pytest.param(
            leader_append(prev_index=1, prev_term=1, entry_terms=[2, 2], commit=2),
            2,
            id="commit within entries",
        ),
        pytest.param(leader_append(prev_index=2, prev_term=2, commit=1), 1, id="commit before append"),
        pytest.param(leader_append(commit=2, heartbeat=True), 0, id="heartbeat"),
        pytest.param(
            leader_append(prev_index=3, prev_term=3, entry_terms=[3], commit=3), 0, id="rejected append"
        ),
    ],
)
def test_follower_commit_is_capped_at_append_end(message: AppendEntries, commit: int) -> None:
    """Entries beyond the append may differ from the leader's, so its commit index does not apply to them."""
    peer = make_follower(log_terms=[1, 2])
    peer.step(message)
    assert peer.commit == commit


def test_heartbeat_commit_is_capped_at_match_index() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"x")
    cluster[1].raw.tick()
    cluster[1].process_ready()

    heartbeats = {
        message.receiver: message
        for message in cluster.network
        if isinstance(message, AppendEntries) and message.heartbeat
    }
    assert heartbeats[2].prev_log_index == 2
    assert heartbeats[2].leader_commit == 2
    assert heartbeats[3].prev_log_index == 1
    assert heartbeats[3].leader_commit == 1


def make_leader(*terms: int, **settings: Any) -> Peer:
    """Return node 1, the new leader of 1..3. No follower has replied yet.

    Args:
        terms: the terms of the entries in its log before its own no-op.
    """
    cluster = CoreCluster(voters=3, logs={1: make_log(*terms)}, **settings)
    cluster.should_drop = lambda message: isinstance(message, AppendEntries)
    cluster.elect(1)
    return cluster[1].detach()


def make_streaming_leader(**settings: Any) -> Peer:
    """Return node 1, the leader of 1..3, after nodes 2 and 3 have acknowledged its no-op."""
    peer = make_leader(**settings)
    peer.step(
        *(
            AppendEntriesReply(sender=node, receiver=1, term=peer.term, success=True, match_index=1)
            for node in (2, 3)
        )
    )
    return peer


def test_term_hints_find_common_entry_in_one_round_trip() -> None:
    cluster = CoreCluster(voters=3, logs={1: make_log(1, 2, 2, 4, 4, 4, 4), 2: make_log(1, 2, 2, *[3] * 8)})
    cluster[1].campaign()
    delivered = record_deliveries(cluster)
    cluster.settle()

    probes = [(append.prev_log_index, append.prev_log_term) for append in filter_appends(delivered, to=2)]
    replies = [message for message in delivered if isinstance(message, AppendEntriesReply)]
    hints = [
        (reply.hint_index, reply.hint_term) for reply in replies if reply.sender == 2 and not reply.success
    ]
    # Both lists hold (index, term). The hint lets the leader skip all its entries of term 4.
    assert probes[:2] == [(7, 4), (3, 2)]
    assert hints == [(7, 3)]
    assert cluster[2].terms == [1, 2, 2, 4, 4, 4, 4, 5]


def test_probe_is_resent_once_per_heartbeat_reply() -> None:
    peer = make_leader()
    sent = [message for _ in range(10) for message in peer.propose(b"x")]
    assert filter_appends(sent, to=2) == []  # the append with the no-op is not acknowledged yet
    heartbeat_reply = AppendEntriesReply(sender=2, receiver=1, term=peer.term, success=True, heartbeat=True)
    for extra_count in range(3):
        [probe] = filter_appends(peer.step(heartbeat_reply))
        # The probe holds the whole log: the no-op and all proposals so far.
        assert probe.prev_log_index == 0
        assert len(probe.entries) == 1 + 10 + extra_count
        assert filter_appends(peer.propose(b"y"), to=2) == []


def test_heartbeat_reply_does_not_end_probing() -> None:
    peer = make_leader(1, 1, 1)
    peer.step(AppendEntriesReply(sender=2, receiver=1, term=peer.term, success=True, heartbeat=True))
    assert peer.raw.state.tracker.progress[2].state is ProgressState.PROBE
    assert peer.raw.state.tracker.progress[2].match_index == 0


def test_full_window_delays_appends_until_ack() -> None:
    peer = make_streaming_leader(max_inflight_messages=3)
    append_counts = [len(filter_appends(peer.propose(b"x"), to=2)) for _ in range(5)]
    # Entries 2 to 4 fill the window; 5 and 6 wait.
    assert append_counts == [1, 1, 1, 0, 0]

    first_batch = acknowledge(peer, match_index=2)
    # The entries that had to wait are sent together.
    assert [entry_indexes(message) for message in first_batch] == [[5, 6]]

    assert filter_appends(peer.propose(b"x"), to=2) == []
    second_batch = acknowledge(peer, match_index=4)
    assert [entry_indexes(message) for message in second_batch] == [[7]]


def test_window_is_limited_in_bytes() -> None:
    peer = make_streaming_leader(max_inflight_messages=100, max_inflight_bytes=200)
    append_counts = [len(filter_appends(peer.propose(b"x" * 100), to=2)) for _ in range(4)]
    # The second append takes the window past its limit.
    assert append_counts == [1, 1, 0, 0]


def test_ack_frees_its_bytes_in_window() -> None:
    peer = make_streaming_leader(max_inflight_bytes=3_000, max_message_bytes=1)  # one entry per append
    assert len(filter_appends(peer.propose(*[bytes(1_000)] * 10), to=2)) == 3
    assert len(acknowledge(peer, match_index=2)) == 1
    assert len(acknowledge(peer, match_index=5)) == 3


def test_lost_appends_free_their_bytes_in_window() -> None:
    peer = make_streaming_leader(max_inflight_bytes=3_000, max_message_bytes=1)
    peer.propose(*[bytes(1_000)] * 10)
    peer.raw.report_unreachable(2)
    peer.process_ready()  # probes with entry 2
    assert len(acknowledge(peer, match_index=2)) == 3


def test_duplicate_rejection_does_not_repeat_probe() -> None:
    peer = make_leader(1, 1, 1)
    rejection = AppendEntriesReply(sender=2, receiver=1, term=peer.term, success=False, reject_index=3)
    assert len(filter_appends(peer.step(rejection))) == 1
    assert peer.step(rejection) == []


def test_duplicate_ack_does_not_free_window() -> None:
    peer = make_streaming_leader(max_inflight_messages=2)
    peer.propose(b"a")  # entry 2
    peer.propose(b"b")
    peer.propose(b"c")  # waits for the first ack, and then fills the window again
    assert len(acknowledge(peer, match_index=2)) == 1

    peer.propose(b"d")
    assert acknowledge(peer, match_index=2) == []


def test_rejection_halves_window_and_acks_widen_it() -> None:
    peer = make_streaming_leader(max_inflight_messages=8, max_message_bytes=1)  # one entry per append
    assert len(filter_appends(peer.propose(*[b"x"] * 30), to=2)) == 8

    # Entry 3 overtook entry 2, so the leader probes with entry 2.
    peer.step(AppendEntriesReply(sender=2, receiver=1, term=peer.term, success=False, reject_index=2))
    assert len(acknowledge(peer, match_index=2)) == 4
    assert len(acknowledge(peer, match_index=6)) == 8
    assert len(acknowledge(peer, match_index=14)) == 8


def test_reordered_appends_do_not_cause_message_storm() -> None:
    """Resending the whole window after each rejection would take a quadratic number of appends."""
    entry_count = 64
    cluster = CoreCluster(voters=2, max_inflight_messages=entry_count, max_message_bytes=1).elect(1)
    delivered = record_deliveries(cluster)
    cluster[1].propose(*[b"x"] * entry_count)
    while cluster.network:
        for position in reversed(range(len(cluster.network))):
            cluster.deliver(position)
    cluster.tick(2)

    assert cluster.logs_agree()
    assert any(isinstance(reply, AppendEntriesReply) and not reply.success for reply in delivered)
    assert len(filter_appends(delivered)) < 5 * entry_count


def test_empty_append_recovers_lost_window() -> None:
    """No ack will free a window whose appends were all lost. The rejection of an empty append reveals the loss."""
    cluster = CoreCluster(voters=3, max_inflight_messages=2).elect(1)
    cluster.isolate(3)
    for data in (b"a", b"b", b"c", b"d"):
        cluster.propose(1, data)
    assert cluster[1].raw.state.tracker.progress[3].inflights.is_full()

    cluster.heal()
    cluster.tick(2)
    assert cluster.logs_agree()


def test_lost_appends_are_resent_without_new_proposals() -> None:
    cluster = CoreCluster(voters=3).elect(1)
    cluster.isolate(3)
    cluster.propose(1, b"a")
    cluster.heal()
    cluster.tick(2)
    assert cluster.logs_agree()


def test_lost_probe_is_resent() -> None:
    cluster = CoreCluster(voters=3)
    cluster.should_drop = lambda message: isinstance(message, AppendEntries) and not message.heartbeat
    cluster.elect(1)
    cluster.heal()
    cluster.tick(2)
    assert cluster.logs_agree()


def test_append_size_limit_allows_at_least_one_entry() -> None:
    peer = make_streaming_leader(max_message_bytes=300)
    sent = filter_appends(peer.propose(b"x" * 1000, *[b"y" * 100] * 4), to=2)
    # Entry 2 exceeds the limit by itself. With 24 bytes of overhead each, only two small entries fit.
    assert [entry_indexes(message) for message in sent] == [[2], [3, 4], [5, 6]]


def test_proposals_in_one_ready_are_batched() -> None:
    peer = make_streaming_leader()
    for _ in range(5):
        peer.raw.propose(b"x")
    assert [len(message.entries) for message in filter_appends(peer.process_ready(), to=2)] == [5]


def test_ready_replicates_without_prior_has_ready() -> None:
    peer = make_streaming_leader()
    peer.raw.propose(b"x")
    assert [message.receiver for message in peer.raw.ready().messages] == [2, 3]


def test_unreachable_follower_is_probed() -> None:
    peer = make_streaming_leader()
    peer.propose(b"lost")
    peer.raw.report_unreachable(2)
    [probe] = filter_appends(peer.process_ready(), to=2)
    assert probe.prev_log_index == 1
    assert len(probe.entries) == 1

    peer.raw.report_unreachable(2)
    assert peer.process_ready() == []  # the first probe is still outstanding


def test_stale_rejection_is_ignored() -> None:
    peer = make_streaming_leader()
    peer.propose(b"x")
    peer.step(AppendEntriesReply(sender=2, receiver=1, term=peer.term, success=True, match_index=2))
    sent = peer.step(AppendEntriesReply(sender=2, receiver=1, term=peer.term, success=False, reject_index=2))
    assert sent == []

    sent = peer.step(AppendEntriesReply(sender=2, receiver=1, term=peer.term, success=False, reject_index=1))
    assert sent == []
    assert peer.raw.state.tracker.progress[2].next_index == 3


def test_learner_replicates_but_does_not_count_toward_commit() -> None:
    cluster = CoreCluster(voters=3, learners=[4]).elect(1)
    cluster.propose(1, b"x")
    assert cluster[4].terms == [1, 1]

    cluster.crash(2, 3)
    cluster.propose(1, b"y")
    assert cluster[4].terms == [1, 1, 1]
    assert cluster[1].commit == 2


def test_follower_behind_compacted_log_receives_no_appends() -> None:
    """Node 3 needs entries that the leader has compacted, and there is no snapshot to send instead."""
    cluster = CoreCluster(
        voters=3, logs={n: make_log(1, 1, 1) for n in (1, 2)}, hard_states={1: HardState(term=1, commit=3)}
    )
    for log in (cluster[1].disk.entries, cluster[1].log_reader):
        log.compact(2)
    # Restart, so that the core loads the compacted log.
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
    peer = Peer(1, THREE_VOTERS, log=make_log(1, 1, 1, 1), hard_state=HardState(term=2, commit=3))
    reply = reply_to(peer, leader_append(prev_index=1, prev_term=1, entry_terms=[1], commit=2))
    assert reply.match_index == 2
    assert peer.terms == [1, 1, 1, 1]
    assert peer.commit == 3

    # This append repeats the committed entries 2 and 3, and replaces the uncommitted entry 4.
    reply = reply_to(peer, leader_append(prev_index=1, prev_term=1, entry_terms=[1, 1, 2, 2]))
    assert reply.match_index == 5
    assert peer.terms == [1, 1, 1, 2, 2]
    assert peer.commit == 3
