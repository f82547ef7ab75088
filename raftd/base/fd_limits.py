"""File descriptor limits, and recovery from descriptor exhaustion.

Anyone who can reach the port can open connections. Without a cap they could exhaust the descriptors, and the node would
have to stop when it cannot open its next log segment.
"""

from __future__ import annotations

import errno
import logging
import resource
import time
from collections.abc import Callable
from typing import TypeVar

from raftd.base.backoff import ExponentialBackoff

log = logging.getLogger(__name__)

T = TypeVar("T")

INHERITED_LIMIT = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
"""The soft limit at process start. It is restored for tasks, because ``select()`` fails on descriptors above 1,023."""

_MACOS_LIMIT = 10_240
"""The highest limit that macOS accepts, even though it reports the hard limit as unlimited."""
_MAX_CONNECTIONS = (1 << 31) - 1
_INITIAL_DELAY_S = 0.01
_MAX_DELAY_S = 0.5


def raise_limit() -> None:
    """Raise the soft limit as far as the system allows."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (_MACOS_LIMIT, hard))


def max_connections() -> int:
    """Return the cap on concurrent inbound connections: half the descriptor limit."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return _MAX_CONNECTIONS if soft == resource.RLIM_INFINITY else min(soft // 2, _MAX_CONNECTIONS)


def is_exhausted(error: OSError) -> bool:
    """Return whether ``error`` indicates that the process or the system is out of descriptors."""
    return error.errno in (errno.EMFILE, errno.ENFILE)


def wait_for_descriptor(operation: Callable[[], T]) -> T:
    """Call ``operation``, retrying with backoff while descriptors are exhausted.

    Never call this on the event loop: a blocked loop cannot close connections, so no descriptor would ever be freed.
    """
    backoff, has_waited = ExponentialBackoff(_INITIAL_DELAY_S, _MAX_DELAY_S), False
    while True:
        try:
            result = operation()
        except OSError as error:
            if not is_exhausted(error):
                raise
            if not has_waited:
                log.error(
                    "waiting for a free file descriptor: %s; close connections or raise `ulimit -n`", error
                )
            has_waited = True
            time.sleep(backoff.next_delay())
        else:
            if has_waited:
                log.warning("file descriptors are free again")
            return result
