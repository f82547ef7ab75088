"""Reads and records the golden files of each format."""

import os
from pathlib import Path

GOLDEN = Path(__file__).parent / "golden"


def golden(name: str, data: bytes) -> bytes:
    """Return the data that the first build of a format wrote; ``data`` if this format was not released yet.

    Never replace an existing golden file, because a released format must stay readable. UPDATE_GOLDEN=1 only adds
    missing files.
    """
    file = GOLDEN / name
    if "UPDATE_GOLDEN" in os.environ and not file.exists():
        GOLDEN.mkdir(exist_ok=True)
        file.write_bytes(data)
    return file.read_bytes() if file.exists() else data
