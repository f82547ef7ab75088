"""Backup and restore: derive a new cluster's initial state from a backup, and redact old secrets from backups.

The old cluster may still be running, and tasks may have finished since the backup. The new cluster therefore fences off
all old nodes and attempts, and runs nothing until an operator uncordons its nodes.

Task ids skip ahead with the backup's age, because applications store ids that the backup cannot know. A fixed gap would
give two restores the same ids, and a random one would make them too long to type.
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
from raftd.scheduler.state.frozen import FrozenState
from raftd.scheduler.state.members import Bootstrap
from raftd.scheduler.state.model import Keys, Node, StopReason, Task, TaskSpec
from raftd.scheduler.state.replicated import ApplyContext
from raftd.scheduler.state.tables import PackedTask, SharedSpecTask, as_task, pack
from raftd.spec.file_names import RUNTIME_ENV
from raftd.spec.task_variables import NOT_IN_BACKUP, RUNTIME_ENV_VARIABLE, split_runtime_env

SKIPPED_IDS = 1_000_000
"""A restore skips this many ids, plus one per millisecond since the backup, so that no id refers to two tasks.

The old cluster may have allocated more ids after the backup, and so may an earlier restore of it.
"""

_PRESERVED_STOP_REASONS = (StopReason.CANCELLED, StopReason.TIMED_OUT)


def reset_cluster(ctx: ApplyContext, bootstrap: Bootstrap, stored_blobs: Collection[str]) -> None:
    """Turn a restored state into a new cluster's initial state.

    Args:
        bootstrap: the new cluster's id, epoch and members.
        stored_blobs: digests of the blobs present on all new members.
    """
    state = ctx.state
    for node in list(state.nodes.values()):
        _remove_node(ctx, node)
    state.bootstrap = bootstrap
    state.format = FORMAT  # an older version would derive a different state from the same backup
    state.removed_stores = frozenset()
    state.under_replicated_output = {}
    state.invitations = ()
    for task, schedule in state.schedules():  # otherwise the leader would cancel invited users' schedules
        state.replace_task(task, replace(task, schedule=replace(schedule, invitation="")))
    state.keys = Keys()
    add_initial_members(ctx, bootstrap)
    # The epoch is the time of the restore, and the same on all members.
    age_ms = max(0, bootstrap.epoch - state.wall_clock.wall_ms(state.cluster_time_ms))
    state.next_task_id += SKIPPED_IDS + age_ms
    state.next_job_id += SKIPPED_IDS + age_ms
    state.change_settings(replace(state.settings, cordon_new_nodes=1))
    members = tuple(sorted(member.name for member in bootstrap.members))
    for key, record in list(state.blobs.items()):
        if record.ref.digest in stored_blobs:
            state.put_blob(replace(record, locations=members, last_removed="", unreadable=()))
        else:
            # A stale record would make clients skip the upload, and admit tasks that need the missing blob.
            state.delete_blob(key)


def _remove_node(ctx: ApplyContext, node: Node) -> None:
    """Requeue a node's tasks and delete its record."""
    state = ctx.state
    for task_id in node.task_ids:
        task = state.tasks[task_id]
        attempt = task.attempts[-1]
        if attempt.stopping not in _PRESERVED_STOP_REASONS:
            # Treat this as a drain. Charging a crash could push the task over its crash limit.
            stopped = replace(attempt, stopping=StopReason.DRAINED)
            state.replace_task(task, replace(task, attempts=(*task.attempts[:-1], stopped)))
    node_lost(ctx, NodeLost(node.name, node.incarnation))
    if node.name in state.nodes:
        state.delete_node(state.nodes[node.name])


def find_retried_specs(frozen: FrozenState) -> set[TaskSpec]:
    """Return the specs of the finished tasks that have a checkpoint or a pending retry, including their dependents."""
    task_ids = {task_id for retry in frozen.head.retries for task_id in retry.worklist}
    reached: list[Task] = []
    dependents: dict[tuple[int | None, bool], list[Task]] = {}
    for task in (as_task(record) for chunk in frozen.tasks for record in chunk.values()):
        if task.id in task_ids or (task.checkpoint is not None and task.state.terminal):
            reached.append(task)
        elif task.upstream_failed:
            for dep in task.after:
                dependents.setdefault((dep.target, dep.job), []).append(task)
    owners = {retry.owner for retry in frozen.head.retries} | {task.spec.owner for task in reached}
    specs = set()
    jobs = {job.id: job for chunk in frozen.jobs for job in chunk.values()}
    for array in frozen.arrays:
        job = jobs[array.job_id]
        if job.unmaterialized and job.first_unmaterialized_id in task_ids:
            specs.add(array.spec)
            reached += dependents.pop((job.id, True), ())
    while reached:
        if (task := reached.pop()).spec.owner not in owners:
            continue
        specs.add(task.spec)
        reached += dependents.pop((task.id, False), ())
        reached += dependents.pop((task.job_id, True), ())
    return specs


def redact_environments(frozen: FrozenState) -> FrozenState:
    """Redact runtime environments that only finished tasks use: their encryption keys, values and blob records."""
    tasks = (as_task(record) for chunk in frozen.tasks for record in chunk.values())
    unfinished_jobs = {job.id for chunk in frozen.jobs for job in chunk.values() if not job.finished_at_ms}
    live_keys = {_environment_key(task.spec) for task in tasks if not task.state.terminal}
    live_keys |= {_environment_key(array.spec) for array in frozen.arrays if array.job_id in unfinished_jobs}
    live_keys |= {_environment_key(spec) for spec in find_retried_specs(frozen)}
    digests: set[str | None] = set()

    def redact(spec: TaskSpec) -> TaskSpec:
        if not spec.env or _environment_key(spec) in live_keys:
            return spec
        files = dict(spec.files)
        digests.add(files.pop(RUNTIME_ENV, None))
        env = dict.fromkeys(dict(spec.env), "") | {RUNTIME_ENV_VARIABLE: NOT_IN_BACKUP}
        return replace(spec, env=tuple(sorted(env.items())), files=tuple(files.items()))

    redacted = _map_specs(frozen, redact)
    blobs = tuple(
        {key: blob for key, blob in chunk.items() if blob.ref.digest not in digests} for chunk in frozen.blobs
    )
    return dataclasses.replace(redacted, blobs=blobs)


def _environment_key(spec: TaskSpec) -> str:
    """Identify a task's environment by its encryption key or, failing that, its values."""
    # Clients other than the SDK may store the values inline.
    return split_runtime_env(dict(spec.env).get(RUNTIME_ENV_VARIABLE, ""))[0] or repr(spec.env)


def _map_specs(frozen: FrozenState, transform: Callable[[TaskSpec], TaskSpec]) -> FrozenState:
    """Return the state with ``transform`` applied to every task and array spec."""
    memoized = cache(transform)  # preserve spec sharing among array tasks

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
