"""Reads the nodes, the messages and the oracle of a cluster, for a frame."""

import re
from collections.abc import Iterable
from functools import cache

from msgspec.structs import asdict

from docs.lab.shapes import LogEntry, Node, Packet, Property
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
# For each property: its meaning, and its proof. {0} and {1} are the first nodes of the oracle's violation.
TEXTS = {
    "OneLeaderPerTerm": ("A term has at most one leader.", "S{0} and S{1} were elected in the same term."),
    "LeaderAppendOnly": (
        "A leader never replaces or deletes its own entries.",
        "The leader S{0} has removed its entry {index}.",
    ),
    "LogMatching": (
        "If two logs have an entry with the same index and term, they are equal up to it.",
        "S{0} and another node got entry {index} with the same term, but their logs differed.",
    ),
    "LeaderComplete": (
        "Every later leader has each committed entry.",
        "S{0} became leader without the committed entry {index}.",
    ),
    "SameApply": (
        "All nodes apply the same entry at an index.",
        "At index {index}, S{0} has applied another entry than was applied there before.",
    ),
    "ReadFresh": (
        "A read sees every entry that was committed before it began.",
        "S{0} has answered a read without the committed entry {index}.",
    ),
}


@cache
def entry_of(entry: Entry) -> LogEntry:
    """Describe an entry."""
    text = entry.data.decode()
    if entry.type is EntryType.CONF_CHANGE:
        text = text.replace("+", "Add S").replace("~", "Add learner S").replace("-", "Remove S")
        return LogEntry(entry.index, entry.term, "members", text or "End the joint configuration")
    if not text:
        return LogEntry(entry.index, entry.term, "no-op", "no-op")
    known = re.fullmatch(r"(Occupy|Vacate) \S+ \S+", text)
    return LogEntry(entry.index, entry.term, known[1].lower() if known else "other", text)


def tables_of(entries: Iterable[Entry]) -> tuple[dict[str, str], list[str]]:
    """Return the tables Executing and Free Nodes after these entries."""
    executing = {}
    for entry in map(entry_of, entries):
        if entry.kind == "occupy":
            _, task, worker = entry.text.split()
            executing[task] = worker
        elif entry.kind == "vacate":
            executing.pop(entry.text.split()[1], None)
    return executing, [worker for worker in WORKERS if worker not in executing.values()]


def node_of(peer: Peer) -> Node:
    """Describe a node. The lab's disks write at once, so the disk has the whole log."""
    state = peer.raw.state
    leads = peer.is_up and peer.role is Role.LEADER
    followers = list(state.tracker.peers()) if leads else []
    elapsed = state.heartbeat_elapsed if leads else min(state.election_elapsed, state.election_timeout)
    executing, free = tables_of(peer.applied)
    return Node(
        id=peer.id,
        role=peer.role.value if peer.is_up else "down",
        term=state.term,
        vote=state.vote,
        votes=[node for node, granted in state.tracker.votes.items() if granted and peer.is_up],
        voters=list(peer.configuration.all_voters()),
        elapsed=elapsed if peer.is_up else 0,
        timeout=peer.config.heartbeat_ticks if leads else state.election_timeout,
        commit=peer.commit,
        snapshot=peer.disk.entries.base_index,
        log=[entry_of(entry) for entry in peer.disk.entries.held],
        next={node: progress.next_index for node, progress in followers},
        match={node: progress.match_index for node, progress in followers},
        executing=executing,
        free=free,
    )


def packet_of(number: int, message: Message) -> Packet:
    """Describe a message."""
    values = asdict(message)
    entries = [entry_of(entry) for entry in values.get("entries", ())]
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


def properties_of(cluster: RecordingCluster) -> list[Property]:
    """Return what the oracle has found out about each property."""
    properties = []
    for key, name in PROPERTIES.items():
        meaning, proof = TEXTS[key]
        shown = Property(name, meaning, "", [], [])
        if violation := cluster.oracle.violations.get(key):
            shown.proof = proof.format(*violation.nodes, index=max(violation.entries, default=0))
            shown.nodes = sorted(set(violation.nodes))
            held = (entry for peer in cluster.peers.values() for entry in peer.disk.entries.held)
            shown.entries = sorted({(e.index, e.term) for e in held if e.index in violation.entries})
        properties.append(shown)
    return properties
