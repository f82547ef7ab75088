"""Slows elections down enough for a person to watch them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from raftd.node.protocols import PeerTransport
from raftd.raft.messages import Message, RequestVote, RequestVoteReply


class VoteDelayer:
    """A transport wrapper that delays vote requests and replies.

    This is safe, because it is indistinguishable from network delay.

    Args:
        delay_ms: the delay per message. An election takes two round trips (pre-vote and vote), so the election timeout
            must exceed four times this.
    """

    def __init__(self, peers: PeerTransport, delay_ms: int) -> None:
        self._peers = peers
        self._delay_ms = delay_ms

    def send(self, messages: Sequence[Message]) -> None:
        """Delay election messages, and send the rest immediately."""
        votes = [message for message in messages if isinstance(message, RequestVote | RequestVoteReply)]
        if votes:
            asyncio.get_running_loop().call_later(self._delay_ms / 1000, self._peers.send, votes)
            messages = [message for message in messages if message not in votes]
        self._peers.send(messages)
