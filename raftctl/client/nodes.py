"""The values that the methods of `administration` return, one for each message of ``protos/admin.proto``."""

from collections.abc import Mapping

from raftctl.base.record import Record


class PeerProgress(Record):
    """What a leader knows about the log of one follower.

    Attributes:
        match_index: the follower has the log up to this index.
        next_index: the index of the entry that it gets next.
        progress: probe, replicate, snapshot or lost; ``docs/internals/raft.md`` explains these states.
        in_flight: how many messages it has not acknowledged.
        learner: whether it is a learner, which does not vote.
        pending_snapshot: the index of the snapshot that the leader is sending to it; None if there is none.
    """

    name: str
    match_index: int
    next_index: int
    progress: str
    in_flight: int
    recently_active: bool
    learner: bool = False
    pending_snapshot: int | None = None


class Cut(Record):
    """A simulated network fault: messages from `from_node` to `to_node` are dropped."""

    from_node: str
    to_node: str


class NodeInfo(Record):
    """The identity and state of a node, as the node reports them.

    Attributes:
        incarnation: a number that grows each time the node starts or loses its lease.
        role: leader, follower, candidate, pre_candidate or worker.
        membership: voter, learner, leaving (votes only until the current change is complete), removed or joining.
        snapshot_index: the last log index that its newest snapshot covers; None if it has none.
        storage_queue: how many writes wait for the disk.
        fsync_ms: how long the last write to the log took, with its fsync.
        fsync_max_ms: the slowest such write since the node started.
        late_ms: the longest delay of a clock tick in the last 10 to 20 seconds; high if the machine is overloaded.
        slots_ready: whether the node can run tasks.
        disk_full: whether its disk is full. It accepts no submissions until there is space.
        transfer_target: the node to which this leader is transferring the leadership.
        old_certificate_ends_ms: when its certificate ends, in Unix milliseconds, if it was not renewed in half of its
            time. None if all is well.
        other_states: the members whose replicated state differed from that of this node in the last comparison.
        format: the format in which the cluster stores its data; 0 if the node does not know it.
        cuts: the simulated network faults from and to this node.
    """

    name: str
    cluster_id: str
    store_id: str
    incarnation: int
    address: str
    pid: int
    version: str
    role: str
    leader: str | None
    leader_address: str | None
    term: int
    voted_for: str | None
    commit_index: int
    last_applied: int
    first_index: int
    last_index: int
    peers: tuple[PeerProgress, ...]
    fault_injection: bool
    started_at_ms: int | None
    fsync_ms: float
    storage_queue: int
    slots_ready: bool
    membership: str = "unknown"
    snapshot_index: int | None = None
    snapshot_bytes: int = 0
    disk_full: bool = False
    transfer_target: str | None = None
    late_ms: float = 0.0
    fsync_max_ms: float = 0.0
    old_certificate_ends_ms: int | None = None
    other_states: tuple[str, ...] = ()
    format: int = 0
    cuts: tuple[Cut, ...] = ()


class Member(Record):
    """A member of the cluster.

    Attributes:
        voter: whether it votes.
        leaving: whether the current change of the membership removes it. It votes until this change is complete.
        promote: whether it is a learner that becomes a voter when it has the whole log.
        replaces: the member that leaves when this one becomes a voter.
    """

    name: str
    store_id: str
    address: str
    voter: bool
    leaving: bool = False
    promote: bool = False
    replaces: str | None = None

    @property
    def role(self) -> str:
        """``voter``, ``learner``, or ``leaving`` for a voter that the current change of the membership removes."""
        if self.leaving:
            return "leaving"
        return "voter" if self.voter else "learner"


class Membership(Record):
    """The members of the cluster, as one node knows them.

    Attributes:
        joint: whether the voters are being changed. Until this is complete, a decision needs a majority of the old
            voters, and also a majority of the new voters.
        removed_stores: data directories that can never join again.
        answered_by: the node that answered.
        leads: whether that node is the leader; if not, the answer may be old.
        certificates: the certificates of the signing keys, for join files.
    """

    members: tuple[Member, ...]
    joint: bool = False
    removed_stores: tuple[str, ...] = ()
    answered_by: str = ""
    leads: bool = False
    certificates: str = ""

    def member(self, name: str) -> Member | None:
        """Return the member with this name, or None."""
        return next((member for member in self.members if member.name == name), None)

    @property
    def voters(self) -> tuple[Member, ...]:
        """The members that vote, except those that the current change of the membership removes."""
        return tuple(member for member in self.members if member.role == "voter")


class Leadership(Record):
    """The leader and its term."""

    leader: str
    term: int


class SnapshotTaken(Record):
    """A snapshot that a node has written.

    Attributes:
        index: the last log index that the snapshot covers.
        first_index: the first index that is still in the log.
    """

    node: str
    index: int
    term: int
    size_bytes: int
    first_index: int


class RaftEvent(Record):
    """One thing that has happened to the Raft algorithm of a node, for example a vote.

    Attributes:
        started_at_ms: when the process of the node started.
        number: 1, 2, 3, and so on since that start. So `node`, `started_at_ms` and `number` identify an event.
        at_ms: when it happened, with fractions: the events of an election are less than a millisecond apart.
        term: for pre-votes, the term that the election would have.
        event: for example ``asks_for_votes``, ``voted``, ``leads`` or ``peer_ended``.
        peers: the other nodes in it, for example the candidate that gets the vote.
        index: the log entry in it, for example the first one of a term; None if there is none.
        message: a sentence about it, for example ``n1 votes for n3 in term 5``.
    """

    node: str
    started_at_ms: int
    number: int
    at_ms: float
    term: int
    event: str
    peers: tuple[str, ...]
    index: int | None
    message: str


class RaftUpdate(Record):
    """The next Raft events of all nodes.

    Attributes:
        events: sorted by time.
        known_since_ms: from when on the events of a node are known, if earlier ones are lost: a node forgets them when
            its process ends, and keeps only the latest. It is named once after each start.
        silent: the nodes that do not answer any more, and why.
    """

    events: tuple[RaftEvent, ...]
    known_since_ms: Mapping[str, float]
    silent: Mapping[str, str]


class LogRow(Record):
    """An entry in the log of a node; `content` describes its commands in a few words."""

    index: int
    term: int
    content: str


class NodeLog(Record):
    """The last entries in the log of a node.

    Attributes:
        commit_index: entries with a higher index are not committed, as far as this node knows.
    """

    node: str
    entries: tuple[LogRow, ...]
    commit_index: int
    last_index: int


class Invitation(Record):
    """A token for a person or for workers.

    Attributes:
        left_ms: how long it is still valid; None if it does not end by itself, or has expired.
        state: ``valid``; or ``expired`` or ``withdrawn``, if it still has workers.
        workers: the names of the workers that have joined with it.
    """

    name: str
    role: str
    left_ms: int | None
    state: str
    workers: tuple[str, ...]


class KeyRenewal(Record):
    """The present step in replacing the key that signs the certificates of nodes.

    Attributes:
        certificates: the signing certificates of this step.
        missing: the nodes that have not taken this step, and what to do about them.
        ended: whether all nodes refuse the old key and the old token.
    """

    certificates: str
    missing: Mapping[str, str]
    ended: bool


class Setting(Record):
    """A replicated setting with its default and its bounds."""

    name: str
    value: int
    default_value: int
    least: int
    most: int
