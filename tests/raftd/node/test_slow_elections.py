"""Tests for slow-motion elections, which delay election messages and no others."""

from __future__ import annotations

from collections.abc import Sequence

from raftd.node.slow_elections import VoteDelayer
from raftd.raft.messages import AppendEntries, Message, RequestVote, RequestVoteReply
from tests.support.waiting import eventually


class Network:
    """Collects a node's outgoing messages."""

    def __init__(self) -> None:
        self.sent: list[Message] = []

    def send(self, messages: Sequence[Message]) -> None:
        self.sent += messages


async def test_only_the_messages_of_an_election_are_held_back() -> None:
    append: Message = AppendEntries(1, 2, 5, 0, 0, (), 0)
    election: list[Message] = [RequestVote(1, 2, 5, 0, 0), RequestVoteReply(1, 3, 5, granted=True)]
    network = Network()
    slow = VoteDelayer(network, delay_ms=1)
    slow.send([election[0], append, election[1]])
    assert network.sent == [append]
    await eventually(lambda: network.sent == [append, *election], 20, "the messages of the election")
