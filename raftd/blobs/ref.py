"""Validation of untrusted blob digests, names and sizes, and this package's errors.

``BlobRef`` itself is defined in ``raftd.scheduler.state``, because log commands contain blob references.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from typing import NamedTuple

from raftd.base.digests import digest_of
from raftd.errors import (
    BlobNotFound,
    BlobUnreadable,
    DiskFull,
    InvalidArguments,
    InvalidRequest,
    RaftdError,
    StorageError,
    Unavailable,
)
from raftd.spec.records import BlobRef

FRAME_BYTES = 256 * 1024
"""The default frame size for reading a blob. Transfers adapt it (``raftd.base.frame_size``)."""
SMALL_BLOB_BYTES = 256 * 1024
"""Blobs up to this size are sent whole, several per message. Part of the wire format."""
PACKED_BLOB_BYTES = 1024 * 1024
"""Blobs up to this size are passed around in memory and stored in ``packs``; larger ones get their own file."""
MAX_NAME_BYTES = 255
UNREADABLE_HINT = "check the disks of the nodes that store it; their logs have the read errors"

_DIGEST = re.compile(r"[0-9a-f]{64}")


class UploadProgress(NamedTuple):
    """The progress of an attempt's current uploads.

    Attributes:
        sent_bytes: how much of ``size_bytes`` a quorum has received.
        full_nodes: the members that had no space in the last try, if that failed.
    """

    sent_bytes: int = 0
    size_bytes: int = 0
    full_nodes: tuple[str, ...] = ()


class BadDigest(InvalidArguments):
    """The string is not a BLAKE3 digest of 64 lowercase hex digits."""

    def __init__(self, digest: str) -> None:
        super().__init__(
            f"invalid blob digest {digest[:80]!r}", hint="a BLAKE3 digest of 64 lowercase hex digits"
        )


class BadBlobName(InvalidArguments):
    """The string is not a valid blob name."""

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(f"invalid blob name {name[:80]!r}: {reason}")


class ContentMismatch(InvalidRequest):
    """The received data does not match its declared digest or size. Nothing was stored."""


class BlobCorrupt(BlobNotFound):
    """The local replica is corrupt. It has been quarantined and is treated as missing."""

    def __init__(self, digest: str) -> None:
        super().__init__(f"the local replica of blob {digest[:12]} is corrupt and was quarantined")


class ReplicaUnreadable(BlobUnreadable):
    """Reading the local replica failed. It stays on disk, and the next read tries it again."""

    def __init__(self, digest: str) -> None:
        super().__init__(f"the local replica of blob {digest[:12]} is unreadable", hint=UNREADABLE_HINT)


class NotEnoughReplicas(Unavailable):
    """Too few nodes acknowledged a durable write. The replicas already written are kept.

    Attributes:
        locations: the nodes that store a replica.
        failures: an error message for every other node that was tried.
        full_nodes: those of them that are out of disk space.
    """

    def __init__(
        self,
        digest: str,
        needed: int,
        locations: tuple[str, ...],
        failures: dict[str, str],
        full_nodes: Collection[str] = (),
    ) -> None:
        reasons = "; ".join(f"{name}: {reason}" for name, reason in sorted(failures.items()))
        super().__init__(
            f"blob {digest[:12]} has {len(locations)} of {needed} required replicas"
            + (f" ({reasons})" if reasons else ""),
            hint="raftctl doctor",
        )
        self.locations = locations
        self.failures = failures
        self.full_nodes = tuple(sorted(full_nodes))


class TooManyDisksFull(DiskFull):
    """So many voters, the ``full_nodes``, are out of disk space that a write cannot reach a quorum."""

    def __init__(self, full_nodes: Collection[str], hint: str) -> None:
        self.full_nodes = tuple(sorted(full_nodes))
        super().__init__(f"too many disks are full: {', '.join(self.full_nodes)}", hint=hint)


class LocalDiskFull(StorageError):
    """An attempt's own node has no space for a blob. It is not retryable, because the task can run on another node."""


class UploadStalled(RaftdError):
    """An attempt's upload has kept failing without making progress, so it is not retried again."""


class PartialFileRefused(RaftdError):
    """Members refused a failed task's file to protect their free space, so it is not retried."""

    def __init__(self, full_nodes: Collection[str]) -> None:
        super().__init__(f"too little free disk space on {', '.join(full_nodes)}")


def find_full_nodes(error: RaftdError) -> tuple[str, ...]:
    """Return the members that had no space for a failed quorum write."""
    return error.full_nodes if isinstance(error, NotEnoughReplicas | TooManyDisksFull) else ()


def check_digest(digest: str) -> str:
    """Validate and return a digest, which is then safe to use as a file name. Raises ``BadDigest``."""
    if _DIGEST.fullmatch(digest) is None:
        raise BadDigest(digest)
    return digest


def check_content(ref: BlobRef, digest: str | None, size_bytes: int | None) -> None:
    """Raise ``ContentMismatch`` unless a blob has the declared digest and size. None matches any value."""
    if size_bytes not in (None, ref.size_bytes):
        raise ContentMismatch(f"received {ref.size_bytes} bytes, expected {size_bytes}")
    if digest not in (None, ref.digest):
        raise ContentMismatch(f"digest mismatch: got {ref.digest[:12]}, expected {(digest or '')[:12]}")


def check_blob_name(name: str) -> str:
    """Validate and return a blob name. Raises ``BadBlobName``.

    A name is 1 to 255 bytes of printable text. Its ``/``-separated components must not be empty, ``.`` or ``..``.
    """
    if not 0 < len(name.encode("utf-8", "surrogatepass")) <= MAX_NAME_BYTES:
        raise BadBlobName(name, f"expected 1 to {MAX_NAME_BYTES} bytes")
    if not name.isprintable():
        raise BadBlobName(name, "contains unprintable characters")
    if "\\" in name:
        raise BadBlobName(name, "use / as the separator, not \\")
    if any(part in ("", ".", "..") for part in name.split("/")):
        raise BadBlobName(name, "path components cannot be empty, '.' or '..'")
    return name


def compute_ref(data: bytes) -> BlobRef:
    """Hash the data and return its blob reference."""
    return BlobRef(digest_of(data), len(data))


def split_frames(data: bytes) -> Iterator[bytes]:
    """Split data into frames. Empty data yields none."""
    for start in range(0, len(data), FRAME_BYTES):
        yield data[start : start + FRAME_BYTES]
