"""Small records that the SDK exposes exactly as nodes store them."""

from typing import Annotated

from msgspec import Meta

from raftd.spec.encoding import Record


class Backoff(Record):
    """Exponential retry backoff: the delay starts at ``first_ms`` and doubles with each retry, up to ``max_ms``."""

    first_ms: int = 1_000
    max_ms: int = 60_000


class BlobRef(Record):
    """A content-addressed reference to a blob.

    Attributes:
        digest: BLAKE3, as 64 lower-case hex digits.
        mode, modified_ns: for task output files only, the permissions and the modification time in Unix nanoseconds.
    """

    digest: str
    size_bytes: Annotated[int, Meta(ge=0)]
    mode: int = 0
    modified_ns: int = 0


class FencingToken(Record, order=True):
    """Uniquely identifies an attempt. Tokens increase monotonically, ordered by epoch and then by counter."""

    epoch: int
    counter: int

    def __str__(self) -> str:
        return f"{self.epoch}.{self.counter}"
