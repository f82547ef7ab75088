"""Opens and inspects a ``DiskBlobs`` store in a test directory."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from raftd.blobs.disk import (
    DiskBlobs,
)


def open_store(path: Path, **options: Any) -> DiskBlobs:
    return DiskBlobs(path / "blobs", **options)


def list_files(path: Path) -> set[str]:
    return {str(file.relative_to(path / "blobs")) for file in (path / "blobs").rglob("*") if file.is_file()}
