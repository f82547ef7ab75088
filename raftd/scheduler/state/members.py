"""The records of the members: the nodes that take part in consensus."""

from __future__ import annotations

from enum import IntEnum

from raftd.scheduler.state.model import NodeRole, Record

FIRST_EPOCH = 1
"""The epoch of a new, empty cluster. One that was made from a backup has a higher epoch."""


class Member(Record):
    """A node that is a member from the start of the cluster."""

    name: str
    store_id: int
    address: str
    voter: bool = True


class Genesis(Record):
    """The first log entry of every cluster, which each founding member writes at its first start."""

    cluster_id: int
    epoch: int
    members: tuple[Member, ...]


class Standing(IntEnum):
    """Whether a member votes in the current configuration."""

    VOTER = 1
    LEARNER = 2  # receives the log and does not vote
    LEAVING = 3  # votes only in the old configuration of a membership change, and is then removed


class MemberRecord(Record):
    """A store that takes part in consensus.

    Attributes:
        promote: whether this learner becomes a voter when it has caught up.
        replaces: id of the member that is removed when this store becomes a voter; 0 for none.
        by: who has added it, or who removes it if it is leaving (``commands.Cancel``).
        departing: whether the leader prepares its removal (``raftd.leader.decommission``).
    """

    name: str
    store_id: int
    address: str
    standing: Standing
    promote: bool = False
    replaces: int = 0
    by: str = ""
    departing: bool = False

    @property
    def voter(self) -> bool:
        """Whether the member votes in the current configuration, in either half of a joint one."""
        return self.standing is not Standing.LEARNER

    @property
    def role(self) -> NodeRole:
        """The role of the member's node."""
        return NodeRole.VOTER if self.voter else NodeRole.LEARNER
