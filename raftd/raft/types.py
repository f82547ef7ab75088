"""Raft data types: entries, states, configurations, settings, errors, and the role transition table.

This module imports nothing else from the package, so the codec, storage and tests can use it on its own.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import dataclass_transform

from msgspec import Struct

from raftd.errors import REPLACE_STORE, RaftdError, Remedy, StorageError

NodeId = int
"""A store id: a positive 64-bit integer. 0 means "no node" where a NodeId may be absent."""

NO_NODE: NodeId = 0

ReadContext = bytes | int
"""Identifies a linearizable read. The host chooses it, and it must be unique among pending reads."""

Jitter = Callable[[int], int]
"""``jitter(n)`` returns an integer in [0, n). It is the only source of randomness, so test runs are reproducible."""

MAX_TERM = 2**63 - 1
"""The highest valid term and index. Higher ones cannot be stored or incremented."""

MAX_TERM_RISE = 2**32
"""The largest term increase that a single message may cause.

No real cluster holds this many elections, so a new node can always catch up. Without the limit, one forged message with
the maximum term would prevent all future elections.
"""


@dataclass_transform(frozen_default=True)
class Value(Struct, frozen=True, gc=False, array_like=True):
    """Base class for values allocated per message.

    A frozen dataclass is ten times slower to construct. Instances are not tracked by the garbage collector
    (``gc=False``), so their fields must be immutable too.
    """


class EntryType(enum.IntEnum):
    """How the host interprets an entry's data, which is opaque to Raft.

    CONFIGURATION: a new cluster's initial members; the host calls ``apply_configuration``.
    CONF_CHANGE: a membership change; the host calls ``apply_conf_change``. An empty one leaves a joint configuration.
    """

    NORMAL = 0
    CONFIGURATION = 1
    CONF_CHANGE = 2


class Role(enum.StrEnum):
    """A node's role. Being a learner is a property of the configuration, not a role."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Entry(Value):
    """A log entry (the paper, figure 2). Indices start at 1. A no-op has no data."""

    term: int
    index: int
    type: EntryType
    data: bytes


ENTRY_OVERHEAD_BYTES = 24
"""The per-entry overhead assumed by size limits."""


def entry_bytes(entry: Entry) -> int:
    """Return an entry's size as counted by size limits, except the uncommitted quota, which counts only data."""
    return len(entry.data) + ENTRY_OVERHEAD_BYTES


class HardState(Value):
    """The persistent state, besides the log. ``vote`` is 0 if the node has not voted in ``term``."""

    term: int = 0
    vote: NodeId = NO_NODE
    commit: int = 0


class SoftState(Value):
    """Volatile state that the host observes but does not persist. ``leader`` is 0 if unknown."""

    role: Role
    leader: NodeId


@dataclass(frozen=True, slots=True)
class Configuration:
    """The cluster membership.

    ``outgoing`` holds the old voters of a joint configuration (thesis §4.3), and is otherwise empty. The tuples are
    sorted and deduplicated. ``voters`` and ``learners`` are disjoint.
    """

    voters: tuple[NodeId, ...]
    learners: tuple[NodeId, ...] = ()
    outgoing: tuple[NodeId, ...] = ()

    def __post_init__(self) -> None:
        for name in ("voters", "learners", "outgoing"):
            object.__setattr__(self, name, tuple(sorted(set(getattr(self, name)))))
        if any(node <= NO_NODE for node in self.members()):
            raise ValueError(f"a node id must be positive: {self}")
        overlap = set(self.voters) & set(self.learners)
        if overlap:
            raise ValueError(f"a node cannot be both voter and learner: {sorted(overlap)}")

    def is_voter(self, node: NodeId) -> bool:
        """Return whether the node is a voter, including an outgoing one."""
        return node in self.voters or node in self.outgoing

    def all_voters(self) -> tuple[NodeId, ...]:
        """Return all voters, including outgoing ones, sorted."""
        return tuple(sorted({*self.voters, *self.outgoing})) if self.outgoing else self.voters

    def members(self) -> tuple[NodeId, ...]:
        """Return all nodes that receive the log, sorted."""
        return tuple(sorted({*self.voters, *self.outgoing, *self.learners}))


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Snapshot metadata. Raft never sees the contents."""

    index: int
    term: int
    """The term of the entry at ``index``."""
    configuration: Configuration
    """The configuration as of ``index``."""
    size_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Config:
    """A node's Raft settings, validated on construction. Times are in ticks, sizes in bytes."""

    id: NodeId
    jitter: Jitter = field(repr=False)
    election_ticks: int = 10
    """The base election timeout. The actual timeout is randomized in [election_ticks, 2 * election_ticks)."""
    heartbeat_ticks: int = 2
    max_message_bytes: int = 1024 * 1024
    """The maximum size of the entries in one append. A single entry is always sent, even if it is larger."""
    max_inflight_messages: int = 256
    """The maximum number of unacknowledged, non-empty appends per follower."""
    max_inflight_bytes: int = 16 * 1024 * 1024
    max_uncommitted_bytes: int = 64 * 1024 * 1024
    """The limit on uncommitted proposal data. Exceeding it raises :class:`UncommittedLimit`."""
    max_entry_bytes: int = 4 * 1024 * 1024
    """The limit on a single proposal's data. Exceeding it raises :class:`EntryTooLarge`."""
    max_committed_bytes_per_ready: int = 4 * 1024 * 1024
    pre_vote: bool = True
    """Hold a pre-vote before incrementing the term (thesis §9.6)."""
    check_quorum: bool = True
    """Make a leader step down if no quorum replies within an election timeout (thesis §6.2).

    This also makes nodes ignore vote requests after recent contact with a leader (thesis §4.2.3).
    """
    disk_stall_ticks: int | None = None
    """A leader steps down if a write stays in flight for longer than this.

    None means ``election_ticks``; 0 disables the check.
    """

    def __post_init__(self) -> None:
        if self.id <= NO_NODE:
            raise ValueError(f"id must be positive, got {self.id}")
        if self.heartbeat_ticks < 1:
            raise ValueError(f"heartbeat_ticks must be at least 1, got {self.heartbeat_ticks}")
        if self.election_ticks <= self.heartbeat_ticks:
            raise ValueError(
                f"election_ticks ({self.election_ticks}) must exceed heartbeat_ticks ({self.heartbeat_ticks})"
            )
        for name in (
            "max_message_bytes", "max_inflight_messages", "max_inflight_bytes", "max_uncommitted_bytes",
            "max_entry_bytes", "max_committed_bytes_per_ready",
        ):  # fmt: skip
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, got {getattr(self, name)}")
        if self.disk_stall_ticks is not None and self.disk_stall_ticks < 0:
            raise ValueError(f"disk_stall_ticks must not be negative, got {self.disk_stall_ticks}")


class Proposed(Value):
    """The log position at which proposals were appended.

    If the entry eventually applied at ``index`` has this ``term``, the proposals are committed. Otherwise a later
    leader has overwritten them.
    """

    term: int
    first_index: int
    last_index: int

    @property
    def index(self) -> int:
        """The proposal's index, or the last index of a batch."""
        return self.last_index


class NotLeader(RaftdError):
    """Only the leader accepts proposals and reads. Nothing was appended. ``leader`` is 0 if unknown."""

    def __init__(self, leader: NodeId) -> None:
        super().__init__(
            f"not the leader; the leader is {leader:016x}" if leader else "not the leader; none is known"
        )
        self.leader = leader


class ProposalDropped(RaftdError):
    """The leader rejected the proposal. Nothing was appended, so it is safe to retry."""


class UncommittedLimit(ProposalDropped):
    """Too much proposal data is uncommitted. Retry once some of it commits."""

    def __init__(self, uncommitted_bytes: int, limit_bytes: int) -> None:
        super().__init__(f"{uncommitted_bytes} bytes are uncommitted (limit: {limit_bytes})")
        self.uncommitted_bytes = uncommitted_bytes
        self.limit_bytes = limit_bytes


class EntryTooLarge(ProposalDropped):
    """A proposal exceeds the entry size limit. Retrying will not help."""

    def __init__(self, size_bytes: int, limit_bytes: int) -> None:
        super().__init__(f"proposal of {size_bytes} bytes exceeds the entry size limit of {limit_bytes}")
        self.size_bytes = size_bytes
        self.limit_bytes = limit_bytes


class TransferUnderWay(ProposalDropped):
    """A leadership transfer is in progress. Retry on the new leader, or here after an election timeout."""

    def __init__(self, target: NodeId) -> None:
        super().__init__(f"leadership transfer to {target:016x} in progress")
        self.target = target


class InvalidTransfer(RaftdError):
    """The leadership transfer target is not a voter."""

    def __init__(self, target: NodeId) -> None:
        super().__init__(f"cannot transfer leadership to {target:016x}: not a voter")
        self.target = target


class ReadContextInUse(RaftdError):
    """A read with the same context is still pending, so their results would be indistinguishable."""

    def __init__(self, context: ReadContext) -> None:
        super().__init__(f"a read with context {context!r} is still pending")
        self.context = context


class InvariantViolation(Exception):
    """A Raft invariant was violated, either by a bug or by the loss of acknowledged entries.

    Never catch this and continue. The process must exit before it acknowledges anything else.
    """


class LostEntries(StorageError, InvariantViolation):
    """This node's disk has lost acknowledged entries, and possibly votes.

    This is the only invariant violation that is also a ``RaftdError``, because its cause is external. The operator must
    replace the node.
    """

    code = "lost_entries"
    remedy = Remedy.REPLACE

    def __init__(self, message: str) -> None:
        super().__init__(message, hint=REPLACE_STORE)


class Event(enum.StrEnum):
    """A trace event. Events not listed in ``ROLE_CHANGES`` leave the role unchanged.

    The values are part of the trace format (docs/internals/raft.md).
    """

    STARTED = "started"
    PRE_VOTE_STARTED = "asks for pre-votes"
    ELECTION_STARTED = "starts an election"
    WON = "won the election"
    LOST = "lost the election"
    VOTE_GRANTED = "gave a vote"
    HIGHER_TERM = "heard a later term"
    HEARD_LEADER = "heard the leader"
    LEADER_EXITED = "learned that its leader has died"
    LEARNED_CHANGE = "learned of a change"
    NO_QUORUM = "no answer from a quorum"
    DISK_STALLED = "own disk stalled"
    NOT_A_VOTER = "is not a voter any more"
    CONFIGURATION_CHANGED = "has a new configuration"
    SNAPSHOT_RECEIVED = "received a snapshot"
    SNAPSHOT_INSTALLED = "installed a snapshot"
    LOST_ENTRIES = "lost entries that it had acknowledged"
    TRANSFER_STARTED = "transfers the leadership"
    TIMEOUT_NOW_RECEIVED = "is told to campaign"
    TRANSFER_TIMED_OUT = "leadership transfer timed out"
    TRANSFER_CANCELLED = "leadership transfer cancelled"
    TRANSFER_TARGET_REMOVED = "leadership transfer target removed"


@dataclass(frozen=True, slots=True)
class RoleChange:
    """A role transition: the valid source roles and the target role."""

    before: tuple[Role, ...]
    after: Role


_CAMPAIGNING = (Role.PRE_CANDIDATE, Role.CANDIDATE)
_NOT_LEADING = (Role.FOLLOWER, *_CAMPAIGNING)

# All role transitions (the paper, figure 4; pre-vote: thesis §9.6). scripts/draw renders this table as a diagram.
ROLE_CHANGES: Mapping[Event, RoleChange] = {
    Event.PRE_VOTE_STARTED: RoleChange(_NOT_LEADING, Role.PRE_CANDIDATE),
    Event.ELECTION_STARTED: RoleChange(_NOT_LEADING, Role.CANDIDATE),
    Event.WON: RoleChange((Role.CANDIDATE,), Role.LEADER),
    Event.LOST: RoleChange(_CAMPAIGNING, Role.FOLLOWER),
    Event.VOTE_GRANTED: RoleChange((Role.FOLLOWER, Role.PRE_CANDIDATE), Role.FOLLOWER),
    Event.HIGHER_TERM: RoleChange((*_NOT_LEADING, Role.LEADER), Role.FOLLOWER),
    Event.HEARD_LEADER: RoleChange(_NOT_LEADING, Role.FOLLOWER),
    Event.LEADER_EXITED: RoleChange((Role.FOLLOWER,), Role.FOLLOWER),
    Event.LEARNED_CHANGE: RoleChange(_CAMPAIGNING, Role.FOLLOWER),
    Event.NO_QUORUM: RoleChange((Role.LEADER,), Role.FOLLOWER),
    Event.DISK_STALLED: RoleChange((Role.LEADER,), Role.FOLLOWER),
    Event.NOT_A_VOTER: RoleChange((*_CAMPAIGNING, Role.LEADER), Role.FOLLOWER),
}


def role_after(role: Role, event: Event) -> Role:
    """Return the role after an event. Raises InvariantViolation if the transition is invalid."""
    change = ROLE_CHANGES[event]
    if role not in change.before:
        raise InvariantViolation(f"invalid event {event.value!r} for a {role}")
    return change.after
