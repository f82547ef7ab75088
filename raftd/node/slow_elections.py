"""Elections that people can watch: every message of an election is sent later than it could be."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from raftd.node.protocols import PeerTransport
from raftd.raft.messages import Message, RequestVote, RequestVoteReply


class VoteDelayer:
    """Sends messages like ``peers``, but holds back requests for votes and their answers.

    This is safe, because a network could delay them just as well.

    Args:
        peers: sends the messages.
        delay_ms: how long to hold back the messages of an election. An election has four in a row: the request for
            pre-votes, the request for votes, and the answers. So the election timeout must be longer.
    """

    def __init__(self, peers: PeerTransport, delay_ms: int) -> None:
        self._peers = peers
        self._delay_ms = delay_ms

    def send(self, messages: Sequence[Message]) -> None:
        """Send the messages of an election later, and all others now."""
        votes = [message for message in messages if isinstance(message, RequestVote | RequestVoteReply)]
        if votes:
            asyncio.get_running_loop().call_later(self._delay_ms / 1000, self._peers.send, votes)
            messages = [message for message in messages if message not in votes]
        self._peers.send(messages)
