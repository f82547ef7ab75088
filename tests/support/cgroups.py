"""Finds a memory cgroup in which tests may create their own."""

import os
from pathlib import Path


def writable_memory_cgroup() -> Path | None:
    """Return this process's v1 memory cgroup if it is writable. A populated v2 cgroup cannot delegate memory."""
    listing = Path("/proc/self/cgroup")
    lines = listing.read_text().splitlines() if listing.exists() else []
    for line in lines:
        _, controllers, path = line.split(":", 2)
        group = Path(f"/sys/fs/cgroup/memory{path}")
        if controllers == "memory" and os.access(group, os.W_OK):
            return group
    return None
