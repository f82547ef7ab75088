"""The data types of the algorithm: entries, states, configurations, settings, errors, and the table of role changes.

This module imports no other module of the package, so the codec, the storage and tests can use it without the
algorithm.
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
"""The name of one linearizable read. The host chooses it; it must be unique among the pending reads."""

Jitter = Callable[[int], int]
"""``jitter(n)`` returns a number in 0..n-1. There are no other random numbers, so a test can repeat a run exactly."""

MAX_TERM = 2**63 - 1
"""The highest valid term and index. Higher ones cannot be stored or incremented."""

MAX_TERM_RISE = 2**32
"""A message may raise the term of a node by at most this much.

No real cluster has that many elections, so a new node can still accept the current term. Without this limit, one forged
message with the highest term would prevent all further elections.
"""


@dataclass_transform(frozen_default=True)
class Value(Struct, frozen=True, gc=False, array_like=True):
    """Base class of the values that are created for each message.

    Creating a frozen dataclass takes ten times as long. The garbage collector does not track these values
    (``gc=False``), so their fields must be immutable, too.
    """


class EntryType(enum.IntEnum):
    """How the host interprets an entry's data. The algorithm reads the type, but never the data.

    CONFIGURATION: the complete list of the first members of a new cluster; the host calls ``apply_configuration``.
    CONF_CHANGE: a change of the membership; the host calls ``apply_conf_change``. Without data it ends a joint
    configuration.
    """

    NORMAL = 0
    CONFIGURATION = 1
    CONF_CHANGE = 2


class Role(enum.StrEnum):
    """The role of a node. "Learner" is not a role but a property in the configuration."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Entry(Value):
    """One entry of the replicated log (the paper, figure 2). The first index is 1. A no-op has no data."""

    term: int
    index: int
    type: EntryType
    data: bytes


ENTRY_OVERHEAD_BYTES = 24
"""The size that an entry is assumed to have in addition to its data, for all limits in bytes."""


def entry_bytes(entry: Entry) -> int:
    """Return the size of an entry for limits in bytes. (The quota of uncommitted data counts only the data.)"""
    return len(entry.data) + ENTRY_OVERHEAD_BYTES


class HardState(Value):
    """The state that must survive a crash, besides the log. ``vote`` is 0 if no vote was given in ``term``."""

    term: int = 0
    vote: NodeId = NO_NODE
    commit: int = 0


class SoftState(Value):
    """The part of the state that the host reacts to but does not store. ``leader`` is 0 if it is not known."""

    role: Role
    leader: NodeId


@dataclass(frozen=True, slots=True)
class Configuration:
    """The members of the cluster.

    ``outgoing`` is empty except in a joint configuration, where two majorities must agree (thesis §4.3). The tuples are
    sorted and have no duplicates. A node is never in both ``voters`` and ``learners``.
    """

    voters: tuple[NodeId, ...]
    learners: tuple[NodeId, ...] = ()
    outgoing: tuple[NodeId, ...] = ()

    def __post_init__(self) -> None:
        for name in ("voters", "learners", "outgoing"):
            object.__setattr__(self, name, tuple(sorted(set(getattr(self, name)))))
        if any(node <= NO_NODE for node in self.members()):
            raise ValueError(f"a node id must be positive: {self}")
        both = set(self.voters) & set(self.learners)
        if both:
            raise ValueError(f"a node cannot be both voter and learner: {sorted(both)}")

    def is_voter(self, node: NodeId) -> bool:
        """Return whether the node has a vote. In a joint configuration, the old and the new voters have one."""
        return node in self.voters or node in self.outgoing

    def all_voters(self) -> tuple[NodeId, ...]:
        """Return the nodes that have a vote, sorted. In a joint configuration, these are the old and the new voters."""
        return tuple(sorted({*self.voters, *self.outgoing})) if self.outgoing else self.voters

    def members(self) -> tuple[NodeId, ...]:
        """Return all nodes that receive the log, sorted."""
        return tuple(sorted({*self.voters, *self.outgoing, *self.learners}))


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The metadata of a snapshot. The algorithm never sees the content."""

    index: int
    term: int
    """The term of the entry at ``index``."""
    configuration: Configuration
    """The configuration in force after ``index``."""
    size_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Config:
    """The settings of one node's algorithm, validated on creation. Times are in ticks, sizes in bytes."""

    id: NodeId
    jitter: Jitter = field(repr=False)
    election_ticks: int = 10
    """The base election timeout ET. Each node uses a random timeout of ET to 2 ET - 1 ticks."""
    heartbeat_ticks: int = 2
    max_message_bytes: int = 1024 * 1024
    """The maximum size of the entries in one append. A single entry is always sent, even if it is larger."""
    max_inflight_messages: int = 256
    """The maximum number of appends with entries that one follower has not answered yet."""
    max_inflight_bytes: int = 16 * 1024 * 1024
    max_uncommitted_bytes: int = 64 * 1024 * 1024
    """The maximum size of proposed data that is not committed yet. More is refused: :class:`UncommittedLimit`."""
    max_entry_bytes: int = 4 * 1024 * 1024
    """The maximum size of one proposal's data. Larger proposals are refused: :class:`EntryTooLarge`."""
    max_committed_bytes_per_ready: int = 4 * 1024 * 1024
    pre_vote: bool = True
    """Ask for pre-votes before increasing the term (thesis §9.6)."""
    check_quorum: bool = True
    """A leader that gets no answers from a quorum for an election timeout steps down (thesis §6.2).

    This setting also makes nodes ignore vote requests if they have heard from a leader recently (thesis §4.2.3).
    """
    disk_stall_ticks: int | None = None
    """A leader steps down if its oldest unfinished write takes longer than this.

    None means ``election_ticks``; 0 disables the check.
    """

    def __post_init__(self) -> None:
        if self.id <= NO_NODE:
            raise ValueError(f"id must be positive, is {self.id}")
        if self.heartbeat_ticks < 1:
            raise ValueError(f"heartbeat_ticks must be at least 1, is {self.heartbeat_ticks}")
        if self.election_ticks <= self.heartbeat_ticks:
            raise ValueError(
                f"election_ticks ({self.election_ticks}) must exceed heartbeat_ticks ({self.heartbeat_ticks})"
            )
        for name in (
            "max_message_bytes", "max_inflight_messages", "max_inflight_bytes", "max_uncommitted_bytes",
            "max_entry_bytes", "max_committed_bytes_per_ready",
        ):  # fmt: skip
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, is {getattr(self, name)}")
        if self.disk_stall_ticks is not None and self.disk_stall_ticks < 0:
            raise ValueError(f"disk_stall_ticks must not be negative, is {self.disk_stall_ticks}")


class Proposed(Value):
    """The term and the indices with which proposals were appended to the leader's log.

    When an entry is applied at ``index``, compare its term with ``term``. If they are equal, the proposals are
    committed. If not, a later leader has replaced them.
    """

    term: int
    first_index: int
    last_index: int

    @property
    def index(self) -> int:
        """The index of a single proposal, or of the last one of a batch."""
        return self.last_index


class NotLeader(RaftdError):
    """Only a leader accepts proposals and reads. Nothing was appended. ``leader`` is 0 if it is not known."""

    def __init__(self, leader: NodeId) -> None:
        super().__init__(
            f"not the leader; the leader is {leader:016x}" if leader else "not the leader; none is known"
        )
        self.leader = leader


class ProposalDropped(RaftdError):
    """The leader refused the proposal. Nothing was appended, so it is safe to try again."""


class UncommittedLimit(ProposalDropped):
    """Too much proposed data is not committed yet. Try again after some of it has been committed."""

    def __init__(self, uncommitted_bytes: int, limit_bytes: int) -> None:
        super().__init__(
            f"{uncommitted_bytes} bytes are proposed and not committed; the limit is {limit_bytes}"
        )
        self.uncommitted_bytes = uncommitted_bytes
        self.limit_bytes = limit_bytes


class EntryTooLarge(ProposalDropped):
    """One proposal is larger than an entry may be. Trying again does not help."""

    def __init__(self, size_bytes: int, limit_bytes: int) -> None:
        super().__init__(
            f"a proposal of {size_bytes} bytes exceeds the limit of {limit_bytes} bytes for one entry"
        )
        self.size_bytes = size_bytes
        self.limit_bytes = limit_bytes


class TransferUnderWay(ProposalDropped):
    """The leader is transferring its leadership. Use the next leader, or try again here after an election timeout."""

    def __init__(self, target: NodeId) -> None:
        super().__init__(f"the leadership is being transferred to {target:016x}")
        self.target = target


class InvalidTransfer(RaftdError):
    """The leadership can be transferred only to a voter."""

    def __init__(self, target: NodeId) -> None:
        super().__init__(f"the leadership cannot be transferred to {target:016x}: it is not a voter")
        self.target = target


class ReadContextInUse(RaftdError):
    """A read with the same context is still pending, so the answers to the two reads could not be told apart."""

    def __init__(self, context: ReadContext) -> None:
        super().__init__(f"a read with context {context!r} is still pending")
        self.context = context


class InvariantViolation(Exception):
    """A state that is impossible in correct Raft. The cause is a bug, or a log that has lost acknowledged entries.

    Never catch this and continue. The process must end before it acknowledges anything.
    """


class LostEntries(StorageError, InvariantViolation):
    """This node's log lacks entries that the node had acknowledged: its disk has lost them.

    It is the only broken invariant that is a ``RaftdError``, because its cause is outside the program: the operator
    has to replace the node. The node may have forgotten votes, too.
    """

    code = "lost_entries"
    remedy = Remedy.REPLACE

    def __init__(self, message: str) -> None:
        super().__init__(message, try_=REPLACE_STORE)


class Event(enum.StrEnum):
    """An event in the trace. Events without a row in ``ROLE_CHANGES`` do not change the role.

    The values are part of the trace's format (docs/internals/raft.md).
    """

    STARTED = "started"
    PRE_VOTE_STARTED = "asks for pre-votes"
    ELECTION_STARTED = "starts an election"
    WON = "won the election"
    LOST = "lost the election"
    VOTE_GRANTED = "gave a vote"
    HEARD_LATER_TERM = "heard a later term"
    HEARD_LEADER = "heard the leader"
    LEADER_ENDED = "learned that its leader has died"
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
    """The roles in which an event can happen, and the role of the node after it."""

    before: tuple[Role, ...]
    after: Role


_CAMPAIGNING = (Role.PRE_CANDIDATE, Role.CANDIDATE)
_NOT_LEADING = (Role.FOLLOWER, *_CAMPAIGNING)

# Every change of a role (the paper, figure 4; pre-votes: thesis §9.6). scripts/draw makes a figure from it.
ROLE_CHANGES: Mapping[Event, RoleChange] = {
    Event.PRE_VOTE_STARTED: RoleChange(_NOT_LEADING, Role.PRE_CANDIDATE),
    Event.ELECTION_STARTED: RoleChange(_NOT_LEADING, Role.CANDIDATE),
    Event.WON: RoleChange((Role.CANDIDATE,), Role.LEADER),
    Event.LOST: RoleChange(_CAMPAIGNING, Role.FOLLOWER),
    Event.VOTE_GRANTED: RoleChange((Role.FOLLOWER, Role.PRE_CANDIDATE), Role.FOLLOWER),
    Event.HEARD_LATER_TERM: RoleChange((*_NOT_LEADING, Role.LEADER), Role.FOLLOWER),
    Event.HEARD_LEADER: RoleChange(_NOT_LEADING, Role.FOLLOWER),
    Event.LEADER_ENDED: RoleChange((Role.FOLLOWER,), Role.FOLLOWER),
    Event.LEARNED_CHANGE: RoleChange(_CAMPAIGNING, Role.FOLLOWER),
    Event.NO_QUORUM: RoleChange((Role.LEADER,), Role.FOLLOWER),
    Event.DISK_STALLED: RoleChange((Role.LEADER,), Role.FOLLOWER),
    Event.NOT_A_VOTER: RoleChange((*_CAMPAIGNING, Role.LEADER), Role.FOLLOWER),
}


def role_after(role: Role, event: Event) -> Role:
    """Return the role that the event leads to. Raise InvariantViolation if the event cannot happen in this role."""
    change = ROLE_CHANGES[event]
    if role not in change.before:
        raise InvariantViolation(f"a {role} cannot have the event {event.value!r}")
    return change.after
