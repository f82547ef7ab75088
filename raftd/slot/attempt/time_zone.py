"""Detects a remote submitter's time zone that this node lacks. The C library would silently use UTC.

The zone travels by name, because the rule at the end of a copied ``/etc/localtime`` is wrong for past dates.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping

_ZONE_DIRS = ("/usr/share/zoneinfo", "/share/zoneinfo", "/etc/zoneinfo")
"""Where glibc, musl and macOS look for time zones. Python's ``zoneinfo`` has more places, which libc ignores."""

_NEEDS_NO_FILE = r"(Etc/)?(UTC|GMT)$|$|/etc/localtime$|([A-Za-z]{3,}|<[\w+-]+>)[+-]?\d"
"""Matches the names of UTC, the node's own zone, and POSIX rules such as ``JST-9``."""


def describe_missing_zone(env: Mapping[bytes, bytes], node: str) -> str:
    """Return a warning if this node lacks the time zone in `env`, the variables that the submitter sent, or else ""."""
    zone = os.fsdecode(env.get(b"TZ", b"")).removeprefix(":")
    zone_dir = env.get(b"TZDIR") or os.environb.get(b"TZDIR")
    files = (os.path.join(path, zone) for path in ((os.fsdecode(zone_dir),) if zone_dir else _ZONE_DIRS))
    # Lenient: libc also ignores a file that it cannot read.
    if re.match(_NEEDS_NO_FILE, zone) or any(map(os.path.isfile, files)):
        return ""
    return (
        f"the node {node} lacks your time zone {zone!r}, so local times there are UTC\n"
        "try: install tzdata there, or set TZ to a rule such as JST-9"
    )
