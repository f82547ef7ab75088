"""Sans-I/O detection of a silent Attach stream. It only decides when to reconnect, and never affects the lease.

A late renewal usually means an overloaded leader, and each reconnection adds to its load and forfeits the executor's
place in its accept queue. The stream is therefore kept unless the connection is at fault.
"""

from raftd.executor.config import Clock

_MIN_SILENCE_MS = 1_000
_HEARTBEAT_SLACK_MS = 20  # periodic heartbeats may be sent this much later than scheduled


class SilenceDetector:
    """Decides how long to wait for the leader's next message.

    Attributes:
        received_at_ms: when the last message arrived, on any stream. The caller sets it.
        heartbeat_ms: the heartbeat interval that the leader last announced.
    """

    def __init__(self, clock: Clock, heartbeat_ms: int) -> None:
        self.received_at_ms = 0
        self.heartbeat_ms = heartbeat_ms
        self._clock = clock

    @property
    def timeout_ms(self) -> int:
        """How long to wait for a response before suspecting the leader or the connection."""
        return max(_MIN_SILENCE_MS, self.heartbeat_ms)

    def has_received_within(self, duration_ms: int) -> bool:
        """Return whether a message arrived in the last ``duration_ms``."""
        return self._clock() - self.received_at_ms < duration_ms

    def remaining_ms(self, heartbeat_sent_ms: int) -> int:
        """Return the time until a heartbeat's renewal is overdue and nothing else has arrived for as long, or 0."""
        remaining_ms = max(heartbeat_sent_ms, self.received_at_ms) + self.timeout_ms - self._clock()
        return remaining_ms if remaining_ms > _HEARTBEAT_SLACK_MS else 0

    def grace_ms(self, check_started_ms: int, lease_deadline_ms: int) -> float:
        """Return how much longer the stream may stay silent, now that the leader has passed a health check."""
        now_ms, min_grace_ms = self._clock(), self.timeout_ms / 10
        # A renewal also needs a quorum round, which is slow if the health check was.
        grace_ms = min_grace_ms + now_ms - check_started_ms
        if now_ms < lease_deadline_ms:  # leave time to reconnect
            grace_ms = min(grace_ms, max(min_grace_ms, (lease_deadline_ms - now_ms) / 4))
        return min(grace_ms, self.timeout_ms)
