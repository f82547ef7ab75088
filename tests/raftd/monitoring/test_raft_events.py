"""Tests for the Raft event log and its messages.

Events are numbered from 1, so ``after(0)`` returns all of them. ``since_us`` is 0 while the history is complete,
and otherwise the time of the oldest retained event. A peer without a name is shown as its hexadecimal store id.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count

from raftd.monitoring.raft_events import MESSAGE_TEMPLATES, RaftEventKind, RaftEventLog
from raftd.raft.messages import AppendEntries, Message, RequestVote, RequestVoteReply
from raftd.raft.raw_node import RawNode
from raftd.raft.ready import Transition
from raftd.raft.types import Config, Configuration, Event, HardState, Role
from tests.raftd.raft.memory_log import MemoryLog

NAMES = {1: "n1", 2: "n2", 3: "n3"}


def name_of(store_id: int) -> str:
    return NAMES.get(store_id, "")


def make_event_log(*, is_first_start: bool = True, max_events: int = 100) -> RaftEventLog:
    """Return an event log whose clock reads 1, 2, 3, and so on."""
    clock = count(1)
    return RaftEventLog(
        name_of, is_first_start=is_first_start, now_us=lambda: next(clock), max_events=max_events
    )


def make_append(*, sender: int, term: int) -> AppendEntries:
    return AppendEntries(
        sender=sender, receiver=1, term=term, prev_log_index=0, prev_log_term=0, entries=(), leader_commit=0
    )


def make_vote_request(*, sender: int, term: int, pre_vote: bool = False) -> RequestVote:
    return RequestVote(sender, receiver=1, term=term, last_log_index=0, last_log_term=0, pre_vote=pre_vote)


class Member:
    """The Raft core and event log of n1 in a three-node cluster. Writes are durable immediately."""

    def __init__(self, term: int) -> None:
        self.events = make_event_log()
        self.sent: list[Message] = []
        self._cursor = 0
        self.log = MemoryLog()
        self.raw = RawNode(
            Config(id=1, jitter=lambda _: 0),
            Configuration(voters=(1, 2, 3)),
            HardState(term, vote=0, commit=0),
            self.log,
            on_transition=self.events.on_transition,
        )

    def send(self, messages: Sequence[Message]) -> None:
        self.events.on_messages(messages)
        self.sent += messages

    def step(self, *messages: Message) -> list[str]:
        """Step the core with these messages and return the resulting event descriptions."""
        for message in messages:
            self.raw.step(message)
            self._process_ready()
        return self.new_events()

    def tick_until(self, condition: Callable[[], bool]) -> list[str]:
        """Tick until the condition holds, and return the resulting event descriptions."""
        while not condition():
            self.raw.tick()
            self._process_ready()
        return self.new_events()

    def new_events(self) -> list[str]:
        """Return the descriptions of new events."""
        events = self.events.after(self._cursor)
        self._cursor += len(events)
        return [event.describe("n1") for event in events]

    def _process_ready(self) -> None:
        while self.raw.has_ready():
            ready = self.raw.ready()
            self.log.write(ready.entries)
            self.send(ready.messages)
            self.raw.persisted(ready.number)
            self.send(ready.messages_after_persist)


def test_every_event_kind_has_message_template() -> None:
    assert MESSAGE_TEMPLATES.keys() == set(RaftEventKind)


def test_granted_and_denied_votes_are_recorded() -> None:
    member = Member(term=4)
    assert member.new_events() == ["n1 starts in term 4"]
    assert member.step(make_vote_request(sender=3, term=5, pre_vote=True)) == [
        "n1 grants n3 a pre-vote for term 5"
    ]
    assert member.step(make_vote_request(sender=3, term=5)) == ["n1 votes for n3 in term 5"]
    assert member.step(make_vote_request(sender=2, term=5)) == ["n1 denies n2 a vote in term 5"]
    assert member.step(make_append(sender=3, term=5)) == ["n1 follows n3 in term 5"]
    assert not member.step(make_append(sender=3, term=5)), "a heartbeat is not an event"


def test_election_and_step_down_are_recorded() -> None:
    member = Member(term=4)
    member.step(make_append(sender=2, term=4))
    events = member.tick_until(lambda: bool(member.sent) and isinstance(member.sent[-1], RequestVote))
    assert events == ["n1 loses contact with leader n2", "n1 requests pre-votes for term 5"]

    pre_vote = RequestVoteReply(sender=3, receiver=1, term=5, granted=True, pre_vote=True)
    assert member.step(pre_vote) == ["n1 requests votes in term 5"]

    vote = RequestVoteReply(sender=3, receiver=1, term=5, granted=True)
    assert member.step(vote) == ["n1 is the leader in term 5"]

    assert member.step(make_append(sender=3, term=7)) == [
        "n1 steps down: saw term 7",
        "n1 follows n3 in term 7",
    ]


def test_consecutive_pre_vote_events_are_deduplicated() -> None:
    member = Member(term=4)

    def count_requests() -> int:
        return sum(isinstance(message, RequestVote) for message in member.sent)

    events = member.tick_until(lambda: count_requests() >= 20)  # ten rounds to two peers
    assert events == ["n1 starts in term 4", "n1 requests pre-votes for term 5"]

    # After an unrelated event, the next pre-vote is recorded again.
    member.events.on_peer_exited(store_id=2)
    previous_count = count_requests()
    member.tick_until(lambda: count_requests() > previous_count)
    assert member.events.after(0)[-1].kind is RaftEventKind.REQUESTED_PRE_VOTES


def test_commits_from_past_terms_are_not_recorded() -> None:
    """A restarted node merely replays those entries."""
    member = Member(term=4)
    for term in (1, 2, 4, 5):
        member.events.on_new_term(term, index=10 * term)
    assert member.new_events() == [
        "n1 starts in term 4",
        "n1 has committed entry 40, the first of term 4",
        "n1 has committed entry 50, the first of term 5",
    ]


def test_partition_events_name_peers_and_direction() -> None:
    """Each call passes all currently blocked links as (sender, receiver). Only the changes are recorded."""
    events = make_event_log()
    events.on_partitions("n1", ())
    events.on_partitions(
        "n1", [("n1", "n2"), ("n2", "n1"), ("n1", "n3"), ("n3", "n1"), ("n1", "n4"), ("n5", "n1")]
    )
    events.on_partitions("n1", [("n1", "n4")])
    assert [event.describe("n1") for event in events.after(0)] == [
        "n1 is partitioned from n2 and n3",
        "messages from n1 to n4 are dropped",
        "messages to n1 from n5 are dropped",
        "n1 is reconnected to n2, n3 and n5",
    ]


def test_peer_names_are_resolved_retroactively() -> None:
    names: dict[int, str] = {}
    events = RaftEventLog(lambda store_id: names.get(store_id, ""), is_first_start=True)
    events.on_peer_exited(store_id=7)
    [unnamed] = events.after(0)
    assert unnamed.peers == ("0000000000000007",)

    names[7] = "n7"
    events.on_peer_exited(store_id=7)
    del names[7]
    assert [event.peers for event in events.after(0)] == [("n7",), ("n7",)], "names outlive removal"


def test_membership_changes_are_recorded() -> None:
    events = make_event_log()
    make_transition = partial(
        Transition,
        node=1,
        event=Event.CONFIGURATION_CHANGED,
        role=Role.FOLLOWER,
        term=5,
        vote=0,
        leader=0,
        last_index=7,
        commit=7,
    )

    # Store 7 replaces n3: it joins as a learner, and is promoted through a joint configuration.
    events.on_transition(make_transition(configuration=Configuration(voters=(1, 2, 3))))
    events.on_transition(make_transition(configuration=Configuration(voters=(1, 2, 3), learners=(7,))))
    events.on_transition(
        make_transition(configuration=Configuration(voters=(1, 2, 7), learners=(), outgoing=(1, 2, 3)))
    )
    events.on_transition(make_transition(configuration=Configuration(voters=(1, 2, 7))))
    assert [event.describe("n1") for event in events.after(0)] == [
        "n1 learns that 0000000000000007 is now a learner",
        "n1 learns that 0000000000000007 is now a voter",
        "n1 learns that n3 was removed",
    ]


def test_oldest_events_are_evicted() -> None:
    events = make_event_log(max_events=2)
    assert events.since_us == 0
    for term in (1, 2):
        events.on_new_term(term, index=term)
    assert events.since_us == 0, "nothing is lost yet"

    events.on_new_term(term=3, index=3)
    assert [event.number for event in events.after(0)] == [2, 3]
    assert [event.number for event in events.after(2)] == [3]
    assert events.after(3) == []
    assert events.since_us == events.after(0)[0].time_us


def test_history_begins_at_restart() -> None:
    restarted = make_event_log(is_first_start=False)
    restarted.on_new_term(term=3, index=3)
    assert restarted.since_us == 1, "the events of earlier starts are lost"


async def test_new_event_wakes_waiter() -> None:
    events = make_event_log()
    waiter = asyncio.create_task(events.changed())
    await asyncio.sleep(0)
    assert not waiter.done()
    events.on_new_term(term=1, index=1)
    async with asyncio.timeout(20):
        await waiter
