"""Response types for administration and autoscaling, mirroring the messages in ``protos/raftd/pb``."""

from collections.abc import Iterable, Mapping

from raftctl.base.record import Record


class PeerProgress(Record):
    """A follower's replication progress, as tracked by the leader.

    Attributes:
        match_index: the highest index known to be replicated.
        next_index: the next index to send.
        progress: probe, replicate, snapshot or lost; see ``docs/internals/raft.md``.
        in_flight: the number of unacknowledged messages.
        learner: whether it is a non-voting member.
        pending_snapshot: the index of the snapshot being sent, if any.
        max_round_trip_ms: the slowest of the last 300 heartbeats; 0 if unknown.
    """

    name: str
    match_index: int
    next_index: int
    progress: str
    in_flight: int
    recently_active: bool
    learner: bool = False
    pending_snapshot: int | None = None
    max_round_trip_ms: int = 0


class BlockedLink(Record):
    """An injected one-way partition: messages from `from_node` to `to_node` are dropped."""

    from_node: str
    to_node: str


class NodeInfo(Record):
    """A node's self-reported identity and state.

    Attributes:
        incarnation: increases whenever the node starts or loses its lease.
        raft_role: leader, follower, candidate, pre_candidate or worker.
        membership: voter, learner, leaving (votes until the current change completes), removed or joining.
        snapshot_index: the last index covered by its latest snapshot, if any.
        storage_queue: the number of queued disk writes.
        fsync_ms: the latency of the last log write, including fsync.
        fsync_max_ms: the highest such latency since startup.
        loop_lag_ms: the maximum tick lag in the last 10 to 20 seconds. High values indicate an overloaded machine.
        slots_ready: whether the node can run tasks.
        health_error: why it is unhealthy and gets no new tasks; empty if it is healthy.
        restart_required: whether another version was installed over the node, which therefore accepts no new tasks.
        disk_full: whether it rejects submissions because its disk is full.
        transfer_target: the target of an ongoing leadership transfer.
        overdue_certificate_expires_at_ms: its certificate's expiry in Unix milliseconds, if it is past half its
            lifetime and has not been renewed; otherwise None.
        diverged_members: the members whose state diverged from this node's in the last consistency check.
        format: the cluster's data format version; 0 if unknown.
        blocked_links: the injected partitions that involve this node.
        election_timeout_ms: its minimum election timeout; 0 if unknown.
        has_oom_group: whether its cgroup's `memory.oom.group` or `OOMPolicy` makes an OOM kill end the whole node.
        has_memory_high: whether its cgroup's `memory.high` throttles it before any hard limit is reached.
        lease_ms: the duration of its lease; 0 if unknown.
        has_late_renewals: whether, in the last hour, its lease was renewed shortly before or after it expired.
        low_priority_slots: how many slots run at nice 19, because CPU starvation cost the node its lease.
        recent_elections: how many elections it won in the last ten minutes.
        recent_lease_expiries: how often its lease expired in the last ten minutes.
        load_per_core: its machine's one-minute load average per core; 0 if unknown.
        open_file_limit: its descriptor limit; 0 if unlimited or unknown.
        process_limit: its user's limit on processes and threads; 0 if unlimited or unknown.
        pipe_page_limit: its user's pipe quota, in pages; 0 if unlimited or unknown.
        has_noexec_work_dir: whether its work directory is on a file system that is mounted with `noexec`.
        disk_free_bytes: the free space on a member's data disk.
        disk_total_bytes: that disk's size; 0 if unknown, and for workers.
        gpu_error: why it offers no GPUs although a driver is installed.
    """

    name: str
    cluster_id: str
    store_id: str
    incarnation: int
    address: str
    pid: int
    version: str
    raft_role: str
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
    loop_lag_ms: float = 0.0
    fsync_max_ms: float = 0.0
    overdue_certificate_expires_at_ms: int | None = None
    diverged_members: tuple[str, ...] = ()
    format: int = 0
    blocked_links: tuple[BlockedLink, ...] = ()
    health_error: str = ""
    restart_required: bool = False
    election_timeout_ms: int = 0
    has_oom_group: bool = False
    has_memory_high: bool = False
    lease_ms: int = 0
    has_late_renewals: bool = False
    low_priority_slots: int = 0
    recent_elections: int = 0
    recent_lease_expiries: int = 0
    load_per_core: float = 0.0
    open_file_limit: int = 0
    process_limit: int = 0
    pipe_page_limit: int = 0
    has_noexec_work_dir: bool = False
    disk_free_bytes: int = 0
    disk_total_bytes: int = 0
    gpu_error: str = ""


class Member(Record):
    """A cluster member.

    Attributes:
        leaving: whether the current membership change removes it. It votes until the change completes.
        promote: whether it is a learner to be promoted once it has caught up.
        replaces: the member to remove when this one is promoted.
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
        """``voter``, ``learner``, or ``leaving`` for a voter that is being removed."""
        if self.leaving:
            return "leaving"
        return "voter" if self.voter else "learner"


class Membership(Record):
    """One node's view of the cluster membership.

    Attributes:
        joint: whether this is a joint configuration, which needs majorities of both the old and the new voters.
        removed_stores: store ids that can never rejoin.
        served_by: the responding node.
        is_leader: whether that node is the leader. If not, the response may be stale.
        certificates: the signing certificates, for join files.
    """

    members: tuple[Member, ...]
    joint: bool = False
    removed_stores: tuple[str, ...] = ()
    served_by: str = ""
    is_leader: bool = False
    certificates: str = ""
    _confirmed_by: str = ""  # the leader with which a follower caught up before responding

    @property
    def _current_leader(self) -> str:
        """The leader's name if this membership is current; empty if it may be stale."""
        return self.served_by if self.is_leader else self._confirmed_by

    def member(self, name: str) -> Member | None:
        """Return the member with this name, or None."""
        return next((member for member in self.members if member.name == name), None)

    @property
    def voters(self) -> tuple[Member, ...]:
        """The voting members, excluding those being removed."""
        return tuple(member for member in self.members if member.role == "voter")


class Leadership(Record):
    """The leader and its term."""

    leader: str
    term: int


class SnapshotTaken(Record):
    """The metadata of a new snapshot.

    Attributes:
        index: the last log index it covers.
        first_index: the first index remaining in the log.
    """

    node: str
    index: int
    term: int
    size_bytes: int
    first_index: int


class RaftEvent(Record):
    """A Raft event on one node, such as a vote.

    Attributes:
        started_at_ms: when the node's process started.
        number: a per-process sequence number from 1. With `node` and `started_at_ms`, it identifies the event.
        at_ms: the timestamp. Fractional, because election events are less than a millisecond apart.
        term: for pre-votes, the prospective term.
        event: the event type, such as ``requested_votes``, ``voted``, ``became_leader`` or ``peer_exited``.
        peers: the other nodes involved, such as the candidate voted for.
        index: the log entry involved, if any, such as the first entry of a term.
        message: a description such as ``n1 votes for n3 in term 5``.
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
    """A batch of Raft events from all nodes.

    Attributes:
        events: in chronological order.
        known_since_ms: where each node's history starts, if it is incomplete. Nodes keep only recent events, and lose
            them on exit. Reported once per node start.
        unresponsive: the nodes that have become unreachable, with the reason.
    """

    events: tuple[RaftEvent, ...]
    known_since_ms: Mapping[str, float]
    unresponsive: Mapping[str, str]


class RaftLogEntry(Record):
    """A Raft log entry. `content` summarizes its commands."""

    index: int
    term: int
    content: str


class NodeLog(Record):
    """The tail of a node's Raft log. `commit_index` is the highest index that this node knows to be committed."""

    node: str
    entries: tuple[RaftLogEntry, ...]
    commit_index: int
    last_index: int


class Invitation(Record):
    """A revocable credential for a user or for workers.

    Attributes:
        role: ``worker``, ``submitter``, ``viewer`` or ``operator``.
        remaining_ms: the remaining lifetime; None if it never expires or has already expired.
        state: ``valid``, ``expired`` or ``revoked``. The last two are only listed while workers remain.
        workers: the names of the workers that joined with it.
    """

    name: str
    role: str
    remaining_ms: int | None
    state: str
    workers: tuple[str, ...]


class KeyRotation(Record):
    """The progress of a signing key rotation.

    Attributes:
        certificates: the signing certificates for the current step.
        missing: the nodes that have not completed this step, each with a hint.
        finished: whether all nodes now reject the old key and token.
    """

    certificates: str
    missing: Mapping[str, str]
    finished: bool


class Setting(Record):
    """A replicated setting with its default, minimum and maximum."""

    name: str
    value: int
    default_value: int
    min_value: int
    max_value: int


class DemandClass(Record):
    """Runnable tasks with identical node requirements.

    Attributes:
        task_id: a representative task.
        reasons: why the proposed worker could not run them; empty if it could.
    """

    task_id: str
    reasons: tuple[str, ...]


class Demand(Record):
    """Unmet demand for slots.

    Attributes:
        workers: how many additional workers the pending tasks could fill within their limits, capped at 32.
        expiring_workers: the names of the workers that are too close to their time limit for some of those tasks.
    """

    classes: tuple[DemandClass, ...]
    workers: int
    expiring_workers: tuple[str, ...] = ()


def find_leader(infos: Iterable[NodeInfo]) -> NodeInfo | None:
    """Return the leader, or None. If several nodes claim leadership, those with older terms are stale."""
    return max(
        (info for info in infos if info.raft_role == "leader"), key=lambda info: info.term, default=None
    )
