"""Tests for slow-motion elections, which delay election messages and no others."""

from __future__ import annotations

from collections.abc import Sequence

from raftd.node.slow_elections import VoteDelayer
from raftd.raft.messages import AppendEntries, Message, RequestVote, RequestVoteReply
from tests.support.waiting import eventually


class RecordingNetwork:
    """Collects a node's outgoing messages."""

    def __init__(self) -> None:
        self.sent: list[Message] = []

    def send(self, messages: Sequence[Message]) -> None:
        self.sent += messages


async def test_only_vote_messages_are_delayed() -> None:
    append: Message = AppendEntries(
        sender=1, receiver=2, term=5, prev_log_index=0, prev_log_term=0, entries=(), leader_commit=0
    )
    votes: list[Message] = [
        RequestVote(sender=1, receiver=2, term=5, last_log_index=0, last_log_term=0),
        RequestVoteReply(sender=1, receiver=3, term=5, granted=True),
    ]
    network = RecordingNetwork()
    delayer = VoteDelayer(network, delay_ms=1)
    delayer.send([votes[0], append, votes[1]])
    assert network.sent == [append]
    await eventually(lambda: network.sent == [append, *votes], timeout_s=20, what="the delayed messages")
