"""The size of the frames in which blobs are sent.

A large frame needs less CPU time for each byte. But a receiver sees progress only when a whole frame has arrived, and
2 MiB take 8 seconds at 2 Mbit/s. So frames begin small, and grow with what the connection has carried recently.
"""

from math import exp

MIN_FRAME_BYTES = 64 * 1024
MAX_FRAME_BYTES = 2 * 1024 * 1024

FRAMES_PER_S = 8
"""About how many frames a connection should carry each second. Several transfers may share it."""


class AdaptiveFrameSize:
    """Chooses the frames for one receiver. All times are monotonic seconds."""

    def __init__(self) -> None:
        self._sent_bytes = 0.0
        self._sent_at_s = 0.0

    def frame_bytes(self, now_s: float) -> int:
        """Return the size of the next frame."""
        return max(MIN_FRAME_BYTES, min(MAX_FRAME_BYTES, int(self._bytes_per_s(now_s) / FRAMES_PER_S)))

    def record(self, size_bytes: int, now_s: float) -> None:
        """Note that the connection has taken a frame."""
        self._sent_bytes, self._sent_at_s = self._bytes_per_s(now_s) + size_bytes, now_s

    def _bytes_per_s(self, now_s: float) -> float:
        # A moving average over about one second.
        return self._sent_bytes * exp(self._sent_at_s - now_s)
