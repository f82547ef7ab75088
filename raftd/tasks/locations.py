"""Where a call is: its item in a ``map``, and its source line.

The client appends an *item tag* to each call's pickled arguments, where unpickling ignores it. The
interpreter copies the tag to memory that it shares with raftd. If the attempt is stopped or crashes, raftd appends the
location to its reason.
"""

import re
import struct

TAG_BYTES = 8
NO_ITEM = b"." * TAG_BYTES

ITEM_ATTRIBUTE = "_raftd_item"
"""The exception attribute that tells the client which item failed in a chunk of user-specified size."""

LOCATION = re.compile(r" \[(?=item |at )(?:item (?P<item>\d+) ?)?(?:at .+:\d+ in \S+)?\]$")
"""Matches the output of `format_location` at the end of a reason."""

running_item = memoryview(bytearray(NO_ITEM))
"""The running item's tag. An interpreter replaces this buffer with shared memory."""

encode_item = struct.Struct("<Q").pack
"""Return the tag for an index."""


def decode_item(tag: bytes) -> int | None:
    """Return a tag's index, or None if it is the end of an untagged pickle: the STOP opcode."""
    return None if tag.endswith(b".") else int.from_bytes(tag, "little")


def set_running_item(arguments: bytes) -> None:
    """Publish the tag at the end of a call's arguments."""
    running_item[:] = arguments[-TAG_BYTES:].rjust(TAG_BYTES)


def format_location(item: int | None, line: str) -> str:
    """Return a reason suffix such as `` [item 7 at job.py:12 in work]``, or "" if nothing is known."""
    text = ("" if item is None else f"item {item}") + (f" at {line}" if line else "")
    return f" [{text.strip()}]" if text else ""
