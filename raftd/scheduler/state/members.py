"""Cluster membership records."""

from __future__ import annotations

from enum import IntEnum

from raftd.scheduler.state.model import NodeRole
from raftd.spec.encoding import Record

Leader = tuple[str, str]
"""A leader's name and address."""

FIRST_EPOCH = 1
"""The epoch of a newly bootstrapped cluster. Restoring from a backup increases it."""


class Member(Record):
    """An initial cluster member."""

    name: str
    store_id: int
    address: str
    voter: bool = True


class Bootstrap(Record):
    """The bootstrap entry. Each initial member writes it at log index 1 on first start."""

    cluster_id: int
    epoch: int
    members: tuple[Member, ...]


class MemberStatus(IntEnum):
    """A member's voting status in the current configuration."""

    VOTER = 1
    LEARNER = 2  # replicates the log without voting
    LEAVING = 3  # votes only in the outgoing half of a joint configuration, and is then removed


class MemberRecord(Record):
    """A voter or learner.

    Attributes:
        promote: whether to promote this learner once it has caught up.
        replaces: the id of the member to remove when this store becomes a voter; 0 for none.
        by: who added the member or, if it is leaving, who removed it (``commands.Cancel``).
        decommissioning: see ``raftd.leader.decommission``.
    """

    name: str
    store_id: int
    address: str
    status: MemberStatus
    promote: bool = False
    replaces: int = 0
    by: str = ""
    decommissioning: bool = False

    @property
    def voter(self) -> bool:
        """Whether the member votes, counting both halves of a joint configuration."""
        return self.status is not MemberStatus.LEARNER

    @property
    def role(self) -> NodeRole:
        """The corresponding node role."""
        return NodeRole.VOTER if self.voter else NodeRole.LEARNER
