"""Submit and SubmitGraph: accept a whole request, or refuse all of it."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

from msgspec.structs import replace

from raftd.scheduler.rules.after_each import pair_up
from raftd.scheduler.rules.blob_records import record_holders, refuse_files
from raftd.scheduler.rules.cancellation import finish_pending
from raftd.scheduler.rules.creation import (
    ResolvedTask,
    add_array,
    add_copies,
    add_job,
    add_resolved,
    add_task,
)
from raftd.scheduler.rules.dependencies import (
    Resolution,
    merge_duplicates,
    refuse_conditions,
    refuse_edges,
    resolve_task,
)
from raftd.scheduler.rules.limits import (
    MAX_LISTED_BYTES,
    array_bytes,
    refuse_dependencies,
    refuse_inputs,
    refuse_max_failures,
    refuse_named_limits,
    refuse_queue,
    refuse_sizes,
    validate_array,
    validate_kind,
    validate_spec,
)
from raftd.scheduler.rules.request_ids import answer_known, record_request
from raftd.scheduler.rules.retries import validate_retry
from raftd.scheduler.rules.reuse import refuse_reused, reuse
from raftd.scheduler.rules.schedules import add_schedule, refuse_schedule, with_same_name
from raftd.scheduler.rules.submit_batching import can_merge, specs_of, split
from raftd.scheduler.rules.upstream_files import (
    ReturnedFiles,
    input_sources,
    refuse_inputs_of,
    refuse_source_in_graph,
    with_edges,
    with_task_ids,
)
from raftd.scheduler.state.commands import GraphTask, Retry, Submit, SubmitGraph
from raftd.scheduler.state.model import (
    ArraySpec,
    Condition,
    Dependency,
    TaskSpec,
    TaskState,
)
from raftd.scheduler.state.replicated import ApplyContext, State
from raftd.scheduler.state.replies import Accepted, Merged, Rejection, Reply

_NOT_MERGED = Rejection("invalid_request", "these submissions must be checked one by one")


def submit(ctx: ApplyContext, command: Submit) -> Reply:
    """Create one task or one array of tasks, or one task for each of several merged submissions.

    Refuse a request if its id was used for another request or is too old, or if a limit is exceeded. Repeat the first
    answer if the request is known.
    """
    replies = _submit_all(ctx, command)
    return Merged(tuple(replies)) if command.variants else replies[0]


def _submit_all(ctx: ApplyContext, command: Submit) -> list[Accepted | Rejection]:
    # The leader does not check the content of a request whose id it knows. So do not look at it here, either.
    if not command.variants and (known := answer_known(ctx, command)) is not None:
        return [known]
    specs = specs_of(command)
    resolution = _check_submit(ctx, command, specs)
    if command.variants and (not isinstance(resolution, Resolution) or resolution.cancel_reason):
        return [reply for one in split(command) for reply in _submit_all(ctx, one)]  # some of them may fit
    if isinstance(resolution, Rejection):
        return [resolution]
    if command.array is not None:
        return [_create_array(ctx, command, command.array, resolution)]
    assert isinstance(resolution, Resolution)  # only arrays have partners
    replies: list[Accepted | Rejection] = []
    new: list[tuple[TaskSpec, str]] = []
    for request, spec in zip(command.requests, specs, strict=True):
        answer = answer_known(ctx, request) if command.variants else None
        if answer is None:
            answer = record_request(ctx, request, ctx.state.next_task_id + len(new), 1)
            new.append((ctx.intern(spec), request.request_id))
        replies.append(answer)
    for _, similar in groupby(new, lambda one: one[0].payload_ref):
        _create_tasks(ctx, command, list(similar), resolution)
    return replies


def _create_tasks(
    ctx: ApplyContext, command: Submit, new: Sequence[tuple[TaskSpec, str]], resolution: Resolution
) -> None:
    """Create tasks with these specs and request ids. All of them need the same blobs."""
    state, (spec, request_id) = ctx.state, new[0]
    _record_payload(state, spec, command.payload_holders)
    if command.schedule is not None:
        add_schedule(ctx, spec, request_id, command.schedule)
        return
    task = add_task(ctx, spec, request_id, state.next_task_id, after=resolution.unmet)
    if len(new) > 1:
        add_copies(ctx, task, new[1:])
    state.next_task_id += len(new)
    if resolution.cancel_reason:
        finish_pending(ctx, task, TaskState.CANCELLED, resolution.cancel_reason, revivable=True)
    ctx.finished += resolution.ended


def _create_array(
    ctx: ApplyContext, command: Submit, array: ArraySpec, resolution: Resolution | list[ResolvedTask]
) -> Accepted:
    spec, first_task_id = ctx.intern(command.spec), ctx.state.next_task_id
    _record_payload(ctx.state, spec, command.payload_holders)
    if isinstance(resolution, Resolution):
        job_id = add_array(ctx, command.request_id, spec, array, resolution.unmet, resolution.cancel_reason)
        ctx.finished += resolution.ended
    else:
        job_id = add_job(ctx, spec.owner, spec.name, spec.kind, array.max_failures, first_task_id, array.size)
        add_resolved(ctx, command.request_id, resolution, job_id)
    if array.reused:
        reuse(ctx.state, job_id, array.reused)
    return record_request(ctx, command, first_task_id, array.size, job_id)


def _record_payload(state: State, spec: TaskSpec, holders: tuple[str, ...]) -> None:
    """If the payload is a blob, record which nodes have it."""
    if spec.payload_ref is not None:
        record_holders(state, spec.payload_ref, holders, is_payload=True)


def _check_submit(
    ctx: ApplyContext, command: Submit, specs: Sequence[TaskSpec]
) -> Resolution | list[ResolvedTask] | Rejection:
    """Return the dependencies of the new tasks, or why not all submissions of a command can be accepted."""
    refusal = _refuse_submit(ctx.state, command, specs)
    if refusal is not None:
        return refusal
    spec, array = command.spec, command.array
    if array is None:
        return resolve_task(ctx.state, command.after, spec)
    if any(one.condition is Condition.EACH for one in command.after):
        return pair_up(ctx.state, spec, array, command.after)
    return resolve_task(ctx.state, command.after, spec, array.first_index, array.values_at(array.first_index))


def _refuse_task(state: State, spec: TaskSpec) -> Rejection | None:
    return (
        validate_spec(spec, state.settings)
        or validate_kind(state, spec.kind)
        or refuse_files(state, spec.files)
    )


def _refuse_submit(state: State, command: Submit, specs: Sequence[TaskSpec]) -> Rejection | None:
    spec, settings = command.spec, state.settings
    refusal = _refuse_task(state, spec) or refuse_schedule(state, command)
    if refusal is None and command.array is not None:
        refusal = validate_array(command.array, spec, settings) or refuse_reused(
            state, command.array, spec.owner
        )
    if refusal is None and command.variants:
        refusal = refuse_sizes(specs, settings) if can_merge(command) else _NOT_MERGED
    if refusal is not None:
        return refusal
    array = command.array
    count = len(specs) if array is None else array.size
    created = count if array is None else min(count, settings.max_array)
    waiting = 0 if array is None or not array.max_running else max(created - array.max_running, 0)
    after_count = len(command.after) + len(input_sources(spec.inputs))
    if after_count or waiting:
        refusal = refuse_dependencies(after_count, settings)
        refusal = refusal or refuse_edges(state, created * after_count + waiting)
    refusal = refusal or refuse_inputs_of(spec, settings, count)
    if spec.needs is not None:
        same = with_same_name(state, spec) if command.replaces else None
        refusal = refusal or refuse_named_limits(state, (spec,), same[0].id if same else 0)
    refusal = refusal or refuse_queue(state, count)
    return refusal or refuse_inputs(state, specs, 0 if array is None else array_bytes(array, spec, settings))


_CYCLE_SHOWN = 8
"""If a graph is refused because of a cycle, the error lists at most this many tasks of the cycle."""


def submit_graph(ctx: ApplyContext, command: SubmitGraph) -> Reply:
    """Create the tasks of a graph as one job, under the same conditions as ``submit``. Refuse a graph with a cycle."""
    answer = answer_known(ctx, command)
    if answer is not None:
        return answer
    command = replace(command, tasks=tuple(map(with_edges, command.tasks)))
    resolutions = _check_graph(ctx, command)
    if isinstance(resolutions, Rejection):
        return resolutions
    return _accept(ctx, command, resolutions)


def find_cycle(edges: Sequence[Sequence[int]]) -> tuple[int, ...]:
    """Return the positions of a cycle, or an empty tuple if there is none.

    Each position depends on the next one, and the last one on the first.

    Args:
        edges: for each position, the positions that it depends on.
    """
    waits_for = [len(before) for before in edges]
    followers: list[list[int]] = [[] for _ in edges]
    for position, before in enumerate(edges):
        for one in before:
            followers[one].append(position)
    ready = [position for position, count in enumerate(waits_for) if not count]
    for position in ready:
        for follower in followers[position]:
            waits_for[follower] -= 1
            if not waits_for[follower]:
                ready.append(follower)
    at = next((position for position, count in enumerate(waits_for) if count), None)
    if at is None:
        return ()
    # Each remaining position depends on another remaining one, so following these dependencies leads back to a position
    # that was seen before.
    seen: dict[int, int] = {}
    path: list[int] = []
    while at not in seen:
        seen[at] = len(path)
        path.append(at)
        at = next(one for one in edges[at] if waits_for[one])
    return tuple(path[seen[at] :])


def _check_graph(ctx: ApplyContext, command: SubmitGraph) -> list[Resolution] | Rejection:
    """Return the dependencies of each new task, or why the graph is refused."""
    return _refuse_graph(ctx.state, command) or _resolve_all(ctx.state, command.tasks)


def _refuse_graph(state: State, command: SubmitGraph) -> Rejection | None:
    settings, tasks = state.settings, command.tasks
    if not 0 < len(tasks) <= settings.max_graph:
        return Rejection(
            "invalid_request",
            f"a graph must have 1 to {settings.max_graph} tasks, not {len(tasks)}",
            "submit it in parts: tasks can depend on those of an earlier graph",
        )
    if len(command.name.encode()) > MAX_LISTED_BYTES:
        return Rejection(
            "payload_too_large", f"the name has more than {MAX_LISTED_BYTES} bytes", "a shorter name"
        )
    if len({task.spec.owner for task in tasks}) > 1:
        return Rejection("invalid_request", "all tasks of a graph must have the same owner")
    refusal = refuse_max_failures(command.max_failures)
    if refusal is None:
        refusal = _refuse_tasks(state, tasks)
    if refusal is None:
        edges = sum(map(_count_dependencies, tasks))
        refusal = refuse_edges(state, edges) or refuse_queue(state, len(tasks))
        specs = [task.spec for task in tasks]
        refusal = refusal or refuse_inputs(state, specs) or refuse_named_limits(state, specs)
    if refusal is not None:
        return refusal
    cycle = find_cycle([[edge.position for edge in task.after] for task in tasks])
    if cycle:
        return Rejection("invalid_request", _cycle_words(tasks, cycle), "remove one of these dependencies")
    return None


def _count_dependencies(task: GraphTask) -> int:
    return len(task.after) + len(task.after_others) + len(input_sources(task.spec.inputs))


def _refuse_tasks(state: State, tasks: Sequence[GraphTask]) -> Rejection | None:
    for position, task in enumerate(tasks):
        if task.spec.cron or task.spec.zone:
            return Rejection(
                "invalid_request",
                "a graph cannot contain a schedule",
                "raftctl run -d --cron '30 2 * * *' raftctl submit --file GRAPH",
            )
        refusal = _refuse_task(state, task.spec) or refuse_inputs_of(task.spec, state.settings, in_graph=True)
        if refusal is None:
            refusal = refuse_dependencies(_count_dependencies(task), state.settings)
        if refusal is None and task.after:
            last = max([edge.position for edge in task.after])
            if not 0 <= min([edge.position for edge in task.after]) <= last < len(tasks):
                refusal = Rejection(
                    "invalid_request",
                    f"it depends on a task that is not in the graph: the positions are 0 to {len(tasks) - 1}",
                )
            refusal = refusal or refuse_conditions(
                [Dependency(one.position, False, one.condition) for one in task.after]
            )
            refusal = refusal or refuse_source_in_graph(task.spec, tasks)
        if refusal is not None:
            return _in_graph(position, refusal)
    return None


def _in_graph(position: int, refusal: Rejection) -> Rejection:
    return replace(refusal, message=f"task {position} of the graph: {refusal.message}")


def _resolve_all(state: State, tasks: Sequence[GraphTask]) -> list[Resolution] | Rejection:
    """Check the dependencies of each task on tasks and jobs outside of the graph (``resolve_dependencies``)."""
    resolutions: list[Resolution] = []
    returned: dict[tuple[bool, int], ReturnedFiles] = {}
    for position, task in enumerate(tasks):
        resolution = resolve_task(state, task.after_others, task.spec, returned=returned)
        if isinstance(resolution, Rejection):
            return _in_graph(position, resolution)
        resolutions.append(resolution)
    return resolutions


def _accept(ctx: ApplyContext, command: SubmitGraph, resolutions: Sequence[Resolution]) -> Accepted:
    state = ctx.state
    first_task_id, count = state.next_task_id, len(command.tasks)
    job_id = add_job(
        ctx, command.tasks[0].spec.owner, command.name, "", command.max_failures, first_task_id, count
    )
    state.next_task_id = first_task_id + count
    # Tasks with equal specs or dependencies share one object.
    added = []
    for offset, (task, resolution) in enumerate(zip(command.tasks, resolutions, strict=True)):
        _record_payload(state, task.spec, command.payload_holders)
        within = tuple(
            [Dependency(first_task_id + edge.position, False, edge.condition) for edge in task.after]
        )
        after = merge_duplicates((*resolution.unmet, *within))
        added.append(
            add_task(
                ctx,
                ctx.intern(with_task_ids(task.spec, first_task_id)),
                command.request_id,
                first_task_id + offset,
                job_id,
                after=ctx.intern(after),
            )
        )
    for new, resolution in zip(added, resolutions, strict=True):
        if resolution.cancel_reason:
            finish_pending(ctx, new, TaskState.CANCELLED, resolution.cancel_reason, revivable=True)
        ctx.finished += resolution.ended
    return record_request(ctx, command, first_task_id, count, job_id)


def _cycle_words(tasks: Sequence[GraphTask], cycle: Sequence[int]) -> str:
    first = cycle.index(min(cycle))
    turned = [*cycle[first:], *cycle[:first]]
    shown = [_word(tasks, position) for position in turned[:_CYCLE_SHOWN]]
    more = len(turned) - len(shown)
    end = f"{more} more, and so on" if more else _word(tasks, turned[0])
    return f"the graph has a cycle, in which each task depends on the next: {', '.join(shown)}, {end}"


def _word(tasks: Sequence[GraphTask], position: int) -> str:
    name = tasks[position].spec.name
    return f"{position} ({name[:32]!r})" if name else str(position)


def accepts_all(state: State, command: Submit) -> bool:
    """Return whether it is certain that none of the submissions in a command would be refused now."""
    ctx = ApplyContext(state, state.applied_index, 0)
    answers = [answer_known(ctx, request) for request in command.requests]
    checked = _check_submit(ctx, command, specs_of(command))
    return Rejection not in map(type, (checked, *answers))


def validate_request(state: State, command: Submit | SubmitGraph | Retry) -> Rejection | None:
    """Return why this request would be refused now; None if it would be accepted, or if its id is known.

    So the leader need not write a refused request to the log.
    """
    ctx = ApplyContext(state, state.applied_index, 0)
    answer = answer_known(ctx, command)
    if answer is not None:
        return answer if isinstance(answer, Rejection) else None
    checked: object
    if isinstance(command, Submit):
        checked = _check_submit(ctx, command, (command.spec,))
    elif isinstance(command, SubmitGraph):
        checked = _check_graph(ctx, replace(command, tasks=tuple(map(with_edges, command.tasks))))
    else:
        checked = validate_retry(ctx, command)
    return checked if isinstance(checked, Rejection) else None
