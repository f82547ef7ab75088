"""Tasks that depend on other tasks or jobs: what a submission may depend on, and what happens when a dependency ends.

The record of a pending task lists only dependencies that have not ended. The command that ends a task or job also
removes it from the records of its dependents. The record of the ended task is deleted later.

For its dependents, a job consists of its tasks and those that it reuses, with retries in place of those that have not
succeeded. So they can wait for a job that has ended itself. Only then can the record of a dependency be deleted before
its dependents start.

A task cannot wait for itself: a submission can only depend on tasks that exist already, and a graph with a cycle is
refused. There is one exception. If an array has a ``max_running``, the tasks over this limit depend on their own job,
which keeps them out of the queue. ``release_throttled`` removes this dependency when another task of the array has ended.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from raftd.scheduler.rules.cancellation import count_failed_retry, finish_pending, stop_job
from raftd.scheduler.rules.upstream_files import UpstreamFiles, input_sources, validate_source
from raftd.scheduler.state import stored_strings
from raftd.scheduler.state.indexes import dependency_key, key_task_id
from raftd.scheduler.state.model import Condition, Dependency, Job, Task, TaskSpec, TaskState, Value
from raftd.scheduler.state.replicated import ApplyContext, State
from raftd.scheduler.state.replies import JobChange, Rejection, TaskChange

MAX_EDGES = 100_000
"""The maximum number of dependencies of one submission: the sum over all of its tasks."""

_UNMET_PER_TASK = 8
"""The maximum number of unmet dependencies of all pending tasks is ``Settings.max_queue`` multiplied by this."""


@dataclass(frozen=True, slots=True)
class Resolution:
    """The dependencies of a new task, compared with the current state.

    Attributes:
        unmet: dependencies that have not ended or can never be met, and those in ``finished``.
        cancel_reason: why the task can never run, because a dependency has ended in the wrong way; or empty.
        ended: tasks and jobs that have succeeded, and whose files the task still has to get. After the new task was
            created, add them to ``ApplyContext.finished``, as if they had just ended.
    """

    unmet: tuple[Dependency, ...] = ()
    cancel_reason: str = ""
    finished: tuple[Task | Job, ...] = ()


_NO_DEPENDENCIES = Resolution()


def merge_duplicates(after: Sequence[Dependency]) -> tuple[Dependency, ...]:
    """Merge dependencies on the same task or job. If one of them requires a certain end, the merged one does, too."""
    merged: dict[tuple[bool, int], Dependency] = {}
    for dep in after:
        previous = merged.get((dep.job, dep.target))
        if previous is None or previous.condition is Condition.ANY:
            merged[dep.job, dep.target] = dep
    return tuple(merged.values())


def validate_conditions(after: Sequence[Dependency]) -> Rejection | None:
    """Return why one task cannot have dependencies with these conditions, or None."""
    if any(dep.condition is Condition.EACH for dep in after):
        return Rejection(
            "invalid_request",
            "--after-each needs two arrays: the earlier job, and this one",
            "--after instead",
        )
    must_fail = {(dep.job, dep.target) for dep in after if dep.condition is Condition.FAILED}
    if any(dep.condition is Condition.OK and (dep.job, dep.target) in must_fail for dep in after):
        return Rejection(
            "invalid_request",
            "the task could never start: the same task or job must both fail and succeed",
            "leave out one of the two; --in requires success, too",
        )
    return None


def validate_edges(state: State, count: int) -> Rejection | None:
    """Return why a submission with this many dependencies in total is refused, or None."""
    if count > MAX_EDGES:
        return Rejection(
            "invalid_request",
            f"the tasks have {count} dependencies in total, the limit is {MAX_EDGES}",
            "submit one task that has these dependencies, and let the other tasks depend only on it",
        )
    unmet, limit = (
        len(state.indexes.dependents),
        _UNMET_PER_TASK * state.settings.max_queue,
    )
    if count and unmet + count > limit:
        return Rejection(
            "queue_full",
            f"the pending tasks have {unmet} dependencies in total, the limit is {limit}",
            "try again when tasks have ended",
            retryable=True,
        )
    return None


def resolve_dependencies(
    state: State, after: Sequence[Dependency], inputs: Sequence[str] = ()
) -> Resolution | Rejection:
    """Compare the dependencies of a new task with the state.

    Refuse dependencies on tasks and jobs that do not exist (any more).

    Args:
        inputs: see ``TaskSpec``. The task also depends on the tasks and jobs that return these files.
    """
    unmet: list[Dependency] = []
    finished: list[Task | Job] = []
    cancel_reason = ""
    sources = input_sources(inputs)
    if (rejection := validate_conditions((*after, *sources))) is not None:
        return rejection
    for dep in merge_duplicates((*after, *sources)):
        target = state.jobs.get(dep.target) if dep.job else state.tasks.get(dep.target)
        if target is None:
            name, code = (
                (f"j{dep.target}", "job_not_found") if dep.job else (f"t{dep.target}", "task_not_found")
            )
            if dep in sources:
                return Rejection(
                    code,
                    f"there are no files of {name}: it does not exist, or its record was deleted",
                    "raftctl task list",
                )
            return Rejection(
                code,
                f"the task depends on {name}, which does not exist",
                "leave out dependencies that have ended",
            )
        if isinstance(target, Task) and target.spec.cron:
            return Rejection(
                "invalid_request",
                f"a task cannot depend on t{target.id}, which is a schedule",
                f"name its last run (raftctl task info t{target.id}), or schedule both: --cron ... 'FIRST && SECOND'",
            )
        is_source = dep in sources
        if is_source and (rejection := validate_source(state, target)) is not None:
            return rejection
        if not _is_finished(target):
            unmet.append(dep)
        elif not _is_met(dep.condition, target):
            cancel_reason = cancel_reason or _cancel_reason(target)
            unmet.append(dep)
        elif is_source:
            unmet.append(dep)
            finished.append(target)
    return Resolution(tuple(unmet), cancel_reason, tuple(finished))


def resolve_task(
    state: State,
    after: Sequence[Dependency],
    spec: TaskSpec,
    index: int | None = None,
    values: Sequence[Value] = (),
    file_cache: dict[tuple[bool, int], UpstreamFiles] | None = None,
) -> Resolution | Rejection:
    """Return the dependencies of new tasks, or why they or the files that they get now are refused.

    Args:
        spec, index, values: those of the first of these tasks.
        returned: the files of earlier tasks and jobs that were already read for other tasks of the same request. This
            function adds those that it reads.
    """
    if not after and not spec.inputs:
        return _NO_DEPENDENCIES
    resolution = resolve_dependencies(state, after, spec.inputs)
    if isinstance(resolution, Resolution):
        file_cache = {} if file_cache is None else file_cache
        for source in resolution.finished:
            files = file_cache.setdefault((isinstance(source, Job), source.id), UpstreamFiles(state, source))
            bound = files.bind(spec, index, values)
            if isinstance(bound, str):
                if isinstance(source, Task):
                    return Rejection("blob_not_found", bound, f"raftctl task info t{source.id}")
                return Rejection("blob_not_found", bound, f"raftctl task list --job j{source.id}")
    return resolution


def update_dependents(ctx: ApplyContext) -> None:
    """Update all tasks that depend on tasks and jobs that have just ended.

    This can end further tasks, which are appended to ``ctx.finished`` while the loop runs. Recursion would be too deep,
    because a chain of dependencies can be as long as the queue.
    """
    _count_retries(ctx)
    for upstream in ctx.finished:
        if isinstance(upstream, Task) or _is_finished(upstream := ctx.state.jobs[upstream.id]):
            _propagate(ctx, upstream)
    ctx.finished.clear()


def _count_retries(ctx: ApplyContext) -> None:
    """Update the jobs for which retries and reused tasks count (``Task.counts_in``), after these have ended."""
    state, retries, ctx.finished_retries = ctx.state, ctx.finished_retries, []
    for task in retries:
        for job in filter(None, map(state.jobs.get, task.counts_in)):
            _count_retry(ctx, job, task)
    for job_id in dict.fromkeys([job_id for task in retries for job_id in task.counts_in]):
        if job_id in state.jobs:
            ctx.finished.append(state.jobs[job_id])
            continue
        reason = stored_strings.DEPENDENCY_EVICTED.format(id=job_id)
        dependents = [state.tasks[task_id] for task_id in state.indexes.find_dependents(job_id, True)]
        for task in dependents:
            finish_pending(ctx, task, TaskState.CANCELLED, reason)
        for large_id in sorted({task.job_id or 0 for task in dependents} & state.arrays.keys()):
            stop_job(ctx, state.jobs[large_id], reason)


def _count_retry(ctx: ApplyContext, job: Job, task: Task) -> None:
    job = replace(
        job,
        retrying=job.retrying - 1,
        repaired=job.repaired + _succeeded(task),
        more_cancelled=job.more_cancelled + (task.state is TaskState.CANCELLED),
        finished_at_ms=job.finished_at_ms and ctx.now_ms,
        changed_index=ctx.index,
    )
    ctx.state.put_job(job)
    if not job.is_unfinished:
        ctx.job_changed(JobChange.FINISHED, job)
    elif job.max_failures and task.state is TaskState.FAILED and task.job_id is None:
        count_failed_retry(ctx, job)


def _propagate(ctx: ApplyContext, upstream: Task | Job) -> None:
    state = ctx.state
    job = isinstance(upstream, Job)
    before: tuple[Dependency, ...] = ()
    remaining: tuple[Dependency, ...] = ()
    condition = Condition.ANY
    files = UpstreamFiles(state, upstream)
    for task_id in state.indexes.find_dependents(upstream.id, job):
        task = state.tasks[task_id]
        if task.after is not before:
            # The tasks of an array share one tuple of dependencies. Compute the new tuple once, so that they still
            # share it.
            before = task.after
            condition = next(dep.condition for dep in before if dep.target == upstream.id and dep.job == job)
            remaining = tuple([dep for dep in before if dep.target != upstream.id or dep.job != job])
        if not _is_met(condition, upstream):
            finish_pending(ctx, task, TaskState.CANCELLED, _cancel_reason(upstream), revivable=True)
            continue
        spec = files.bind(task.spec, task.array_index, task.values) if task.spec.inputs else task.spec
        if isinstance(spec, str):
            finish_pending(ctx, task, TaskState.FAILED, spec)
        else:
            _drop_dependency(ctx, task, remaining, upstream.id, job, spec)
    if isinstance(upstream, Job) and (current := state.jobs[upstream.id]).returned:
        state.release_returned(current)


def job_throttle(job_id: int) -> Dependency:
    """Return the dependency that keeps a task out of the queue while its job runs ``max_running`` other tasks."""
    return Dependency(job_id, True, Condition.ANY)


def release_throttled(ctx: ApplyContext, job: Job) -> None:
    """Let as many tasks of a job start as its ``max_running`` allows, in the order of their ids.

    Tasks that this function has released earlier count as running, even if they still wait for a slot or a retry.
    """
    dependents = ctx.state.indexes.dependents
    first, last = (dependency_key(job.id, True, task_id) for task_id in (job.task_ids[0], job.task_ids[-1]))
    throttled = dependents.count_below(last + 1) - dependents.count_below(first)
    free = job.max_running - (job.unfinished_count - throttled)
    throttle = job_throttle(job.id)
    for key in dependents.between(first, last, max(free, 0)):
        task = ctx.state.tasks[key_task_id(key)]
        _drop_dependency(ctx, task, tuple([dep for dep in task.after if dep != throttle]), job.id, True)


def _drop_dependency(
    ctx: ApplyContext,
    task: Task,
    remaining: tuple[Dependency, ...],
    target: int,
    job: bool,
    spec: TaskSpec | None = None,
) -> None:
    """Remove the dependency on a task or job that has ended, so that ``remaining`` remains.

    Args:
        spec: the spec of the task with the files that it gets from the target; None if it has not changed.
    """
    # The queue timeout begins when the task may start, which is now if this was its last dependency.
    not_before_ms = task.not_before_ms if remaining else max(task.not_before_ms, ctx.now_ms)
    updated = replace(task, not_before_ms=not_before_ms, changed_index=ctx.index, after=remaining)
    if spec is None or spec is task.spec:
        ctx.state.remove_dependency(updated, target, job)
    else:
        ctx.state.replace_task(task, updated := replace(updated, spec=spec))
    if not remaining:
        ctx.task_changed(TaskChange.RELEASED, updated)
        large = ctx.state.arrays.get(task.job_id or 0)
        if large is not None and large.after and not large.released_at_ms:
            # The tasks that get their records later could start from now on, too.
            ctx.state.arrays[large.job_id] = replace(large, released_at_ms=ctx.now_ms)


def _is_finished(target: Task | Job) -> bool:
    if isinstance(target, Task):
        return target.state.terminal
    return (
        not target.pending and not target.running and (not target.retrying or target.unsuccessful_count > 0)
    )


def _is_met(condition: Condition, upstream: Task | Job) -> bool:
    return condition is Condition.ANY or _succeeded(upstream) == (condition is Condition.OK)


def _succeeded(target: Task | Job) -> bool:
    if isinstance(target, Task):
        return target.state is TaskState.SUCCEEDED
    return target.succeeded + target.repaired == target.total + len(target.reused)


def _cancel_reason(target: Task | Job) -> str:
    if _succeeded(target):
        name = stored_strings.reference(target.id, is_job=isinstance(target, Job))
        return stored_strings.DEPENDENCY_SUCCEEDED.format(target=name)
    if isinstance(target, Task):
        if target.state is TaskState.FAILED:
            return stored_strings.DEPENDENCY_FAILED.format(id=target.id)
        return stored_strings.DEPENDENCY_CANCELLED.format(id=target.id)
    if target.succeeded == target.total:
        return stored_strings.DEPENDENCY_REUSE_FAILED.format(id=target.id)
    return stored_strings.DEPENDENCY_JOB_FAILED.format(job=target)
