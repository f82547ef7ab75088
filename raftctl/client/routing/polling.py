"""`Poller`: the one loop that asks a cluster again and again, until it is in some state."""

import asyncio
import time
from collections.abc import Awaitable, Callable

from raftctl.client import errors

POLL_INTERVAL_S = 0.05
MIN_TIMEOUT_S = 1.0


class Poller:
    """The time limit of one command or method, which may wait for several things in turn.

    Args:
        timeout_s: how long all waits may take together, from now on, in seconds.
        progress: is called with what is still missing, before each pause.
        is_default: the user has not chosen this limit, so `restart` may move it.
    """

    def __init__(
        self, timeout_s: float, progress: Callable[[str], None] = lambda _: None, *, is_default: bool = False
    ) -> None:
        self._deadline_s = time.monotonic() + timeout_s
        self._default_s = timeout_s if is_default else None
        self.progress = progress

    def restart(self) -> None:
        """Count a default limit from now on. Call this during work that may take any time, such as copying blobs."""
        if self._default_s is not None:
            self._deadline_s = time.monotonic() + self._default_s

    @property
    def remaining_s(self) -> float:
        """The timeout for the next request, in seconds. It is never so short that a healthy node cannot answer."""
        return max(MIN_TIMEOUT_S, self._deadline_s - time.monotonic())

    async def until(
        self, check: Callable[[], Awaitable[str]], *, interval_s: float = POLL_INTERVAL_S
    ) -> None:
        """Call `check` until it returns an empty text. Otherwise it says what is missing: ``n4 is catching up``.

        If it raises `Unavailable`, the message of this error is what is missing.

        Raises:
            WaitTimedOut: something was still missing at the time limit.
        """
        while True:
            try:
                blocker = await check()
            except errors.Unavailable as error:
                blocker = error.message
            if not blocker:
                return
            if time.monotonic() >= self._deadline_s:
                raise errors.WaitTimedOut(f"timed out: {blocker}", "run the same command again")
            self.progress(blocker)
            await asyncio.sleep(interval_s)
