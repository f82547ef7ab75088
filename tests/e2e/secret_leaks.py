"""Helpers that look for leaked secrets in network traffic and on disk."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path

CAPTURE = f"""exec "{sys.executable}" -c '
import socket
sniffer = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
with open("capture", "wb", buffering=0) as file:
    while True:
        file.write(sniffer.recv(65536))
'"""
"""Shell command that captures all of a host's network traffic to a file."""


def find_files_containing(text: str, directory: Path) -> set[Path]:
    """Search a cluster directory for `text`, tolerating concurrent deletions by the nodes."""
    matches = set()
    for path in (Path(parent, name) for parent, _, names in os.walk(directory) for name in names):
        with suppress(FileNotFoundError):
            if path.is_file() and not path.is_symlink() and text.encode() in path.read_bytes():
                matches.add(path)
    return matches
