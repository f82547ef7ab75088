"""Changes of the membership: when a change is allowed, what it changes, and how it takes effect (thesis §4).

A change takes effect on each node when that node *applies* it, not when it appends it. This is safe because:

- A leader proposes a change only after it has applied the previous one and committed an entry of its own term. So at
  most one change lies between any two configurations that are in use at the same time, and any quorum of the one
  overlaps with any quorum of the other.
- A node does not campaign while a change is committed but not applied: the change may have taken its vote away
  (``election``).
- A log with two changes proves that the first is committed, even if the hard state on the disk has a lower commit
  index. ``Log.commit_changes_except_last`` uses this after a restart. Otherwise a node could campaign with a
  configuration that is two changes old (docs/internals/decisions/raft.md).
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
    """The kind of a change. ADD_LEARNER for a voter demotes it; ADD_VOTER for a learner promotes it."""

    ADD_VOTER = 1
    ADD_LEARNER = 2
    REMOVE = 3


@dataclass(frozen=True, slots=True)
class MemberChange:
    """The change of one node."""

    kind: ChangeKind
    node: NodeId

    def __post_init__(self) -> None:
        if self.node <= NO_NODE:
            raise ValueError(f"a node id must be positive, is {self.node}")


@dataclass(frozen=True, slots=True)
class ConfChange:
    """The changes in one CONF_CHANGE entry; they take effect together. An empty list ends a joint configuration."""

    changes: tuple[MemberChange, ...] = ()

    def __post_init__(self) -> None:
        nodes = [change.node for change in self.changes]
        if len(set(nodes)) < len(nodes):
            raise ValueError(f"one node is changed twice: {nodes}")


LEAVE_JOINT = ConfChange()
"""The change that ends a joint configuration. In the log, it is a CONF_CHANGE entry without data.

Every leader proposes it as soon as the configuration is joint and no other change is pending.
"""


class InvalidConfChange(ProposalDropped):
    """The change cannot be applied to this configuration. Trying again does not help."""


def next_configuration(configuration: Configuration, change: ConfChange) -> Configuration:
    """Return the configuration after the change.

    One voter can be added or removed in one step, because every majority of the old configuration overlaps with every
    majority of the new one (thesis §4.1). Other changes use a joint configuration, in which both majorities must agree
    (thesis §4.3). Learners do not count for either.

    Raises:
        InvalidConfChange: the change does not fit this configuration; the message says why.
    """
    if not change.changes:
        if not configuration.outgoing:
            raise InvalidConfChange("the configuration is not joint")
        return Configuration(configuration.voters, configuration.learners)
    if configuration.outgoing:
        raise InvalidConfChange("the configuration is joint: the change before this one is not complete")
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
    after = Configuration(tuple(voters), tuple(learners), () if simple else configuration.voters)
    if after == configuration:
        raise InvalidConfChange("the members already have these roles")
    return after


def propose(state: RaftState, change: ConfChange, data: bytes) -> Proposed:
    """Append the change.

    If no change is allowed now, append an empty NORMAL entry instead. When that entry is applied, the host sees that
    the change was refused.
    """
    if change == LEAVE_JOINT or not data:
        raise ValueError(
            "the change is empty: only the leader proposes an empty change, to end a joint configuration"
        )
    leader.check_proposal(state, (data,))
    if not _may_change(state):
        return leader.append_proposal(state, (b"",))
    next_configuration(state.configuration, change)
    proposed = leader.append_proposal(state, (data,), EntryType.CONF_CHANGE)
    state.pending_change = proposed.index
    return proposed


def _may_change(state: RaftState) -> bool:
    """Return whether a change is allowed now: one at a time, and after this term's no-op is committed (thesis §4.1).

    Otherwise another change could still be committed: one that an earlier leader proposed, and that is missing in this
    node's log. Then two new configurations would exist, and a quorum of one might not overlap with a quorum of the
    other.
    """
    return (
        state.has_committed_in_term()
        and state.pending_change <= state.log.applied
        and not state.configuration.outgoing
    )


def apply(state: RaftState, change: ConfChange) -> Configuration:
    """Apply a CONF_CHANGE entry, so that it takes effect on this node."""
    try:
        configuration = next_configuration(state.configuration, change)
    except InvalidConfChange as error:
        raise InvariantViolation(
            f"a committed change does not fit the configuration {state.configuration}: {error}"
        ) from None
    install(state, configuration)
    return configuration


def install(state: RaftState, configuration: Configuration) -> None:
    """Use this configuration (members and roles) from now on."""
    if state.role is Role.LEADER:
        for node, progress in state.tracker.peers():
            if node not in configuration.members():
                # This is the last message to a removed node. From its commit index, the node can learn that it was
                # removed.
                leader.send_commit(state, node, progress)
    if configuration != state.configuration:
        state.tracker.reconfigure(configuration, state.log.last_index, leads=state.role is Role.LEADER)
        state.trace(Event.CONFIGURATION_CHANGED)
    if state.role is not Role.FOLLOWER and not configuration.is_voter(state.id):
        _step_down_without_vote(state)
    elif state.role is Role.LEADER:
        if state.transfer_target not in (NO_NODE, *configuration.voters):
            state.transfer_target = NO_NODE
            state.trace(Event.TRANSFER_TARGET_REMOVED)
        # If a voter was removed, the answers that the leader already has may now be a quorum. So check at once whether
        # entries can be committed and reads can be confirmed.
        leader.maybe_commit(state)
        state.reads.confirm(state.tracker.confirmed_round())
        state.flush_needed = True


def _step_down_without_vote(state: RaftState) -> None:
    """Become a follower, because this node has lost its vote (thesis §4.2.2).

    A leader does not step down before it has applied the change: until the change is committed, the cluster may need
    this leader to commit it.
    """
    if state.role is Role.LEADER:
        leader.flush(state)
        leader.notify_successor(state)
    state.become_follower(state.term, NO_NODE, Event.NOT_A_VOTER)


def applied(state: RaftState) -> None:
    """Use the configuration of an applied snapshot, and end a joint configuration if that is possible now."""
    while state.restored and state.restored[0].index <= state.log.applied:
        install(state, state.restored.popleft().configuration)
    leave_joint(state)


def leave_joint(state: RaftState) -> None:
    """End a joint configuration as soon as this is allowed, even if an earlier leader began the change."""
    if (
        state.role is Role.LEADER
        and state.configuration.outgoing
        and state.has_committed_in_term()
        and state.pending_change <= state.log.applied
    ):
        state.pending_change = leader.append_proposal(state, (b"",), EntryType.CONF_CHANGE).index
