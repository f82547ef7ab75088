"""Polls the cluster until a condition holds."""

import asyncio
import time
from collections.abc import Awaitable, Callable

from raftd import errors

POLL_INTERVAL_S = 0.05
MIN_TIMEOUT_S = 1.0


class Poller:
    """Polls for a sequence of conditions under one shared deadline.

    Args:
        timeout_s: the total time for all waits, starting now.
        progress: called with the unmet condition after each unsuccessful poll.
        is_default: whether the timeout is a default rather than user-specified, so that `restart` may extend it.
    """

    def __init__(
        self, timeout_s: float, progress: Callable[[str], None] = lambda _: None, *, is_default: bool = False
    ) -> None:
        self._deadline_s = time.monotonic() + timeout_s
        self._timeout_s, self._is_default = timeout_s, is_default
        self.progress = progress

    def restart(self) -> None:
        """Restart a default timeout. Call this during work of unbounded duration, such as blob replication."""
        if self._is_default:
            self._deadline_s = time.monotonic() + self._timeout_s

    @property
    def remaining_s(self) -> float:
        """The timeout for the next request: the time until the deadline, but always enough for a healthy node."""
        return max(MIN_TIMEOUT_S, self._deadline_s - time.monotonic())

    async def until(
        self, check: Callable[[], Awaitable[str]], *, interval_s: float = POLL_INTERVAL_S
    ) -> None:
        """Poll until `check` returns an empty string instead of an unmet condition such as ``n4 is catching up``.

        If `check` raises `Unavailable`, the error message counts as the unmet condition.

        Raises:
            WaitTimedOut: the condition was still unmet at the deadline.
        """
        while True:
            try:
                blocker = await check()
            except errors.Unavailable as error:
                blocker = error.message
            if not blocker:
                return
            if time.monotonic() >= self._deadline_s:
                raise errors.WaitTimedOut(
                    f"timed out after {round(self._timeout_s, 3):g} s: {blocker}", "rerun the command"
                )
            self.progress(blocker)
            await asyncio.sleep(interval_s)
