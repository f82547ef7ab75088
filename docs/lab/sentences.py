"""The sentence of a step. It reports what the core has done, and decides nothing."""

from collections.abc import Collection, Iterable, Iterator

from msgspec import Struct

from docs.lab.shapes import Frame, Node, Packet
from raftd.raft.types import Event
from tests.raftd.raft.recording import Note, ReadResolved, Step, Traced

# The functions of the core that can explain a step, and their sections. The lab shows the first one that has run.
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
    "raw_node.__init__": "Paper, figure 2",
}
FAULTS_SECTION = "Paper §5.1, §5.5"

# {0} and {1} are the words after the command, {nodes} are all of them as names, and {rest} all but the first.
ACTIONS = {
    "propose": "A client submits {1} to S{0}",
    "read": "A client asks S{0} for its tables",
    "change": "An operator asks S{0} to change the members",
    "campaign": "The election timer of S{0} ends",
    "add": "S{0} starts with an empty log, and is not a member yet",
    "snapshot": "S{0} replaces its applied entries by a snapshot of its tables",
    "crash": "A crash stops {nodes}: term, vote and log stay on the disk",
    "restart": "A restart brings back {nodes}, with the term, vote and log from the disk",
    "isolate": "The network cuts off {nodes} from the other nodes",
    "sever": "The link between {nodes} is cut",
    "mend": "The link between {nodes} works again",
    "cut": "From now on, messages from S{0} to S{1} are lost",
    "lose": "From now on, {2} messages from S{0} to S{1} are lost",
    "withhold": "From now on, messages that would bring entry {0} to {rest} are lost",
    "heal": "The network delivers all messages again",
}
EVENTS = {
    Event.PRE_VOTE_STARTED: "asks whether it could win an election",
    Event.ELECTION_STARTED: "votes for itself and asks for votes in term {term}",
    Event.WON: "has a majority and becomes the leader of term {term}",
    Event.LOST: "cannot get a majority and gives up",
    Event.HEARD_LATER_TERM: "becomes a follower in the later term {term}",
    Event.NO_QUORUM: "steps down because no majority has answered",
    Event.NOT_A_VOTER: "steps down because it is not a member any more",
    Event.SNAPSHOT_INSTALLED: "replaces its log and its tables by the snapshot",
}


class Observed(Struct):
    """What happened in one step."""

    words: list[str]  # the command
    before: Frame
    after: Frame
    steps: list[Step]
    called: Collection[str]  # the functions of the core, named as in SECTIONS

    def sent(self, node: int) -> list[Packet]:
        """Return the messages that a node has sent in this step."""
        old = {packet.id for packet in self.before.messages}
        return [packet for packet in self.after.messages if packet.sender == node and packet.id not in old]


def sentence_of(seen: Observed) -> str:
    """Return the cause of a step, and what each node has done because of it."""
    message = seen.after.message
    if message and seen.after.lost:
        return f"The {message.kind} from S{message.sender} to S{message.receiver} is lost{_why_lost(seen, message)}."
    before = {node.id: node for node in seen.before.nodes}
    nodes_by_deeds: dict[str, list[int]] = {}
    for node in seen.after.nodes:
        if deeds := _listed(dict.fromkeys(_deeds(seen, before.get(node.id, node), node))):
            nodes_by_deeds.setdefault(deeds, []).append(node.id)
    clauses = [
        f"{'each of ' if len(nodes) > 1 else ''}{_names(nodes)} {deeds}"
        for deeds, nodes in nodes_by_deeds.items()
    ]
    return "; ".join([_arrival(message) if message else _action(seen), *clauses]) + "."


def _why_lost(seen: Observed, message: Packet) -> str:
    if (message.sender, message.receiver) in seen.after.cuts:
        return ", because the link is cut"
    if any(node.id == message.receiver and node.role == "down" for node in seen.after.nodes):
        return f", because S{message.receiver} is down"
    if seen.words[0] == "drop" or message.kind == "InstallSnapshot":
        return " in the network"
    return ", because the lesson blocks it until the network is healed"


def _action(seen: Observed) -> str:
    name, *words = seen.words
    if name in ("step", "tick"):
        return "Time passes until a timer ends" if seen.after.actor else "Time passes"
    if name == "propose":
        words[1:] = [_listed(words[1:], " and ")]
    return (
        ACTIONS[name].format(*words, nodes=_names(words), rest=_names(words[1:])).replace("Sany", "any node")
    )


def _arrival(message: Packet) -> str:
    match message.kind:
        case "RequestVote" | "PreVote":
            said = f"asks for a {_vote(message)} in term {message.fields['term']}"
        case "RequestVoteReply" | "PreVoteReply":
            said = f"has {'given' if message.ok else 'refused'} its {_vote(message)}"
        case "AppendEntries" if message.entries:
            said = f"sends {_entries(message.entries[0].index, message.entries[-1].index)}"
        case "AppendEntries" | "Heartbeat":
            said = f"says that it leads term {message.fields['term']}"
        case "InstallSnapshot":
            said = f"sends its snapshot up to index {message.fields['lastIncludedIndex']}"
        case "TimeoutNow":
            said = "hands over the leadership"
        case _ if not message.ok:
            said = f"has refused the {message.kind.removesuffix('Reply')}"
        case "HeartbeatReply":
            said = f"answers the heartbeat of S{message.receiver}"
        case _:
            said = f"tells S{message.receiver} that it has the log up to index {message.fields['matchIndex']}"
    return f"S{message.sender} {said}"


def _deeds(seen: Observed, old: Node, new: Node) -> Iterator[str]:
    for step in seen.steps:
        if isinstance(step, Traced) and step.transition.node == new.id and step.transition.event in EVENTS:
            yield EVENTS[step.transition.event].format(term=step.transition.term)
    if deleted := [entry.index for entry in old.log if entry.index > new.snapshot and entry not in new.log]:
        yield f"deletes its conflicting {_entries(deleted[0], deleted[-1])}"
    if added := [entry for entry in new.log if entry not in old.log]:
        is_own = new.role == "leader" and added[-1].kind in ("no-op", "members")
        content = f" ({added[-1].text})" if is_own else ""
        yield f"appends {_entries(added[0].index, added[-1].index)}{content}"
    if new.commit > max(old.commit, new.snapshot):
        has_counted = "leader.maybe_commit" in seen.called and "election.learn_commit" not in seen.called
        verb = "commits" if has_counted else "applies the committed"
        yield f"{verb} {_entries(old.commit + 1, new.commit)}"
    if new.voters != old.voters:
        yield f"now counts {_names(new.voters)} as voters"
    if seen.after.message and seen.after.actor == new.id and not seen.after.stopped:
        yield from _reaction(seen, seen.after.message, old, new)
    elif any(packet.kind == "Heartbeat" for packet in seen.sent(new.id)):
        yield "sends heartbeats"
    for step in seen.steps:
        if isinstance(step, ReadResolved) and step.node == new.id:
            yield "drops the read" if step.index is None else f"answers the read as of index {step.index}"
    if seen.after.actor == new.id:
        yield from _refusal(seen, old, new)


def _refusal(seen: Observed, old: Node, new: Node) -> Iterator[str]:
    if any(isinstance(step, Note) and step.text.startswith("refused") for step in seen.steps):
        reason = "the change does not fit its members" if new.role == "leader" else "it is not the leader"
        yield f"refuses because {reason}"
    elif "membership.propose" in seen.called and "membership.next_configuration" not in seen.called:
        yield "refuses the change because earlier entries must be committed first"
    elif seen.words[0] == "campaign" and old == new and not seen.sent(new.id):
        yield "starts no election because it is " + ("the leader" if new.role == "leader" else "not a voter")


def _reaction(seen: Observed, message: Packet, old: Node, new: Node) -> Iterator[str]:
    sent = seen.sent(new.id)
    refuses = any(packet.ok is False for packet in sent)
    if "core._reject_stale" in seen.called:
        yield f"{'refuses' if refuses else 'ignores this'} because it is already in term {new.term}"
    elif "election.handle_request_vote" in seen.called:
        if not refuses:
            yield f"gives its {_vote(message)}"
        elif "log.is_up_to_date" in seen.called:
            yield "refuses because its own log is more up-to-date"
        else:
            chosen = "itself" if new.vote == new.id else f"S{new.vote}"
            yield "refuses because it has " + (f"voted for {chosen}" if new.vote else "a leader")
    elif "election.handle_vote_reply" in seen.called and old.role == new.role:
        yield (
            f"has {len(new.votes)} of {len(new.voters)} votes"
            if new.votes
            else "has already finished its election"
        )
    elif "follower.refuse" in seen.called:
        yield "refuses because it has no entry {prevLogIndex} of term {prevLogTerm}".format(**message.fields)
    elif "follower.handle_append" in seen.called and old.log == new.log:
        yield "restarts its election timer"
    elif "leader.handle_reply" in seen.called:
        if "leader.maybe_commit" in seen.called and old.commit == new.commit:
            yield from _uncommitted(new, new.match[message.sender])
        for packet in sent[:1]:
            if packet.kind == "InstallSnapshot":
                yield "sends its snapshot because its log no longer has the missing entries"
            elif packet.entries:
                yield f"sends its log from index {packet.entries[0].index} on"
    elif not sent and old == new:
        yield "ignores this" + (" because it has a leader" if message.ok is None else "")


def _uncommitted(leader: Node, index: int) -> Iterator[str]:
    for entry in leader.log:
        if entry.index == index > leader.commit:
            count = sum(leader.match.get(node, index) >= index for node in leader.voters)
            is_old = entry.term < leader.term and 2 * count > len(leader.voters)
            age = f"an entry of the earlier term {entry.term}" if is_old else f"entry {index} yet"
            yield f"counts {count} of {len(leader.voters)} copies, but does not commit {age}"


def _vote(message: Packet) -> str:
    return "pre-vote" if message.kind.startswith("PreVote") else "vote"


def _entries(first: int, last: int) -> str:
    return f"entry {first}" if first == last else f"entries {first} to {last}"


def _names(nodes: Iterable[int | str]) -> str:
    return _listed([f"S{node}" for node in nodes], " and ")


def _listed(items: Iterable[str], before_last: str = ", and ") -> str:
    *others, last = list(items) or [""]
    return ", ".join(others) + before_last + last if others else last
