"""The blob that carries a submitter's modules to remote nodes."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from msgspec import msgpack

from raftd.base.paths import exists


def encode_modules(files: Mapping[str, bytes]) -> bytes:
    """Serialize a program's module files into a deterministic bundle.

    Args:
        files: file contents by path, relative to a ``sys.path`` entry.
    """
    return msgpack.encode({os.fsencode(name): files[name] for name in sorted(files)})


def write_modules(data: bytes, directory: Path) -> None:
    """Extract a module bundle. Existing files are kept, so an interpreter sees only one version of each."""
    for name, content in msgpack.decode(data, type=dict[bytes, bytes]).items():
        path = directory / os.fsdecode(name)
        if not exists(path):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
            path.chmod(0o700)  # it may be an executable
