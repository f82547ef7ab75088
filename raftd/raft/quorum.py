"""Quorum arithmetic for votes and acknowledgements, and the tracker that collects them."""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Mapping

from raftd.raft.progress import Inflights, Progress
from raftd.raft.types import Config, Configuration, NodeId


class VoteResult(enum.Enum):
    """The outcome of an election so far."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def majority(voter_count: int) -> int:
    """Return the size of a majority. Any two majorities overlap."""
    return voter_count // 2 + 1


def committed_index(configuration: Configuration, acknowledged: Callable[[NodeId], int]) -> int:
    """Return the highest index that a quorum has acknowledged; 0 if there are no voters.

    A joint configuration requires both majorities. This works for any monotonic counter, including read rounds (see
    ``reads``).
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
    """Tally the votes. A joint configuration requires both majorities."""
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
    """Tracks each member's progress on a leader, and the current campaign's votes on a candidate."""

    __slots__ = ("_config", "configuration", "progress", "votes")

    def __init__(self, config: Config, configuration: Configuration) -> None:
        self._config = config
        self.configuration = configuration
        self.progress: dict[NodeId, Progress] = {}
        self.votes: dict[NodeId, bool] = {}

    def reset_progress(self, last_index: int) -> None:
        """Reset all progress for a new leader, which probes each follower from the end of its own log.

        The first probe must start at the no-op and no earlier; see ``Progress``.
        """
        self.progress = {node: self._new_progress(node, last_index) for node in self.configuration.members()}

    def reconfigure(self, configuration: Configuration, last_index: int, *, is_leader: bool) -> None:
        """Switch to a new configuration. Remaining members keep their progress."""
        self.configuration = configuration
        if not is_leader:
            return
        previous = self.progress
        self.progress = {}
        for node in configuration.members():
            # Probe a new member with the last entry. With nothing to send, replication would wait for a heartbeat.
            # An earlier entry might be from an older term, which must not be sent yet; see ``Progress``.
            progress = self.progress[node] = previous.get(node) or self._new_progress(node, last_index - 1)
            progress.is_learner = not configuration.is_voter(node)
            # A new member has had no chance to reply, so treat it as active until the next quorum check.
            progress.recent_active |= node not in previous

    def _new_progress(self, node: NodeId, last_index: int) -> Progress:
        return Progress(
            last_index + 1,
            Inflights(self._config.max_inflight_messages, self._config.max_inflight_bytes),
            is_learner=not self.configuration.is_voter(node),
        )

    def peers(self) -> list[tuple[NodeId, Progress]]:
        """Return the progress of all members except this node, sorted by id."""
        return [(node, progress) for node, progress in self.progress.items() if node != self._config.id]

    def record_vote(self, node: NodeId, granted: bool) -> VoteResult:
        """Record a vote and return the tally. Only a node's first vote counts."""
        self.votes.setdefault(node, granted)
        return vote_result(self.configuration, self.votes)

    def committed_index(self) -> int:
        """Return the highest index persisted on a quorum. The caller must check its term before committing it."""
        return committed_index(self.configuration, self._match_index)

    def confirmed_round(self) -> int:
        """Return the latest read round (see ``reads``) that a quorum has acknowledged."""
        return committed_index(self.configuration, self._acked_round)

    def quorum_is_active(self) -> bool:
        """Return whether a quorum has replied since the last call, and reset the activity flags."""
        local_id = self._config.id
        active = [node for node, peer in self.progress.items() if peer.recent_active or node == local_id]
        for progress in self.progress.values():
            progress.recent_active = False
        return has_quorum(self.configuration, active)

    def _match_index(self, node: NodeId) -> int:
        return self.progress[node].match_index

    def _acked_round(self, node: NodeId) -> int:
        return self.progress[node].acked_round
