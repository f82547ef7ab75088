"""Early deletion of the arguments and results of calls that their client has finished with.

The record of such a call stays, but stops referencing those blobs. Content addressing can give one blob several users,
so it is deleted only if nothing else references it and nobody relies on its retention period.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from raftd.scheduler.rules.blob_records import find_blob
from raftd.scheduler.state.commands import Release
from raftd.scheduler.state.indexes import blob_key
from raftd.scheduler.state.model import BlobRecord, Task, TaskState
from raftd.scheduler.state.replicated import ApplyContext, State
from raftd.scheduler.state.replies import Affected, BlobsReleased, Rejection, Reply
from raftd.spec.limits import MAX_RELEASED
from raftd.spec.records import BlobRef


def guard_release(command: Release) -> Rejection | None:
    """Bound the number of records that one entry looks up."""
    if max(len(command.task_ids) + len(command.delivered_ids), len(command.digests)) > MAX_RELEASED:
        message = f"cannot release more than {MAX_RELEASED} tasks or blobs"
        return Rejection("invalid_request", message, "split it into several requests")
    return None


def release(ctx: ApplyContext, command: Release) -> Reply:
    """Release calls, delete the blobs that this leaves unused, and reply with the number of calls. Idempotent."""
    if rejection := guard_release(command):
        return rejection
    state, digests, count = ctx.state, list(command.digests), 0
    payloads = []
    for task in _iter_releasable(state, (*command.task_ids, *command.delivered_ids)):
        digests += state.drop_delivered_files(task)
    for task in _iter_releasable(state, command.task_ids):
        state.release_task(task)
        count += 1
        if isinstance(task.result, BlobRef):
            digests.append(task.result.digest)
        if task.state is TaskState.SUCCEEDED and task.spec.payload_ref is not None:
            payloads.append(BlobRecord(task.spec.payload_ref, ()))  # success has deleted its record
    discard_blobs(ctx, digests, payloads)
    return Affected(count, None)


def _iter_releasable(state: State, task_ids: Iterable[int]) -> Iterator[Task]:
    """Look up each task only when it is its turn, because an id may be repeated."""
    return filter(_is_releasable, filter(None, map(state.tasks.get, task_ids)))


def _is_releasable(task: Task) -> bool:
    """Return whether a task is a single call that has finished or is stopping.

    A release can arrive late. After a retry, its sender has not seen the outcome.
    """
    if task.released or task.job_id is not None or task.spec.keep_result or task.attempts_before_retry:
        return False
    return task.state.terminal or (task.current is not None and task.current.stopping is not None)


def discard_blobs(ctx: ApplyContext, digests: Iterable[str], deleted: Iterable[BlobRecord] = ()) -> None:
    """Delete those of the blobs that are unused, without waiting for ``Settings.blob_retention_ms``.

    Args:
        deleted: further blobs whose replicas the members should delete early.
    """
    state, records = ctx.state, list(deleted)
    for digest in digests:
        record = find_blob(state, digest)
        if record and not record.outlives_release and blob_key(digest) not in state.indexes.blob_refcounts:
            state.delete_blob(blob_key(digest))
            records.append(record)
    if records:
        ctx.effects.append(BlobsReleased(ctx.index, tuple(records)))
