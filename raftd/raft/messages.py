"""Raft messages, named as in the paper. ``protos/raftd/pb/consensus.proto`` defines their wire format."""

from __future__ import annotations

from raftd.raft.types import Entry, NodeId, Snapshot, Value


class RequestVote(Value):
    """A candidate's request for a vote or a pre-vote (thesis §9.6).

    Attributes:
        term: the election's term. For a pre-vote this is the sender's term plus one; its own term does not change.
        transfer: the campaign is part of a leadership transfer (thesis §3.10), so voters must not ignore it.
        commit: an index that the sender knows to be committed. A receiver with the same entry commits it too, which
            matters if only the sender knows that a membership change is committed.
        commit_term: the term of the entry at ``commit``.
    """

    sender: NodeId
    receiver: NodeId
    term: int
    last_log_index: int
    last_log_term: int
    pre_vote: bool = False
    transfer: bool = False
    commit: int = 0
    commit_term: int = 0


class RequestVoteReply(Value):
    """The reply to a RequestVote.

    Attributes:
        term: the voter's term, except that a granted pre-vote echoes the request's term.
        commit: the voter's commit index, capped at the candidate's last index. The candidate adopts it if it has the
            same entry. Set in rejections and in all replies from former voters; otherwise 0.
        commit_term: the term of the entry at ``commit``.
    """

    sender: NodeId
    receiver: NodeId
    term: int
    granted: bool
    pre_vote: bool = False
    commit: int = 0
    commit_term: int = 0


class AppendEntries(Value):
    """The leader's entries after (``prev_log_index``, ``prev_log_term``).

    An empty append serves as a probe, a commit index update, or a heartbeat. In a *heartbeat*, the previous entry is
    the last one that the follower acknowledged in this term, or (0, 0), and ``leader_commit`` is at most
    ``prev_log_index``. A follower therefore accepts every heartbeat unless it has lost an acknowledged entry. The reply
    proves liveness, but not where the follower's log ends.

    Attributes:
        round: the leader's current read round in this term; 0 before the first. The reply echoes it, proving that the
            follower still recognized this leader after the round started (ReadIndex, thesis §6.4).
    """

    sender: NodeId
    receiver: NodeId
    term: int
    prev_log_index: int
    prev_log_term: int
    entries: tuple[Entry, ...]
    leader_commit: int
    round: int = 0
    heartbeat: bool = False


class AppendEntriesReply(Value):
    """A follower's reply to an append. It echoes ``round`` and ``heartbeat``.

    A stale leader receives ``success=False`` with the higher term.

    Attributes:
        match_index: on success, the follower has persisted the leader's log up to this index. It is at most the
            append's last index.
        reject_index: on failure, the append's ``prev_log_index``.
        hint_index: on failure, the logs cannot match after this index. It is the follower's last entry at or before
            ``reject_index`` with a term of at most ``prev_log_term``. In a heartbeat reply, it is the durable index.
        hint_term: the term of the entry at ``hint_index``.
        lost_entries: the follower has lost entries that it acknowledged to this leader, and no longer votes or appends.
        watched: clients are watching the follower, so the leader should announce every commit immediately.
    """

    sender: NodeId
    receiver: NodeId
    term: int
    success: bool
    match_index: int = 0
    reject_index: int = 0
    hint_index: int = 0
    hint_term: int = 0
    round: int = 0
    heartbeat: bool = False
    lost_entries: bool = False
    watched: bool = False


class InstallSnapshot(Value):
    """Announces a snapshot to a follower that needs compacted entries (the paper, §7).

    This message carries only metadata and travels out of band. The sender's host streams it ahead of the snapshot data,
    and the receiver's host passes it to ``RawNode.step`` once the transfer is complete. See the ``ready`` module for
    the full contract.
    """

    sender: NodeId
    receiver: NodeId
    term: int
    snapshot: Snapshot


class InstallSnapshotReply(Value):
    """A follower's reply to a snapshot. A stale leader receives ``success=False`` with the higher term.

    Attributes:
        match_index: the follower has persisted the leader's log up to this index, as a snapshot or as entries.
    """

    sender: NodeId
    receiver: NodeId
    term: int
    success: bool
    match_index: int = 0


class TimeoutNow(Value):
    """Tells the target of a leadership transfer to campaign immediately (thesis §3.10)."""

    sender: NodeId
    receiver: NodeId
    term: int


Message = (
    RequestVote
    | RequestVoteReply
    | AppendEntries
    | AppendEntriesReply
    | InstallSnapshot
    | InstallSnapshotReply
    | TimeoutNow
)
