"""Membership changes: validating, proposing and applying them (thesis §4).

A change takes effect on each node when it is *applied*, not when it is appended. This is safe because:

- A leader proposes a change only after applying the previous one and committing an entry in its own term. Any two
  configurations in use at the same time thus differ by at most one change, so their quorums overlap.
- A node does not campaign while a change is committed but unapplied, since it may no longer be a voter (``election``).
- Two changes in a log prove that the first is committed, even if the persisted commit index lags behind.
  ``Log.commit_changes_except_last`` relies on this after a restart. Otherwise a node could campaign with a
  configuration that is two changes old (docs/internals/decisions.md).
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from raftd.raft import leader
from raftd.raft.raft_state import RaftState
from raftd.raft.types import (
    NO_NODE,
    Configuration,
    EntryType,
    Event,
    InvariantViolation,
    NodeId,
    ProposalDropped,
    Proposed,
    Role,
)


class ChangeKind(enum.IntEnum):
    """The type of change. ADD_LEARNER demotes an existing voter, and ADD_VOTER promotes an existing learner."""

    ADD_VOTER = 1
    ADD_LEARNER = 2
    REMOVE = 3


@dataclass(frozen=True, slots=True)
class MemberChange:
    """A change to one node's membership."""

    kind: ChangeKind
    node: NodeId

    def __post_init__(self) -> None:
        if self.node <= NO_NODE:
            raise ValueError(f"a node id must be positive, got {self.node}")


@dataclass(frozen=True, slots=True)
class ConfChange:
    """The changes in one CONF_CHANGE entry, applied atomically. An empty list leaves a joint configuration."""

    changes: tuple[MemberChange, ...] = ()

    def __post_init__(self) -> None:
        nodes = [change.node for change in self.changes]
        if len(set(nodes)) < len(nodes):
            raise ValueError(f"duplicate node in change: {nodes}")


LEAVE_JOINT = ConfChange()
"""The change that leaves a joint configuration, stored as an empty CONF_CHANGE entry.

A leader proposes it automatically once the configuration is joint and no other change is pending.
"""


class InvalidConfChange(ProposalDropped):
    """The change is invalid for the current configuration. Retrying will not help."""


def next_configuration(configuration: Configuration, change: ConfChange) -> Configuration:
    """Return the configuration after the change.

    A single voter can be added or removed directly, because every old majority overlaps with every new one (thesis
    §4.1). Larger changes use joint consensus, which requires both majorities (thesis §4.3). Learners count toward
    neither.

    Raises:
        InvalidConfChange: the change is invalid for this configuration.
    """
    if not change.changes:
        if not configuration.outgoing:
            raise InvalidConfChange("the configuration is not joint")
        return Configuration(configuration.voters, configuration.learners)
    if configuration.outgoing:
        raise InvalidConfChange("the configuration is joint: the previous change is incomplete")
    voters, learners = set(configuration.voters), set(configuration.learners)
    for member in change.changes:
        if member.kind is ChangeKind.REMOVE and member.node not in voters | learners:
            raise InvalidConfChange(f"{member.node:016x} is not a member")
        voters.discard(member.node)
        learners.discard(member.node)
        if member.kind is ChangeKind.ADD_VOTER:
            voters.add(member.node)
        elif member.kind is ChangeKind.ADD_LEARNER:
            learners.add(member.node)
    if not voters:
        raise InvalidConfChange("no voter would be left")
    simple = len(voters.symmetric_difference(configuration.voters)) <= 1
    result = Configuration(tuple(voters), tuple(learners), () if simple else configuration.voters)
    if result == configuration:
        raise InvalidConfChange("the members already have these roles")
    return result


def propose(state: RaftState, change: ConfChange, data: bytes) -> Proposed:
    """Append the change, or a no-op if changes are not currently allowed.

    The host detects a dropped change when it applies the no-op in its place.
    """
    if change == LEAVE_JOINT or not data:
        raise ValueError("an empty change is reserved for leaving a joint configuration")
    leader.check_proposal(state, (data,))
    if not _may_change(state):
        return leader.append_proposal(state, (b"",))
    next_configuration(state.configuration, change)
    proposed = leader.append_proposal(state, (data,), EntryType.CONF_CHANGE)
    state.pending_change = proposed.index
    return proposed


def _may_change(state: RaftState) -> bool:
    """Return whether a change is allowed: one at a time, and only after this term's no-op commits (thesis §4.1).

    Until then, an earlier leader's change that is missing from this log could still be committed. That would produce
    two new configurations whose quorums need not overlap.
    """
    return (
        state.has_committed_in_term()
        and state.pending_change <= state.log.applied
        and not state.configuration.outgoing
    )


def apply(state: RaftState, change: ConfChange) -> Configuration:
    """Apply a CONF_CHANGE entry, and return the new configuration."""
    try:
        configuration = next_configuration(state.configuration, change)
    except InvalidConfChange as error:
        raise InvariantViolation(f"committed change is invalid for {state.configuration}: {error}") from None
    install(state, configuration)
    return configuration


def install(state: RaftState, configuration: Configuration) -> None:
    """Switch to a new configuration."""
    if state.role is Role.LEADER:
        for node, progress in state.tracker.peers():
            if node not in configuration.members():
                # This last message lets the node learn that its removal is committed.
                leader.send_commit(state, node, progress)
    if configuration != state.configuration:
        state.tracker.reconfigure(configuration, state.log.last_index, is_leader=state.role is Role.LEADER)
        state.trace(Event.CONFIGURATION_CHANGED)
    if state.role is not Role.FOLLOWER and not configuration.is_voter(state.id):
        _step_down_if_demoted(state)
    elif state.role is Role.LEADER:
        if state.transfer_target not in (NO_NODE, *configuration.voters):
            state.transfer_target = NO_NODE
            state.trace(Event.TRANSFER_TARGET_REMOVED)
        # With a voter removed, the existing acknowledgements may already form a quorum for pending entries and reads.
        leader.maybe_commit(state)
        state.reads.confirm(state.tracker.confirmed_round())
        state.flush_needed = True


def _step_down_if_demoted(state: RaftState) -> None:
    """Step down because this node is no longer a voter (thesis §4.2.2).

    A leader stays until it has applied the change, because the cluster may need it to commit that change.
    """
    if state.role is Role.LEADER:
        leader.flush(state)
        leader.notify_successor(state)
    state.become_follower(state.term, NO_NODE, Event.NOT_A_VOTER)


def applied(state: RaftState) -> None:
    """Install the configuration of any applied snapshot, and leave a joint configuration if possible."""
    while state.restored and state.restored[0].index <= state.log.applied:
        install(state, state.restored.popleft().configuration)
    leave_joint(state)


def leave_joint(state: RaftState) -> None:
    """Leave a joint configuration as soon as allowed, even if an earlier leader entered it."""
    if (
        state.role is Role.LEADER
        and state.configuration.outgoing
        and state.has_committed_in_term()
        and state.pending_change <= state.log.applied
    ):
        state.pending_change = leader.append_proposal(state, (b"",), EntryType.CONF_CHANGE).index
