"""Builds ``AppendEntries`` messages, so that a test names only the fields that matter to it."""

from collections.abc import Sequence

from raftd.raft.messages import AppendEntries
from raftd.raft.types import Entry, EntryType, NodeId


def make_append(
    *,
    sender: NodeId,
    receiver: NodeId = 1,
    term: int,
    prev_index: int = 0,
    prev_term: int = 0,
    entries: Sequence[Entry] = (),
    entry_terms: Sequence[int] = (),
    commit: int = 0,
    round: int = 0,
    heartbeat: bool = False,
) -> AppendEntries:
    """Return an append, by default an empty one for the start of node 1's log.

    Pass either ``entries``, or ``entry_terms`` to generate entries with these terms after ``prev_index``.
    """
    generated = [
        Entry(entry_term, index, EntryType.NORMAL, b"%d" % entry_term)
        for index, entry_term in enumerate(entry_terms, start=prev_index + 1)
    ]
    return AppendEntries(
        sender, receiver, term, prev_index, prev_term, tuple(entries or generated), commit, round, heartbeat
    )
