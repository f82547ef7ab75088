"""Turn the state in a backup into the first state of a new cluster, and keep old passwords out of backups.

The old cluster may still run somewhere, and tasks may have ended since the backup was made. So the new cluster accepts
no old node and no old attempt, and starts nothing until an operator says so.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection
from functools import cache

from msgspec.structs import replace

from raftd.base.formats import FORMAT
from raftd.scheduler.rules.membership import add_initial_members
from raftd.scheduler.rules.nodes import node_lost
from raftd.scheduler.state.commands import NodeLost
from raftd.scheduler.state.file_names import (
    NOT_IN_BACKUP,
    SURROUNDINGS,
    SURROUNDINGS_VARIABLE,
    split_surroundings,
)
from raftd.scheduler.state.members import Genesis
from raftd.scheduler.state.model import Keys, Node, StopReason, Task, TaskSpec
from raftd.scheduler.state.replicated import ApplyContext, FrozenState
from raftd.scheduler.state.tables import PackedTask, SharedSpecTask, as_task, pack

SKIPPED_IDS = 1_000_000
"""The old cluster may have given ids to further tasks after the backup. The new cluster does not use these ids, so that
an id in somebody's notes never names another task."""

_KEPT_REASONS = (StopReason.CANCELLED, StopReason.TIMED_OUT)


def reset_cluster(ctx: ApplyContext, genesis: Genesis, stored_blobs: Collection[str]) -> None:
    """Make the state that of a new cluster.

    Args:
        genesis: the id, the epoch and the members of the new cluster.
        stored_blobs: the digests of the blobs that all members of the new cluster have.
    """
    state = ctx.state
    for node in list(state.nodes.values()):
        _remove_node(ctx, node)
    state.genesis = genesis
    state.format = FORMAT  # an older version would compute another state from the same backup
    state.removed_stores = frozenset()
    state.lacking_output = {}
    state.invitations = ()
    for task, schedule in state.schedules():  # or the leader would cancel those of all invited persons
        state.replace_task(task, replace(task, schedule=replace(schedule, invitation="")))
    state.keys = Keys()
    add_initial_members(ctx, genesis)
    state.next_task_id += SKIPPED_IDS
    state.next_job_id += SKIPPED_IDS
    state.change_settings(replace(state.settings, cordon_new_nodes=1))
    members = tuple(sorted(member.name for member in genesis.members))
    for key, record in list(state.blobs.items()):
        if record.ref.digest in stored_blobs:
            state.put_blob(replace(record, holders=members, last_removed=""))
        else:
            # With a record, clients would not send the blob again, and new tasks that need it would be accepted.
            state.delete_blob(key)


def _remove_node(ctx: ApplyContext, node: Node) -> None:
    """Put the tasks of a node back into the queue, and delete its record."""
    state = ctx.state
    for task_id in node.task_ids:
        task = state.tasks[task_id]
        attempt = task.attempts[-1]
        if attempt.stopping not in _KEPT_REASONS:
            # The node did not crash. Without this, the task could exceed its limit of crashes, and would fail.
            stopped = replace(attempt, stopping=StopReason.DRAINED)
            state.replace_task(task, replace(task, attempts=(*task.attempts[:-1], stopped)))
    node_lost(ctx, NodeLost(node.name, node.incarnation))
    if node.name in state.nodes:
        state.delete_node(state.nodes[node.name])


def redact_environments(frozen: FrozenState) -> FrozenState:
    """Remove the environments that only ended tasks have: their keys and values, and the records of their blobs."""
    tasks = (as_task(record) for chunk in frozen.tasks for record in chunk.values())
    unfinished_jobs = {job.id for chunk in frozen.jobs for job in chunk.values() if not job.finished_at_ms}
    needed = {_environment_key(task.spec) for task in tasks if not task.state.terminal}
    needed |= {_environment_key(array.spec) for array in frozen.arrays if array.job_id in unfinished_jobs}
    digests: set[str | None] = set()

    def redact(spec: TaskSpec) -> TaskSpec:
        if not spec.env or _environment_key(spec) in needed:
            return spec
        files = dict(spec.files)
        digests.add(files.pop(SURROUNDINGS, None))
        env = dict.fromkeys(dict(spec.env), "") | {SURROUNDINGS_VARIABLE: NOT_IN_BACKUP}
        directory, _, variables = spec.surroundings_digest.partition(":")
        if variables:  # with their digest, a reader could test guesses of a password
            spec = replace(spec, surroundings_digest=f"{directory}:{NOT_IN_BACKUP}")
        return replace(spec, env=tuple(sorted(env.items())), files=tuple(files.items()))

    changed = _map_specs(frozen, redact)
    blobs = tuple(
        {key: blob for key, blob in chunk.items() if blob.ref.digest not in digests} for chunk in frozen.blobs
    )
    return dataclasses.replace(changed, blobs=blobs)


def _environment_key(spec: TaskSpec) -> str:
    """Return a text that is equal for tasks with the same environment: its key, or else its values."""
    # Clients other than the SDK may put the values into the record.
    return split_surroundings(dict(spec.env).get(SURROUNDINGS_VARIABLE, ""))[0] or repr(spec.env)


def _map_specs(frozen: FrozenState, transform: Callable[[TaskSpec], TaskSpec]) -> FrozenState:
    """Return the state with changed specs of all tasks and arrays."""
    memoized = cache(transform)  # tasks of an array share one spec, and must also share the new one

    def map_task(record: Task | PackedTask) -> Task | PackedTask:
        if isinstance(record, SharedSpecTask):
            return SharedSpecTask(memoized(record.spec), record.request_id, record.data)
        task = as_task(record)
        spec = transform(task.spec)
        return record if spec == task.spec else pack(replace(task, spec=spec))

    return dataclasses.replace(
        frozen,
        tasks=tuple({key: map_task(record) for key, record in chunk.items()} for chunk in frozen.tasks),
        arrays=tuple(replace(array, spec=memoized(array.spec)) for array in frozen.arrays),
    )
