"""Read-only queries of the state: tables, counts, pages of tasks and jobs, assignments, and why a task does not run.

The cost of frequent queries depends on the size of their result, not on the size of the state.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from raftd.scheduler.planning.fair_share import PlannerState
from raftd.scheduler.planning.placement import Hold
from raftd.scheduler.planning.planner import InFlight, Observations, PlanningView, current_holds
from raftd.scheduler.reads.resource_shortages import MAX_NAMED, shortages
from raftd.scheduler.reads.search import Search
from raftd.scheduler.rules.schedules import has_active_run
from raftd.scheduler.rules.upstream_files import input_files
from raftd.scheduler.state.attach import Assignment
from raftd.scheduler.state.capacity import can_run, python_mismatch, unfit_reasons
from raftd.scheduler.state.dates import format_utc
from raftd.scheduler.state.indexes import TaskClass, blob_key, classify, key_task_id, tasks_for_job
from raftd.scheduler.state.model import (
    WHOLE_GPU,
    Attempt,
    BlobRecord,
    Condition,
    Dependency,
    Health,
    Job,
    Node,
    Task,
    TaskState,
)
from raftd.scheduler.state.placeholders import fill_all, fill_one, task_args
from raftd.scheduler.state.replicated import BLOB_BUCKETS, State, prefetched_on
from raftd.scheduler.state.resources import MIB, WAITS_FOR_PYTHON
from raftd.scheduler.state.tables import TaskSummary

MAX_SCANNED = 4_000
"""How many records one page may examine. A search for a rare state in a long list returns several short pages instead
of blocking the event loop."""
MAX_SORTED = 10_000
"""If at most this many tasks are in the wanted states, a page looks only at them. Otherwise they are so frequent that a
search through all tasks soon finds enough."""


@dataclass(frozen=True, slots=True)
class ExecutingRow:
    """An occupied slot and its task: a row of the *Executing* table."""

    node: str
    slot: int
    task: Task
    attempt: Attempt


@dataclass(frozen=True, slots=True)
class TaskCounts:
    """The number of tasks in each state."""

    pending: int
    running: int
    succeeded: int
    failed: int
    cancelled: int


@dataclass(frozen=True, slots=True)
class TaskPage:
    """A page of tasks, sorted by id.

    Attributes:
        next_after: the next page starts after this task id; None if this is the last page. A page can be short or even
            empty although more pages follow.
    """

    tasks: tuple[Task, ...]
    next_after: int | None


@dataclass(frozen=True, slots=True)
class JobPage:
    """A page of jobs, sorted by id.

    Attributes:
        next_after: the next page starts after this job id; None if this is the last page.
    """

    jobs: tuple[Job, ...]
    next_after: int | None


@dataclass(frozen=True, slots=True)
class BlobRow:
    """A blob with its names, and the number of tasks and names that refer to it."""

    record: BlobRecord
    names: tuple[str, ...]
    ref_count: int


@dataclass(frozen=True, slots=True)
class BlobPage:
    """A page of blobs. ``next_after`` is the argument for the next page; empty if this is the last one."""

    blobs: tuple[BlobRow, ...]
    next_after: str


def executing(state: State) -> tuple[ExecutingRow, ...]:
    """Return the occupied slots, sorted by node name and slot. A task with several slots has a row for each."""
    rows = []
    for name in sorted(state.nodes):
        for slot, task_id in enumerate(state.nodes[name].executing):
            if task_id is not None:
                task = state.tasks[task_id]
                rows.append(ExecutingRow(name, slot, task, task.attempts[-1]))
    return tuple(rows)


def free_nodes(state: State) -> list[Node]:
    """Return the nodes that accept tasks and have a free slot, sorted by name: the *Free Nodes* table."""
    return [node for _, node in sorted(state.nodes.items()) if node.is_available]


def counts(state: State) -> TaskCounts:
    """Return the number of tasks in each state, also of those without records. Reserved tasks count as pending."""
    count = state.indexes.count
    never_created = sum(job.uncreated for job_id in state.arrays if (job := state.jobs[job_id]).stopping)
    return TaskCounts(
        pending=state.pending_count,
        running=count(TaskState.RUNNING),
        succeeded=count(TaskState.SUCCEEDED),
        failed=count(TaskState.FAILED),
        cancelled=count(TaskState.CANCELLED) + never_created,
    )


def blob_row(state: State, record: BlobRecord) -> BlobRow:
    """Return a blob with its names."""
    digest = record.ref.digest
    names = tuple(
        name.name for name in state.blob_names.values() if name.digest == digest and not name.removed
    )
    return BlobRow(record, names, state.indexes.blob_refcounts.get(blob_key(digest), 0))


def blob_page(
    state: State,
    *,
    after: str,
    limit: int,
    unused: bool = False,
    name_prefix: str = "",
    holders: Collection[tuple[str, ...]] | None = None,
) -> BlobPage:
    """Return blobs in a fixed order.

    Args:
        after: ``next_after`` of the previous page; empty for the first one.
        limit: a page ends when it has at least this many blobs.
        unused: only blobs that no task and no name refers to.
        name_prefix: only blobs with a name that begins with this.
        holders: only blobs that have one of these lists of holders.
    """
    wanted = None
    if name_prefix:
        names = state.blob_names.values()
        wanted = {name.digest for name in names if not name.removed and name.name.startswith(name_prefix)}
    found: list[BlobRecord] = []
    for number in range(int(after or 0), BLOB_BUCKETS):
        if len(found) >= limit:
            return BlobPage(tuple(blob_row(state, record) for record in found), str(number))
        for key, record in sorted(state.blobs.chunk(number).items()):
            if holders is not None and record.holders not in holders:
                continue
            if (wanted is None or record.ref.digest in wanted) and not (
                unused and key in state.indexes.blob_refcounts
            ):
                found.append(record)
    return BlobPage(tuple(blob_row(state, record) for record in found), "")


def task_page(
    state: State,
    *,
    after: int = 0,
    limit: int = 100,
    states: Collection[TaskState] = (),
    job_id: int | None = None,
    as_submitted: bool = False,
    name: str = "",
    owner: str = "",
    task_ids: Collection[int] = (),
    without_runs: bool = False,
    since_date_ms: int = 0,
    search: Search | None = None,
    newest_first: bool = False,
) -> TaskPage:
    """Return the next page of tasks, in the order of their ids.

    Args:
        after: ``next_after`` of the previous page; 0 for the first page.
        limit: maximum number of tasks.
        states: only tasks in these states; empty means all.
        job_id: only the tasks of this job and those that it reuses, each replaced by its newest retry.
        as_submitted: only the job's own tasks, whether they were replaced or not.
        name, owner: only tasks with this name, and of this owner; empty means all.
        task_ids: only these tasks; empty means all.
        without_runs: leave out the tasks that schedules have created.
        since_date_ms: only tasks that were submitted at this date or later, in Unix milliseconds.
        search: only tasks that it finds.
        newest_first: in descending order.
    """
    ids = range(1, state.next_task_id)
    reused: set[int] = set()
    if job_id is not None:
        found = state.jobs.get(job_id)
        if found is None:
            return TaskPage((), None)
        ids = found.task_ids
        if not as_submitted:
            reused = {one.task_id for one in found.reused}
            ids = range(min(reused, default=ids.start), max(ids.stop, found.last_retry_id + 1))
    ids = _rest(ids, after, newest_first)
    tasks: list[Task] = []
    scanned = 0.0
    for candidate in _candidates(state, ids, task_ids, states, newest_first):
        if candidate.id not in ids:
            break
        if len(tasks) == limit or scanned >= MAX_SCANNED:
            return TaskPage(tuple(tasks), candidate.id + (1 if newest_first else -1))
        if not isinstance(candidate, Task):
            scanned += 0.25  # only a few of its fields were decoded
            continue
        scanned += 1
        if (
            (not states or candidate.state in states)
            and (job_id is None or as_submitted or _counts_in(candidate, job_id, reused))
            and (not name or candidate.spec.name == name)
            and (not owner or candidate.spec.owner == owner)
            and not (without_runs and candidate.spec.schedule_id)
            and (not since_date_ms or state.dates.date_ms(candidate.submitted_at_ms) >= since_date_ms)
        ):
            is_found, cost = (True, 0) if search is None else search.examine(candidate)
            scanned += cost
            if is_found:
                tasks.append(candidate)
    return TaskPage(tuple(tasks), None)


def _counts_in(task: Task, job_id: int, reused: set[int]) -> bool:
    return not task.replaced_by and (task.job_id == job_id or job_id in task.counts_in or task.id in reused)


def job_page(
    state: State,
    *,
    after: int = 0,
    limit: int = 100,
    unfinished_only: bool = False,
    owner: str = "",
    newest_first: bool = False,
) -> JobPage:
    """Return the next page of jobs, in the order of their ids. The arguments are as for ``task_page``.

    Args:
        unfinished_only: only jobs with pending or running tasks.
    """
    ids = _rest(range(1, state.next_job_id), after, newest_first)
    if unfinished_only:
        unfinished = state.indexes.unfinished_jobs
        chosen = reversed(unfinished) if newest_first else iter(unfinished)
        found = iter([(job_id, state.jobs[job_id]) for job_id in chosen if job_id in ids])
    elif newest_first:
        found = state.jobs.items_down_from(ids.stop - 1)
    else:
        found = state.jobs.items_from(ids.start)
    jobs: list[Job] = []
    for scanned, (job_id, candidate) in enumerate(found):
        if len(jobs) == limit or scanned == MAX_SCANNED:
            return JobPage(tuple(jobs), job_id + (1 if newest_first else -1))
        if not owner or candidate.owner == owner:
            jobs.append(candidate)
    return JobPage(tuple(jobs), None)


def _rest(ids: range, after: int, newest_first: bool) -> range:
    """Return the ids that come after the id ``after`` in the order of the pages; all ids if ``after`` is 0."""
    if newest_first:
        return range(ids.start, min(ids.stop, after or ids.stop))
    return range(max(ids.start, after + 1), ids.stop)


def next_pending(state: State, limit: int) -> tuple[Task, ...]:
    """Return the first pending tasks: first those in the queue, in its order, then delayed and paused ones."""
    heads: list[int] = []
    for keys in state.indexes.queue.values():
        heads += islice(keys, limit)
    heads.sort()
    heads = heads[:limit]
    heads += islice(state.indexes.delayed, limit - len(heads))
    paused = tasks_for_job(state.indexes.paused, 0, limit=limit - len(heads))
    return tuple(state.tasks[task_id] for task_id in (*map(key_task_id, heads), *paused))


def recently_finished(state: State, limit: int) -> tuple[Task, ...]:
    """Return the tasks that ended last, the latest first."""
    return tuple(state.tasks[key_task_id(key)] for key in islice(state.indexes.newest_finished(), limit))


def recently_failed(state: State, limit: int) -> tuple[Task, ...]:
    """Return the tasks that failed last, the latest first."""
    latest = reversed(state.indexes.finished[TaskState.FAILED])
    return tuple(state.tasks[key_task_id(key)] for key in islice(latest, limit))


def assignment(task: Task, access_token: str = "") -> Assignment:
    """Return what the executor needs to run the current attempt of a running or reserved task."""
    attempt = task.attempts[-1]
    spec, env = task.spec, dict(task.spec.env)
    if spec.schedule_id:
        env["RAFTD_SCHEDULED_AT"] = format_utc(spec.scheduled_date_ms)
    return Assignment(
        task_id=task.id,
        attempt=attempt.number,
        token=attempt.token,
        slot=attempt.slot,
        kind=spec.kind,
        args=task_args(task),
        payload=spec.payload,
        env=env,
        run_timeout_ms=spec.run_timeout_ms,
        array_index=task.array_index,
        job_id=task.job_id,
        stop=attempt.stopping,
        extra_slots=attempt.extra_slots,
        files=input_files(task),
        outputs=fill_all(spec.outputs, task),
        priority=spec.priority,
        program=spec.program,
        payload_ref=spec.payload_ref,
        complete_output=spec.complete_output,
        is_last=task.failures >= spec.retries,
        access_token=access_token,
        gpus=attempt.gpus,
        memory_bytes=spec.needs.memory_mib * MIB if spec.needs else 0,
        grace_ms=spec.grace_ms,
        crashes=task.crashes,
        shares_gpu=spec.needs is not None and 0 < spec.needs.milli_gpus < WHOLE_GPU,
        stdout=spec.stdout and fill_one(spec.stdout, task),
        stderr=spec.stderr and fill_one(spec.stderr, task),
    )


def assignments(
    state: State, name: str, make: Callable[[Task], Assignment] = assignment
) -> tuple[Assignment, ...]:
    """Return all attempts that a node should run, sorted by slot.

    Each running task is followed by those that are reserved on its slot. The result is empty if the node does not
    exist.
    """
    node = state.nodes.get(name)
    if node is None:
        return ()
    found = [make(state.tasks[task_id]) for task_id in node.task_ids]
    return tuple(sorted(found, key=lambda one: one.slot))


def _candidates(
    state: State, ids: range, named: Collection[int], states: Collection[TaskState], newest_first: bool
) -> Iterator[Task | TaskSummary]:
    """Return at least those tasks with these ids that are in one of these states, in the order of the page.

    The caller must check the states, because tasks in other states may be included. If ``named`` is not empty,
    return no other tasks than these. A summary stands for a task in another state.
    """
    if named:
        found = [task_id for task_id in named if task_id in ids and task_id in state.tasks]
        return (state.tasks[task_id] for task_id in sorted(found, reverse=newest_first))
    if states and all(wanted is TaskState.RUNNING for wanted in states):
        running = [task_id for node in state.nodes.values() for task_id in node.occupants if task_id in ids]
        return (state.tasks[task_id] for task_id in sorted(running, reverse=newest_first))
    if states and all(wanted is TaskState.SCHEDULED for wanted in states):
        found = [task_id for task_id in map(key_task_id, state.indexes.schedules) if task_id in ids]
        return (state.tasks[task_id] for task_id in sorted(found, reverse=newest_first))
    ended = state.indexes.finished
    if states and ended.keys() >= set(states) and sum(len(ended[one]) for one in states) <= MAX_SORTED:
        found = [task_id for one in states for task_id in map(key_task_id, ended[one]) if task_id in ids]
        return (state.tasks[task_id] for task_id in sorted(found, reverse=newest_first))
    if states and not newest_first:
        return (state.tasks[one.id] if one.state in states else one for one in state.tasks.summaries(ids))
    return state.tasks.values_down_from(ids.stop - 1) if newest_first else state.tasks.values_from(ids.start)


# --- explanations ----------------------------------------------------------------------------------------------------


# ``explain`` runs only when a user asks why a task is in its state. So it may be as slow as the planner.


class Verdict(Struct, frozen=True):
    """Whether a pending task could run on one node.

    Attributes:
        fits: the node could run the task, now or after slots become free.
        available: the node could run it now.
        reasons: why the node cannot run the task now, one reason for each missing requirement.
    """

    node: str
    fits: bool
    available: bool
    reasons: tuple[str, ...]


class Explanation(Struct, frozen=True):
    """Why a task is in its current state.

    Attributes:
        summary: one line.
        waits: the things that must happen before the task can start, in this order.
        ahead: how many tasks of its owner before it in the queue could run on the same nodes.
        nodes: a verdict for each node, by name, if the task is pending.
    """

    task: Task
    summary: str
    waits: tuple[str, ...] = ()
    ahead: int = 0
    nodes: tuple[Verdict, ...] = ()


def explain(
    state: State,
    task: Task,
    now_ms: int,
    silent: frozenset[str] = frozenset(),
    lease_left_ms: int | None = None,
    last: PlannerState | None = None,
) -> Explanation:
    """Explain the current state of a task.

    Args:
        now_ms: cluster time.
        silent: names of nodes without a working Attach stream (``Observations.silent``). Only the leader knows them.
        lease_left_ms: after which time a running task starts elsewhere if its node stays silent; None if unknown.
        last: what the leader remembers of its last plan; None on other nodes.
    """
    match task.state:
        case TaskState.PENDING:
            return _explain_pending(state, task, now_ms, silent, last)
        case TaskState.SCHEDULED:
            return _explain_schedule(state, _explain_pending(state, task, now_ms, silent, last))
        case TaskState.RESERVED:
            return _explain_reserved(state, task)
        case TaskState.RUNNING:
            return _explain_running(state, task, lease_left_ms)
        case _:
            word = {TaskState.SUCCEEDED: "has succeeded", TaskState.FAILED: "has failed"}
            ended = word.get(task.state, "was cancelled")
            return Explanation(task, f"t{task.id} {ended}{f': {task.reason}' if task.reason else ''}")


def _explain_schedule(state: State, as_pending: Explanation) -> Explanation:
    """Explain a schedule. The verdicts of the nodes are those that a run would get."""
    task = as_pending.task
    assert task.schedule is not None
    waits = [*_pause(state, task), f"its next date, {format_utc(task.schedule.next_date_ms)}"]
    if has_active_run(state, task.schedule):
        waits.append(f"its last run t{task.schedule.last_run} to end")
    if state.awaits_uncordon:
        waits.append("a node to be uncordoned")
    summary = f"t{task.id} is a schedule, and waits for {', and for '.join(waits)}"
    return replace(as_pending, summary=summary, waits=tuple(waits), ahead=0)


def _explain_running(state: State, task: Task, lease_left_ms: int | None) -> Explanation:
    words, node = _running(state, task), state.nodes[task.attempts[-1].node]
    if node.health is Health.UP:
        return Explanation(task, words)
    left = "" if lease_left_ms is None else f" within {-(-lease_left_ms // 1_000)} s"
    wait = f"{node.name} to come back; if it does not{left}, the task starts elsewhere"
    return Explanation(task, f"{words}; waits for {wait}", (wait,))


def _running(state: State, task: Task) -> str:
    attempt = task.attempts[-1]
    slots = ", ".join(map(str, attempt.slots))
    words = f"t{task.id} runs on {attempt.node}, slot{'s' * bool(attempt.extra_slots)} {slots}"
    words += f", attempt {attempt.number}"
    if task.id in state.nodes[attempt.node].waiting:
        words += ", and waits for other tasks"
    return words if attempt.stopping is None else f"{words}, and has been asked to stop: {attempt.reason}"


def _explain_reserved(state: State, task: Task) -> Explanation:
    attempt = task.attempts[-1]
    node = state.nodes[attempt.node]
    reserved = prefetched_on(node, attempt.slot)
    before = [node.executing[attempt.slot], *reserved[: reserved.index(task.id)]]
    words = (
        f"its turn on slot {attempt.slot} of {node.name}, after {', '.join(f't{other}' for other in before)}"
    )
    return Explanation(task, f"t{task.id} waits for {words}", (words,))


def _explain_pending(
    state: State, task: Task, now_ms: int, silent: frozenset[str], last: PlannerState | None
) -> Explanation:
    wanted = (last or PlannerState()).missing.restrict(state, classify(task.spec), now_ms)
    waits = _pause(state, task) + [_dependency(state, task, one) for one in task.after[:MAX_NAMED]]
    if len(task.after) > MAX_NAMED:
        waits.append(f"{len(task.after) - MAX_NAMED} more dependencies")
    if task.not_before_ms > now_ms:
        waits.append(_delay(task, now_ms))
    holds = [] if waits else _held_before(state, task, now_ms, silent, last)
    unfit = {name: _unfit(node, wanted, silent, now_ms) for name, node in sorted(state.nodes.items())}
    lacks = {name: shortages(state, state.nodes[name], wanted, holds) for name in unfit if not unfit[name]}
    verdicts = tuple(
        Verdict(name, not why, not why and not lacks[name], tuple(why or lacks[name].values()))
        for name, why in unfit.items()
    )
    ahead, other_owners = (0, 0) if waits else _ahead(state, task, silent, now_ms)
    if waits:
        summary = f"t{task.id} waits for {waits[0]}"
        if len(waits) > 1:
            summary += f", and {len(waits) - 1} more"
    elif not any(verdict.fits for verdict in verdicts):
        waits.append("a node that can run it")
        summary = f"t{task.id} waits for a node that can run it; none of the {len(verdicts)} nodes can"
        anywhere = replace(wanted, python="")
        if others := wanted.python and python_mismatch(
            state, wanted.python, lambda node: can_run(node, anywhere, now_ms)
        ):
            summary = f"t{task.id} {WAITS_FOR_PYTHON} {wanted.python}; the nodes have {others}"
    elif any(verdict.available for verdict in verdicts):
        summary = f"t{task.id} is about to start"
    else:
        nearest = min(lacks, key=lambda name: len(lacks[name]))
        waits.append(f"{' and '.join(lacks[nearest])} to become free")
        summary = f"t{task.id} waits for {waits[0]}"
        if wanted.needs is not None:
            summary += f"; on {nearest}, {'; '.join(lacks[nearest].values())}"
        if other_owners:
            waits.append(
                f"its turn among {other_owners + 1} owners: the one with the fewest slots or GPUs is next"
            )
    if ahead:
        waits.append(
            f"{ahead} tasks before it in the queue" if ahead > 1 else "one task before it in the queue"
        )
        summary += f"; {ahead} task{'s are' if ahead > 1 else ' is'} before it in the queue"
    return Explanation(task, summary, tuple(waits), ahead, verdicts)


def _pause(state: State, task: Task) -> list[str]:
    """Return the words after "waits for" if a task is paused."""
    if not task.spec.paused:
        return []
    jobs = filter(None, map(state.jobs.get, (task.job_id or 0, *task.counts_in)))
    name = next((f"j{job.id}" for job in jobs if job.paused and job.first_task_id <= task.id), f"t{task.id}")
    return [f"`raftctl resume {name}`, because it is paused"]


def _dependency(state: State, task: Task, one: Dependency) -> str:
    must = {Condition.OK: "succeed", Condition.FAILED: "fail"}.get(one.condition, "end")
    if one.job:
        job = state.jobs.get(one.target)
        if job is not None and job.id == task.job_id:
            return f"its turn: j{job.id} runs at most {job.max_running} tasks at once"
        left = 0 if job is None else job.pending + job.running + job.retrying
        if one.condition is Condition.FAILED:
            return f"j{one.target} to end without success ({left} tasks have not ended)"
        return f"all tasks of j{one.target} to {must} ({left} have not ended)"
    target = state.tasks.get(one.target)
    return f"t{one.target} ({_word(target)}) to {must}"


def _word(task: Task | None) -> str:
    return "forgotten" if task is None else task.state.public_state.name.lower()


def _delay(task: Task, now_ms: int) -> str:
    """Return the words after "waits for" for a task that must not start yet."""
    left_ms = task.not_before_ms - now_ms
    left = f"{left_ms // 1_000}.{left_ms % 1_000 // 100} s"
    if not task.attempts:
        return f"the end of its delay, in {left}"
    last = task.attempts[-1]
    ended = "" if last.outcome is None else f" ({last.outcome.name.lower()})"
    return f"the retry after attempt {last.number}{ended}, in {left}"


def _held_before(
    state: State, task: Task, now_ms: int, silent: frozenset[str], last: PlannerState | None
) -> list[Hold]:
    """Return what is kept free for tasks of other owners, and for earlier tasks of the same owner."""
    view, key = PlanningView(state, InFlight(), last=last or PlannerState()), state.indexes.queue_key
    return [
        held
        for held in current_holds(view, Observations(disconnected=silent), now_ms)
        if held.task_class.owner != task.spec.owner or key(state.tasks[held.task_id]) < key(task)
    ]


def _ahead(state: State, task: Task, silent: frozenset[str], now_ms: int) -> tuple[int, int]:
    """Return how many earlier tasks of its owner, and how many other owners, wait for the same nodes as this task."""
    key, mine = state.indexes.queue_key(task), classify(task.spec)
    nodes = [node for node in state.nodes.values() if not _unfit(node, mine, silent, now_ms)]
    rivals = [
        wanted for wanted in state.indexes.queue if any(can_run(node, wanted, now_ms) for node in nodes)
    ]
    ahead = sum([state.indexes.queue[one].count_below(key) for one in rivals if one.owner == mine.owner])
    return ahead, len({one.owner for one in rivals} - {mine.owner})


def _unfit(node: Node, wanted: TaskClass, silent: frozenset[str], now_ms: int) -> list[str]:
    """Return ``unfit_reasons``, and that a node is silent."""
    is_silent = node.health is Health.UP and node.name in silent
    return [*["it has no working connection to the leader"] * is_silent, *unfit_reasons(node, wanted, now_ms)]
