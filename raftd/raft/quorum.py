"""Majorities: functions that count votes and acknowledgements, and the tracker that holds them for one node."""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Mapping

from raftd.raft.progress import Inflights, Progress
from raftd.raft.types import Config, Configuration, NodeId


class VoteResult(enum.Enum):
    """The result of the votes that have arrived so far."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def majority(voter_count: int) -> int:
    """Return how many voters are a majority. Any two majorities have a voter in common."""
    return voter_count // 2 + 1


def committed_index(configuration: Configuration, acknowledged: Callable[[NodeId], int]) -> int:
    """Return the highest index that a quorum has acknowledged; 0 if there are no voters.

    In a joint configuration, both majorities must have acknowledged the index. The function also works for other
    numbers that only grow, such as the numbers of read rounds (see ``reads``).
    """
    if not configuration.voters:
        return 0
    index = _acknowledged_by_majority(configuration.voters, acknowledged)
    if configuration.outgoing:
        index = min(index, _acknowledged_by_majority(configuration.outgoing, acknowledged))
    return index


def _acknowledged_by_majority(voters: tuple[NodeId, ...], acknowledged: Callable[[NodeId], int]) -> int:
    return sorted(map(acknowledged, voters))[len(voters) - majority(len(voters))]


def vote_result(configuration: Configuration, votes: Mapping[NodeId, bool]) -> VoteResult:
    """Return whether the election is won, lost or undecided. In a joint configuration both majorities must agree."""
    if not configuration.voters:
        return VoteResult.LOST
    results = {_majority_result(configuration.voters, votes)}
    if configuration.outgoing:
        results.add(_majority_result(configuration.outgoing, votes))
    if VoteResult.LOST in results:
        return VoteResult.LOST
    return VoteResult.PENDING if VoteResult.PENDING in results else VoteResult.WON


def _majority_result(voters: tuple[NodeId, ...], votes: Mapping[NodeId, bool]) -> VoteResult:
    needed = majority(len(voters))
    granted = sum(1 for voter in voters if votes.get(voter) is True)
    rejected = sum(1 for voter in voters if votes.get(voter) is False)
    if granted >= needed:
        return VoteResult.WON
    return VoteResult.LOST if len(voters) - rejected < needed else VoteResult.PENDING


def has_quorum(configuration: Configuration, nodes: Collection[NodeId]) -> bool:
    """Return whether these nodes form a quorum."""
    return vote_result(configuration, dict.fromkeys(nodes, True)) is VoteResult.WON


class Tracker:
    """Each member's progress (used by a leader) and the votes in the current campaign (used by a candidate)."""

    __slots__ = ("_config", "configuration", "progress", "votes")

    def __init__(self, config: Config, configuration: Configuration) -> None:
        self._config = config
        self.configuration = configuration
        self.progress: dict[NodeId, Progress] = {}
        self.votes: dict[NodeId, bool] = {}

    def reset_progress(self, last_index: int) -> None:
        """Start a term as leader. Nothing is known about the followers' logs, so probe from the end of this log."""
        self.progress = {node: self._unknown(node, last_index) for node in self.configuration.members()}

    def reconfigure(self, configuration: Configuration, last_index: int, *, leads: bool) -> None:
        """Use another configuration. Members that stay keep their progress."""
        self.configuration = configuration
        if not leads:
            return
        known = self.progress
        self.progress = {}
        for node in configuration.members():
            # Begin with the last entry. Otherwise there would be nothing to send to a new member, and replication would
            # only begin after the next heartbeat.
            progress = self.progress[node] = known.get(node) or self._unknown(node, last_index - 1)
            progress.is_learner = not configuration.is_voter(node)
            # The new member had no chance to answer yet. Count it as active until the next quorum check.
            progress.recent_active |= node not in known

    def _unknown(self, node: NodeId, last_index: int) -> Progress:
        return Progress(
            last_index + 1,
            Inflights(self._config.max_inflight_messages, self._config.max_inflight_bytes),
            is_learner=not self.configuration.is_voter(node),
        )

    def peers(self) -> list[tuple[NodeId, Progress]]:
        """Return the progress of all members except this node, sorted by id."""
        return [(node, progress) for node, progress in self.progress.items() if node != self._config.id]

    def record_vote(self, node: NodeId, granted: bool) -> VoteResult:
        """Record an answer and return the result so far. Only the first answer of each node counts."""
        self.votes.setdefault(node, granted)
        return vote_result(self.configuration, self.votes)

    def committed_index(self) -> int:
        """Return the highest index that a quorum has on disk. Before committing it, the caller must check its term."""
        return committed_index(self.configuration, self._match_index)

    def confirmed_round(self) -> int:
        """Return the number of the newest read round (see ``reads``) that a quorum has answered."""
        return committed_index(self.configuration, self._acked_round)

    def quorum_is_active(self) -> bool:
        """Return whether a quorum has answered since the last call of this method."""
        own = self._config.id
        active = [node for node, progress in self.progress.items() if progress.recent_active or node == own]
        for progress in self.progress.values():
            progress.recent_active = False
        return has_quorum(self.configuration, active)

    def _match_index(self, node: NodeId) -> int:
        return self.progress[node].match_index

    def _acked_round(self, node: NodeId) -> int:
        return self.progress[node].acked_round
