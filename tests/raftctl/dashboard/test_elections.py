"""The dashboard's explanations of elections recorded from real clusters."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from raftctl.client.nodes import RaftEvent
from raftctl.dashboard.elections import MAX_STEPS, RULES, find_elections
from raftd.monitoring.raft_events import RaftEventKind

EXPECTED_STEPS = {
    "killed_leader": """
        n2, n3, n4 and n5 detect that n1 has exited.
        n5 requests pre-votes for term 3.
        n2, n3 and n4 would vote for n5.
        n5 requests votes for term 3, and votes for itself.
        n2, n3 and n4 vote for n5.
        n5 becomes the leader for term 3.
        n2, n3 and n4 follow n5.
        n5 commits the first entry of term 3.
    """,
    "partitioned_leader": """
        n5 is partitioned from n1, n2, n3 and n4.
        n1 no longer hears from leader n5.
        n1 requests pre-votes for term 4.
        n2, n3 and n4 would vote for n1.
        n1 requests votes for term 4, and votes for itself.
        n2, n3 and n4 vote for n1.
        n1 becomes the leader for term 4.
        n2, n3 and n4 follow n1.
        n1 commits the first entry of term 4.
        n5 steps down after losing contact with the majority.
        n5 follows n1.
    """,
    "split_vote": """
        n1 and n3 detect that n2 has exited.
        n1 and n3 request pre-votes for term 3.
        n3 would vote for n1.
        n1 would vote for n3.
        n1 and n3 request votes for term 3, and each votes for itself.
        n3 does not vote for n1.
        n1 does not vote for n3.
        n1 requests pre-votes for term 4.
        n3 would vote for n1.
        n1 requests votes for term 4, and votes for itself.
        n3 votes for n1.
        n1 becomes the leader for term 4.
        n3 follows n1.
        n1 commits the first entry of term 4.
    """,
    "transfer": """
        n1 transfers leadership to n3.
        n3 requests votes for term 3, and votes for itself.
        n1 steps down after seeing term 3.
        n1 and n2 vote for n3.
        n3 becomes the leader for term 3.
        n1 and n2 follow n3.
        n3 commits the first entry of term 3.
    """,
    "higher_term": """
        n1 requests pre-votes for term 5.
        n3 reconnects to n1.
        n1 requests pre-votes for term 5.
        n3 steps down after seeing term 4.
        n3 would not vote for n1.
        n2 no longer hears from leader n3.
        n2 requests pre-votes for term 4.
        n1 would not vote for n2.
        n3 would vote for n2.
        n3 requests pre-votes for term 5.
        n1 and n2 would vote for n3.
        n3 requests votes for term 5, and votes for itself.
        n3 would not vote for n1.
        n2 would not vote for n1.
        n1 and n2 vote for n3.
        n3 becomes the leader for term 5.
        n1 and n2 follow n3.
        n3 commits the first entry of term 5.
    """,
}
"""The expected explanation of the last election in each recording under ``elections``."""


def load_events(name: str) -> list[RaftEvent]:
    """Return the events of a recording."""
    lines = (Path(__file__).parent / "elections" / f"{name}.jsonl").read_text(encoding="utf-8").splitlines()
    defaults = {"started_at_ms": 0, "message": ""}
    return [
        msgspec.convert(msgspec.json.decode(line) | defaults | {"number": number}, RaftEvent)
        for number, line in enumerate(lines, 1)
    ]


@pytest.mark.parametrize("name", EXPECTED_STEPS)
def test_election_is_explained_step_by_step(name: str) -> None:
    *earlier, last = find_elections(load_events(name))
    assert [step.sentence for step in last.steps] == [
        line.strip() for line in EXPECTED_STEPS[name].strip().splitlines()
    ]
    assert [step.at_ms for step in last.steps] == sorted(step.at_ms for step in last.steps)
    assert last.steps[-1].nodes == (last.leader,) or last.leader in last.steps[-1].peers
    assert len(earlier) == 1, "the recording begins with the previous leader's election"


def test_unfinished_election_is_explained() -> None:
    events = load_events("killed_leader")
    won_at = next(position for position, event in enumerate(events) if event.event == "became_leader")

    last = find_elections(events[:won_at])[-1]
    assert last.leader is None
    assert last.term == 3
    assert last.steps[-1].sentence == "n2, n3 and n4 vote for n5."


def test_partitioned_pre_vote_is_not_an_election() -> None:
    events = load_events("higher_term")
    healed_at = next(position for position, event in enumerate(events) if event.event == "healed")
    assert events[healed_at - 1].event == "requested_pre_votes"
    assert [election.leader for election in find_elections(events[:healed_at])] == ["n3"]


def test_minority_pre_vote_ends_without_a_winner() -> None:
    """n1 and n2 grant each other pre-votes while partitioned, then follow n3 again."""
    events = load_events("partitioned_minority")
    assert [(item.leader, item.is_finished) for item in find_elections(events)] == [
        ("n3", True),
        (None, True),
    ]


@pytest.mark.parametrize("dropped", ["", "pre_voted"], ids=["granted pre-votes", "no pre-votes"])
def test_healed_partition_is_not_part_of_the_next_election(dropped: str) -> None:
    events = [event for event in load_events("partitioned_minority") if event.event != dropped]
    exited = replace(events[-1], at_ms=events[-1].at_ms + 5_000, event="peer_exited", peers=("n3",))

    last = find_elections([*events, exited])[-1]
    assert [step.event for step in last.steps] == ["peer_exited"]
    assert not last.is_finished


@pytest.mark.parametrize(
    ("before", "cause"),
    [
        (["partitioned", "healed"], "peer_exited"),
        (["partitioned"], "peer_exited"),
        (["healed"], "leader_timeout"),
    ],
)
def test_election_is_not_dated_to_a_partition_that_the_leader_survived(before: list[str], cause: str) -> None:
    elected = RaftEvent(
        node="n1",
        started_at_ms=1,
        number=1,
        at_ms=0,
        term=2,
        event="became_leader",
        peers=(),
        index=0,
        message="",
    )
    events = [elected, *(replace(elected, at_ms=1_000, event=event, peers=("n2",)) for event in before)]
    lost = replace(elected, node="n3", at_ms=16_000, event=cause, peers=("n1",))
    successor = replace(elected, node="n3", at_ms=17_000, term=3)
    assert find_elections([*events, lost, successor])[-1].steps[0].at_ms == lost.at_ms


def test_late_follower_does_not_end_a_leadership_transfer() -> None:
    events = load_events("transfer")
    position = next(position for position, event in enumerate(events) if event.event == "transfer_started")
    events.insert(position + 1, replace(events[1], at_ms=events[position].at_ms))

    _, last = find_elections(events)
    assert last.steps[0].event == "transfer_started"


def test_rules_refer_to_known_event_kinds() -> None:
    assert set(RaftEventKind) >= RULES.keys()


def test_step_count_is_bounded_for_long_election() -> None:
    """The only surviving node restarts repeatedly without reaching a quorum."""
    template = RaftEvent(
        node="n2", started_at_ms=1, number=1, at_ms=0, term=5, event="started", peers=(), index=0, message=""
    )
    events = [
        replace(template, node="n1", event="became_leader"),
        replace(template, at_ms=1, event="peer_exited", peers=("n1",)),
    ]
    for start in range(2, 3_000):
        started = replace(template, started_at_ms=start, at_ms=start * 5_000)
        pre_vote = replace(started, number=2, at_ms=started.at_ms + 900, term=6, event="requested_pre_votes")
        events += [started, pre_vote]

    last = find_elections(events)[-1]
    assert last.leader is None
    assert len(last.steps) == MAX_STEPS
    assert last.steps[0].event == "peer_exited"
    assert last.steps[-1].at_ms == events[-1].at_ms
