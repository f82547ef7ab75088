"""Reads and records the golden files of each format."""

import os
from pathlib import Path

from raftd import __version__

GOLDEN = Path(__file__).parent / "golden"

IS_RELEASE = "dev" not in __version__
IS_FREEZING = IS_RELEASE and "UPDATE_GOLDEN" in os.environ
"""Whether to record the newest format. A development version never does, because its format may still change."""


def golden(name: str, data: bytes) -> bytes:
    """Return the data that the first build of a format wrote; ``data`` if this format was not released yet.

    Never replace an existing golden file, because a released format must stay readable. UPDATE_GOLDEN=1 only adds
    missing files.
    """
    file = GOLDEN / name
    if IS_FREEZING and not file.exists():
        GOLDEN.mkdir(exist_ok=True)
        file.write_bytes(data)
    return file.read_bytes() if file.exists() else data
