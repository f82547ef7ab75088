"""Describes each step in a sentence. This module only reports what the core did; it has no Raft logic."""

from collections.abc import Collection, Iterable, Iterator

from msgspec import Struct

from docs.lab.schema import Frame, Node, Packet
from raftd.raft.types import Event
from tests.raftd.raft.recording import Note, ReadResolved, Step, Traced

# Core functions that can explain a step, with their references. The lab shows the first one listed that ran.
SECTIONS = {
    "membership.propose": "Thesis §4.1",
    "leader.propose": "Paper §5.3",
    "leader.become_leader": "Paper §5.2",
    "election.handle_request_vote": "Paper §5.2, §5.4.1",
    "election.handle_vote_reply": "Paper §5.2",
    "election.handle_timeout_now": "Thesis §3.10",
    "election._become_pre_candidate": "Thesis §9.6",
    "election._become_candidate": "Paper §5.2",
    "follower.handle_install_snapshot": "Paper §7",
    "follower.handle_append": "Paper §5.3",
    "leader._send_snapshot": "Paper §7",
    "leader.maybe_commit": "Paper §5.3, §5.4.2",
    "quorum.confirmed_round": "Thesis §6.4",
    "leader._handle_heartbeat_reply": "Paper §5.2",
    "leader._handle_append_reply": "Paper §5.3",
    "leader.handle_reply": "Paper §7",
    "core._reject_stale": "Paper §5.1",
    "core._enter_term": "Paper §5.1",
    "core._step": "Paper §5.1",
    "leader.tick": "Paper §5.2",
    "election.campaign": "Paper §5.2",
    "election.tick": "Paper §5.2",
    "raw_node.read_index": "Thesis §6.4",
    "raw_node._require_leader": "Paper §8",
    "raw_node.snapshot_taken": "Paper §7",
    "raw_node.__init__": "Paper, Figure 2",
}
FAULTS_SECTION = "Paper §5.1, §5.5"

# {0} and {1} are the command's arguments. {nodes} lists all of them as server names, and {rest} all but the first.
ACTIONS = {
    "propose": "A client submits {1} to S{0}",
    "read": "A client sends a read-only request to S{0}",
    "change": "An operator sends a configuration change to S{0}",
    "campaign": "S{0} is forced to time out",
    "add": "S{0} starts with an empty log, outside the configuration",
    "snapshot": "S{0} takes a snapshot and discards the log entries that it covers",
    "crash": "A crash takes down {nodes}; currentTerm, votedFor and the log survive on stable storage",
    "restart": "A restart recovers {nodes} from stable storage",
    "isolate": "A network partition separates {nodes} from the other servers",
    "sever": "The link between {nodes} fails",
    "mend": "The link between {nodes} is restored",
    "block": "The network now drops messages from S{0} to S{1}",
    "block-type": "The network now drops {2} messages from S{0} to S{1}",
    "withhold": "The network now drops messages that carry entry {0} to {rest}",
    "heal": "The network heals",
}
EVENTS = {
    Event.PRE_VOTE_STARTED: "starts a pre-vote",
    Event.ELECTION_STARTED: "becomes a candidate in term {term}, votes for itself and requests votes",
    Event.WON: "wins the election for term {term}",
    Event.LOST: "loses the election",
    Event.HIGHER_TERM: "advances to term {term} as a follower",
    Event.NO_QUORUM: "steps down because it cannot reach a majority",
    Event.NOT_A_VOTER: "steps down because it is no longer in the configuration",
    Event.SNAPSHOT_INSTALLED: "replaces its log and state machine with the snapshot",
}


class Observation(Struct):
    """What happened in one step."""

    argv: list[str]  # the command
    before: Frame
    after: Frame
    steps: list[Step]
    called: Collection[str]  # core functions, named as in SECTIONS

    def sent(self, node: int) -> list[Packet]:
        """Return the messages that a node sent in this step."""
        old = {packet.id for packet in self.before.messages}
        return [packet for packet in self.after.messages if packet.sender == node and packet.id not in old]


def describe_step(observation: Observation) -> str:
    """Describe a step's cause and its effect on each node."""
    message = observation.after.message
    if message and observation.after.lost:
        reason = _drop_reason(observation, message)
        return f"The {message.kind} from S{message.sender} to S{message.receiver} is dropped{reason}."
    before = {node.id: node for node in observation.before.nodes}
    nodes_by_effects: dict[str, list[int]] = {}
    for node in observation.after.nodes:
        if effects := _join(dict.fromkeys(_describe_effects(observation, before.get(node.id, node), node))):
            nodes_by_effects.setdefault(effects, []).append(node.id)
    clauses = [
        f"{'each of ' if len(nodes) > 1 else ''}{_format_servers(nodes)} {effects}"
        for effects, nodes in nodes_by_effects.items()
    ]
    return (
        "; ".join([_describe_delivery(message) if message else _describe_command(observation), *clauses])
        + "."
    )


def _drop_reason(observation: Observation, message: Packet) -> str:
    if (message.sender, message.receiver) in observation.after.blocked_links:
        return " because the link is down"
    if any(node.id == message.receiver and node.role == "down" for node in observation.after.nodes):
        return f" because S{message.receiver} is down"
    if observation.argv[0] == "drop" or message.kind == "InstallSnapshot":
        return " by the network"
    return " because the lesson blocks it until the network heals"


def _describe_command(observation: Observation) -> str:
    name, *args = observation.argv
    if name in ("step", "tick"):
        return "Time passes until a timeout elapses" if observation.after.actor else "Time passes"
    if name == "propose":
        args[1:] = [_join(args[1:])]
    return (
        ACTIONS[name]
        .format(*args, nodes=_format_servers(args), rest=_format_servers(args[1:]))
        .replace("Sany", "any server")
    )


def _describe_delivery(message: Packet) -> str:
    match message.kind:
        case "RequestVote" | "PreVote":
            action = f"requests a {_vote_kind(message)} in term {message.fields['term']}"
        case "RequestVoteReply" | "PreVoteReply":
            action = f"{'granted' if message.ok else 'denied'} its {_vote_kind(message)}"
        case "AppendEntries" if message.entries:
            action = f"sends {_format_entries(message.entries[0].index, message.entries[-1].index)}"
        case "AppendEntries" | "Heartbeat":
            action = f"sends a heartbeat for term {message.fields['term']}"
        case "InstallSnapshot":
            action = f"sends its snapshot up to index {message.fields['lastIncludedIndex']}"
        case "TimeoutNow":
            action = "transfers leadership"
        case _ if not message.ok:
            action = f"rejected the {message.kind.removesuffix('Reply')}"
        case "HeartbeatReply":
            action = f"acknowledges S{message.receiver}'s heartbeat"
        case _:
            action = f"confirms that its log matches S{message.receiver}'s up to index {message.fields['matchIndex']}"
    return f"S{message.sender} {action}"


def _describe_effects(observation: Observation, old: Node, new: Node) -> Iterator[str]:
    for step in observation.steps:
        if isinstance(step, Traced) and step.transition.node == new.id and step.transition.event in EVENTS:
            yield EVENTS[step.transition.event].format(term=step.transition.term)
    if deleted := [entry.index for entry in old.log if entry.index > new.snapshot and entry not in new.log]:
        yield f"deletes its conflicting {_format_entries(deleted[0], deleted[-1])}"
    if added := [entry for entry in new.log if entry not in old.log]:
        is_own = new.role == "leader" and added[-1].kind in ("no-op", "members")
        content = f" ({added[-1].text})" if is_own else ""
        yield f"appends {_format_entries(added[0].index, added[-1].index)}{content}"
    if new.commit > max(old.commit, new.snapshot):
        yield _describe_commit(observation, old, new)
    if new.voters != old.voters:
        yield f"now counts {_format_servers(new.voters)} as voters"
    if observation.after.message and observation.after.actor == new.id and not observation.after.stopped:
        yield from _describe_response(observation, observation.after.message, old, new)
    elif any(packet.kind == "Heartbeat" for packet in observation.sent(new.id)):
        yield "sends heartbeats"
    for step in observation.steps:
        if isinstance(step, ReadResolved) and step.node == new.id:
            yield "drops the read" if step.index is None else f"serves the read at index {step.index}"
    if observation.after.actor == new.id:
        yield from _describe_rejection(observation, old, new)


def _describe_commit(observation: Observation, old: Node, new: Node) -> str:
    if "election.learn_commit" in observation.called and observation.after.message:
        source = observation.after.message.kind
        return f"learns commitIndex {new.commit} from the {source} (an extension that is not in the paper)"
    verb = "commits" if "leader.maybe_commit" in observation.called else "applies committed"
    return f"{verb} {_format_entries(old.commit + 1, new.commit)}"


def _describe_rejection(observation: Observation, old: Node, new: Node) -> Iterator[str]:
    if any(isinstance(step, Note) and step.text.startswith("rejected") for step in observation.steps):
        reason = (
            "the change is invalid for its configuration" if new.role == "leader" else "it is not the leader"
        )
        yield f"rejects the request because {reason}"
    elif (
        "membership.propose" in observation.called
        and "membership.next_configuration" not in observation.called
    ):
        yield "rejects the change because earlier entries must be committed first"
    elif observation.argv[0] == "campaign" and old == new and not observation.sent(new.id):
        yield "does not start an election because it is " + (
            "the leader" if new.role == "leader" else "not a voter"
        )


def _describe_response(observation: Observation, message: Packet, old: Node, new: Node) -> Iterator[str]:
    sent = observation.sent(new.id)
    rejected = any(packet.ok is False for packet in sent)
    if "core._reject_stale" in observation.called:
        yield f"{'rejects' if rejected else 'ignores'} the stale message because it is already in term {new.term}"
    elif "election.handle_request_vote" in observation.called:
        if not rejected:
            yield f"grants its {_vote_kind(message)}"
        elif "log.is_up_to_date" in observation.called:
            yield "denies its vote because its own log is more up-to-date"
        else:
            candidate = "itself" if new.vote == new.id else f"S{new.vote}"
            yield "denies its vote because it already " + (
                f"voted for {candidate}" if new.vote else "has a leader"
            )
    elif "election.handle_vote_reply" in observation.called and old.role == new.role:
        yield (
            f"has {len(new.votes)} of {len(new.voters)} votes"
            if new.votes
            else "ignores the reply because its election is over"
        )
    elif "follower.reject" in observation.called:
        yield "fails the consistency check: it has no entry {prevLogIndex} from term {prevLogTerm}".format(
            **message.fields
        )
    elif "follower.handle_append" in observation.called and old.log == new.log:
        yield "resets its election timer"
    elif "leader.handle_reply" in observation.called:
        if "leader.maybe_commit" in observation.called and old.commit == new.commit:
            yield from _describe_uncommitted(new, new.match[message.sender])
        for packet in sent[:1]:
            if packet.kind == "InstallSnapshot":
                yield "sends its snapshot because it has discarded the missing entries"
            elif packet.entries:
                yield f"sends entries starting at index {packet.entries[0].index}"
    elif not sent and old == new:
        yield "ignores the message" + (" because it has a leader" if message.ok is None else "")


def _describe_uncommitted(leader: Node, index: int) -> Iterator[str]:
    for entry in leader.log:
        if entry.index == index > leader.commit:
            count = sum(leader.match.get(node, index) >= index for node in leader.voters)
            is_previous_term = entry.term < leader.term and 2 * count > len(leader.voters)
            subject = (
                f"an entry from a previous term ({entry.term})" if is_previous_term else f"entry {index} yet"
            )
            yield f"counts {count} of {len(leader.voters)} replicas but does not commit {subject}"


def _vote_kind(message: Packet) -> str:
    return "pre-vote" if message.kind.startswith("PreVote") else "vote"


def _format_entries(first: int, last: int) -> str:
    return f"entry {first}" if first == last else f"entries {first} to {last}"


def _format_servers(nodes: Iterable[int | str]) -> str:
    return _join([f"S{node}" for node in nodes])


def _join(items: Iterable[str]) -> str:
    *others, last = list(items) or [""]
    return ", ".join(others) + " and " + last if others else last
