"""Detects corruption in uv's cache.

uv neither syncs nor verifies the wheels that it unpacks there. After a power failure during an installation, it rejects
a wheel with empty metadata every time, and silently installs truncated modules.
"""

from __future__ import annotations

import csv
import os
from collections.abc import Mapping
from pathlib import Path

_BLOCK_BYTES = 4096


def locate(env: Mapping[bytes, bytes]) -> Path:
    """Return the cache directory that uv uses with these environment variables."""
    home = env.get(b"HOME") or os.path.expanduser(b"~")
    cache_home = env.get(b"XDG_CACHE_HOME") or os.path.join(home, b".cache")
    return Path(os.fsdecode(env.get(b"UV_CACHE_DIR") or os.path.join(cache_home, b"uv")))


def find_empty_metadata(cache: Path) -> Path | None:
    """Return a cached wheel's mandatory metadata file that is empty, if there is one."""
    for info in cache.glob("archive-*/*/*.dist-info"):
        for name in ("METADATA", "RECORD", "WHEEL"):
            if _is_truncated(info / name, 1):
                return info / name
    return None


def find_truncated_file(virtualenv: Path) -> Path | None:
    """Return an installed file that is truncated according to its package's ``RECORD``, if there is one."""
    sizes: dict[Path, list[int]] = {}  # packages may overwrite each other's files
    for record in virtualenv.glob("lib/*/site-packages/*.dist-info/RECORD"):
        for row in csv.reader(os.fsdecode(record.read_bytes()).splitlines()):
            if row and row[-1].isdecimal():
                sizes.setdefault(record.parents[1] / row[0], []).append(int(row[-1]))
    return next((path for path in sizes if _is_truncated(path, min(sizes[path]))), None)


def _is_truncated(path: Path, expected_bytes: int) -> bool:
    """Return whether a file ends early, at a block boundary. Other mismatches come from inaccurate ``RECORD`` files."""
    try:
        size_bytes = path.stat().st_size
    except (FileNotFoundError, PermissionError):  # never installed, or another user's entry in a shared cache
        return False
    return size_bytes < expected_bytes and size_bytes % _BLOCK_BYTES == 0
