"""What applying a log entry returns: a reply to each command, and the effects, which say what has changed.

An expected refusal is a reply too, never an exception. Effects are for watchers and for the leader. Each one contains
the records as they are after the change. Only the leader acts on ``Assigned``, ``StopRequested`` and ``SlotFreed``.
When a node replays its log, nothing acts on effects.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TypeAlias

from msgspec import Struct

from raftd.scheduler.state.members import MemberRecord
from raftd.scheduler.state.model import Attempt, BlobRef, FencingToken, Job, Node, StopReason, Task, TaskState


class Rejection(Struct, frozen=True, gc=False):
    """The command was refused and has changed nothing.

    Attributes:
        code: the code of the matching class in ``raftd.errors``.
        message: what was refused and why, in one line.
        try_: what the user can do next, in one line; may be empty.
        retryable: whether the same command may be accepted later.
    """

    code: str
    message: str
    try_: str = ""
    retryable: bool = False


def task_not_found(task_id: int) -> Rejection:
    """Return the refusal of a command that names a task without a record."""
    return Rejection("task_not_found", f"no task t{task_id}")


def job_not_found(job_id: int) -> Rejection:
    """Return the refusal of a command that names a job without a record."""
    return Rejection("job_not_found", f"no job j{job_id}")


class Registered(Struct, frozen=True, gc=False):
    """The reply to RegisterNode.

    Attributes:
        repeated: this incarnation was registered before, and its attempts continue.
    """

    name: str
    incarnation: int
    repeated: bool = False


class Accepted(Struct, frozen=True, gc=False):
    """The reply to a submission or a retry: the tasks that it has created.

    Attributes:
        duplicate: the request was accepted before; this is the same answer again.
        revived_count: how many cancelled tasks a retry has brought back. Their ids follow ``task_ids``.
        note: why it has not brought back others. A repeated answer does not contain this.
    """

    first_task_id: int
    count: int
    job_id: int | None = None
    duplicate: bool = False
    revived_count: int = 0
    note: str = ""

    @property
    def task_ids(self) -> range:
        """The task ids, in the order of the array indices or of the positions in the graph."""
        return range(self.first_task_id, self.first_task_id + self.count)


class Merged(Struct, frozen=True, gc=False):
    """The reply to a Submit with variants: one reply for each of its submissions, in order."""

    replies: tuple[Accepted | Rejection, ...]


class Occupied(Struct, frozen=True, gc=False):
    """The reply to Occupy: the attempt has started on its slot, or waits until the slot is free."""

    task_id: int
    attempt: int
    token: FencingToken


class Vacated(Struct, frozen=True, gc=False):
    """The reply to Vacate: the command has ended the attempt, and the task is now in this state."""

    task_id: int
    state: TaskState


class Affected(Struct, frozen=True, gc=False):
    """The reply to commands that change several records, such as Cancel, SetPriority and ForgetBlobs.

    Attributes:
        count: how many records have changed. For a Cancel: how many tasks were cancelled or asked to stop.
        state: the new state of the task; None for a job.
    """

    count: int
    state: TaskState | None


class Marked(Struct, frozen=True, gc=False):
    """The reply to MarkStopping: the attempt has been asked to stop."""

    task_id: int


class Lost(Struct, frozen=True, gc=False):
    """The reply to NodeLost: the node is marked as lost or unreachable.

    Attributes:
        attempts: how many of its running and reserved attempts have ended.
    """

    name: str
    attempts: int


class Recorded(Struct, frozen=True, gc=False):
    """The reply to RecordBlob.

    Attributes:
        holders: names of all nodes that have the blob, sorted.
    """

    digest: str
    holders: tuple[str, ...]


class Named(Struct, frozen=True, gc=False):
    """The reply to NameBlob: the blob has this name."""

    name: str
    ref: BlobRef


class Expired(Struct, frozen=True, gc=False):
    """The reply to Expire: the task has failed, because it did not start within its queue timeout."""

    task_id: int


class Purged(Struct, frozen=True, gc=False):
    """The reply to Purge.

    Attributes:
        count: how many records were deleted.
        refused: the ids that were not deleted, such as t17, each with the reason.
    """

    count: int
    refused: tuple[tuple[str, Rejection], ...] = ()


class NodeUpdated(Struct, frozen=True, gc=False):
    """The reply to commands that change a node: SetEligibility, SetLabels, SetWaiting and DeclareDead.

    Attributes:
        running: how many tasks run on the node. For SetWaiting: how many of them wait for other tasks.
    """

    name: str
    running: int


class NodeDeleted(Struct, frozen=True, gc=False):
    """The reply to ForgetNode: the record of the node is deleted."""

    name: str


class Uninvited(Struct, frozen=True, gc=False):
    """The reply to Uninvite: the workers of the invitation, each with the number of tasks that run on it."""

    workers: tuple[NodeUpdated, ...]


class SettingsUpdated(Struct, frozen=True, gc=False):
    """The reply to SetSettings: the settings are changed."""


class ComparisonDue(Struct, frozen=True, gc=False):
    """The reply to CompareStates, and its effect: each node must compute the digest of its state after this entry."""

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
    | Uninvited
    | SettingsUpdated
    | ComparisonDue
)


class TaskChange(StrEnum):
    """What happened to a task. The Watch stream sends these values to clients."""

    SUBMITTED = "submitted"
    RELEASED = "released"
    """All dependencies of the task have ended. There is no event while some of them remain."""
    FIRED = "fired"
    """A schedule has created a run."""
    RESET = "reset"
    """A schedule goes on from now, because its last date was far ahead of the leader's clock."""
    SKIPPED = "skipped"
    """A schedule has reached a date while it is paused, or one that has had its run before a reset."""
    PAUSED = "paused"
    RESUMED = "resumed"
    RUNNING = "running"
    RETRYING = "retrying"
    """The task is pending again after an attempt."""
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
"""What to report if a task or its attempt has ended, for each state that the task can then have."""


class NodeChange(StrEnum):
    """What happened to a node. The Watch stream sends these values to clients."""

    UP = "node_up"
    """The node has registered with a new incarnation, or was unreachable and has come back."""
    UPDATED = "node_updated"
    LOST = "node_lost"
    STOPPED = "node_stopped"
    """A worker has ended in good order."""
    UNREACHABLE = "node_unreachable"
    """The lease of the node has expired, but some of its attempts go on, because their own leases have not."""
    REMOVED = "node_removed"
    """The node is not a member any more, a worker was locked out, or the record of a worker was deleted."""


class JobChange(StrEnum):
    """What happened to a job."""

    SUBMITTED = "submitted"
    STOPPING = "stopping"
    """The job was cancelled or has reached its max_failures."""
    PAUSED = "paused"
    RESUMED = "resumed"
    FINISHED = "finished"
    """All of the job's own tasks have ended. It comes again when its retries and reused tasks have ended later."""


class ClusterChange(StrEnum):
    """What an operator has done to the whole cluster. The Watch stream sends these values to clients."""

    INVITED = "invited"
    UNINVITED = "uninvited"
    SETTINGS = "settings"
    KEY_REPLACED = "key_replaced"
    BACKUP = "backup"


class TaskChanged(Struct, frozen=True, gc=False):
    """A task has changed.

    Attributes:
        node: the node on which it happened; empty if it did not happen on a node.
        by: who has caused it (``commands.Cancel``); empty if the cluster itself did.
    """

    index: int
    time_ms: int
    change: TaskChange
    task: Task
    node: str = ""
    message: str = ""
    by: str = ""


class NodeChanged(Struct, frozen=True, gc=False):
    """A node has changed."""

    index: int
    time_ms: int
    change: NodeChange
    node: Node
    by: str = ""


class JobChanged(Struct, frozen=True, gc=False):
    """A job has changed. A change of one of its tasks is reported as ``TaskChanged``, not here."""

    index: int
    time_ms: int
    change: JobChange
    job: Job
    by: str = ""


class ClusterChanged(Struct, frozen=True, gc=False):
    """An operator has done something to the whole cluster. All roles see ``message``."""

    index: int
    time_ms: int
    change: ClusterChange
    message: str
    by: str = ""


class Assigned(Struct, frozen=True, gc=False):
    """The node must start this attempt. If the slot is busy, the attempt waits there for its turn."""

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
    """The end of an attempt is recorded in the state, so the attempt's node may forget it."""

    index: int
    node: str
    incarnation: int
    slot: int
    task_id: int
    token: FencingToken


class WaitingChanged(Struct, frozen=True, gc=False):
    """Tasks on this node have begun or stopped waiting for other tasks.

    Another task can run in the place of a waiting one, so the number of free slots may have changed.
    """

    index: int
    node: str


class MembersChanged(Struct, frozen=True, gc=False):
    """The membership has changed.

    Attributes:
        removed: members that were removed by this change.
    """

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
    | MembersChanged
    | ComparisonDue
)
