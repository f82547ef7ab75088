"""The replicated state, its methods for changes, and the context in which one entry is applied.

``State`` stores records and keeps the indexes up to date. The rules of the scheduler are in the modules that
``machine`` calls; only these may change the state.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from operator import add
from typing import Any, TypeVar

from msgspec.structs import replace

from raftd.base.formats import BASE_FORMAT
from raftd.scheduler.state import stored_strings
from raftd.scheduler.state.dates import Dates
from raftd.scheduler.state.expiry import ExpiryIndex
from raftd.scheduler.state.indexes import Indexes, blob_key, key_task_id, referenced_blobs, tasks_for_job
from raftd.scheduler.state.members import Genesis, MemberRecord
from raftd.scheduler.state.model import (
    BlobName,
    BlobRecord,
    Invitation,
    Job,
    Keys,
    LargeArray,
    Node,
    ReceivedFile,
    Record,
    Schedule,
    Settings,
    Task,
    TaskState,
    encoded_bytes,
)
from raftd.scheduler.state.node_slots import NodeSlots
from raftd.scheduler.state.replies import (
    ClusterChange,
    ClusterChanged,
    Effect,
    JobChange,
    JobChanged,
    NodeChange,
    NodeChanged,
    Reply,
    TaskChange,
    TaskChanged,
)
from raftd.scheduler.state.tables import PackedTask, RequestTable, Table, TaskTable, similar_runs

BLOB_BUCKETS = 251
"""The number of chunks in the table of blobs. It is a prime number, which spreads the keys evenly."""


class Counters(Record):
    """Counters that only grow.

    Attributes:
        token: the field ``counter`` of the last ``FencingToken``.
        next_request: number of the next request record.
        oldest_request: number of the oldest request record that has not expired.
    """

    token: int = 0
    next_task_id: int = 1
    next_job_id: int = 1
    next_request: int = 1
    oldest_request: int = 1


class Head(Record):
    """The parts of the state that are not in a table. ``State`` describes them."""

    genesis: Genesis
    applied_index: int
    cluster_time_ms: int
    counters: Counters
    settings: Settings
    kinds: tuple[str, ...]
    members: tuple[MemberRecord, ...]
    removed_stores: tuple[int, ...]
    dates: Dates
    invitations: tuple[Invitation, ...]
    format: int
    keys: Keys
    withdrawn_owners: tuple[str, ...]
    lacking_output: tuple[tuple[str, int], ...]


@dataclass(frozen=True, slots=True)
class FrozenState:
    """An immutable view of the state at one moment, for a snapshot.

    The chunks of the tables are shared with the live state: do not change them.
    """

    head: Head
    nodes: tuple[Node, ...]
    jobs: tuple[dict[int, Job], ...]
    tasks: tuple[dict[int, Task | PackedTask], ...]
    requests: tuple[dict[int, bytes], ...]
    blobs: tuple[dict[int, BlobRecord], ...]
    blob_names: tuple[BlobName, ...]
    arrays: tuple[LargeArray, ...] = ()


class State:
    """The whole replicated state.

    Attributes:
        cluster_time_ms: the latest time of any applied entry. It never goes back.
        dates: converts cluster time to dates for users.
        kinds: all task kinds that any node has ever offered, in the order of their appearance.
        members: the stores that take part in consensus, in the order in which they were added.
        removed_stores: ids of stores that were removed. They can never be members or executors again.
        lacking_output: by the name of each departing or removed member that has handed over its output, how many
            outputs it could not hand over, plus those of the attempts that have ended on it since then.
        nodes: nodes by name, in the order of their registration.
        invitations: the tokens of persons and workers, oldest first. Some may have expired or been withdrawn.
        keys: the keys that sign certificates.
        withdrawn_owners: the persons who may not submit any more, and so neither may their tasks.
        blob_names: names of blobs, oldest first. Removed names stay here, so that they never refer to other bytes.
        arrays: the large arrays by job id, oldest first.
        format: the format that the cluster uses (``raftd.base.formats``). It never goes back.
    """

    __slots__ = (
        "applied_index",
        "arrays",
        "blob_names",
        "blobs",
        "cluster_time_ms",
        "dates",
        "expiry",
        "format",
        "genesis",
        "indexes",
        "invitations",
        "jobs",
        "keys",
        "kinds",
        "lacking_output",
        "members",
        "next_job_id",
        "next_task_id",
        "nodes",
        "removed_stores",
        "requests",
        "settings",
        "tasks",
        "token_counter",
        "withdrawn_owners",
    )

    def __init__(self, settings: Settings | None = None) -> None:
        self.genesis = Genesis(cluster_id=0, epoch=0, members=())
        self.members: tuple[MemberRecord, ...] = ()
        self.removed_stores: frozenset[int] = frozenset()
        self.lacking_output: dict[str, int] = {}
        self.settings = settings or Settings()
        self.applied_index = 0
        self.cluster_time_ms = 0
        self.dates = Dates()
        self.invitations: tuple[Invitation, ...] = ()
        self.keys = Keys()
        self.withdrawn_owners: frozenset[str] = frozenset()
        self.format = BASE_FORMAT
        self.token_counter = 0
        self.next_task_id = 1
        self.next_job_id = 1
        self.kinds: dict[str, None] = {}
        self.nodes: dict[str, Node] = {}
        self.jobs: Table[Job] = Table()
        self.tasks = TaskTable()
        self.requests = RequestTable()
        self.blobs: Table[BlobRecord] = Table(buckets=BLOB_BUCKETS)
        self.blob_names: dict[str, BlobName] = {}
        self.arrays: dict[int, LargeArray] = {}
        self.indexes = Indexes(self.settings.ageing_ms)
        self.expiry = ExpiryIndex(self.jobs, self.tasks, self.indexes)

    @property
    def cluster_id(self) -> int:
        """The id of the cluster; 0 before the genesis entry is applied."""
        return self.genesis.cluster_id

    @property
    def epoch(self) -> int:
        """The epoch of the cluster, which is the first part of every fencing token."""
        return self.genesis.epoch

    @property
    def pending_count(self) -> int:
        """The number of tasks that users see as pending, also those of large arrays that have no records yet."""
        count = self.indexes.pending_count
        for job_id in self.arrays:
            job = self.jobs[job_id]
            count += 0 if job.stopping else job.uncreated
        return count

    @property
    def awaits_uncordon(self) -> bool:
        """Whether the cluster was made from a backup, and no node takes tasks yet. The old cluster may still run."""
        return bool(self.settings.cordon_new_nodes) and not any(node.is_ready for node in self.nodes.values())

    def schedules(self) -> Iterator[tuple[Task, Schedule]]:
        """Yield the schedules that have not ended, in the order of their next dates. They may be changed meanwhile."""
        for task in [self.tasks[key_task_id(key)] for key in self.indexes.schedules]:
            assert task.schedule is not None
            yield task, task.schedule

    def schedules_by_owner(self, owner: str) -> list[tuple[Task, Schedule]]:
        """Return the schedules of one owner that have not ended, the oldest first."""
        tasks = [self.tasks[task_id] for task_id in sorted(self.indexes.schedules_by_owner.get(owner, ()))]
        return [(task, task.schedule) for task in tasks if task.schedule is not None]

    def valid_invitations(self, now_ms: int) -> dict[str, Invitation]:
        """Return the invitations that have neither expired nor been withdrawn, by id."""
        return {invitation.id: invitation for invitation in self.invitations if invitation.is_valid(now_ms)}

    def advance_clock(self, time_ms: int) -> None:
        """Advance the cluster time, never backwards, and put the delayed tasks that may start now into the queue."""
        if time_ms <= self.cluster_time_ms:
            return
        indexes = self.indexes
        while (task_id := indexes.due(time_ms)) is not None:
            indexes.release(self.tasks[task_id])
        self.cluster_time_ms = indexes.now_ms = time_ms

    def add_clock_reading(self, time_ms: int, date_ms: int) -> None:
        """Store which date the leader's wall clock showed at a cluster time, to convert cluster times to dates.

        Call ``advance_clock`` afterwards.
        """
        self.dates = self.dates.with_reading(max(time_ms, self.cluster_time_ms), date_ms)

    def add_task(self, task: Task) -> None:
        """Add a new task."""
        self.tasks.put(task.id, task)
        self.indexes.add_task(task)
        for key in referenced_blobs(task):
            self.indexes.use_blob(key)
        if task.state.terminal:
            self.expiry.add_task(task)
        else:
            self.indexes.inputs.count(task, +1)

    def add_similar(self, tasks: Sequence[Task], packed: Sequence[PackedTask] = ()) -> None:
        """Add pending tasks, and update each index only once.

        Their ids must be consecutive, and higher than all others. They may differ only in their request ids, arguments
        and inline payloads, and in their indexes and values in an array.

        Args:
            packed: the same tasks as ``tables.pack`` encodes them, if the caller has that.
        """
        self.tasks.add_pending(tasks, packed, self.indexes.count(TaskState.PENDING))
        self.indexes.add_task(tasks[0], len(tasks))
        for key in referenced_blobs(tasks[0]):
            self.indexes.use_blob(key, len(tasks))
        self.indexes.inputs.add_similar(tasks)

    def replace_task(self, old: Task, new: Task) -> None:
        """Replace the record of a task."""
        self.indexes.remove_task(old)
        self.tasks.put(new.id, new)
        self.indexes.add_task(new)
        if new.state.terminal:
            self.expiry.add_task(new)
            self.indexes.inputs.count(old, -1)
        elif new.spec is not old.spec or new.values != old.values:
            self.indexes.inputs.count(old, -1)
            self.indexes.inputs.count(new, +1)
        # Other changes, such as the start of an attempt, do not change which blobs a task needs. Counting them again
        # would slow down every call and program, because their environments are blobs. Here and above, `is` only saves
        # time: counting an equal spec again changes nothing.
        if new.state.terminal or new.spec is not old.spec or new.stored != old.stored:
            before, after = referenced_blobs(old), referenced_blobs(new)
            if before != after:
                for key in after:
                    self.indexes.use_blob(key)
                self._release_blobs(before)

    def amend_task(self, old: Task, new: Task) -> None:
        """Replace the record of a task by one with the same state and blobs, and the same spec if it is unfinished."""
        self.indexes.remove_task(old)
        self.tasks.put(new.id, new)
        self.indexes.add_task(new)
        self.expiry.amend_task(old, new)

    def effective_task(self, task_id: int) -> Task | None:
        """Return a task, or the newest retry that has replaced it. None if one of these records was deleted."""
        task = self.tasks.get(task_id)
        while task is not None and task.replaced_by is not None:
            task = self.tasks.get(task.replaced_by)
        return task

    def unfinished_retries(self, job: Job, *, standalone_only: bool = False) -> list[int]:
        """Return the retries in a job that have not ended, or only those that have no job of their own.

        The tasks that the job reuses have lower ids, and are left out: they belong to an earlier job.
        """
        others = (
            [] if standalone_only else tasks_for_job(self.indexes.counted_in_jobs, job.id, job.first_task_id)
        )
        return others + tasks_for_job(self.indexes.counted_standalone, job.id, job.first_task_id)

    def remove_dependency(self, new: Task, target: int, job: bool) -> None:
        """Replace the record of a pending task by ``new``, which no longer depends on the task or job ``target``."""
        self.tasks.put(new.id, new)
        self.indexes.remove_dependency(new, target, job)

    def add_stored(self, task: Task, digest: str) -> None:
        """Keep a blob until the current attempt of a task has ended. Idempotent."""
        if digest not in task.stored:
            # ``replace_task`` would count all of the task's blobs again, and an attempt can store thousands.
            self.tasks.put(task.id, replace(task, stored=(*task.stored, digest)))
            self.indexes.use_blob(blob_key(digest))

    def delete_task(self, task: Task) -> None:
        """Delete the record of an ended task."""
        self.indexes.remove_task(task)
        self.expiry.remove_task(task)
        self.tasks.remove(task.id)
        self._release_blobs(referenced_blobs(task))

    def put_job(self, job: Job) -> None:
        """Add a job, or replace its record."""
        old = self.jobs.get(job.id)
        if old is None or old.finished_at_ms != job.finished_at_ms or old.size_bytes != job.size_bytes:
            if old is not None:
                self.indexes.count_job(old, -1)
            self.indexes.count_job(job, +1)
        self.jobs.put(job.id, job)
        self.expiry.put_job(old, job)
        was_unfinished = old is not None and old.is_unfinished
        if job.is_unfinished and not was_unfinished:
            self.indexes.unfinished_jobs.add(job.id)
        elif was_unfinished and not job.is_unfinished:
            self.indexes.unfinished_jobs.remove(job.id)

    def delete_job(self, job: Job) -> None:
        """Delete the record of a job, and its large array."""
        self._release_blobs(self._template_blobs(job))
        self.arrays.pop(job.id, None)
        self._release_blobs([blob_key(file.digest) for file in job.returned])
        self.indexes.count_job(job, -1)
        self.expiry.remove_job(job)
        self.jobs.remove(job.id)
        if job.is_unfinished:
            self.indexes.unfinished_jobs.remove(job.id)

    def add_large_array(self, array: LargeArray) -> None:
        """Add a large array. Its job must have a record."""
        self.arrays[array.job_id] = array
        for key in self._template_blobs(self.jobs[array.job_id]):
            self.indexes.use_blob(key)

    def count_created(self, job: Job, count: int) -> None:
        """Record that this many more tasks of a large array have got their records."""
        self.put_job(replace(job, uncreated=job.uncreated - count))
        if count == job.uncreated:
            self._release_blobs(self._template_blobs(job))

    def _template_blobs(self, job: Job) -> list[int]:
        # All tasks with a record can succeed before the next ones are created in the same entry. Files survive this
        # moment without a user, but a payload would be deleted at once.
        ref = self.arrays[job.id].spec.payload_ref if job.uncreated else None
        return [] if ref is None else [blob_key(ref.digest)]

    def retain_returned(self, job: Job, files: Sequence[ReceivedFile]) -> None:
        """Keep files that a task of an unfinished job has returned, although the record of the task is deleted."""
        for file in files:
            self.indexes.use_blob(blob_key(file.digest))
        size_bytes = job.size_bytes + encoded_bytes(*files)
        self.put_job(replace(job, returned=(*job.returned, *files), size_bytes=size_bytes))

    def release_returned(self, job: Job) -> None:
        """Do not keep the files in ``Job.returned`` any more."""
        self.put_job(replace(job, returned=(), size_bytes=job.size_bytes - encoded_bytes(*job.returned)))
        self._release_blobs([blob_key(file.digest) for file in job.returned])

    def put_node(self, node: Node) -> None:
        """Add a node, or replace its record."""
        old = self.nodes.get(node.name)
        if old is not None:
            self.indexes.remove_node(old)
        self.nodes[node.name] = node
        self.indexes.add_node(node)
        if old is None or old.labels is not node.labels or old.operator_labels is not node.operator_labels:
            self.indexes.relabel(old, node)

    def change_settings(self, settings: Settings) -> None:
        """Replace the settings."""
        ageing_ms, self.settings = self.settings.ageing_ms, settings
        if settings.ageing_ms != ageing_ms:
            self.indexes.rebuild_queue(settings.ageing_ms, self.tasks)

    def member(self, store_id: int) -> MemberRecord | None:
        """Return the member with this store, or None."""
        return next((member for member in self.members if member.store_id == store_id), None)

    def node_by_store(self, store_id: int) -> Node | None:
        """Return the node with this store, or None."""
        return next((node for node in self.nodes.values() if node.store_id == store_id), None)

    def is_removed(self, node: Node) -> bool:
        """Return whether a node is a removed member or a worker that is locked out. Its record ends with its lease."""
        return node.is_locked_out or node.store_id in self.removed_stores

    def admits(self, invitation: str, node: Node | None, now_ms: int) -> bool:
        """Return whether a worker may use the invitation with this id. ``node`` is the record of its store, if any.

        A valid invitation admits any store. All others admit only the stores that have registered with them.
        """
        if node is not None and node.invitation == invitation:
            return not node.is_locked_out
        return any(other.id == invitation and other.is_valid(now_ms) for other in self.invitations)

    def delete_node(self, node: Node) -> None:
        """Delete the record of a node, which must not have any tasks."""
        self.indexes.remove_node(node)
        self.indexes.relabel(node, None)
        del self.nodes[node.name]

    def blob(self, digest: str) -> BlobRecord | None:
        """Return the record of a blob, or None."""
        return self.blobs.get(blob_key(digest))

    def put_blob(self, record: BlobRecord) -> None:
        """Add the record of a blob, or replace it."""
        key = blob_key(record.ref.digest)
        if (old := self.blobs.get(key)) is not None:
            self.indexes.remove_holders(key, old.holders)
        self.blobs.put(key, record)
        self.indexes.blobs_by_holders.setdefault(record.holders, set()).add(key)

    def delete_blob(self, key: int) -> None:
        """Delete the record of a blob."""
        self.indexes.remove_holders(key, self.blobs[key].holders)
        self.blobs.remove(key)

    def put_blob_name(self, record: BlobName) -> None:
        """Add a name for a blob, or replace its record."""
        old = self.blob_names.get(record.name)
        self.blob_names[record.name] = record
        if not record.removed:
            self.indexes.use_blob(blob_key(record.digest))
        if old is not None and not old.removed:
            self._release_blobs([blob_key(old.digest)])

    def _release_blobs(self, keys: list[int]) -> None:
        """Count one user fewer for each blob. If that was the last, set ``used_at_ms``, or forget a payload at once."""
        for key in keys:
            self.indexes.release_blob(key)
            if key in self.indexes.blob_refcounts or (record := self.blobs.get(key)) is None:
                continue
            if record.is_payload:
                self.delete_blob(key)
            else:
                self.blobs.put(key, replace(record, used_at_ms=self.cluster_time_ms))

    def freeze(self) -> FrozenState:
        """Return an immutable view of the state. The cost is one reference for each node and each chunk of a table."""
        head = Head(
            genesis=self.genesis,
            applied_index=self.applied_index,
            cluster_time_ms=self.cluster_time_ms,
            counters=Counters(
                token=self.token_counter,
                next_task_id=self.next_task_id,
                next_job_id=self.next_job_id,
                next_request=self.requests.next_number,
                oldest_request=self.requests.oldest_number,
            ),
            settings=self.settings,
            kinds=tuple(self.kinds),
            members=self.members,
            removed_stores=tuple(sorted(self.removed_stores)),
            lacking_output=tuple(sorted(self.lacking_output.items())),
            dates=self.dates,
            invitations=self.invitations,
            keys=self.keys,
            withdrawn_owners=tuple(sorted(self.withdrawn_owners)),
            format=self.format,
        )
        return FrozenState(
            head=head,
            nodes=tuple(self.nodes.values()),
            jobs=self.jobs.freeze(),
            tasks=self.tasks.freeze(),
            requests=self.requests.freeze(),
            blobs=self.blobs.freeze(),
            blob_names=tuple(self.blob_names.values()),
            arrays=tuple(self.arrays.values()),
        )

    @classmethod
    def thaw(cls, frozen: FrozenState) -> State:
        """Return a state that is equal to the frozen one, with new indexes."""
        head = frozen.head
        state = cls(head.settings)
        state.genesis = head.genesis
        state.members = head.members
        state.removed_stores = frozenset(head.removed_stores)
        state.lacking_output = dict(head.lacking_output)
        state.applied_index = head.applied_index
        state.cluster_time_ms = state.indexes.now_ms = head.cluster_time_ms
        state.dates = head.dates
        state.invitations = head.invitations
        state.keys = head.keys
        state.withdrawn_owners = frozenset(head.withdrawn_owners)
        state.format = head.format
        state.token_counter = head.counters.token
        state.next_task_id = head.counters.next_task_id
        state.next_job_id = head.counters.next_job_id
        state.kinds = dict.fromkeys(head.kinds)
        for node in frozen.nodes:
            state.put_node(node)
        for jobs in frozen.jobs:
            for job in jobs.values():
                state.put_job(job)
                for file in job.returned:
                    state.indexes.use_blob(blob_key(file.digest))
        for tasks, packed in similar_runs(chain.from_iterable(chunk.values() for chunk in frozen.tasks)):
            if len(tasks) > 1:
                state.add_similar(tasks, packed)
            else:
                state.add_task(tasks[0])
        state.requests = RequestTable.thaw(
            frozen.requests, head.counters.oldest_request, head.counters.next_request
        )
        for blobs in frozen.blobs:
            for blob in blobs.values():
                state.put_blob(blob)
        for name in frozen.blob_names:
            state.put_blob_name(name)
        for array in frozen.arrays:
            state.add_large_array(array)
        state.expiry.refresh()
        return state


V = TypeVar("V", bound=Hashable)


class ApplyContext:
    """The context in which the commands of one log entry are applied.

    Attributes:
        index: index of the entry.
        now_ms: cluster time of the entry.
        random_u64: random number of the entry.
        created_count: how many tasks were created so far.
        effects: what the commands have changed so far. The module ``raftd.scheduler.state.replies`` defines the types.
        ended: tasks and jobs that have just ended. Their dependents are updated later
            (``dependencies.update_dependents``).
        finished_retries: those of these tasks that count in other jobs (``Task.counts_in``).
        slots: the slots of the nodes that commands have read or changed (``attempts.flush_slots``).
        replies: the replies to the previous commands of the entry.
        by: who has sent the current command, for its effects; empty if the cluster itself did.
    """

    __slots__ = (
        "_interned",
        "_job_deltas",
        "by",
        "created_count",
        "effects",
        "finished",
        "finished_retries",
        "index",
        "now_ms",
        "random_u64",
        "replies",
        "slots",
        "state",
    )

    def __init__(self, state: State, index: int, random_u64: int) -> None:
        self.state = state
        self.index = index
        self.now_ms = state.cluster_time_ms
        self.random_u64 = random_u64
        self.created_count = 0
        self.by = ""
        self.effects: list[Effect] = []
        self.finished: list[Task | Job] = []
        self.finished_retries: list[Task] = []
        self.replies: list[Reply] = []
        self.slots: dict[str, NodeSlots] = {}
        self._job_deltas: dict[int, list[int]] = {}
        self._interned: dict[Any, Any] = {}

    @property
    def has_changes(self) -> bool:
        """Whether there are changes of slots, jobs or dependents that are not in the state yet."""
        return bool(self.slots or self._job_deltas or self.finished or self.finished_retries)

    def node_slots(self, node: Node) -> NodeSlots:
        """Return the slots of a node, to change them."""
        slots = self.slots.get(node.name)
        if slots is None:
            slots = self.slots[node.name] = NodeSlots(node)
        return slots

    def intern(self, value: V) -> V:
        """Return ``value``, or an equal object from an earlier command of this entry, to store it only once."""
        interned: V = self._interned.setdefault(value, value)
        return interned

    def task_changed(self, change: TaskChange, task: Task, node: str = "", message: str = "") -> None:
        """Report that a task has changed, with a ``TaskChanged`` effect."""
        self.effects.append(TaskChanged(self.index, self.now_ms, change, task, node, message, self.by))
        if task.state.terminal:
            if self.state.indexes.dependents:
                self.finished.append(task)
            if task.counts_in:
                self.finished_retries.append(task)
            if task.spec.schedule_id:
                self._record_run_outcome(task)

    def _record_run_outcome(self, run: Task) -> None:
        # The schedule that has created the run may have been replaced by another one.
        for task, schedule in self.state.schedules_by_owner(run.spec.owner):
            if schedule.last_run == run.id:
                updated = replace(schedule, last_run_state=stored_strings.LAST_RUN_STATES[run.state])
                self.state.amend_task(task, replace(task, schedule=updated, changed_index=self.index))

    def change_node(self, change: NodeChange, node: Node) -> None:
        """Add or replace the record of a node, and report the change."""
        node = replace(node, changed_index=self.index)
        self.state.put_node(node)
        self.node_changed(change, node)

    def node_changed(self, change: NodeChange, node: Node) -> None:
        """Report that a node has changed, with a ``NodeChanged`` effect."""
        self.effects.append(NodeChanged(self.index, self.now_ms, change, node, self.by))

    def cluster_changed(self, change: ClusterChange, message: str) -> None:
        """Report what an operator has done, with a ``ClusterChanged`` effect."""
        self.effects.append(ClusterChanged(self.index, self.now_ms, change, message, self.by))

    def job_changed(self, change: JobChange, job: Job) -> None:
        """Report that a job has changed, with a ``JobChanged`` effect."""
        self.effects.append(JobChanged(self.index, self.now_ms, change, job, self.by))
        if change is JobChange.FINISHED and (self.state.indexes.dependents or job.returned):
            self.finished.append(job)

    def count_in_job(self, job_id: int | None, old: TaskState, new: TaskState, count: int = 1) -> None:
        """Count tasks of a job that have changed from one state to another. ``flush_jobs`` then updates the job."""
        if job_id is None:
            return
        deltas = self._job_deltas.get(job_id)
        if deltas is None:
            deltas = self._job_deltas[job_id] = [0] * 5
        deltas[_COUNTER_INDEX[old]] -= count
        deltas[_COUNTER_INDEX[new]] += count

    def flush_jobs(self) -> list[Job]:
        """Update the records of all jobs whose tasks have changed state (``count_in_job``), and return the new records.

        If all tasks of a job have ended, the job is finished.
        """
        changed, self._job_deltas = self._job_deltas, {}
        jobs = []
        for job_id, deltas in changed.items():
            if not any(deltas):
                continue
            job = self.state.jobs[job_id]
            before = (job.pending, job.running, job.succeeded, job.failed, job.cancelled)
            pending, running, succeeded, failed, cancelled = map(add, before, deltas)
            finished = not pending and not running
            job = replace(
                job,
                pending=pending,
                running=running,
                succeeded=succeeded,
                failed=failed,
                cancelled=cancelled,
                finished_at_ms=self.now_ms if finished else 0,
                changed_index=self.index,
            )
            self.state.put_job(job)
            jobs.append(job)
            if finished:
                self.job_changed(JobChange.FINISHED, job)
        return jobs


_COUNTER_INDEX = {
    TaskState.PENDING: 0,
    TaskState.RESERVED: 0,  # users see a reserved task as pending
    TaskState.RUNNING: 1,
    TaskState.SUCCEEDED: 2,
    TaskState.FAILED: 3,
    TaskState.CANCELLED: 4,
}
"""For each state, the position of its count in the record of a job."""


def prefetched_on(node: Node, slot: int) -> tuple[int, ...]:
    """Return the ids of the tasks that are reserved on a slot, the next one first."""
    return node.reserved[slot] if node.reserved else ()
