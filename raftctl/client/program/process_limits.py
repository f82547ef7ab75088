"""The umask and the resource limits of this process, which tasks on the same machine get, too."""

from __future__ import annotations

import os
import resource
from itertools import islice
from typing import NamedTuple

_LIMITS = {
    name: number
    for name, number in vars(resource).items()
    # Slots use RLIMIT_RTTIME themselves.
    if name.startswith("RLIMIT_") and name != "RLIMIT_RTTIME"
}


class ProcessLimits(NamedTuple):
    """What a process passes to its children.

    Attributes:
        umask: the permissions that new files do not get.
        limits: the resource limits (``ulimit``), as (soft, hard) by name, such as ``RLIMIT_NOFILE``.
    """

    umask: int
    limits: dict[str, tuple[int, int]]


def process_limits() -> ProcessLimits:
    """Return the umask and the limits of this process."""
    return ProcessLimits(_umask(), {name: resource.getrlimit(number) for name, number in _LIMITS.items()})


class _Latest:
    """The umask that was found last."""

    umask = 0o077


def _umask() -> int:
    """Return the umask. ``os.umask`` returns it only if it sets another one, so set the latest, and then the found one.

    Usually they are equal, and nothing changes. Reading ``/proc/self/status`` instead would release the interpreter's
    lock three times for each call of a function, and a loop of ``submit`` would need half as much CPU time again.
    """
    masks = [_Latest.umask]
    # The second step gets the result of the first. No Python code runs between them, and so no other Python thread.
    masks.extend(map(os.umask, islice(masks, 2)))
    _Latest.umask = masks[1]
    return masks[1]
