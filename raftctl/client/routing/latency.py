"""Adapts timeouts to the measured latency between a client and its cluster. Performs no I/O.

The estimate never rises, because a slow response may mean a busy node, which must not slow down failover.
"""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from raftctl.base.arguments import Duration, to_s

ROUND_TRIPS = 12
"""Every request gets this many round trips: enough for a new connection and a few retransmissions."""

FIRST_RESPONSE_ROUND_TRIPS = 3  # TCP, TLS and the request

_deadline_s = ContextVar("deadline_s", default=math.inf)


@contextmanager
def limit_extensions(timeout: Duration | None) -> Iterator[None]:
    """Extend no timeout in the block past a user's `timeout`. Start no background task there: it would inherit this."""
    token = _deadline_s.set(math.inf if timeout is None else time.monotonic() + to_s(timeout))
    try:
        yield
    finally:
        _deadline_s.reset(token)


class Latency:
    """Estimates the round-trip time from the first response. Later ones only lower it, as they may include work.

    Args:
        limit_s: how long the first response may take, and the most to which a timeout is extended.
    """

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self._first_request_s = math.inf
        self._round_trip_s: float | None = None

    @property
    def is_connecting(self) -> bool:
        """Whether the first response is still expected. Until then, a distant node looks like a frozen one."""
        deadline_s = min(self._first_request_s + self._limit_s, _deadline_s.get())
        return self._round_trip_s is None and time.monotonic() < deadline_s

    @property
    def has_response(self) -> bool:
        """Whether any node has ever responded."""
        return self._round_trip_s is not None

    def record_request(self, sent_s: float) -> None:
        """Record a request's monotonic send time."""
        self._first_request_s = min(self._first_request_s, sent_s)

    def record_response(self, latency_s: float) -> None:
        """Record how long a response took."""
        if self._round_trip_s is None:
            self._round_trip_s = latency_s / FIRST_RESPONSE_ROUND_TRIPS
        self._round_trip_s = min(self._round_trip_s, latency_s)

    def extend(self, timeout_s: float) -> float:
        """Return `timeout_s`, or the time for `ROUND_TRIPS` if that is longer."""
        remaining_s = _deadline_s.get() - time.monotonic()
        return max(timeout_s, min(ROUND_TRIPS * (self._round_trip_s or 0.0), self._limit_s, remaining_s))
