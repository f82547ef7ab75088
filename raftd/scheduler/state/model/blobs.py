"""Blob replica locations and names."""

from typing import NamedTuple

from raftd.spec.encoding import Record
from raftd.spec.records import BlobRef


class ReplicaSet(NamedTuple):
    """A blob's locations, split by whether they can read their replica."""

    readable: tuple[str, ...]
    unreadable: tuple[str, ...]

    @property
    def is_unreadable(self) -> bool:
        """Whether there are replicas, but none is readable."""
        return bool(self.unreadable) and not self.readable


class BlobRecord(Record):
    """A blob's replica locations and last use.

    Attributes:
        locations: sorted names of the nodes with a durable replica. A blob with none is *lost*.
        used_at_ms: when it was last stored, or when its last reference was dropped.
        is_payload: it is only an offloaded task payload or a checkpoint, and is deleted with its last reference.
        last_removed: the location most recently removed from the cluster. Its data directory may still contain a
            replica.
        unreadable: the locations that have reported a read error, sorted. They do not count toward the replica quorum.
        outlives_release: a client or a Dask graph relies on its retention period, so releasing a call with the same
            contents does not delete it.
    """

    ref: BlobRef
    locations: tuple[str, ...]
    used_at_ms: int = 0
    is_payload: bool = False
    last_removed: str = ""
    unreadable: tuple[str, ...] = ()
    outlives_release: bool = False

    @property
    def replicas(self) -> ReplicaSet:
        """The readable and the unreadable locations."""
        if not self.unreadable:
            return ReplicaSet(self.locations, ())
        return ReplicaSet(
            tuple([name for name in self.locations if name not in self.unreadable]), self.unreadable
        )


class BlobName(Record):
    """An immutable blob name. It can never be rebound to other content, even after removal.

    Attributes:
        removed: the name is a tombstone, which neither pins the blob nor appears in listings.
    """

    name: str
    digest: str
    removed: bool = False
