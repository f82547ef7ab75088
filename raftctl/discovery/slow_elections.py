"""Clusters whose elections take seconds, so that people can watch them (``raftctl cluster up --slow``).

Nodes hold back each message of an election for 0.4 s, so an election takes 1.6 s. If the leader does not answer, the
others notice that after 4.5 to 8.7 s. So it takes up to 10.3 s until a new node leads, and twice as long if the first
election fails. Leases and requests of clients must last longer than that.

The election timeouts must also differ by much more than a message takes. Otherwise most elections would fail, because
all nodes ask for votes at the same time. And a node that would vote for another one waits three ticks for the election,
so three ticks must be longer than two messages.
"""

from __future__ import annotations

from typing import Final

NODE_OPTIONS: Final = (
    "--tick-ms=300",
    "--heartbeat-ticks=3",
    "--election-ticks=15",
    "--vote-delay-ms=400",
)
"""Options of ``raftd run``."""

LEASE_MS: Final = 33_000
"""The lease of a node. It is renewed after a third of this time, so at least 22 s are left when the leader is lost."""

TIMEOUT_S: Final = 25.0
"""How long clients repeat a request."""
