"""Reads an attempt's stdout, and counts the bytes lost to truncation."""

from typing import NamedTuple

from raftd.output.reader import OutputReader


class Stdout(NamedTuple):
    data: bytes
    missing_bytes: int


def read(logs: OutputReader, offset: int = 0) -> Stdout:
    """Read all available stdout from this offset."""
    data = b""
    missing = 0
    while True:
        start, chunk = logs.read("stdout", offset)
        if start == offset and not chunk:
            return Stdout(data, missing)
        missing += start - offset
        data += chunk
        offset = start + len(chunk)
