"""Writes files that only their owner can read, atomically and durably."""

import json
from pathlib import Path

import msgspec

from raftctl.base.record import Record
from raftd.base.replacing import replacing


def write_json(path: Path, value: Record) -> None:
    """Atomically write a record as JSON."""
    replace_file(path, json.dumps(msgspec.to_builtins(value), indent=2) + "\n")


def replace_file(path: Path, text: str) -> None:
    """Atomically and durably replace a file, with owner-only permissions."""
    with replacing(path, mode=0o600) as file:
        file.write(text.encode())
