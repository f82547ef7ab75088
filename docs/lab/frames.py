"""Converts a cluster's nodes, messages and safety violations to the types in ``schema``."""

import re
from collections.abc import Iterable
from functools import cache

from msgspec.structs import asdict

from docs.lab.schema import LogEntry, Node, Packet, Property
from raftd.raft.messages import AppendEntries, InstallSnapshot, Message, RequestVote
from raftd.raft.types import Entry, EntryType, Role
from tests.raftd.raft.oracle import PROPERTIES
from tests.raftd.raft.peer import Peer
from tests.raftd.raft.recording import RecordingCluster, message_type

WORKERS = ("n1", "n2", "n3")
PAPER_NAMES = {
    "last_log_index": "lastLogIndex",
    "last_log_term": "lastLogTerm",
    "granted": "voteGranted",
    "prev_log_index": "prevLogIndex",
    "prev_log_term": "prevLogTerm",
    "leader_commit": "leaderCommit",
    "success": "success",
    "match_index": "matchIndex",
}
# Each property's definition and violation message. {0} and {1} are the first nodes that the oracle reports.
PROPERTY_TEXTS = {
    "ElectionSafety": (
        "At most one leader can be elected in a given term.",
        "S{0} and S{1} were elected in the same term.",
    ),
    "LeaderAppendOnly": (
        "A leader never overwrites or deletes entries in its log.",
        "Leader S{0} removed entry {index} from its log.",
    ),
    "LogMatching": (
        "If two logs contain an entry with the same index and term, they are identical up to that index.",
        "S{0} and another server stored entry {index} with the same term, but their logs differed.",
    ),
    "LeaderCompleteness": (
        "A committed entry is present in the logs of the leaders of all higher terms.",
        "S{0} became leader without committed entry {index}.",
    ),
    "StateMachineSafety": (
        "No two servers apply different entries at the same index.",
        "S{0} applied an entry at index {index}, where a different entry had already been applied.",
    ),
    "LinearizableReads": (
        "A read reflects every entry that was committed before it began.",
        "S{0} served a stale read that missed committed entry {index}.",
    ),
}


@cache
def describe_entry(entry: Entry) -> LogEntry:
    """Describe an entry."""
    text = entry.data.decode()
    if entry.type is EntryType.CONF_CHANGE:
        text = text.replace("+", "Add S").replace("~", "Add learner S").replace("-", "Remove S")
        return LogEntry(entry.index, entry.term, "members", text or "Leave joint consensus")
    if not text:
        return LogEntry(entry.index, entry.term, "no-op", "no-op")
    command = re.fullmatch(r"(Occupy|Vacate) \S+ \S+", text)
    return LogEntry(entry.index, entry.term, command[1].lower() if command else "other", text)


def apply_entries(entries: Iterable[Entry]) -> tuple[dict[str, str], list[str]]:
    """Return the Executing and Free Nodes tables that result from applying these entries."""
    executing = {}
    for entry in map(describe_entry, entries):
        if entry.kind == "occupy":
            _, task, worker = entry.text.split()
            executing[task] = worker
        elif entry.kind == "vacate":
            executing.pop(entry.text.split()[1], None)
    return executing, [worker for worker in WORKERS if worker not in executing.values()]


def describe_node(peer: Peer) -> Node:
    """Describe a node. Writes are synchronous in the lab, so the disk holds the entire log."""
    state = peer.raw.state
    is_leader = peer.is_up and peer.role is Role.LEADER
    followers = list(state.tracker.peers()) if is_leader else []
    has_timer = peer.is_up and not is_leader and peer.configuration.is_voter(peer.id)
    executing, free = apply_entries(peer.applied)
    return Node(
        id=peer.id,
        role=peer.role.value if peer.is_up else "down",
        term=state.term,
        vote=state.vote,
        votes=[node for node, granted in state.tracker.votes.items() if granted and peer.is_up],
        voters=list(peer.configuration.all_voters()),
        ticks_left=max(state.election_timeout - state.election_elapsed, 0) if has_timer else None,
        commit=peer.commit,
        snapshot=peer.disk.entries.base_index,
        log=[describe_entry(entry) for entry in peer.disk.entries.held],
        next={node: progress.next_index for node, progress in followers},
        match={node: progress.match_index for node, progress in followers},
        executing=executing,
        free=free,
    )


def describe_message(number: int, message: Message) -> Packet:
    """Describe a message."""
    values = asdict(message)
    entries = [describe_entry(entry) for entry in values.get("entries", ())]
    fields = {"term": str(message.term)}
    if isinstance(message, RequestVote | AppendEntries | InstallSnapshot):
        fields["candidateId" if isinstance(message, RequestVote) else "leaderId"] = f"S{message.sender}"
    fields |= {name: str(values[key]).lower() for key, name in PAPER_NAMES.items() if key in values}
    if isinstance(message, AppendEntries):
        fields["entries"] = ", ".join(f"{e.index}: {e.text} (term {e.term})" for e in entries) or "none"
    if isinstance(message, InstallSnapshot):
        fields["lastIncludedIndex"] = str(message.snapshot.index)
        fields["lastIncludedTerm"] = str(message.snapshot.term)
    ok = values.get("granted", values.get("success"))
    return Packet(number, message.sender, message.receiver, message_type(message), ok, entries, fields)


def describe_properties(cluster: RecordingCluster) -> list[Property]:
    """Return the oracle's verdict on each safety property."""
    properties = []
    for key, name in PROPERTIES.items():
        meaning, template = PROPERTY_TEXTS[key]
        verdict = Property(name, meaning, "", [], [])
        if violation := cluster.oracle.violations.get(key):
            verdict.violation = template.format(*violation.nodes, index=max(violation.entries, default=0))
            verdict.nodes = sorted(set(violation.nodes))
            held = (entry for peer in cluster.peers.values() for entry in peer.disk.entries.held)
            verdict.entries = sorted({(e.index, e.term) for e in held if e.index in violation.entries})
        properties.append(verdict)
    return properties
