"""The contents of a snapshot, which ``State.freeze`` produces and ``State.thaw`` consumes."""

from __future__ import annotations

from dataclasses import dataclass

from raftd.scheduler.state.members import Bootstrap, MemberRecord
from raftd.scheduler.state.model import (
    BlobName,
    BlobRecord,
    Invitation,
    Job,
    Keys,
    LargeArray,
    Node,
    PendingRetry,
    Task,
)
from raftd.scheduler.state.model.tasks import AttemptKey
from raftd.scheduler.state.tables import PackedTask
from raftd.scheduler.state.wall_clock import WallClock
from raftd.spec.encoding import Record
from raftd.spec.settings import Settings


class Counters(Record):
    """Monotonic counters.

    Attributes:
        token: the ``counter`` of the last fencing token issued.
        next_request: the sequence number of the next request record.
        oldest_request: the sequence number of the oldest unexpired request record.
    """

    token: int = 0
    next_task_id: int = 1
    next_job_id: int = 1
    next_request: int = 1
    oldest_request: int = 1


class Head(Record):
    """The snapshot of all ``State`` attributes other than the tables."""

    bootstrap: Bootstrap
    applied_index: int
    cluster_time_ms: int
    counters: Counters
    settings: Settings
    kinds: tuple[str, ...]
    members: tuple[MemberRecord, ...]
    removed_stores: tuple[int, ...]
    wall_clock: WallClock
    invitations: tuple[Invitation, ...]
    format: int
    keys: Keys
    revoked_owners: tuple[str, ...]
    under_replicated_output: tuple[tuple[str, int], ...]
    retries: tuple[PendingRetry, ...]
    failed_parents: tuple[AttemptKey, ...] = ()
    blob_retention_lowered_at_ms: int = 0


@dataclass(frozen=True, slots=True)
class FrozenState:
    """A point-in-time view of the state, for snapshots.

    Table chunks are shared with the live state and must not be modified.
    """

    head: Head
    nodes: tuple[Node, ...]
    jobs: tuple[dict[int, Job], ...]
    tasks: tuple[dict[int, Task | PackedTask], ...]
    requests: tuple[dict[int, bytes], ...]
    blobs: tuple[dict[int, BlobRecord], ...]
    blob_names: tuple[BlobName, ...]
    arrays: tuple[LargeArray, ...] = ()
