"""`step` never crashes, and a message that no correct node would send changes nothing."""

from collections.abc import Callable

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
from tests.raftd.raft.appends import make_append
from tests.raftd.raft.cluster import CoreCluster
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer
from tests.support import EFFORT

OUT_OF_RANGE = (-(2**70), -1, 2**63, 2**64 - 1, 2**70)


def make_leader() -> Peer:
    cluster = CoreCluster(voters=3, learners=[4], logs={n: make_log(1, 1) for n in (1, 2, 3)}).elect(1)
    return cluster[1].detach()


def make_follower() -> Peer:
    peer = Peer(
        1,
        Configuration((1, 2, 3), learners=(4,)),
        log=make_log(1, 1, 1),
        hard_state=HardState(term=2, commit=1),
    )
    peer.step(make_append(sender=2, term=2, prev_index=3, prev_term=1, commit=2))
    return peer


def observable_state(peer: Peer) -> tuple[object, ...]:
    return peer.term, peer.raw.state.vote, peer.role, peer.leader, peer.commit, peer.terms


def make_entry(term: int, index: int) -> Entry:
    return Entry(term, index, EntryType.NORMAL, data=b"")


INVALID_MESSAGES: dict[str, Message] = {
    "wrong receiver": make_append(sender=2, receiver=9, term=5),
    "sender is the receiver": make_append(sender=1, receiver=1, term=5),
    "no sender": make_append(sender=0, term=5),
    "second leader in the term": make_append(sender=3, term=2),
    "previous entry from a future term": make_append(sender=2, term=5, prev_index=3, prev_term=9),
    "term for index 0": make_append(sender=2, term=5, prev_index=0, prev_term=3),
    "previous entry without term": make_append(sender=2, term=5, prev_index=3, prev_term=0),
    "gap before the entries": make_append(
        sender=2, term=5, prev_index=3, prev_term=1, entries=(make_entry(term=1, index=5),)
    ),
    "decreasing entry terms": make_append(
        sender=2,
        term=5,
        prev_index=3,
        prev_term=1,
        entries=(make_entry(term=2, index=4), make_entry(term=1, index=5)),
    ),
    "entry from a future term": make_append(
        sender=2, term=5, prev_index=3, prev_term=1, entries=(make_entry(term=6, index=4),)
    ),
    "heartbeat with entries": make_append(
        sender=2, term=5, prev_index=3, prev_term=1, entries=(make_entry(term=1, index=4),), heartbeat=True
    ),
    "candidate with an entry of its own term": RequestVote(
        sender=2, receiver=1, term=5, last_log_index=9, last_log_term=5
    ),
    "vote reply from non-member": RequestVoteReply(sender=9, receiver=1, term=8, granted=False),
    "unsolicited pre-vote": RequestVoteReply(sender=2, receiver=1, term=8, granted=True, pre_vote=True),
    "ack from non-member": AppendEntriesReply(sender=9, receiver=1, term=8, success=True, match_index=3),
    "negative match index": AppendEntriesReply(sender=2, receiver=1, term=8, success=True, match_index=-3),
    "vote in term 0": RequestVoteReply(sender=2, receiver=1, term=0, granted=True),
    "vote request in term 0": RequestVote(sender=2, receiver=1, term=0, last_log_index=9, last_log_term=0),
}


@pytest.mark.parametrize("message", INVALID_MESSAGES.values(), ids=INVALID_MESSAGES.keys())
@pytest.mark.parametrize("role", [Role.LEADER, Role.FOLLOWER])
def test_invalid_message_is_ignored(message: Message, role: Role) -> None:
    peer = make_leader() if role is Role.LEADER else make_follower()
    before = observable_state(peer)
    sent = peer.step(message)
    assert sent == []
    assert observable_state(peer) == before


def test_ack_beyond_log_end_is_ignored() -> None:
    peer = make_leader()
    commit = peer.commit
    peer.propose(b"x")
    for index in (5, 100, 2**63):
        peer.step(AppendEntriesReply(sender=2, receiver=1, term=peer.term, success=True, match_index=index))
        peer.step(AppendEntriesReply(sender=3, receiver=1, term=peer.term, success=True, match_index=index))
    assert peer.commit == commit


def test_reply_for_future_round_confirms_no_read() -> None:
    peer = make_leader()
    peer.raw.read_index(b"r")
    for node in (2, 3):
        peer.step(
            AppendEntriesReply(
                sender=node, receiver=1, term=peer.term, success=True, round=2**40, heartbeat=True
            )
        )
    assert len(peer.raw.state.reads) == 1


def test_follower_ignores_replies() -> None:
    peer = make_follower()
    before = observable_state(peer)
    for node in (2, 3):
        peer.step(AppendEntriesReply(sender=node, receiver=1, term=2, success=True, match_index=3))
        peer.step(RequestVoteReply(sender=node, receiver=1, term=2, granted=True))
    assert observable_state(peer) == before


def test_out_of_range_term_is_ignored() -> None:
    for term in OUT_OF_RANGE:
        peer = make_follower()
        before = observable_state(peer)
        peer.step(make_append(sender=2, term=term))
        peer.step(
            RequestVote(sender=3, receiver=1, term=term, last_log_index=9, last_log_term=1, transfer=True)
        )
        peer.step(AppendEntriesReply(sender=3, receiver=1, term=term, success=False))
        assert observable_state(peer) == before


def test_forged_message_cannot_exhaust_terms() -> None:
    """A forged message with the highest term would otherwise prevent all further elections."""
    peer = make_follower()
    before = observable_state(peer)
    too_high = peer.term + MAX_TERM_RISE + 1
    peer.step(make_append(sender=2, term=too_high))
    peer.step(
        RequestVote(sender=3, receiver=1, term=too_high, last_log_index=9, last_log_term=1, transfer=True)
    )
    peer.step(AppendEntriesReply(sender=3, receiver=1, term=too_high, success=False))
    peer.step(RequestVoteReply(sender=3, receiver=1, term=too_high, granted=False))

    assert observable_state(peer) == before

    # A new member accepts the current term of a cluster that has had many elections.
    peer.step(make_append(sender=2, term=too_high - 1))
    assert peer.term == too_high - 1


def test_node_at_max_term_does_not_campaign() -> None:
    peer = Peer(1, Configuration((1, 2, 3)), hard_state=HardState(term=MAX_TERM - 1))
    peer.step(make_append(sender=2, term=MAX_TERM))
    assert peer.term == MAX_TERM
    peer.tick(50)
    assert peer.role is Role.FOLLOWER
    assert peer.term == MAX_TERM


SMALL_INTS = st.integers(-1, 6)
INTS = SMALL_INTS | st.sampled_from(OUT_OF_RANGE)
FLAGS = st.booleans()
ENTRY = st.builds(Entry, term=INTS, index=INTS, type=st.sampled_from(EntryType), data=st.just(b"x"))
ENTRIES = st.lists(ENTRY, max_size=3).map(tuple)


def random_messages(
    message_type: Callable[..., Message], **fields: st.SearchStrategy[object]
) -> st.SearchStrategy[Message]:
    """Generate messages to node 1 with any sender and term."""
    return st.builds(message_type, sender=SMALL_INTS, receiver=st.just(1), term=INTS, **fields)


MESSAGES = st.one_of(
    random_messages(
        RequestVote,
        last_log_index=INTS,
        last_log_term=INTS,
        pre_vote=FLAGS,
        transfer=FLAGS,
        commit=INTS,
        commit_term=INTS,
    ),
    random_messages(InstallSnapshotReply, success=FLAGS, match_index=INTS),
    random_messages(TimeoutNow),
    random_messages(RequestVoteReply, granted=FLAGS, pre_vote=FLAGS, commit=INTS, commit_term=INTS),
    random_messages(
        AppendEntries,
        prev_log_index=INTS,
        prev_log_term=INTS,
        entries=ENTRIES,
        leader_commit=INTS,
        round=INTS,
        heartbeat=FLAGS,
    ),
    random_messages(
        AppendEntriesReply,
        success=FLAGS,
        match_index=INTS,
        reject_index=INTS,
        hint_index=INTS,
        hint_term=INTS,
        round=INTS,
        heartbeat=FLAGS,
    ),
)


@settings(max_examples=300 * EFFORT)
@given(
    messages=st.lists(MESSAGES, max_size=30),
    slow_disk=st.booleans(),
    role=st.sampled_from([Role.LEADER, Role.FOLLOWER]),
)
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


@given(order=st.permutations(range(6)), repeats=st.lists(st.integers(0, 5), max_size=6))
def test_commit_tolerates_duplicate_and_reordered_replies(order: list[int], repeats: list[int]) -> None:
    peer = make_leader()
    start = peer.raw.status().last_index
    for _ in range(3):
        peer.propose(b"x")

    replies = [
        AppendEntriesReply(sender=node, receiver=1, term=peer.term, success=True, match_index=start + n)
        for node in (2, 3)
        for n in (1, 2, 3)
    ]
    replies[0] = replace(
        replies[0], success=False, match_index=0, reject_index=start, hint_index=1, hint_term=1
    )

    for n in [*order, *repeats]:
        peer.step(replies[n])
    assert peer.commit == start + 3
