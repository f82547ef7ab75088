"""Retry: submit ended tasks again, and bring back the tasks that were cancelled because of them.

A retry is a new task with the spec of the old one. The record of an ended task does not become pending again, so a
client that has seen the end of a task has seen its final state.

If the old task has not succeeded, the new one *replaces* it: in the dependencies and inputs of later retries, and for
the tasks that depend on its job. As long as a replacement can succeed, a further retry replaces nothing. So a cancelled
task comes back only once, however often its dependency is retried.

Example: the job j1 has the tasks t1 and t2. The task t3 depends on j1, and t4 depends on t3. When t2 fails, t3 and t4
are cancelled. Their records keep their dependencies, and are marked as ``revivable``. Then ``retry t2`` does all of
this in one log entry:

1. It creates t5 with the spec of t2 (``retry``).
2. It notes that t5 replaces t2: ``t2.replaced_by`` is t5, ``t5.counts_in`` is j1, and ``j1.retrying`` is 1
   (``_replace``). Now each task of j1 has succeeded or still can, so the tasks that depend on j1 may come back.
3. It creates t6 with the spec of t3. It depends on j1, and so waits for t5. It replaces t3 (``_revive``).
4. Because t3 is replaced, it creates t7 with the spec of t4. It depends on t6 instead of t3.

When t5 succeeds, ``j1.retrying`` is 0 and ``j1.repaired`` is 1, so t6 starts. If t5 fails, t6 and t7 are cancelled, and
the next ``retry`` of t2 or t5 does the same again. The records of t2, t3 and t4 keep their states all the time.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Sequence
from functools import cache
from heapq import heappop, heappush

from msgspec.structs import replace

from raftd.scheduler.rules.blob_records import is_lost, refuse_files
from raftd.scheduler.rules.creation import ResolvedTask, add_array, add_job, add_resolved
from raftd.scheduler.rules.dependencies import (
    MAX_EDGES,
    Resolution,
    merge_duplicates,
    refuse_edges,
    resolve_dependencies,
    resolve_task,
    turn_in_job,
)
from raftd.scheduler.rules.limits import (
    array_bytes,
    refusal_of,
    refuse_inputs,
    refuse_named_limits,
    refuse_queue,
)
from raftd.scheduler.rules.partners import with_at_once
from raftd.scheduler.rules.request_ids import answer_known, record_request
from raftd.scheduler.rules.returned_files import ReturnedFiles, sources_of, with_sources
from raftd.scheduler.rules.reuse import reuse, whole_of
from raftd.scheduler.rules.schedules import refuse_run_now, run_now
from raftd.scheduler.rules.steering import pause_task, set_paused
from raftd.scheduler.state.commands import Retry, SetPaused
from raftd.scheduler.state.file_names import NOT_IN_BACKUP, SURROUNDINGS_VARIABLE
from raftd.scheduler.state.model import (
    INLINE_PAYLOAD_BYTES,
    ArraySpec,
    Dependency,
    Job,
    LargeArray,
    Needs,
    Schedule,
    Task,
    TaskSpec,
    TaskState,
    encoded_bytes,
)
from raftd.scheduler.state.replicated import ApplyContext, State
from raftd.scheduler.state.replies import Refused, Reply, no_job, no_task
from raftd.scheduler.state.resources import check_needs

MAX_CREATED = 10_000
"""An entry that has created this many tasks brings back no more, because a node does nothing else while it applies it.
"""

_UNSUCCESSFUL = (TaskState.FAILED, TaskState.CANCELLED)


def retry(ctx: ApplyContext, command: Retry) -> Reply:
    """Submit an ended task, or the ended tasks of an array, again.

    Those of an array form a new job with the same indexes and limits. Unless the array is large, this job reuses the
    other tasks. A schedule gets a run.
    """
    answer = answer_known(ctx, command)
    if answer is not None:
        return answer
    retrying = _Retrying(ctx)
    tasks = _check_retry(retrying, command)
    if isinstance(tasks, Refused):
        return tasks
    if isinstance(tasks, tuple):
        return record_request(ctx, command, run_now(ctx, *tasks, command.request_id), 1)
    state, job_id = ctx.state, None
    first_task_id, job = state.next_task_id, state.jobs.get(command.job_id or 0)
    if isinstance(tasks, LargeArray):
        spec = replace(retrying.detached(tasks.spec), paused=tasks.spec.paused)
        job_id = add_array(ctx, command.request_id, spec, tasks.array, tasks.after)
        if spec.paused:
            retrying.paused.add(f"j{job_id}")
    else:
        if job is not None:
            job_id = add_job(
                ctx,
                job.owner,
                job.name,
                job.kind,
                job.max_failures,
                first_task_id,
                len(tasks),
                job.max_running,
            )
        add_resolved(ctx, command.request_id, tasks, job_id)
    new_ids = range(first_task_id, state.next_task_id)
    old_ids = range(command.task_id, command.task_id + 1) if job is None else job.task_ids
    new = {one.array_index: one.id for one in state.tasks.summaries(new_ids)}
    if job is not None and job_id is not None and job.id not in state.arrays:
        reuse(state, job_id, [one for one in whole_of(state, job) if one.index not in new])
    old = [one for one in state.tasks.summaries(old_ids) if one.state in _UNSUCCESSFUL]
    indexes = {one.id: one.array_index for one in old}
    indexes |= {one.task_id: one.index for one in (job.reused if job else ())}
    dependents = [
        task_id
        for old_id, index in indexes.items()
        if index in new
        for task_id in _replace(retrying, old_id, new[index])
    ]
    if not isinstance(tasks, LargeArray):
        _pause_rest(retrying, command, new_ids, job_id)
    _revive(retrying, command.request_id, dependents, state.tasks[first_task_id].spec.owner)
    revived_count = state.next_task_id - new_ids.stop
    accepted = record_request(ctx, command, first_task_id, len(new_ids), job_id, revived_count)
    if job is not None and job.id in state.arrays and len(new_ids) < job.total:
        note = f"j{job.id} is so large that its name now means only the new tasks; for all, use both job ids"
        return replace(accepted, note=f"{note}; {retrying.note}".removesuffix("; "))
    return replace(accepted, note=retrying.note)


class _Retrying:
    """Checks which ended tasks can run again, during one Retry command.

    Attributes:
        left_out: why some of them cannot, by id.
        paused: the ids of the jobs and tasks that the user must resume, so that all new tasks can start.
    """

    def __init__(self, ctx: ApplyContext) -> None:
        self.ctx = ctx
        self.left_out: dict[int, Refused] = {}
        self.paused: set[str] = set()
        self._detached: dict[TaskSpec, TaskSpec] = {}
        self._returned: dict[tuple[bool, int], ReturnedFiles] = {}
        self._accepted: dict[tuple[tuple[Dependency, ...], tuple[str, ...]], Resolution] = {}

    @property
    def note(self) -> str:
        """The text for the user about the tasks that are paused or were left out."""
        notes = []
        if paused := " ".join(sorted(self.paused)):
            notes.append(f"retries of a paused job are paused, too; to start them: raftctl resume {paused}")
        if self.left_out:
            (task_id, refusal), *others = self.left_out.items()
            more = f" and {len(others)} more" if others else ""
            notes.append(
                f"left out t{task_id}{more}: {refusal.message}; try: {refusal.try_ or 'submit it again'}"
            )
        return "; ".join(notes)

    def detached(self, spec: TaskSpec) -> TaskSpec:
        """Return the spec for a retry. The client of the old task neither keeps it alive nor reads its output."""
        if spec not in self._detached:
            self._detached[spec] = replace(spec, received=(), client="", complete_output=False, paused=False)
        return self._detached[spec]

    def resolve(self, old: Task) -> ResolvedTask | Refused:
        """Return the new task for an ended one, with replacements as its dependencies and inputs, or a refusal."""
        state = self.ctx.state
        kept = [one for one in old.after if one != turn_in_job(old.job_id or 0)]
        after, sources = _with_retries(state, kept), sources_of(old.spec.inputs)
        pairs = zip(sources, _with_retries(state, sources), strict=True)
        others = {one: newest.target for one, newest in pairs if not one.job}
        if refusal := _refuse_left_out_of_backup(old.spec, f"t{old.id}"):
            return refusal
        task = self.ctx.shared(with_sources(self.detached(old.spec), others)), old.array_index, old.values
        # As in a submission, only the first of the tasks with the same dependencies and inputs is checked.
        key = tuple(after), task[0].inputs
        resolution = self._accepted.get(key) or resolve_task(state, after, *task, self._returned)
        if isinstance(resolution, Refused):
            return replace(resolution, try_="submit it again") if kept else resolution
        if resolution.cancel_reason:
            return _refuse_dependency(f"t{old.id}", resolution)
        self._accepted[key] = resolution
        return task, resolution


def _with_retries(state: State, after: Sequence[Dependency]) -> list[Dependency]:
    """Return dependencies on the retries that have replaced these tasks. Those on jobs and on other tasks stay."""
    return [
        replace(one, target=newest.id) if not one.job and (newest := state.in_place_of(one.target)) else one
        for one in after
    ]


def _replace(retrying: _Retrying, old_id: int, new_id: int) -> list[int]:
    """Let a new task count in place of an old one, unless another retry does. Return the tasks that may come back."""
    state = retrying.ctx.state
    old = state.in_place_of(old_id)
    if old is None or old.state not in _UNSUCCESSFUL:
        return []
    state.amend_task(old, replace(old, replaced_by=new_id, revivable=False))
    dependents = state.indexes.dependents_of(old.id, False, revivable=True)
    jobs = list(filter(None, map(state.jobs.get, (*old.counts_in, old.job_id or 0))))
    for job in jobs:
        counted = replace(
            job,
            retrying=job.retrying + 1,
            last_retry_id=max(job.last_retry_id, new_id),
            more_cancelled=job.more_cancelled - (old.state is TaskState.CANCELLED),
            failed_again=job.failed_again if job.retrying else 0,
            changed_index=retrying.ctx.index,
        )
        state.put_job(counted)
        if not counted.lacking_count:
            dependents += state.indexes.dependents_of(job.id, True, revivable=True)
    new = state.tasks[new_id]
    state.amend_task(new, replace(new, counts_in=tuple([job.id for job in jobs])))
    if paused_jobs := {f"j{job.id}" for job in jobs if job.paused}:
        retrying.paused |= paused_jobs
        pause_task(retrying.ctx, state.tasks[new_id], True)
    return dependents


def _pause_rest(retrying: _Retrying, command: Retry, new_ids: range, job_id: int | None) -> None:
    """Pass the pause of a job on to the retries of its tasks that have succeeded. They do not count in that job."""
    state = retrying.ctx.state
    old = state.jobs.get(command.job_id or state.tasks[command.task_id].job_id or 0)
    if old is not None and old.paused and not all(state.tasks[one].spec.paused for one in new_ids):
        set_paused(retrying.ctx, SetPaused(True, None if job_id else new_ids[0], job_id))
        retrying.paused.add(f"j{job_id}" if job_id else f"t{new_ids[0]}")


def _revive(retrying: _Retrying, request_id: str, task_ids: Sequence[int], owner: str) -> None:
    """Bring back those of these tasks whose dependencies can be met now, then the tasks that depend on them, and so on.

    Lower ids come first. So a task usually finds the replacements of all its dependencies when it is first checked.
    """
    ctx, state = retrying.ctx, retrying.ctx.state
    waiting, edges = sorted(task_ids), 0
    while waiting:
        task_id = heappop(waiting)
        if waiting and waiting[0] == task_id:
            continue
        old = state.tasks[task_id]
        if not old.revivable or old.spec.owner != owner:
            continue
        edges += len(old.after) + len(old.spec.inputs)
        if edges > MAX_EDGES or ctx.created_count >= MAX_CREATED:
            what = f"t{old.id}" if old.job_id is None else f"j{old.job_id} --failed"
            refusal = Refused(
                "rejected", "one retry cannot bring back this many tasks", f"raftctl retry {what}"
            )
            retrying.left_out = dict.fromkeys((task_id, *waiting), refusal) | retrying.left_out
            return
        new = _revived(retrying, old)
        if isinstance(new, Refused):
            retrying.left_out[task_id] = new
            # If a retry of its dependency fails, too, the next retry must find this task.
            state.amend_task(old, replace(old, after=merge_duplicates(_with_retries(state, old.after))))
            continue
        retrying.left_out.pop(task_id, None)
        add_resolved(ctx, request_id, (new,), None)
        for dependent in _replace(retrying, task_id, state.next_task_id - 1):
            heappush(waiting, dependent)


def _revived(retrying: _Retrying, old: Task) -> ResolvedTask | Refused:
    """Return the new task for one that was cancelled because of a dependency, or why there is none."""
    state = retrying.ctx.state
    job = state.jobs.get(old.job_id or 0)
    if job is not None and job.stopping:
        return Refused("rejected", f"its job j{job.id} was stopped", f"raftctl retry j{job.id} --failed")
    if (
        job is not None
    ):  # the new task gets no job, so that the name of the old job still means all of its tasks
        old = replace(old, spec=with_at_once(old.spec, job.id, job.max_running))
    refusal = refuse_queue(state, 1) or refuse_edges(state, len(old.after))
    return refusal or _refuse_old_inputs(state, (old.spec,)) or retrying.resolve(old)


def _check_retry(
    retrying: _Retrying, command: Retry
) -> list[ResolvedTask] | LargeArray | tuple[Task, Schedule] | Refused:
    """Return the new tasks, or why the retry is refused. Return a new large array, or a schedule, as a whole."""
    state = retrying.ctx.state
    if refusal := refusal_of(check_needs, Needs(command.memory_mib)):
        return refusal

    @cache  # the tasks of an array share their spec
    def with_memory(spec: TaskSpec) -> TaskSpec:
        needs = replace(spec.needs or Needs(), memory_mib=command.memory_mib)
        return replace(spec, needs=needs) if command.memory_mib else spec

    large = state.arrays.get(command.job_id or 0)
    if large is not None:
        large = replace(large, spec=with_memory(large.spec))
        return _large_again(state, large, failed_only=command.failed_only)
    if command.job_id is None:
        if (task := state.tasks.get(command.task_id)) and task.schedule:
            if command.memory_mib:
                message = f"t{task.id} is a schedule, and a retry cannot change its memory"
                return Refused("invalid_request", message, "submit it again with --replace and --mem")
            refusal = refuse_run_now(retrying.ctx, task, task.schedule)
            return refusal or _refuse_left_out_of_backup(task.spec, f"t{task.id}") or (task, task.schedule)
        ended = _find_task(state, command.task_id)
    else:
        ended = _find_ended(retrying, command.job_id, failed_only=command.failed_only)
    if isinstance(ended, Refused):
        return ended
    refusal = refuse_queue(state, len(ended)) or refuse_edges(state, sum([len(old.after) for old in ended]))
    if refusal is not None:
        return refusal
    tasks = []
    for old in [replace(one, spec=with_memory(one.spec)) for one in ended]:
        new = _refuse_twice(state, old, failed_only=command.failed_only) or retrying.resolve(old)
        if not isinstance(new, Refused):
            tasks.append(new)
        elif command.failed_only and (old.after or old.replaced_by):  # the others can still run again
            retrying.left_out[old.id] = new
        else:
            return new
    if not tasks:
        return next(iter(retrying.left_out.values()))
    # Reused tasks come from other submissions, which can have other limits and other files.
    specs = list(dict.fromkeys([spec for (spec, _, _), _ in tasks]))
    more_bytes = encoded_bytes(*[values for (_, _, values), _ in tasks])
    return _refuse_old_inputs(state, specs, more_bytes) or tasks


def _large_again(state: State, large: LargeArray, *, failed_only: bool) -> LargeArray | Refused:
    """Return what a retry submits of a large array, with the dependencies that remain, or why it is refused."""
    array = _ended_part(state, large, failed_only=failed_only)
    if isinstance(array, Refused):
        return array
    after = () if large.released_at_ms else large.after
    resolution = resolve_dependencies(state, _with_retries(state, after))
    if isinstance(resolution, Refused):
        return replace(resolution, try_="submit it again")
    if resolution.cancel_reason:
        return _refuse_dependency(f"j{large.job_id}", resolution)
    more_bytes = array_bytes(array, large.spec, state.settings)
    refusal = refuse_queue(state, array.size) or _refuse_old_inputs(state, (large.spec,), more_bytes)
    refusal = refusal or _refuse_left_out_of_backup(large.spec, f"j{large.job_id}")
    return refusal or replace(large, array=array, after=resolution.unmet)


def _refuse_dependency(what: str, resolution: Resolution) -> Refused:
    return Refused(
        "rejected",
        f"{what} cannot run again: {resolution.cancel_reason}",
        "retry what has failed, or submit it again without this dependency",
    )


def _refuse_twice(state: State, old: Task, *, failed_only: bool) -> Refused | None:
    """Refuse a cancelled task that has come back already. With ``failed_only``, refuse each task that was replaced."""
    newest = state.in_place_of(old.id) if old.after or failed_only else None
    if newest is None or newest.state in _UNSUCCESSFUL or (newest.state.terminal and not failed_only):
        return None
    return Refused(
        "rejected", f"t{old.id} was already submitted again, as t{newest.id}", f"raftctl wait t{newest.id}"
    )


def _find_task(state: State, task_id: int) -> list[Task] | Refused:
    """Return the one task that a retry submits again, or why it is refused."""
    old = state.tasks.get(task_id)
    if old is None:
        return no_task(task_id)
    if not old.state.terminal:
        return Refused(
            "rejected",
            f"task t{old.id} is {old.state.public_state.name.lower()}: only an ended task can be retried",
            f"raftctl wait t{old.id}, or raftctl cancel t{old.id}",
            retryable=True,
        )
    return [old]


def _refuse_old_inputs(state: State, specs: Sequence[TaskSpec], more_bytes: int = 0) -> Refused | None:
    """Return why ended tasks cannot run again with the same inputs, or None. See ``refuse_inputs``."""
    if any(spec.payload_ref is not None and state.blob(spec.payload_ref.digest) is None for spec in specs):
        return Refused(
            "blob_not_found",
            f"the input of the task was deleted when it had succeeded, because it has more than "
            f"{INLINE_PAYLOAD_BYTES} bytes",
            "submit the task again",
        )
    if any(spec.payload_ref is not None and is_lost(state, spec.payload_ref.digest) for spec in specs):
        return Refused(
            "blob_not_found", "the input of the task is lost: no member has a copy", "submit the task again"
        )
    for files in dict.fromkeys([spec.files for spec in specs]):
        if (gone := refuse_files(state, files)) is not None:
            has_lost = any(is_lost(state, digest) for _, digest in files)
            other_way = ", or store the same file with raftctl blob put FILE" if has_lost else ""
            return replace(gone, try_=f"submit the task again{other_way}")
    return refuse_inputs(state, specs, more_bytes) or refuse_named_limits(state, specs)


def _ended_part(state: State, large: LargeArray, *, failed_only: bool) -> ArraySpec | Refused:
    """Return the part of a large array that a retry submits again, or why it is refused."""
    job = state.jobs[large.job_id]
    if not failed_only and not job.finished_at_ms:
        return _refuse_unfinished(job)
    if not failed_only:
        return large.array
    indexes = [
        one.array_index or 0
        for one in state.tasks.summaries(job.task_ids)
        if one.state.terminal and one.state is not TaskState.SUCCEEDED
    ]
    if job.stopping:
        indexes += map(large.array.index_at, range(job.total - job.uncreated, job.total))
    refusal = _refuse_incomplete(state, job, len(indexes), failed_only=True)
    if refusal is not None or not indexes:
        return refusal or _none_failed(job)
    array = ArraySpec.of(indexes, max_failures=job.max_failures, max_running=job.max_running)
    return replace(array, parameters=large.array.parameters, partial=bool(large.array.parameters))


def _refuse_unfinished(job: Job) -> Refused:
    return Refused(
        "rejected",
        f"j{job.id} has tasks that have not ended",
        f"raftctl {'cancel' if job.paused else 'wait'} j{job.id}, or raftctl retry j{job.id} --failed",
        retryable=True,
    )


def _refuse_incomplete(state: State, job: Job, count: int, *, failed_only: bool) -> Refused | None:
    """Return why the tasks that were found for a retry are not all that it must submit again, or None."""
    ended = job.failed + job.cancelled + (0 if failed_only else job.succeeded)
    if count < ended:
        # The record of a large array describes all of its tasks.
        all_again = f"run all of its tasks again: raftctl retry j{job.id}"
        others = f"submit the array again, or only tasks that still have records: raftctl task list --job j{job.id}"
        return Refused(
            "rejected",
            f"the records of {ended - count} tasks that j{job.id} would run again were deleted",
            all_again if job.id in state.arrays else others,
        )
    return None


def _none_failed(job: Job) -> Refused:
    return Refused("rejected", f"no task of j{job.id} has failed")


def _find_ended(retrying: _Retrying, job_id: int, *, failed_only: bool) -> list[Task] | Refused:
    """Return the tasks of an array that a retry submits again, also reused ones that have failed, or a refusal."""
    state = retrying.ctx.state
    job = state.jobs.get(job_id)
    if job is None:
        return no_job(job_id)
    if not job.kind:
        return Refused(
            "invalid_request",
            f"j{job_id} is a graph: its tasks depend on each other and cannot be retried together",
            "raftctl retry t1 t2, or submit the graph again",
        )
    if not failed_only and not job.finished_at_ms:
        return _refuse_unfinished(job)
    found = filter(None, map(state.tasks.get, job.task_ids))
    tasks = [
        task
        for task in found
        if task.state.terminal and not (failed_only and task.state is TaskState.SUCCEEDED)
    ]
    refusal = _refuse_incomplete(state, job, len(tasks), failed_only=failed_only)
    for one in job.reused:
        if (task := state.in_place_of(one.task_id)) is None or task.state not in _UNSUCCESSFUL:
            continue
        if task.array_index == one.index:
            insort(tasks, task, key=lambda task: task.array_index or 0)
        else:  # its files are stored under its own index
            message = f"j{job_id} reuses t{task.id} under another index, so it needs a retry of its own"
            retrying.left_out[task.id] = Refused("rejected", message, f"raftctl retry t{task.id}")
    return refusal or tasks or next(iter(retrying.left_out.values()), _none_failed(job))


def refuse_retry_before_log(ctx: ApplyContext, command: Retry) -> Refused | None:
    """Return why a retry would be refused."""
    tasks = _check_retry(_Retrying(ctx), command)
    return tasks if isinstance(tasks, Refused) else None


def _refuse_left_out_of_backup(spec: TaskSpec, what: str) -> Refused | None:
    if (SURROUNDINGS_VARIABLE, NOT_IN_BACKUP) not in spec.env:
        return None
    return Refused(
        "rejected",
        f"{what} cannot run again: its environment is not in the backup from which this cluster was made",
        "submit it again",
    )
