"""Digests, names and sizes of blobs: checks of untrusted values, and the errors of this package.

``BlobRef`` is defined in ``raftd.scheduler.state.model``, because commands in the log contain references to blobs.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from raftd.base.digests import digest_of
from raftd.errors import BlobNotFound, InvalidArguments, InvalidRequest, PayloadTooLarge, Unavailable
from raftd.scheduler.state.model import BlobRef

FRAME_BYTES = 256 * 1024
"""The size of the pieces in which a node reads a blob, unless ``raftd.base.frame_size`` chooses another one."""
SMALL_BLOB_BYTES = 256 * 1024
"""The maximum size of a small blob. Small blobs are in ``packs``, and larger ones have a file of their own."""
DEFAULT_MAX_BLOB_BYTES = 4 * 1024**3
MAX_NAME_BYTES = 255
UNREADABLE = "is unreadable on this node"
"""Part of the wire format: the leader looks for this text in the failures of a ``Hold`` RPC."""

_DIGEST = re.compile(r"[0-9a-f]{64}")


class BadDigest(InvalidArguments):
    """The text is not a BLAKE3 as 64 lower-case hex digits."""

    def __init__(self, digest: str) -> None:
        super().__init__(
            f"{digest[:80]!r} is not a blob digest", try_="give the BLAKE3 as 64 lower-case hex digits"
        )


class BadBlobName(InvalidArguments):
    """The text is not a valid name for a blob."""

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(f"{name[:80]!r} is not a valid name for a blob: {reason}")


class ContentMismatch(InvalidRequest):
    """The received bytes have another digest or length than announced. Nothing was stored."""


class BlobCorrupt(BlobNotFound):
    """This node's copy was damaged. It was moved to quarantine and counts as missing."""

    def __init__(self, digest: str) -> None:
        super().__init__(
            f"the copy of blob {digest[:12]} on this node was damaged and was moved to quarantine"
        )


class BlobUnreadable(BlobNotFound):
    """Reading this node's replica failed. It stays on disk, and counts as missing until a read succeeds."""

    def __init__(self, digest: str) -> None:
        super().__init__(
            f"blob {digest[:12]} {UNREADABLE}",
            try_="check the node's disk; the node's log has the read error",
        )


class NotEnoughReplicas(Unavailable):
    """Too few nodes confirmed that they have stored the blob durably. Existing copies are kept.

    Attributes:
        holders: the nodes that have a copy.
        failures: for each other node that was tried, by name: why it did not store the blob.
    """

    def __init__(self, digest: str, needed: int, holders: tuple[str, ...], failures: dict[str, str]) -> None:
        reasons = "; ".join(f"{name}: {reason}" for name, reason in sorted(failures.items()))
        super().__init__(
            f"blob {digest[:12]} is on {len(holders)} of the {needed} nodes that must hold it"
            + (f" ({reasons})" if reasons else ""),
            try_="start or reconnect the missing nodes",
        )
        self.holders = holders
        self.failures = failures


def check_digest(digest: str) -> str:
    """Return the digest if it is valid, and therefore safe as a file name. Raises ``BadDigest``."""
    if _DIGEST.fullmatch(digest) is None:
        raise BadDigest(digest)
    return digest


def check_size(size_bytes: int, limit_bytes: int) -> int:
    """Return the size if it is valid. Raises ``InvalidArguments`` below 0 and ``PayloadTooLarge`` over the limit."""
    if size_bytes < 0:
        raise InvalidArguments(f"a blob cannot have {size_bytes} bytes")
    if size_bytes > limit_bytes:
        raise PayloadTooLarge(f"a blob of {size_bytes} bytes is over this node's limit of {limit_bytes}")
    return size_bytes


def check_content(ref: BlobRef, digest: str | None, size_bytes: int | None) -> None:
    """Compare received bytes with what was announced. Raises ``ContentMismatch``.

    Args:
        digest, size_bytes: what was announced; None if it was not.
    """
    if size_bytes not in (None, ref.size_bytes):
        raise ContentMismatch(f"received {ref.size_bytes} bytes instead of the announced {size_bytes}")
    if digest not in (None, ref.digest):
        raise ContentMismatch(f"the bytes have the digest {ref.digest[:12]}, not {(digest or '')[:12]}")


def check_blob_name(name: str) -> str:
    """Return the name if it is valid.

    It has 1 to 255 bytes, all printable. Its parts are joined by ``/``, and none of them is empty, ``.`` or ``..``.
    Raises ``BadBlobName``.
    """
    if not 0 < len(name.encode("utf-8", "surrogatepass")) <= MAX_NAME_BYTES:
        raise BadBlobName(name, f"a name has 1 to {MAX_NAME_BYTES} bytes")
    if not name.isprintable():
        raise BadBlobName(name, "it contains characters that cannot be printed")
    if "\\" in name:
        raise BadBlobName(name, "use / and not \\ between its parts")
    if any(part in ("", ".", "..") for part in name.split("/")):
        raise BadBlobName(name, "no part may be empty, '.' or '..'")
    return name


def compute_ref(data: bytes) -> BlobRef:
    """Return the reference to these bytes."""
    return BlobRef(digest_of(data), len(data))


def split_frames(data: bytes) -> Iterator[bytes]:
    """Split the bytes into frames. Yield nothing if there are no bytes."""
    for start in range(0, len(data), FRAME_BYTES):
        yield data[start : start + FRAME_BYTES]
