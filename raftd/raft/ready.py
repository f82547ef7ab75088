"""The contract between Raft and its host: ``Ready`` (what to persist, send and apply) and ``Status``.

The host processes each Ready in these steps:

1. Send ``messages`` immediately, in parallel with the write (thesis §10.2.1).
2. Enqueue ``snapshot``, ``entries`` and ``hard_state``, in that order, on the storage thread's FIFO queue. Writing
   entries before the hard state ensures that a crash cannot leave the commit index beyond the last entry. Fsync if
   ``must_sync`` is set. A new commit index alone needs no fsync unless it covers a CONF_CHANGE, which is only delivered
   once its commit index is durable.
3. Once this Ready *and all earlier ones* are written, in this order: reset the ``LogReader`` to ``snapshot`` and add
   ``entries`` to it; send ``messages_after_persist``; call ``RawNode.persisted(number)``. Then, if there is a
   ``snapshot``, restore the state machine from it and call ``RawNode.applied`` with its index.
4. Apply ``committed_entries`` in order, then call ``RawNode.applied`` with the last index. They are already durable, so
   this need not wait for step 3. For a CONF_CHANGE entry, call ``RawNode.apply_conf_change``.

The host may take the next Ready before the previous one is durable. It must call ``persisted`` for every Ready with
``must_sync`` or ``messages_after_persist``; calls are cumulative. Entries and snapshots must be applied in delivery
order, where a snapshot counts as delivered in step 3.

If ``RawNode.lost_entries`` is set, the node has lost acknowledged entries. The host must abort the process and ensure
that the data directory is never used again. It first sends the next Ready's messages and waits briefly, so that the
leader can report why the node is gone.

Raft decides which follower needs a snapshot and how it affects the log, but never handles snapshot data. The host must:

- Snapshot the state machine: write to a temporary file, sync it, and rename it. Only then call
  ``RawNode.snapshot_taken`` and compact the log, at most up to the snapshot's index. Retaining some entries helps slow
  followers.
- For each ``InstallSnapshot`` in ``messages``, stream the message and the snapshot data over a separate connection.
  Always call ``RawNode.report_snapshot`` exactly once, with ``False`` if the snapshot no longer exists. The one
  exception is a transfer superseded by another ``InstallSnapshot`` for the same receiver: cancel it without a report.
- Write an incoming snapshot to a temporary file. Once it is complete and its checksum is verified, pass its
  ``InstallSnapshot`` to ``RawNode.step``. If the next Ready contains the snapshot, step 2 must sync and rename the file
  and replace the log. Otherwise it is not needed, so delete the file.
- After a crash, recover from the latest complete snapshot. If it came from the leader, and the log ends before it or
  conflicts at its index, the crash occurred between the rename and the log replacement, so replace the log now.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftd.raft.messages import Message
from raftd.raft.types import (
    NO_NODE,
    Configuration,
    Entry,
    Event,
    HardState,
    NodeId,
    ReadContext,
    Role,
    Snapshot,
    SoftState,
    Value,
)


class ReadState(Value):
    """A confirmed read. Serve it from the state machine once ``index`` is applied."""

    context: ReadContext
    index: int


class Ready(Value):
    """One batch of work for the host. See the module docstring for the processing order."""

    number: int
    """A sequence number, starting at 1 in each process."""
    soft_state: SoftState | None
    """The role and leader, or None if unchanged since the last Ready."""
    hard_state: HardState | None
    """The term, vote and commit index to persist, or None if unchanged since the last Ready."""
    entries: tuple[Entry, ...]
    """Contiguous entries to persist, after truncating the log at their starting index."""
    must_sync: bool
    messages: tuple[Message, ...]
    messages_after_persist: tuple[Message, ...]
    committed_entries: tuple[Entry, ...]
    """The entries to apply, which are committed and locally durable."""
    read_states: tuple[ReadState, ...]
    reads_dropped: tuple[ReadContext, ...]
    """Reads that will never be confirmed because leadership was lost. Fail or forward them."""
    snapshot: Snapshot | None = None
    """A received snapshot. Persist it in place of the whole log, and restore the state machine from it."""


@dataclass(frozen=True, slots=True)
class Transition:
    """A trace event with the node's resulting state.

    One is emitted for every change of role, term, vote, leader or configuration, and for each step of a leadership
    transfer or snapshot installation.
    """

    node: NodeId
    event: Event
    role: Role
    term: int
    vote: NodeId
    leader: NodeId
    last_index: int
    commit: int
    configuration: Configuration
    """The active configuration."""
    transfer_target: NodeId = NO_NODE
    """The leadership transfer target, or ``NO_NODE``."""
    message: Message | None = None
    """The message that caused the event; None for ticks, API calls and completed writes."""


@dataclass(frozen=True, slots=True)
class ProgressStatus:
    """A member's replication progress as seen by the leader."""

    node: NodeId
    state: str
    match_index: int
    next_index: int
    inflight_messages: int
    inflight_bytes: int
    recent_active: bool
    is_learner: bool
    pending_snapshot: int = 0
    """The last index of the in-flight snapshot, or 0."""


@dataclass(frozen=True, slots=True)
class Status:
    """A summary of the Raft state, for status commands and metrics."""

    id: NodeId
    role: Role
    term: int
    vote: NodeId
    leader: NodeId
    commit: int
    applied: int
    first_index: int
    last_index: int
    durable_index: int
    """The highest index persisted on this node."""
    uncommitted_bytes: int
    pending_reads: int
    outstanding_readies: int
    """The number of Readys waiting for an fsync."""
    configuration: Configuration
    progress: tuple[ProgressStatus, ...]
    """One row per member, including this node. Empty on non-leaders."""
    transfer_target: NodeId = NO_NODE
    """The leadership transfer target, or ``NO_NODE``."""
    snapshot_index: int = 0
    """The last index of the latest snapshot that this node can send, or 0."""
