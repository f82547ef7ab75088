"""Adaptive frame sizing for blob transfers.

Large frames cost less CPU per byte, but the receiver only sees progress once a whole frame arrives, and 2 MiB takes 8
seconds at 2 Mbit/s. Frames therefore start small and grow with recent throughput.
"""

from math import exp

MIN_FRAME_BYTES = 64 * 1024
MAX_FRAME_BYTES = 2 * 1024 * 1024

FRAMES_PER_S = 8
"""The target frame rate per connection, which several transfers may share."""


class AdaptiveFrameSize:
    """Sizes frames for one receiver. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._sent_bytes = 0.0
        self._sent_at_s = 0.0

    def frame_bytes(self, now_s: float) -> int:
        """Return the size of the next frame."""
        return max(MIN_FRAME_BYTES, min(MAX_FRAME_BYTES, int(self._bytes_per_s(now_s) / FRAMES_PER_S)))

    def record(self, size_bytes: int, now_s: float) -> None:
        """Record a frame that the connection has accepted."""
        self._sent_bytes, self._sent_at_s = self._bytes_per_s(now_s) + size_bytes, now_s

    def _bytes_per_s(self, now_s: float) -> float:
        # An exponential moving average with a one-second time constant.
        return self._sent_bytes * exp(self._sent_at_s - now_s)
