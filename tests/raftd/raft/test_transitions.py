"""Every allowed role and replication state transition is reachable and traced."""

from collections.abc import Callable
from typing import Any

import pytest

from raftd.raft.messages import (
    AppendEntries,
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
from tests.raftd.raft.changes import parse_change
from tests.raftd.raft.memory_log import make_log
from tests.raftd.raft.peer import Peer

THREE = Configuration((1, 2, 3))


def follower(**settings: Any) -> Peer:
    return Peer(1, THREE, log=make_log(1), **settings)


def pre_candidate(**settings: Any) -> Peer:
    peer = follower(**settings)
    peer.campaign()
    return peer


def candidate(*, pre_vote: bool = True, **settings: Any) -> Peer:
    peer = follower(pre_vote=pre_vote, **settings)
    peer.campaign()
    peer.step(RequestVoteReply(2, 1, 2, granted=True, pre_vote=True))
    return peer


def leader() -> Peer:
    peer = candidate()
    peer.step(RequestVoteReply(2, 1, 2, granted=True))
    return peer


IN: dict[Role, Callable[[], Peer]] = {
    Role.FOLLOWER: follower,
    Role.PRE_CANDIDATE: pre_candidate,
    Role.CANDIDATE: candidate,
    Role.LEADER: leader,
}


def later_append(peer: Peer) -> Message:
    return AppendEntries(2, 1, peer.term + 1, 0, 0, (), 0)


def tick_with_replies(peer: Peer, ticks: int) -> None:
    """Tick the leader, with replies from the other nodes before each tick."""
    for _ in range(ticks):
        peer.step(*(AppendEntriesReply(node, 1, peer.term, True, heartbeat=True) for node in (2, 3)))
        peer.tick()


def stall(peer: Peer) -> None:
    peer.write_through = False
    peer.propose(b"x")
    tick_with_replies(peer, 11)


def reject_votes(peer: Peer) -> None:
    pre_vote = peer.role is Role.PRE_CANDIDATE
    peer.step(*(RequestVoteReply(node, 1, peer.term, granted=False, pre_vote=pre_vote) for node in (2, 3)))


def learn_commit(peer: Peer) -> None:
    """Tell the peer that entry 1, a membership change, is committed.

    In this implementation, vote replies carry the sender's commit index.
    """
    peer.step(RequestVoteReply(2, 1, peer.term, granted=False, commit=1, commit_term=1))


def with_a_change(role: Role) -> Peer:
    log = [Entry(1, 1, EntryType.CONF_CHANGE, b"+4")]
    peer = Peer(1, THREE, log=log, pre_vote=role is Role.PRE_CANDIDATE)
    peer.campaign()
    return peer


def report_leader_exit(peer: Peer) -> None:
    peer.step(AppendEntries(2, 1, peer.term, 0, 0, (), 0))
    peer.raw.report_exited(2)


CAUSES: dict[Event, Callable[[Peer], object]] = {
    Event.PRE_VOTE_STARTED: lambda peer: peer.tick(30),
    Event.WON: lambda peer: peer.step(RequestVoteReply(3, 1, peer.term, granted=True)),
    Event.LOST: reject_votes,
    Event.VOTE_GRANTED: lambda peer: peer.step(RequestVote(3, 1, peer.term, 1, 1)),
    Event.HIGHER_TERM: lambda peer: peer.step(later_append(peer)),
    Event.HEARD_LEADER: lambda peer: peer.step(AppendEntries(2, 1, peer.term, 0, 0, (), 0)),
    Event.LEADER_EXITED: report_leader_exit,
    Event.LEARNED_CHANGE: learn_commit,
    Event.NO_QUORUM: lambda peer: peer.tick(20),
    Event.DISK_STALLED: stall,
    Event.NOT_A_VOTER: lambda peer: peer.raw.apply_configuration(Configuration((2, 3))),
}


def starts_election(before: Role) -> tuple[Peer, Callable[[Peer], object]]:
    match before:
        case Role.FOLLOWER:
            return follower(), lambda peer: peer.step(TimeoutNow(2, 1, 1))
        case Role.PRE_CANDIDATE:
            return pre_candidate(), lambda peer: peer.step(RequestVoteReply(2, 1, 2, True, pre_vote=True))
        case _:
            return candidate(pre_vote=False), lambda peer: peer.tick(30)


def setting(before: Role, event: Event) -> tuple[Peer, Callable[[Peer], object]]:
    if event is Event.ELECTION_STARTED:
        return starts_election(before)
    if event is Event.LEARNED_CHANGE:
        return with_a_change(before), learn_commit
    if event is Event.VOTE_GRANTED:
        # This reply tells the node about the new term, in which it has not voted and knows no leader.
        peer = follower()
        peer.step(RequestVoteReply(3, 1, 4, granted=False))
        if before is Role.PRE_CANDIDATE:
            peer.campaign()
        return peer, CAUSES[event]
    return IN[before](), CAUSES[event]


ROWS = [(before, event) for event, change in ROLE_CHANGES.items() for before in change.before]


@pytest.mark.parametrize(("before", "event"), ROWS, ids=[f"{before}-{event}" for before, event in ROWS])
def test_every_change_of_role_occurs_and_is_traced(before: Role, event: Event) -> None:
    peer, cause = setting(before, event)
    assert peer.role is before
    traced: list[Transition] = []
    peer.on_transition = lambda _, transition: traced.append(transition)
    cause(peer)
    assert event in [each.event for each in traced]
    first = next(each for each in traced if each.event is event)
    assert first.role is ROLE_CHANGES[event].after


def test_no_other_change_of_role_is_possible() -> None:
    for event, change in ROLE_CHANGES.items():
        for role in Role:
            if role in change.before:
                assert role_after(role, event) is change.after
            else:
                with pytest.raises(InvariantViolation, match="invalid event"):
                    role_after(role, event)


def progress(state: ProgressState) -> tuple[Peer, Progress]:
    """Return a leader and its ``Progress`` of node 2, in this state. The leader has a snapshot and a compacted log."""
    peer = leader()
    peer.step(AppendEntriesReply(3, 1, 2, True, match_index=2))
    peer.take_snapshot()
    known = peer.raw.state.tracker.progress[2]
    if state is ProgressState.REPLICATE:
        known.acknowledge(2, peer.raw.state.log)
    elif state is ProgressState.SNAPSHOT:
        known.become_snapshot(2)
    assert known.state is state
    return peer, known


def need_compacted(peer: Peer) -> None:
    """Have node 2 request an entry that the leader has compacted."""
    peer.raw.state.tracker.progress[2].next_index = 1
    peer.raw.state.tracker.progress[2].match_index = 0
    peer.step(AppendEntriesReply(2, 1, 2, True, heartbeat=True))


def reject_append(peer: Peer) -> None:
    """Have node 2 miss the latest entries and reject the next append."""
    peer.propose(b"x")
    peer.step(AppendEntriesReply(2, 1, 2, False, reject_index=3))


MOVED: dict[ProgressEvent, Callable[[Peer], object]] = {
    ProgressEvent.ACKNOWLEDGED: lambda peer: peer.step(AppendEntriesReply(2, 1, 2, True, match_index=2)),
    ProgressEvent.REJECTED: reject_append,
    ProgressEvent.UNREACHABLE: lambda peer: peer.raw.report_unreachable(2),
    ProgressEvent.COMPACTED: need_compacted,
    ProgressEvent.LOST_ENTRIES: lambda peer: peer.step(AppendEntriesReply(2, 1, 2, False, lost_entries=True)),
    ProgressEvent.STREAM_ENDED: lambda peer: peer.raw.report_snapshot(2, True),
}
PROGRESS_ROWS = [(before, event) for event, change in PROGRESS_CHANGES.items() for before in change.before]


@pytest.mark.parametrize(
    ("before", "event"), PROGRESS_ROWS, ids=[f"{before.value}-{event}" for before, event in PROGRESS_ROWS]
)
def test_every_change_of_a_replication_state_occurs(before: ProgressState, event: ProgressEvent) -> None:
    peer, known = progress(before)
    MOVED[event](peer)
    assert known.state is PROGRESS_CHANGES[event].after


def test_an_event_that_a_replication_state_does_not_allow_is_an_error() -> None:
    _, known = progress(ProgressState.SNAPSHOT)
    with pytest.raises(InvariantViolation, match="invalid event 'lacks"):
        known.become_snapshot(9)


def non_role_events(peer: Peer, *actions: Callable[[], object]) -> list[Event]:
    """Return the traced events that do not change the role."""
    traced: list[Event] = []

    def note(_: Peer, transition: Transition) -> None:
        if transition.event not in ROLE_CHANGES:
            traced.append(transition.event)

    peer.on_transition = note
    for act in actions:
        act()
    return traced


def test_a_restart_is_traced_with_the_state_from_the_disk() -> None:
    peer = follower()
    traced: list[Transition] = []
    peer.on_transition = lambda _, transition: traced.append(transition)
    peer.crash()
    peer.start()
    [started] = traced
    assert (started.event, started.role, started.term, started.last_index) == (
        Event.STARTED,
        Role.FOLLOWER,
        1,
        1,
    )
    assert (started.configuration, started.message) == (THREE, None)


def test_the_steps_of_a_transfer_are_traced() -> None:
    peer = leader()
    assert non_role_events(
        peer, lambda: peer.raw.transfer_leadership(3), lambda: tick_with_replies(peer, 10)
    ) == [
        Event.TRANSFER_STARTED,
        Event.TRANSFER_TIMED_OUT,
    ]
    peer = leader()
    assert non_role_events(
        peer, lambda: peer.raw.transfer_leadership(3), lambda: peer.raw.transfer_leadership(1)
    ) == [Event.TRANSFER_STARTED, Event.TRANSFER_CANCELLED]
    peer = leader()
    assert non_role_events(
        peer,
        lambda: peer.raw.transfer_leadership(3),
        lambda: peer.raw.apply_conf_change(parse_change("-3")),
    ) == [Event.TRANSFER_STARTED, Event.CONFIGURATION_CHANGED, Event.TRANSFER_TARGET_REMOVED]
    peer = follower()
    assert non_role_events(peer, lambda: peer.step(TimeoutNow(2, 1, 1))) == [Event.TIMEOUT_NOW_RECEIVED]


def test_the_steps_of_a_snapshot_are_traced_with_its_configuration() -> None:
    peer = follower()
    peer.write_through = False
    snapshot = InstallSnapshot(2, 1, 3, Snapshot(5, 2, Configuration((1, 2))))
    traced = non_role_events(peer, lambda: peer.receive(snapshot, tuple(make_log(*[2] * 5))), peer.work)
    assert traced == [Event.SNAPSHOT_RECEIVED]
    traced = non_role_events(peer, peer.persist, peer.work)
    assert traced == [Event.SNAPSHOT_INSTALLED, Event.CONFIGURATION_CHANGED]


def test_a_message_is_traced_only_with_the_events_that_it_caused() -> None:
    peer = follower()
    traced: list[Transition] = []
    peer.on_transition = lambda _, transition: traced.append(transition)
    append = later_append(peer)
    peer.step(append)
    peer.tick(30)
    assert [(each.event, each.message) for each in traced[:2]] == [
        (Event.HIGHER_TERM, append),
        (Event.PRE_VOTE_STARTED, None),
    ]
