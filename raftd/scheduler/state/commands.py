"""The commands of the log: everything that can change the replicated state.

A command says what was observed (this node is lost) or what is wanted (create this task). ``apply`` checks it against
the state again. Many commands can share one log entry, a ``Batch``; they are applied in order, each on its own.

Each command has a number (``tag``) that identifies it in the log: never reuse one. docs/internals/formats.md says how
to change a command.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TypeAlias

from raftd.base.formats import FORMAT, RELEASE
from raftd.base.measured import NOT_MEASURED, Measured
from raftd.scheduler.state.model import (
    ArraySpec,
    AttemptOutcome,
    BlobRef,
    Condition,
    Dependency,
    Eligibility,
    FencingToken,
    Keys,
    NodeRole,
    Record,
    Schedule,
    StopReason,
    TaskSpec,
    TaskState,
)


class Header(Record):
    """The time and the random number that the leader adds to every entry.

    The state machine uses no other clock or random number, so that all nodes compute the same state.

    Attributes:
        cluster_time_ms: how long the cluster has been running, from an arbitrary start. It never goes back on one
            leader. If a new leader's time is lower than that of the state, ``apply`` keeps the time of the state.
        random_u64: spreads retries in time.
        format: the format of the entry (``raftd.base.formats``). A node that does not know it stops instead of
            guessing.
        release: the version of raftd that wrote the entry (``raftd.base.formats.release_number``).
        date_ms: the leader's wall clock as Unix milliseconds, to show dates to users only; 0 if unknown.
    """

    cluster_time_ms: int
    random_u64: int
    format: int = FORMAT
    release: int = RELEASE
    date_ms: int = 0


class RegisterNode(Record, tag=1):
    """Register an executor. After a restart of its node, the incarnation is higher, and all earlier attempts end.

    Attributes:
        out_of_memory: whether the node's machine has just run out of memory.
        heard_ms: when the leader last heard the earlier incarnation, whose attempts end at that time; 0 if it does not
            know.
        invitation, temporary, ends_at_ms: see ``Node``.
    """

    name: str
    store_id: int
    incarnation: int
    role: NodeRole
    slots: int
    labels: tuple[tuple[str, str], ...]
    kinds: tuple[str, ...]
    address: str
    out_of_memory: bool = False
    heard_ms: int = 0
    invitation: str = ""
    temporary: bool = False
    ends_at_ms: int = 0


class Variant(Record):
    """A further submission in a ``Submit``: the fields in which it differs from the first one (``merging``)."""

    request_id: str
    digest: bytes
    created_ms: int
    args: tuple[str, ...] = ()
    payload: bytes = b""
    payload_ref: BlobRef | None = None


class Submit(Record, tag=2):
    """Create one task, or an array of tasks as one job. The whole request is accepted or refused.

    Attributes:
        digest: digest of the request's content (``request_ids.request_digest``).
        created_ms: the earliest cluster time at which the client can have created the request id; 0 if the client did
            not say how old the id is.
        payload_holders: the nodes that have stored the payload, if it is a blob.
        schedule: for a spec with ``cron``, what the leader has found: its first dates and its invitation.
        variants: further submissions. Each is accepted or refused by itself, and the reply is a ``Merged``.
        replaces: the new schedule ends the one with the same owner and name, if there is one.
    """

    request_id: str
    digest: bytes
    created_ms: int
    spec: TaskSpec
    array: ArraySpec | None = None
    after: tuple[Dependency, ...] = ()
    payload_holders: tuple[str, ...] = ()
    schedule: Schedule | None = None
    variants: tuple[Variant, ...] = ()
    replaces: bool = False

    @property
    def requests(self) -> tuple[Submit | Variant, ...]:
        """For each submission, the record with its request id."""
        return (self, *self.variants)


class GraphEdge(Record):
    """A dependency on another task of the same graph. ``position`` is the place of that task in the graph, from 0."""

    position: int
    condition: Condition = Condition.OK


class GraphTask(Record):
    """One task of a graph.

    Attributes:
        after: dependencies on tasks of the same graph.
        after_others: dependencies on other tasks and jobs.
    """

    spec: TaskSpec
    after: tuple[GraphEdge, ...] = ()
    after_others: tuple[Dependency, ...] = ()


class SubmitGraph(Record, tag=9):
    """Create one job whose tasks depend on each other.

    The whole graph is accepted or refused; it must not have a cycle.

    Attributes:
        payload_holders: the nodes that have stored those payloads that are blobs.
    """

    request_id: str
    digest: bytes
    created_ms: int
    name: str
    tasks: tuple[GraphTask, ...]
    max_failures: int = 0
    payload_holders: tuple[str, ...] = ()


class Occupy(Record, tag=3):
    """Start an attempt of a pending task on a slot. ``apply`` assigns its number and fencing token.

    Attributes:
        extra_slots: further slots for a task that needs several, in ascending order.
        reserve: if the slot is occupied, let the attempt wait there for its turn (reserve it). Without this, the
            command is refused if the slot is occupied.
        seal: see ``Attempt``.
    """

    task_id: int
    node: str
    incarnation: int
    slot: int
    extra_slots: tuple[int, ...] = ()
    reserve: bool = False
    seal: bytes = b""


class OccupyNew(Record, tag=10):
    """Start an attempt of a task that a submission in the same batch creates, and that has no id yet.

    Attributes:
        position: position of the Submit in the batch, from 0. If that Submit was refused or was a repetition, this
            command is refused.
        offset: position of the task among those of the submission, or of its submission among merged ones, from 0.
    """

    position: int
    offset: int
    node: str
    incarnation: int
    slot: int
    extra_slots: tuple[int, ...] = ()
    seal: bytes = b""


class Retry(Record, tag=11):
    """Submit an ended task again, or the ended tasks of a job as a new job. For a schedule, create a run.

    Attributes:
        task_id: the task; 0 for a job.
        request_id, digest, created_ms: as in ``Submit``; the digest is ``request_ids.retry_digest``.
        job_id: the job; None for a task.
        failed_only: only tasks of the job that have not succeeded.
        memory_mib: the memory that the new tasks need; 0 means as before. Dependents that come back keep theirs.
    """

    task_id: int
    request_id: str
    digest: bytes
    created_ms: int
    job_id: int | None = None
    failed_only: bool = False
    memory_mib: int = 0


class Expire(Record, tag=12):
    """Fail a task that has not started within its queue timeout."""

    task_id: int


class Fire(Record, tag=28):
    """Create a run of a schedule. Dates are Unix milliseconds.

    Attributes:
        seen_date_ms: the last date that the leader saw. The command is refused if the schedule has another one.
        date_ms, next_date_ms: the latest time that has passed, which is the date of the run, and the time after it.
        merged: how many earlier times have passed without a run.
        is_reset: create no run, and let the last date go back to ``date_ms``, because it is far ahead of it.
        error: create no run, and let the schedule fail with this reason.
    """

    task_id: int
    seen_date_ms: int
    date_ms: int = 0
    next_date_ms: int = 0
    merged: int = 0
    is_reset: bool = False
    error: str = ""


class Purge(Record, tag=13):
    """Delete the records of ended tasks: either of the given tasks and jobs, or of all that ended before a time.

    Attributes:
        job_ids: jobs whose tasks have all ended.
        states: with ``ended_before_ms``, delete only tasks in these states; empty means all.
    """

    task_ids: tuple[int, ...] = ()
    job_ids: tuple[int, ...] = ()
    ended_before_ms: int = 0
    states: tuple[TaskState, ...] = ()


class SetEligibility(Record, tag=14):
    """Set whether a node accepts new attempts.

    Attributes:
        deadline_ms: for a drain, the cluster time at which running tasks are stopped and return to the queue; 0 means
            never.
        by: see ``Cancel``.
    """

    name: str
    eligibility: Eligibility
    deadline_ms: int = 0
    by: str = ""


class SetLabels(Record, tag=15):
    """Set and remove operator labels of a node. Labels from the node's own configuration do not change."""

    name: str
    set: tuple[tuple[str, str], ...] = ()
    remove: tuple[str, ...] = ()
    by: str = ""


class SetSettings(Record, tag=16):
    """Change replicated settings, as (name, value). Either all changes are made or none."""

    changes: tuple[tuple[str, int], ...]
    by: str = ""


class ForgetNode(Record, tag=17):
    """Delete the record of a lost worker that will not come back.

    Attributes:
        force: lock out its store for good, even if the worker is up. The record then stays until its lease ends.
    """

    name: str
    by: str = ""
    force: bool = False


class Vacate(Record, tag=4):
    """End an attempt. Refused unless it is the current attempt of the task and the token matches."""

    task_id: int
    attempt: int
    token: FencingToken
    outcome: AttemptOutcome
    reason: str = ""
    result: bytes | BlobRef | None = None
    blob_holders: tuple[str, ...] = ()
    started_at_ms: int = 0
    ended_at_ms: int = 0
    output_files: tuple[tuple[str, BlobRef], ...] = ()
    measured: Measured = NOT_MEASURED


class Cancel(Record, tag=5):
    """Cancel either one task or all tasks of a job.

    Attributes:
        by: who has sent the request: a person, a user or a task; empty if the cluster itself did.
    """

    task_id: int | None = None
    job_id: int | None = None
    reason: str = ""
    by: str = ""


class SetPriority(Record, tag=18):
    """Change the priority of either one task or all tasks of a job, if they have not ended."""

    priority: int
    task_id: int | None = None
    job_id: int | None = None


class SetPaused(Record, tag=39):
    """Pause or resume either one task or all tasks of a job, if they have not ended. ``by`` is as in ``Cancel``."""

    paused: bool
    task_id: int | None = None
    job_id: int | None = None
    by: str = ""


class MarkStopping(Record, tag=6):
    """Ask an attempt to stop. Its slot stays occupied until ``Vacate`` ends the attempt, or the node is lost."""

    task_id: int
    attempt: int
    token: FencingToken
    reason: StopReason


class NodeLost(Record, tag=7):
    """End the attempts of a node because its lease has expired. Their tasks return to the queue.

    Attributes:
        kept: attempts that go on, because they have a lease of their own. If there are none, this incarnation of the
            node is lost. Otherwise, it is unreachable and can register again.
        heard_ms: when the leader last heard the node; 0 if it does not know. The attempts end at that time.
        stopped: the worker has given up its lease, because it ends in good order. It has not started the attempts
            that it still has: they were placed while it was leaving.
    """

    name: str
    incarnation: int
    kept: tuple[FencingToken, ...] = ()
    heard_ms: int = 0
    stopped: bool = False


class DeclareDead(Record, tag=23):
    """End all attempts of an unreachable node at once, because an operator says that nothing runs there any more."""

    name: str
    by: str = ""


class RecordBlob(Record, tag=8):
    """Record that these nodes have stored a blob durably.

    Attributes:
        task_id: keep the blob until the current attempt of this task has ended (``Task.stored``); 0 for none. The
            attempt says this before it stores the blob, without holders.
        is_copy: the leader has made further copies. If the blob was deleted in the meantime, it stays deleted.
    """

    ref: BlobRef
    holders: tuple[str, ...]
    task_id: int = 0
    is_copy: bool = False


class DropCopies(Record, tag=36):
    """Take a member off the holders of blobs: it has lost its copies, and no other member could send it new ones."""

    name: str
    digests: tuple[str, ...]


class SetDeparting(Record, tag=37):
    """Set ``MemberRecord.departing``. Do nothing if there is no such member."""

    name: str
    departing: bool


class CountLackingOutput(Record, tag=38):
    """Record the result of a hand-over in ``State.lacking_output``. Do nothing if the member is not departing.

    Attributes:
        count: how many outputs the member could not hand over.
        count_before: the value when the hand-over began. Attempts that have ended since then stay counted.
    """

    name: str
    count: int
    count_before: int


class ForgetBlobs(Record, tag=19):
    """Delete blobs, except those to which a task or a name refers.

    Attributes:
        digests: the blobs.
        at_once: delete them even if ``Settings.blob_retention_ms`` has not passed since they were used.
    """

    digests: tuple[str, ...]
    at_once: bool = False


class NameBlob(Record, tag=20):
    """Give a blob a name. A blob that has a name is not deleted."""

    name: str
    digest: str


class RemoveBlobName(Record, tag=21):
    """Remove the name of a blob. The blob can then be deleted, unless a task or another name refers to it."""

    name: str


class SetWaiting(Record, tag=22):
    """Set which attempts of a node wait for other tasks. For each of them, the node can run one more attempt."""

    name: str
    incarnation: int
    attempts: tuple[FencingToken, ...]


class Invite(Record, tag=24):
    """Accept a new token. ``Invitation`` describes the fields.

    Attributes:
        duration_ms: how long the token is accepted; 0 for no limit.
    """

    name: str
    role: str
    token_digest: bytes
    duration_ms: int = 0
    by: str = ""


class Uninvite(Record, tag=25):
    """Withdraw an invitation: its token is not accepted any more, and its workers leave after their running tasks.

    The tokens of that person's attempts are refused, too.

    Attributes:
        now: lock out its workers at once.
    """

    name: str
    by: str = ""
    now: bool = False


class UseFormat(Record, tag=26):
    """Use a newer format from this entry on, because all nodes can read it.

    The entry itself has this format already. So a node with an older version stops here and says why.
    """

    format: int


class CompareStates(Record, tag=27):
    """Let all nodes compare their states after this entry (``raftd.node.consistency_check``). It changes nothing."""


class RecordBackup(Record, tag=35):
    """Report in the events that a node begins to send a backup. It changes nothing."""

    node: str
    by: str = ""


class ChangeKeys(Record, tag=30):
    """Take one step of a renewal of the signing key, unless the keys differ from ``before``.

    Attributes:
        by: see ``Cancel``.
    """

    before: Keys
    after: Keys
    by: str = ""


class MembershipChangeKind(IntEnum):
    """What a membership change does with a store."""

    ADD_VOTER = 1
    ADD_LEARNER = 2
    REMOVE = 3


class MembershipChange(Record):
    """A change to one store of the membership. It has its own type of log entry, so it is not a command.

    All changes of one entry take effect together.

    Attributes:
        name, address: the name and address of the store, if it is added.
        promote: whether a learner becomes a voter when it has caught up.
        replaces: id of the member that is removed when this store becomes a voter; 0 for none.
        by: see ``Cancel``.
    """

    kind: MembershipChangeKind
    store_id: int
    name: str = ""
    address: str = ""
    promote: bool = False
    replaces: int = 0
    by: str = ""


Command: TypeAlias = (
    RegisterNode
    | Submit
    | SubmitGraph
    | Retry
    | Occupy
    | OccupyNew
    | Vacate
    | Cancel
    | SetPriority
    | SetPaused
    | MarkStopping
    | Expire
    | Fire
    | Purge
    | NodeLost
    | DeclareDead
    | ForgetNode
    | SetEligibility
    | SetLabels
    | SetSettings
    | RecordBlob
    | DropCopies
    | SetDeparting
    | CountLackingOutput
    | ForgetBlobs
    | NameBlob
    | RemoveBlobName
    | SetWaiting
    | Invite
    | Uninvite
    | UseFormat
    | CompareStates
    | RecordBackup
    | ChangeKeys
)


class Batch(Record):
    """The content of one log entry: the header and the commands."""

    header: Header
    commands: tuple[Command, ...]
