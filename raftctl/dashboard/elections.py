"""Reconstructs leader elections from Raft events, annotating each step with the rule behind it.

Matching events are merged into one step, such as "n1, n2 and n3 vote for n4". "Paper" is *In Search of an
Understandable Consensus Algorithm*; "thesis" is *Consensus: Bridging Theory and Practice*.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from raftctl.base.text import natural_key
from raftctl.client.nodes import RaftEvent

MERGE_WINDOW_MS = 1_000
"""Matching events within this window are merged into one step."""
MAX_GAP_MS = 60_000
"""Events separated from an election by a longer gap are considered unrelated to it."""

MAX_STEPS = 100
"""Longer elections are truncated in the middle. Without a quorum, one can last for days."""

RULES: dict[str, tuple[str, str, str]] = {
    "started": (
        "{nodes} [starts|start].",
        "A node starts as a follower, with its persisted term, vote and log.",
        "Paper, section 5.2",
    ),
    "peer_exited": (
        "{nodes} [detects|detect] that {peers} has exited.",
        "Followers that lose their leader start elections, staggered to avoid a split vote.",
        "Paper, section 5.2",
    ),
    "partitioned": (
        "{nodes} [is|are] partitioned from {peers}.",
        "A leader can commit an entry only after a majority has stored it.",
        "Paper, section 5.3",
    ),
    "healed": (
        "{nodes} [reconnects|reconnect] to {peers}.",
        "Every message carries its sender's term, so a node learns of any election it missed.",
        "Paper, section 5.1",
    ),
    "transfer_started": (
        "{nodes} [transfers|transfer] leadership to {peers}.",
        "The leader brings its successor's log up to date, then tells it to start an election immediately.",
        "Thesis, section 3.10",
    ),
    "leader_timeout": (
        "{nodes} no longer [hears|hear] from leader {peers}.",
        "A follower that receives no heartbeat within its randomized election timeout starts an election.",
        "Paper, section 5.2",
    ),
    "requested_pre_votes": (
        "{nodes} [requests|request] pre-votes for term {term}.",
        "A pre-vote is a poll that changes no state, so a node that cannot win does not disrupt the cluster.",
        "Thesis, section 9.6",
    ),
    "pre_voted": (
        "{nodes} would vote for {peers}.",
        "A node grants a pre-vote if it has no leader either, and the candidate's log is at least as up to date.",
        "Thesis, section 9.6",
    ),
    "denied_pre_vote": (
        "{nodes} would not vote for {peers}.",
        "A node rejects a pre-vote if it has a live leader, a more up-to-date log or a higher term.",
        "Thesis, section 9.6",
    ),
    "requested_votes": (
        "{nodes} [requests|request] votes for term {term}, and [votes|each votes] for itself.",
        "A candidate needs a majority of all voters, including those that are down.",
        "Paper, section 5.2",
    ),
    "voted": (
        "{nodes} [votes|vote] for {peers}.",
        "A node votes once per term, and only for a candidate whose log is at least as up to date as its own.",
        "Paper, section 5.4.1",
    ),
    "denied_vote": (
        "{nodes} [does|do] not vote for {peers}.",
        "A node rejects a candidate if it voted for another in this term, or has a more up-to-date log.",
        "Paper, sections 5.2 and 5.4.1",
    ),
    "not_elected": (
        "{nodes} [is|are] rejected by a majority.",
        "A candidate retries in the next term, after a new randomized timeout.",
        "Paper, section 5.2",
    ),
    "became_leader": (
        "{nodes} [becomes|become] the leader for term {term}.",
        "It won a majority. No other node can win this term, because any two majorities overlap.",
        "Paper, section 5.2",
    ),
    "became_follower": (
        "{nodes} [follows|follow] {peers}.",
        "Followers replicate the leader's log, which overwrites any conflicting entries.",
        "Paper, section 5.3",
    ),
    "term_began": (
        "{nodes} [commits|commit] the first entry of term {term}.",
        "This also commits all earlier entries. The leader can now serve clients.",
        "Paper, sections 5.4.2 and 8",
    ),
    "higher_term": (
        "{nodes} [steps|step] down after seeing term {term}.",
        "A node that sees a higher term becomes a follower.",
        "Paper, section 5.1",
    ),
    "no_quorum": (
        "{nodes} [steps|step] down after losing contact with the majority.",
        "It cannot commit anything, so its clients should look for another leader.",
        "Thesis, section 6.2",
    ),
    "disk_stalled": (
        "{nodes} [steps|step] down because of a stalled disk.",
        "A node with a healthy disk can take over immediately.",
        "Not in the paper",
    ),
    "not_a_voter": (
        "{nodes} [steps|step] down because [it is no longer a voter|they are no longer voters].",
        "A leader that is being removed stays in office until that change is committed.",
        "Thesis, section 4.2.2",
    ),
}
"""The description template, Raft rule and citation for each event type."""

STEP_DOWN_EVENTS = frozenset({"higher_term", "no_quorum", "disk_stalled", "not_a_voter"})
LOSS_EVENTS = (
    frozenset({"peer_exited", "transfer_started", "pre_voted", "requested_votes"}) | STEP_DOWN_EVENTS
)
"""Events that indicate leader loss."""
PRE_VOTE_EVENTS = frozenset({"requested_pre_votes", "pre_voted", "denied_pre_vote"})
VOTE_EVENTS = PRE_VOTE_EVENTS | {"requested_votes", "voted", "denied_vote", "not_elected"}
TRAILING_EVENTS = frozenset({"voted", "denied_vote", "became_leader", "became_follower", "term_began"})
"""Events that can belong to an election even after it has been won."""
PLURAL_FORMS = re.compile(r"\[(.*?)\|(.*?)\]")
"""Matches ``[singular|plural]`` in `RULES`."""


@dataclass(frozen=True, slots=True)
class Step:
    """An action that one or more nodes take at about the same time.

    Attributes:
        event: the event type, such as ``voted``.
        nodes: the acting nodes.
        peers: the other nodes involved, such as the candidate voted for.
        rule: the Raft rule that applies.
        source: the rule's section in the paper or thesis.
    """

    at_ms: float
    event: str
    nodes: tuple[str, ...]
    peers: tuple[str, ...]
    sentence: str
    rule: str
    source: str


@dataclass(frozen=True, slots=True)
class Election:
    """A leader election. Without a winner, `leader` is None and `term` is the latest candidate's term.

    Attributes:
        is_finished: whether it was won, or its candidates have returned to the current leader.
    """

    leader: str | None
    term: int
    steps: tuple[Step, ...]
    is_finished: bool = False


def find_elections(events: Iterable[RaftEvent]) -> list[Election]:
    """Group chronologically sorted events into elections, oldest first. The last one may be undecided."""
    rounds = [_Round()]
    last_round, next_round = rounds[0], _Round()
    for event in events:
        if event.event in ("became_leader", "became_follower") and event.term > last_round.term:
            next_round.leader = event.node if event.event == "became_leader" else event.peers[0]
            next_round.add(event)
            rounds.append(next_round)
            last_round, next_round = next_round, _Round()
        elif event.event == "became_follower" and event.term == last_round.term and next_round.is_only_a_poll:
            # The leader was never lost, so these events do not belong to the next election.
            if next_round.needs_leader:
                next_round.add(event)
                rounds.append(next_round)
            elif last_round.includes(event):
                last_round.add(event)
            next_round = _Round()
        elif last_round.includes(event):
            last_round.add(event)
        elif event.event == "transfer_failed":
            next_round = _Round()  # the leader is unchanged
        elif last_round.is_challenged_by(event) or (event.event == "started" and next_round.needs_leader):
            if next_round.is_unrelated_to(event):
                next_round = _Round()
            next_round.add(event)
    if next_round.needs_leader:
        rounds.append(next_round)
    return [
        Election(round_.leader, round_.term, _merge_steps(round_.events), round_ is not next_round)
        for round_ in rounds[1:]
    ]


class _Round:
    """The events of one election."""

    def __init__(self) -> None:
        self.leader: str | None = None
        self.term = 0
        self.events: list[RaftEvent] = []
        self.needs_leader = False
        """A pre-vote request alone does not set this: a partitioned node sends them, but nobody grants them."""

    @property
    def is_only_a_poll(self) -> bool:
        """Whether the round has not got beyond pre-votes, which a partitioned minority grants itself."""
        return all(event.event == "pre_voted" or event.event not in LOSS_EVENTS for event in self.events)

    def add(self, event: RaftEvent) -> None:
        self.events.append(event)
        self.needs_leader = self.needs_leader or event.event in LOSS_EVENTS
        self.term = max(self.term, event.term)

    def is_stale_at(self, event: RaftEvent) -> bool:
        """Return whether `event` is too long after this round's last event to be related."""
        return bool(self.events) and event.at_ms - self.events[-1].at_ms > MAX_GAP_MS

    def is_unrelated_to(self, event: RaftEvent) -> bool:
        """Return whether the events so far, such as a follower's partition, did not cost the leader its office."""
        if self.needs_leader or not self.events:
            return False
        is_harmless = self.events[-1].event == "healed" and event.event in ("leader_timeout", "partitioned")
        return is_harmless or event.event in ("peer_exited", "transfer_started") or self.is_stale_at(event)

    def includes(self, event: RaftEvent) -> bool:
        """Return whether `event` still belongs to this already decided election."""
        if self.leader is None or self.is_stale_at(event):
            return False
        if event.event in STEP_DOWN_EVENTS:
            return event.node != self.leader  # a deposed leader steps down
        if event.event == "term_began" and event.node != self.leader:
            return False  # followers report the same commit a moment later
        return event.event in TRAILING_EVENTS and event.term == self.term

    def is_challenged_by(self, event: RaftEvent) -> bool:
        """Return whether `event` could depose this round's leader or belong to the next election."""
        if event.event in ("peer_exited", "leader_timeout"):
            return self.leader in event.peers
        if event.event in {"partitioned", "healed", "transfer_started"} | STEP_DOWN_EVENTS:
            return event.node == self.leader
        if event.event == "started":
            return self.leader is None
        return event.event in VOTE_EVENTS and event.term > self.term


def _merge_steps(events: Iterable[RaftEvent]) -> tuple[Step, ...]:
    """Merge matching events into steps, even if other events are interleaved."""
    groups: list[list[RaftEvent]] = []
    open_groups: dict[tuple[object, ...], list[RaftEvent]] = {}
    for event in events:
        key = event.event, event.term, event.peers
        group = open_groups.get(key)
        if group is not None and (group is groups[-1] or event.at_ms - group[0].at_ms < MERGE_WINDOW_MS):
            group.append(event)
        else:
            groups.append([event])
            open_groups[key] = groups[-1]
    if len(groups) > MAX_STEPS:
        groups[MAX_STEPS // 2 : -MAX_STEPS // 2] = []
    return tuple(map(_build_step, groups))


def _build_step(events: Sequence[RaftEvent]) -> Step:
    first = events[0]
    nodes = tuple(sorted({event.node for event in events}, key=natural_key))
    sentence, rule, source = RULES[first.event]
    template = PLURAL_FORMS.sub(lambda match: match[1] if len(nodes) == 1 else match[2], sentence)
    text = template.format(nodes=_join_names(nodes), peers=_join_names(first.peers), term=first.term)
    return Step(first.at_ms, first.event, nodes, first.peers, text, rule, source)


def _join_names(names: Sequence[str]) -> str:
    """Format names as ``n1, n2 and n3``."""
    return " and ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))
