"""The messages between nodes, named as in the paper. ``protos/consensus.proto`` has the same ones for gRPC."""

from __future__ import annotations

from raftd.raft.types import Entry, NodeId, Snapshot, Value


class RequestVote(Value):
    """A candidate asks for a vote, or (``pre_vote``) whether it would receive one (thesis §9.6).

    Attributes:
        term: the term of the election. In a pre-vote, it is one higher than the sender's term, which does not change.
        transfer: the old leader asked the sender to campaign (thesis §3.10), so voters do not ignore the request.
        commit: an index that the sender knows to be committed. A receiver that has the same entry learns that it is
            committed. This matters for a change of the membership that only the sender may know about
            (docs/internals/decisions/raft.md).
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
    """The answer to a RequestVote.

    Attributes:
        term: the voter's term, except that a granted pre-vote repeats the term of the request.
        commit: the voter's commit index, but at most the end of the candidate's log. If the candidate has the same
            entry there, it raises its own commit index to it. Set in refusals and in all answers of nodes that are no
            longer voters; otherwise 0.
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

    An append without entries is sent as a probe, to announce a new commit index, or as a heartbeat. In a *heartbeat*,
    the previous entry is the last one that the follower has acknowledged in this term, or (0, 0) if there is none. So
    the follower accepts every heartbeat, unless it has lost an acknowledged entry. ``leader_commit`` is at most
    ``prev_log_index``. The answer shows that the follower is alive, but not where its log ends.

    Attributes:
        round: the number of the leader's current read round in its term; 0 before the first one. The reply repeats this
            number. That proves that the follower still followed this leader after the round had begun (ReadIndex,
            thesis §6.4).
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
    """A follower's answer to an append. It repeats ``round`` and ``heartbeat``.

    If the sender of the append is no longer the leader, it receives ``success=False`` with the higher term.

    Attributes:
        match_index: on success, the follower has the leader's log up to this index on its disk. It is at most the last
            index of the append.
        reject_index: on failure, the append's ``prev_log_index``.
        hint_index: on failure, the logs cannot agree after this index. It is the follower's last entry up to
            ``reject_index`` whose term is not higher than the append's ``prev_log_term``. In the answer to a heartbeat,
            it is the last entry on the follower's disk.
        hint_term: the term of the entry at ``hint_index``.
        lost_entries: the follower has lost entries that it had acknowledged to this leader. It neither votes nor stores
            entries any more.
        watched: a client of the follower waits for changes of the state, so the leader sends each commit index at once.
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
    """The leader sends a snapshot, because it no longer has the entries that the receiver lacks (the paper, §7).

    This message contains no data and is not sent with the other messages. The sender's host streams it, followed by the
    snapshot's bytes, and the receiver's host passes it to ``RawNode.step`` when all bytes have arrived. The docstring
    of the module ``ready`` lists what else the hosts must do with snapshots.
    """

    sender: NodeId
    receiver: NodeId
    term: int
    snapshot: Snapshot


class InstallSnapshotReply(Value):
    """A follower's answer to a snapshot. A stale leader receives ``success=False`` with the higher term.

    Attributes:
        match_index: the follower has the leader's log up to this index on its disk, as a snapshot or as entries.
    """

    sender: NodeId
    receiver: NodeId
    term: int
    success: bool
    match_index: int = 0


class TimeoutNow(Value):
    """The leader transfers its leadership: the receiver campaigns at once (thesis §3.10)."""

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
