"""Timing for ``raftctl cluster up --slow``, which makes elections slow enough to watch.

Each election message is delayed by 0.4 s, so an election takes 1.6 s. Followers detect a failed leader after 4.5 to 8.7
s. Failover therefore takes up to 10.3 s, or twice that if the first election fails. Leases and client timeouts must
outlast it.

The election timeouts must be spread much wider than the message delay, or most elections would end in a split vote. A
node that grants a pre-vote waits three ticks for the election, so three ticks must exceed two message delays.
"""

from __future__ import annotations

from typing import Final

NODE_OPTIONS: Final = ("--tick-ms=300", "--heartbeat-ticks=3", "--election-ticks=15", "--vote-delay-ms=400")
"""Flags for ``raftd run``."""

LEASE_MS: Final = 33_000
"""The lease duration. Renewal after a third of it leaves at least 22 s when the leader fails."""

TIMEOUT_S: Final = 25.0
"""The client request timeout, including retries."""
