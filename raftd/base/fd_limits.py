"""Limits for file descriptors, and waiting for a free one.

Any program that can reach the port can open connections. Without a limit, connections could use up all file
descriptors. The node could then not open the next file of its log, and would have to stop.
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
"""The soft limit with which this process was started. Tasks get the same limit, because programs that use ``select()``
fail with descriptors above 1,023."""

_MACOS_LIMIT = 10_240
"""The highest limit that macOS accepts, although it reports no limit."""
_MAX_CONNECTIONS = (1 << 31) - 1
_INITIAL_DELAY_S = 0.01
_MAX_DELAY_S = 0.5


def raise_limit() -> None:
    """Raise this process's limit to the highest one that the system allows."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (_MACOS_LIMIT, hard))


def max_connections() -> int:
    """Return how many incoming connections may be open at the same time: half of the descriptors."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return _MAX_CONNECTIONS if soft == resource.RLIM_INFINITY else min(soft // 2, _MAX_CONNECTIONS)


def is_exhausted(error: OSError) -> bool:
    """Return whether ``error`` means that no descriptor is free in this process or in the whole system."""
    return error.errno in (errno.EMFILE, errno.ENFILE)


def wait_for_descriptor(operation: Callable[[], T]) -> T:
    """Call ``operation`` and return its result. If it fails because no descriptor is free, wait and call it again.

    Never call this on the event loop: the loop could then not close connections, and no descriptor would become free.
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
