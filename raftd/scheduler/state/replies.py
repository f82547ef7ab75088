"""The results of applying a log entry: one reply per command, and effects that describe the changes.

Rejections are ordinary replies, never exceptions. Effects carry the updated records to watchers and the leader. Only
the leader acts on ``Assigned``, ``StopRequested`` and ``SlotFreed``. Offline replay discards effects.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TypeAlias

from msgspec import Struct

from raftd.errors import RaftdError, from_code
from raftd.scheduler.state.members import MemberRecord
from raftd.scheduler.state.model import Attempt, BlobRecord, Job, Node, StopReason, Task, TaskState
from raftd.spec.reasons import Reason
from raftd.spec.records import BlobRef, FencingToken


class Rejection(Struct, frozen=True, gc=False):
    """The command was rejected and had no effect.

    Attributes:
        code: an error code from ``raftd.errors``.
        message: one line stating what was rejected and why.
        hint: an optional one-line hint for the user.
        retryable: whether the same command might succeed later.
        parameter: as in ``RaftdError``.
    """

    code: str
    message: str
    hint: str = ""
    retryable: bool = False
    parameter: str = ""

    def to_error(self) -> RaftdError:
        """Return the equivalent exception."""
        return from_code(self.code, self.message, self.hint, self.parameter)


def task_not_found(task_id: int) -> Rejection:
    """Return the rejection for an unknown task."""
    return Rejection("task_not_found", f"task t{task_id} not found")


def job_not_found(job_id: int) -> Rejection:
    """Return the rejection for an unknown job."""
    return Rejection("job_not_found", f"job j{job_id} not found")


class Registered(Struct, frozen=True, gc=False):
    """Reply to RegisterNode.

    Attributes:
        repeated: whether this incarnation was already registered. If so, its attempts keep running.
    """

    name: str
    incarnation: int
    repeated: bool = False


class Accepted(Struct, frozen=True, gc=False):
    """Reply to a submission or retry, identifying the created tasks or the retry's target.

    Attributes:
        duplicate: whether this replays the reply to a request that was already accepted.
        note: a warning that the service adds for the user.
    """

    first_task_id: int
    count: int
    job_id: int | None = None
    duplicate: bool = False
    note: str = ""

    @property
    def task_ids(self) -> range:
        """The task ids, in array index or graph position order."""
        return range(self.first_task_id, self.first_task_id + self.count)


class Merged(Struct, frozen=True, gc=False):
    """Reply to a coalesced Submit, with one reply per submission, in order."""

    replies: tuple[Accepted | Rejection, ...]


class Occupied(Struct, frozen=True, gc=False):
    """Reply to Occupy, identifying the running or prefetched attempt."""

    task_id: int
    attempt: int
    token: FencingToken


class Vacated(Struct, frozen=True, gc=False):
    """Reply to Vacate, with the task's resulting state."""

    task_id: int
    state: TaskState


class Affected(Struct, frozen=True, gc=False):
    """Generic reply to commands like Cancel, SetPriority and DeleteBlobs.

    Attributes:
        count: the number of modified records. For Cancel, this includes tasks that are still stopping.
        state: the task's resulting state; None unless the target is a single task.
    """

    count: int
    state: TaskState | None


class Marked(Struct, frozen=True, gc=False):
    """Reply to MarkStopping."""

    task_id: int


class Lost(Struct, frozen=True, gc=False):
    """Reply to NodeLost: the node is now lost or unreachable.

    Attributes:
        attempts: the number of running and prefetched attempts that were terminated.
    """

    name: str
    attempts: int


class Recorded(Struct, frozen=True, gc=False):
    """Reply to RecordBlob.

    Attributes:
        locations: sorted names of all nodes with a replica.
    """

    digest: str
    locations: tuple[str, ...]


class Named(Struct, frozen=True, gc=False):
    """Reply to NameBlob."""

    name: str
    ref: BlobRef


class Expired(Struct, frozen=True, gc=False):
    """Reply to Expire: the task failed on its queue timeout."""

    task_id: int


class Purged(Struct, frozen=True, gc=False):
    """Reply to Purge.

    Attributes:
        count: the number of deleted records.
        errors: (id, rejection) for each id, such as t17, that could not be deleted.
    """

    count: int
    errors: tuple[tuple[str, Rejection], ...] = ()


class NodeUpdated(Struct, frozen=True, gc=False):
    """Reply to SetEligibility, SetLabels, SetWaiting and DeclareDead.

    Attributes:
        running: the number of tasks running on the node or, for SetWaiting, the number blocked on other tasks.
    """

    name: str
    running: int


class NodeDeleted(Struct, frozen=True, gc=False):
    """Reply to DeleteNode."""

    name: str


class InvitationRevoked(Struct, frozen=True, gc=False):
    """Reply to RevokeInvitation, listing the invitation's workers and their running task counts."""

    workers: tuple[NodeUpdated, ...]


class SettingsUpdated(Struct, frozen=True, gc=False):
    """Reply to SetSettings."""


class ConsistencyCheckDue(Struct, frozen=True, gc=False):
    """Both the reply to CheckConsistency and its effect: every node must hash its state after this entry."""

    index: int


Reply: TypeAlias = (
    Rejection
    | Registered
    | Accepted
    | Merged
    | Occupied
    | Vacated
    | Affected
    | Marked
    | Lost
    | Recorded
    | Named
    | Expired
    | Purged
    | NodeUpdated
    | NodeDeleted
    | InvitationRevoked
    | SettingsUpdated
    | ConsistencyCheckDue
)


class TaskChange(StrEnum):
    """Task event types, as sent to clients on the Watch stream."""

    SUBMITTED = "submitted"
    RELEASED = "released"
    """The task's last dependency finished. Earlier ones produce no event."""
    FIRED = "fired"
    """A schedule triggered a run."""
    RESET = "reset"
    """A schedule was rewound to the present, because its last fire time was far ahead of the leader's clock."""
    SKIPPED = "skipped"
    """A schedule came due while paused, or for an occurrence that already ran before a rewind."""
    PAUSED = "paused"
    RESUMED = "resumed"
    RUNNING = "running"
    RETRYING = "retrying"
    """The task was requeued after an attempt."""
    REQUEUED = "requeued"
    """A user's retry made a failed or cancelled task pending again."""
    STOPPING = "stopping"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"


CHANGE_BY_STATE = {
    TaskState.PENDING: TaskChange.RETRYING,
    TaskState.SUCCEEDED: TaskChange.SUCCEEDED,
    TaskState.FAILED: TaskChange.FAILED,
    TaskState.CANCELLED: TaskChange.CANCELLED,
}
"""The event to emit when a task or attempt finishes, by resulting task state."""


class NodeChange(StrEnum):
    """Node event types, as sent to clients on the Watch stream."""

    UP = "node_up"
    """The node registered a new incarnation, or became reachable again."""
    UPDATED = "node_updated"
    LOST = "node_lost"
    STOPPED = "node_stopped"
    """A worker shut down gracefully."""
    UNREACHABLE = "node_unreachable"
    """The node lease expired, but some attempts keep running on their own leases."""
    REMOVED = "node_removed"
    """A member was removed, or a worker was locked out or deleted."""


class JobChange(StrEnum):
    """Job event types."""

    SUBMITTED = "submitted"
    STOPPING = "stopping"
    """The job was cancelled or hit ``max_failures``."""
    PAUSED = "paused"
    RESUMED = "resumed"
    FINISHED = "finished"
    REQUEUED = "requeued"
    """A retry reopened the finished job. It will finish again."""


class ClusterChange(StrEnum):
    """Event types for cluster-wide operator actions, as sent to clients on the Watch stream."""

    INVITED = "invited"
    INVITATION_REVOKED = "invitation_revoked"
    SETTINGS = "settings"
    KEY_ROTATION = "key_rotation"
    BACKUP = "backup"


class TaskChanged(Struct, frozen=True, gc=False):
    """A task event.

    Attributes:
        node: the node involved, if any.
        by: the requester (``commands.Cancel``); empty if the cluster initiated the change.
        reason: why the task or its attempt finished or is stopping. It takes the place of ``message``.
    """

    index: int
    time_ms: int
    change: TaskChange
    task: Task
    node: str = ""
    message: str = ""
    by: str = ""
    reason: Reason | None = None


class NodeChanged(Struct, frozen=True, gc=False):
    """A node event."""

    index: int
    time_ms: int
    change: NodeChange
    node: Node
    by: str = ""


class JobChanged(Struct, frozen=True, gc=False):
    """A job event. Changes to individual tasks are reported as ``TaskChanged`` instead."""

    index: int
    time_ms: int
    change: JobChange
    job: Job
    by: str = ""


class ClusterChanged(Struct, frozen=True, gc=False):
    """A cluster-wide operator action. ``message`` is visible to every role."""

    index: int
    time_ms: int
    change: ClusterChange
    message: str
    by: str = ""


class Assigned(Struct, frozen=True, gc=False):
    """The node must start this attempt, or queue it if the slot is busy."""

    index: int
    node: str
    incarnation: int
    task: Task
    attempt: Attempt


class StopRequested(Struct, frozen=True, gc=False):
    """The node must stop an attempt: SIGTERM, then SIGKILL after the grace period."""

    index: int
    node: str
    incarnation: int
    task_id: int
    token: FencingToken
    reason: StopReason


class SlotFreed(Struct, frozen=True, gc=False):
    """An attempt's outcome has been recorded, so its node may discard the attempt."""

    index: int
    node: str
    incarnation: int
    slot: int
    task_id: int
    token: FencingToken


class WaitingChanged(Struct, frozen=True, gc=False):
    """Tasks on this node became blocked or unblocked, which may change its number of free slots."""

    index: int
    node: str


class BlobsReleased(Struct, frozen=True, gc=False):
    """These blob records were deleted, and members should free the replicas promptly."""

    index: int
    records: tuple[BlobRecord, ...]


class MembersChanged(Struct, frozen=True, gc=False):
    """The membership changed to ``members``, dropping those in ``removed``."""

    index: int
    members: tuple[MemberRecord, ...]
    removed: tuple[MemberRecord, ...] = ()


Effect: TypeAlias = (
    TaskChanged
    | NodeChanged
    | JobChanged
    | ClusterChanged
    | Assigned
    | StopRequested
    | SlotFreed
    | WaitingChanged
    | BlobsReleased
    | MembersChanged
    | ConsistencyCheckDue
)
