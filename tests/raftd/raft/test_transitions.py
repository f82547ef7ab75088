"""Every allowed role and replication state transition is reachable and traced.

The cases come from the core's tables ``ROLE_CHANGES`` and ``PROGRESS_CHANGES``, which map each event to the states in
which it may occur (``before``) and the resulting state (``after``). A new event needs a trigger here.

The peer is node 1, and the tests play nodes 2 and 3. It starts in term 1 with one log entry. As a candidate it is in
term 2, and as the leader it has appended its no-op as entry 2.
"""

from collections.abc import Callable
from typing import Any

import pytest

from raftd.raft.messages import (
    AppendEntriesReply,
    InstallSnapshot,
    Message,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from raftd.raft.progress import PROGRESS_CHANGES, Progress, ProgressEvent, ProgressState
from raftd.raft.ready import Transition
from raftd.raft.types import (
    ROLE_CHANGES,
    Configuration,
    Entry,
    EntryType,
    Event,
    InvariantViolation,
    Role,
    Snapshot,
    role_after,
)
from tests.raftd.raft.appends import make_append
from tests.raftd.raft.changes import parse_change
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer

THREE_VOTERS = Configuration((1, 2, 3))
ELECTION_TICKS = 10  # the default election timeout


def make_follower(**settings: Any) -> Peer:
    return Peer(1, THREE_VOTERS, log=make_log(1), **settings)


def make_pre_candidate(**settings: Any) -> Peer:
    peer = make_follower(**settings)
    peer.campaign()
    return peer


def make_candidate(*, pre_vote: bool = True, **settings: Any) -> Peer:
    peer = make_follower(pre_vote=pre_vote, **settings)
    peer.campaign()
    peer.step(RequestVoteReply(sender=2, receiver=1, term=2, granted=True, pre_vote=True))
    return peer


def make_leader() -> Peer:
    peer = make_candidate()
    peer.step(RequestVoteReply(sender=2, receiver=1, term=2, granted=True))
    return peer


PEER_FACTORIES: dict[Role, Callable[[], Peer]] = {
    Role.FOLLOWER: make_follower,
    Role.PRE_CANDIDATE: make_pre_candidate,
    Role.CANDIDATE: make_candidate,
    Role.LEADER: make_leader,
}


def start_trace(peer: Peer) -> list[Transition]:
    """Return a list that collects the peer's transitions from now on."""
    trace: list[Transition] = []
    peer.on_transition = lambda _, transition: trace.append(transition)
    return trace


def make_higher_term_append(peer: Peer) -> Message:
    return make_append(sender=2, term=peer.term + 1)


def tick_with_replies(peer: Peer, ticks: int) -> None:
    """Tick the leader while its followers reply, so that it does not step down for lack of a quorum."""
    for _ in range(ticks):
        peer.step(
            *(
                AppendEntriesReply(sender=node, receiver=1, term=peer.term, success=True, heartbeat=True)
                for node in (2, 3)
            )
        )
        peer.tick()


def expire_election_timer(peer: Peer) -> None:
    """Tick well past the election timeout."""
    peer.tick(3 * ELECTION_TICKS)


def stall_disk(peer: Peer) -> None:
    peer.auto_persist = False
    peer.propose(b"x")
    tick_with_replies(peer, ELECTION_TICKS + 1)


def reject_votes(peer: Peer) -> None:
    pre_vote = peer.role is Role.PRE_CANDIDATE
    peer.step(
        *(
            RequestVoteReply(sender=node, receiver=1, term=peer.term, granted=False, pre_vote=pre_vote)
            for node in (2, 3)
        )
    )


def learn_commit(peer: Peer) -> None:
    """Tell the peer that entry 1, a membership change, is committed.

    In this implementation, vote replies carry the sender's commit index.
    """
    peer.step(RequestVoteReply(sender=2, receiver=1, term=peer.term, granted=False, commit=1, commit_term=1))


def make_peer_with_change(role: Role) -> Peer:
    """Return a pre-candidate or candidate whose only entry is an uncommitted membership change."""
    log = [Entry(term=1, index=1, type=EntryType.CONF_CHANGE, data=b"+4")]
    peer = Peer(1, THREE_VOTERS, log=log, pre_vote=role is Role.PRE_CANDIDATE)
    peer.campaign()
    return peer


def report_leader_exit(peer: Peer) -> None:
    peer.step(make_append(sender=2, term=peer.term))  # node 2 becomes the known leader
    peer.raw.report_exited(2)


ROLE_TRIGGERS: dict[Event, Callable[[Peer], object]] = {
    Event.PRE_VOTE_STARTED: expire_election_timer,
    Event.WON: lambda peer: peer.step(RequestVoteReply(sender=3, receiver=1, term=peer.term, granted=True)),
    Event.LOST: reject_votes,
    Event.VOTE_GRANTED: lambda peer: peer.step(
        RequestVote(sender=3, receiver=1, term=peer.term, last_log_index=1, last_log_term=1)
    ),
    Event.HIGHER_TERM: lambda peer: peer.step(make_higher_term_append(peer)),
    Event.HEARD_LEADER: lambda peer: peer.step(make_append(sender=2, term=peer.term)),
    Event.LEADER_EXITED: report_leader_exit,
    Event.LEARNED_CHANGE: learn_commit,
    Event.NO_QUORUM: lambda peer: peer.tick(2 * ELECTION_TICKS),  # no follower replies
    Event.DISK_STALLED: stall_disk,
    Event.NOT_A_VOTER: lambda peer: peer.raw.apply_configuration(Configuration((2, 3))),
}


def prepare_election(before: Role) -> tuple[Peer, Callable[[Peer], object]]:
    """Return a peer in the role ``before``, and a function that makes it start a real election."""
    match before:
        case Role.FOLLOWER:
            return make_follower(), lambda peer: peer.step(TimeoutNow(sender=2, receiver=1, term=1))
        case Role.PRE_CANDIDATE:
            pre_vote = RequestVoteReply(sender=2, receiver=1, term=2, granted=True, pre_vote=True)
            return make_pre_candidate(), lambda peer: peer.step(pre_vote)
        case _:
            # With pre-vote enabled, a candidate that times out would become a pre-candidate instead.
            return make_candidate(pre_vote=False), expire_election_timer


def prepare_transition(before: Role, event: Event) -> tuple[Peer, Callable[[Peer], object]]:
    """Return a peer in the role ``before``, and a function that triggers the event on it."""
    if event is Event.ELECTION_STARTED:
        return prepare_election(before)
    if event is Event.LEARNED_CHANGE:
        return make_peer_with_change(before), learn_commit
    if event is Event.VOTE_GRANTED:
        # This reply tells the node about the new term, in which it has not voted and knows no leader.
        peer = make_follower()
        peer.step(RequestVoteReply(sender=3, receiver=1, term=4, granted=False))
        if before is Role.PRE_CANDIDATE:
            peer.campaign()
        return peer, ROLE_TRIGGERS[event]
    return PEER_FACTORIES[before](), ROLE_TRIGGERS[event]


ROLE_CASES = [(before, event) for event, change in ROLE_CHANGES.items() for before in change.before]


@pytest.mark.parametrize(
    ("before", "event"), ROLE_CASES, ids=[f"{before}-{event}" for before, event in ROLE_CASES]
)
def test_role_transition_is_reachable_and_traced(before: Role, event: Event) -> None:
    peer, trigger = prepare_transition(before, event)
    assert peer.role is before
    trace = start_trace(peer)
    trigger(peer)
    roles = [transition.role for transition in trace if transition.event is event]
    assert roles[:1] == [ROLE_CHANGES[event].after]  # timer events may repeat


def test_unlisted_role_transitions_raise() -> None:
    for event, change in ROLE_CHANGES.items():
        for role in Role:
            if role in change.before:
                assert role_after(role, event) is change.after
            else:
                with pytest.raises(InvariantViolation, match="invalid event"):
                    role_after(role, event)


# Replication states.


def make_progress(state: ProgressState) -> tuple[Peer, Progress]:
    """Return a leader and its ``Progress`` of node 2, in this state. The leader has a snapshot and a compacted log."""
    peer = make_leader()
    # Node 3's acknowledgement commits entry 2, so the snapshot covers the whole log.
    peer.step(AppendEntriesReply(sender=3, receiver=1, term=2, success=True, match_index=2))
    peer.take_snapshot()
    progress = peer.raw.state.tracker.progress[2]
    if state is ProgressState.REPLICATE:
        progress.acknowledge(2, peer.raw.state.log)
    elif state is ProgressState.SNAPSHOT:
        progress.become_snapshot(2)
    assert progress.state is state
    return peer, progress


def request_compacted_entry(peer: Peer) -> None:
    """Have node 2 request an entry that the leader has compacted."""
    peer.raw.state.tracker.progress[2].next_index = 1
    peer.raw.state.tracker.progress[2].match_index = 0
    peer.step(AppendEntriesReply(sender=2, receiver=1, term=2, success=True, heartbeat=True))


def reject_append(peer: Peer) -> None:
    """Have node 2 miss the latest entries and reject the next append."""
    peer.propose(b"x")
    peer.step(AppendEntriesReply(sender=2, receiver=1, term=2, success=False, reject_index=3))


PROGRESS_TRIGGERS: dict[ProgressEvent, Callable[[Peer], object]] = {
    ProgressEvent.ACKNOWLEDGED: lambda peer: peer.step(
        AppendEntriesReply(sender=2, receiver=1, term=2, success=True, match_index=2)
    ),
    ProgressEvent.REJECTED: reject_append,
    ProgressEvent.UNREACHABLE: lambda peer: peer.raw.report_unreachable(2),
    ProgressEvent.COMPACTED: request_compacted_entry,
    ProgressEvent.LOST_ENTRIES: lambda peer: peer.step(
        AppendEntriesReply(sender=2, receiver=1, term=2, success=False, lost_entries=True)
    ),
    ProgressEvent.STREAM_ENDED: lambda peer: peer.raw.report_snapshot(node=2, ok=True),
}
PROGRESS_CASES = [(before, event) for event, change in PROGRESS_CHANGES.items() for before in change.before]


@pytest.mark.parametrize(
    ("before", "event"), PROGRESS_CASES, ids=[f"{before.value}-{event}" for before, event in PROGRESS_CASES]
)
def test_progress_transition_is_reachable(before: ProgressState, event: ProgressEvent) -> None:
    peer, progress = make_progress(before)
    PROGRESS_TRIGGERS[event](peer)
    assert progress.state is PROGRESS_CHANGES[event].after


def test_unlisted_progress_transition_raises() -> None:
    _, progress = make_progress(ProgressState.SNAPSHOT)
    with pytest.raises(InvariantViolation, match="invalid event"):
        progress.become_snapshot(9)  # a snapshot is already being sent


# Traced events that do not change the role.


def non_role_events(trace: list[Transition]) -> list[Event]:
    return [transition.event for transition in trace if transition.event not in ROLE_CHANGES]


def test_restart_is_traced_with_recovered_state() -> None:
    peer = make_follower()
    trace = start_trace(peer)
    peer.crash()
    peer.start()

    [started] = trace
    assert started.event == Event.STARTED
    assert started.role is Role.FOLLOWER
    assert started.term == 1
    assert started.last_index == 1
    assert started.configuration == THREE_VOTERS
    assert started.message is None


def test_transfer_timeout_is_traced() -> None:
    peer = make_leader()
    trace = start_trace(peer)
    peer.raw.transfer_leadership(3)
    tick_with_replies(peer, ELECTION_TICKS)
    assert non_role_events(trace) == [Event.TRANSFER_STARTED, Event.TRANSFER_TIMED_OUT]


def test_transfer_cancellation_is_traced() -> None:
    peer = make_leader()
    trace = start_trace(peer)
    peer.raw.transfer_leadership(3)
    peer.raw.transfer_leadership(1)
    assert non_role_events(trace) == [Event.TRANSFER_STARTED, Event.TRANSFER_CANCELLED]


def test_transfer_target_removal_is_traced() -> None:
    peer = make_leader()
    trace = start_trace(peer)
    peer.raw.transfer_leadership(3)
    peer.raw.apply_conf_change(parse_change("-3"))
    assert non_role_events(trace) == [
        Event.TRANSFER_STARTED,
        Event.CONFIGURATION_CHANGED,
        Event.TRANSFER_TARGET_REMOVED,
    ]


def test_timeout_now_is_traced() -> None:
    peer = make_follower()
    trace = start_trace(peer)
    peer.step(TimeoutNow(sender=2, receiver=1, term=1))
    assert non_role_events(trace) == [Event.TIMEOUT_NOW_RECEIVED]


def test_snapshot_install_is_traced() -> None:
    peer = make_follower()
    peer.auto_persist = False
    snapshot = InstallSnapshot(
        sender=2, receiver=1, term=3, snapshot=Snapshot(index=5, term=2, configuration=Configuration((1, 2)))
    )
    trace = start_trace(peer)
    peer.receive(snapshot, content=tuple(make_log(2, 2, 2, 2, 2)))  # five entries of term 2
    peer.process_ready()

    assert non_role_events(trace) == [Event.SNAPSHOT_RECEIVED]

    trace.clear()
    peer.persist()
    peer.process_ready()
    assert non_role_events(trace) == [Event.SNAPSHOT_INSTALLED, Event.CONFIGURATION_CHANGED]


def test_transition_records_only_its_triggering_message() -> None:
    peer = make_follower()
    trace = start_trace(peer)
    append = make_higher_term_append(peer)
    peer.step(append)
    expire_election_timer(peer)
    assert [(transition.event, transition.message) for transition in trace[:2]] == [
        (Event.HIGHER_TERM, append),
        (Event.PRE_VOTE_STARTED, None),
    ]
