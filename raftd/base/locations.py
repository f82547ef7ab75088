"""Where a call is: its item in a ``map``, and its source line.

The client appends an *item tag* to each call's pickled arguments, where unpickling ignores it. The
interpreter copies the tag to memory that it shares with raftd. If the attempt is stopped or crashes, raftd adds the
location to its reason's fields.
"""

import struct

TAG_BYTES = 8
NO_ITEM = b"." * TAG_BYTES

ITEM_ATTRIBUTE = "_raftd_item"
"""The exception attribute that tells the client which item failed in a chunk of user-specified size."""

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
