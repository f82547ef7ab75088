"""Blob references, replica locations and names."""

# Annotations are evaluated eagerly here: msgspec would look up `Annotated` in `BlobRef.__module__`, the package.
from typing import Annotated

from msgspec import Meta

from raftd.scheduler.state.model.encoding import Record


class BlobRef(Record):
    """A reference to a blob by its content.

    Attributes:
        digest: BLAKE3, as 64 lower-case hex digits.
        mode, modified_ns: only for a file that a task has returned: its rights, and its time in Unix nanoseconds.
    """

    digest: str
    size_bytes: Annotated[int, Meta(ge=0)]
    mode: int = 0
    modified_ns: int = 0


class BlobRecord(Record):
    """Which nodes have a blob, and when it was last used.

    Attributes:
        holders: the names of the nodes that have stored this blob durably, sorted. Without any, it is *lost*.
        used_at_ms: when it was last stored, or when the last task or name stopped referring to it.
        is_payload: it is only the payload of tasks, and no client knows it. So this record is deleted as soon as no
            task needs the blob.
        last_removed: the last holder that was removed from the cluster. Its directory may still have a copy.
    """

    ref: BlobRef
    holders: tuple[str, ...]
    used_at_ms: int = 0
    is_payload: bool = False
    last_removed: str = ""


class BlobName(Record):
    """A name for a blob. It can never refer to other bytes, not even after it was removed.

    Attributes:
        removed: the name does not keep the blob any more, and is not listed.
    """

    name: str
    digest: str
    removed: bool = False
