"""`step` never crashes, and a message that no correct node would send changes nothing."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from raftd.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    InstallSnapshotReply,
    Message,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from raftd.raft.types import (
    MAX_TERM,
    MAX_TERM_RISE,
    Configuration,
    Entry,
    EntryType,
    HardState,
    InvariantViolation,
    Role,
)
from tests.raftd.raft import invariants
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer
from tests.support import EFFORT

OUT_OF_RANGE = (-(2**70), -1, 2**63, 2**64 - 1, 2**70)


def make_leader() -> Peer:
    cluster = CoreCluster(3, learners=[4], logs={n: make_log(1, 1) for n in (1, 2, 3)}).elect(1)
    return cluster[1].detach()


def make_follower() -> Peer:
    peer = Peer(1, Configuration((1, 2, 3), (4,)), log=make_log(1, 1, 1), hard_state=HardState(2, 0, 1))
    peer.step(AppendEntries(2, 1, 2, 3, 1, (), 2))
    return peer


def observable_state(peer: Peer) -> tuple[object, ...]:
    return peer.term, peer.raw.state.vote, peer.role, peer.leader, peer.commit, peer.terms


def make_entry(term: int, index: int) -> Entry:
    return Entry(term, index, EntryType.NORMAL, b"")


INVALID_MESSAGES: list[Message] = [
    AppendEntries(2, 9, 5, 0, 0, (), 0),  # the receiver is another node
    AppendEntries(1, 1, 5, 0, 0, (), 0),  # the sender is the receiver
    AppendEntries(0, 1, 5, 0, 0, (), 0),  # there is no sender
    AppendEntries(3, 1, 2, 0, 0, (), 0),  # the sender, node 3, is not the leader of term 2
    AppendEntries(2, 1, 5, 3, 9, (), 0),  # the previous entry has a higher term than the message
    AppendEntries(2, 1, 5, 0, 3, (), 0),  # there is no entry 0, so it has no term
    AppendEntries(2, 1, 5, 3, 0, (), 0),  # the previous entry has no term
    AppendEntries(2, 1, 5, 3, 1, (make_entry(1, 5),), 0),  # entry 4 is missing
    AppendEntries(
        2, 1, 5, 3, 1, (make_entry(2, 4), make_entry(1, 5)), 0
    ),  # the terms of the entries decrease
    AppendEntries(2, 1, 5, 3, 1, (make_entry(6, 4),), 0),  # the entry has a higher term than the message
    AppendEntries(2, 1, 5, 3, 1, (make_entry(1, 4),), 0, heartbeat=True),  # a heartbeat has no entries
    RequestVote(2, 1, 5, 9, 5),  # the candidate already has an entry of the term in which it campaigns
    RequestVoteReply(9, 1, 8, granted=False),  # the sender is not a member
    RequestVoteReply(2, 1, 8, granted=True, pre_vote=True),  # nobody asked for this pre-vote
    AppendEntriesReply(9, 1, 8, True, match_index=3),  # the sender is not a member
    AppendEntriesReply(2, 1, 8, True, match_index=-3),  # negative index
    RequestVoteReply(2, 1, 0, granted=True),  # terms start at 1
    RequestVote(2, 1, 0, 9, 0),  # terms start at 1
]


@pytest.mark.parametrize("message", INVALID_MESSAGES, ids=str)
@pytest.mark.parametrize("role", [Role.LEADER, Role.FOLLOWER])
def test_invalid_message_is_ignored(message: Message, role: Role) -> None:
    peer = make_leader() if role is Role.LEADER else make_follower()
    before = observable_state(peer)
    assert peer.step(message) == []
    assert observable_state(peer) == before


def test_ack_beyond_log_end_is_ignored() -> None:
    peer = make_leader()
    commit = peer.commit
    peer.propose(b"x")
    for index in (5, 100, 2**63):
        peer.step(AppendEntriesReply(2, 1, peer.term, True, match_index=index))
        peer.step(AppendEntriesReply(3, 1, peer.term, True, match_index=index))
    assert peer.commit == commit


def test_reply_for_future_round_confirms_no_read() -> None:
    peer = make_leader()
    peer.raw.read_index(b"r")
    for node in (2, 3):
        peer.step(AppendEntriesReply(node, 1, peer.term, True, round=2**40, heartbeat=True))
    assert len(peer.raw.state.reads) == 1


def test_follower_ignores_replies() -> None:
    peer = make_follower()
    before = observable_state(peer)
    for node in (2, 3):
        peer.step(AppendEntriesReply(node, 1, 2, True, match_index=3))
        peer.step(RequestVoteReply(node, 1, 2, granted=True))
    assert observable_state(peer) == before


def test_out_of_range_term_is_ignored() -> None:
    for term in OUT_OF_RANGE:
        peer = make_follower()
        before = observable_state(peer)
        peer.step(AppendEntries(2, 1, term, 0, 0, (), 0))
        peer.step(RequestVote(3, 1, term, 9, 1, transfer=True))
        peer.step(AppendEntriesReply(3, 1, term, False))
        assert observable_state(peer) == before


def test_forged_message_cannot_exhaust_terms() -> None:
    """A forged message with the highest term would otherwise prevent all further elections."""
    peer = make_follower()
    before = observable_state(peer)
    too_high = peer.term + MAX_TERM_RISE + 1
    peer.step(AppendEntries(2, 1, too_high, 0, 0, (), 0))
    peer.step(RequestVote(3, 1, too_high, 9, 1, transfer=True))
    peer.step(AppendEntriesReply(3, 1, too_high, False))
    peer.step(RequestVoteReply(3, 1, too_high, granted=False))
    assert observable_state(peer) == before

    # A new member accepts the current term of a cluster that has had many elections.
    peer.step(AppendEntries(2, 1, too_high - 1, 0, 0, (), 0))
    assert peer.term == too_high - 1


def test_node_at_max_term_does_not_campaign() -> None:
    peer = Peer(1, Configuration((1, 2, 3)), hard_state=HardState(MAX_TERM - 1, 0, 0))
    peer.step(AppendEntries(2, 1, MAX_TERM, 0, 0, (), 0))
    assert peer.term == MAX_TERM
    peer.tick(50)
    assert (peer.role, peer.term) == (Role.FOLLOWER, MAX_TERM)


SMALL_INTS = st.integers(-1, 6)
INTS = SMALL_INTS | st.sampled_from(OUT_OF_RANGE)
ENTRIES = st.lists(st.builds(Entry, INTS, INTS, st.sampled_from(EntryType), st.just(b"x")), max_size=3).map(
    tuple
)
NODE = st.integers(-1, 6)
MESSAGES = st.one_of(
    st.builds(RequestVote, NODE, st.just(1), INTS, INTS, INTS, st.booleans(), st.booleans(), INTS, INTS),
    st.builds(InstallSnapshotReply, NODE, st.just(1), INTS, st.booleans(), INTS),
    st.builds(TimeoutNow, NODE, st.just(1), INTS),
    st.builds(RequestVoteReply, NODE, st.just(1), INTS, st.booleans(), st.booleans(), INTS, INTS),
    st.builds(AppendEntries, NODE, st.just(1), INTS, INTS, INTS, ENTRIES, INTS, INTS, st.booleans()),
    st.builds(
        AppendEntriesReply, NODE, st.just(1), INTS, st.booleans(), INTS, INTS, INTS, INTS, INTS, st.booleans()
    ),
)


@settings(max_examples=300 * EFFORT)
@given(st.lists(MESSAGES, max_size=30), st.booleans(), st.sampled_from([Role.LEADER, Role.FOLLOWER]))
def test_random_messages_preserve_invariants(messages: list[Message], slow_disk: bool, role: Role) -> None:
    peer = make_leader() if role is Role.LEADER else make_follower()
    peer.auto_persist = not slow_disk
    term, commit = peer.term, peer.commit
    committed = peer.terms[:commit]

    for message in messages:
        try:
            peer.step(message)
        except InvariantViolation as error:
            if "would replace a committed" not in str(error):
                raise
            return  # the node must stop here, because the message tells it to replace a committed entry
        assert (peer.term, peer.commit) >= (term, commit)
        assert peer.terms[:commit] == committed
        peer.tick()
        if peer.pending:
            peer.persist()
        invariants.check(peer.raw)


@given(st.permutations(range(6)), st.lists(st.integers(0, 5), max_size=6))
def test_commit_tolerates_duplicate_and_reordered_replies(order: list[int], repeats: list[int]) -> None:
    peer = make_leader()
    start = peer.raw.status().last_index
    for _ in range(3):
        peer.propose(b"x")

    replies = [
        AppendEntriesReply(node, 1, peer.term, True, match_index=start + n)
        for node in (2, 3)
        for n in (1, 2, 3)
    ]
    replies[0] = replace(
        replies[0], success=False, match_index=0, reject_index=start, hint_index=1, hint_term=1
    )

    for n in [*order, *repeats]:
        peer.step(replies[n])
    assert peer.commit == start + 3
