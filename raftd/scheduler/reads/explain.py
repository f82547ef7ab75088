"""Scheduling diagnostics: why a task is in its current state, and what it is waiting for.

Explanations are computed only on request, so they may cost as much as a planning pass.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from raftd.scheduler.planning.fair_share import PlannerState
from raftd.scheduler.planning.placement import Hold
from raftd.scheduler.planning.planner import InFlight, Observations, PlanningView, current_holds
from raftd.scheduler.rules.schedules import has_active_run
from raftd.scheduler.state.capacity import (
    can_run,
    filter_waiting,
    free_capacity,
    python_mismatch,
    unfit_reasons,
)
from raftd.scheduler.state.dates import format_utc
from raftd.scheduler.state.indexes import TaskClass, classify
from raftd.scheduler.state.model import (
    Condition,
    Dependency,
    Health,
    Needs,
    Node,
    Task,
    TaskState,
)
from raftd.scheduler.state.replicated import State, prefetched_on
from raftd.scheduler.state.resources import WAITS_FOR_PYTHON, format_gpus, format_memory

MAX_NAMED = 10
"""How many tasks an explanation lists one by one."""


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


def shortages(state: State, node: Node, wanted: TaskClass, holds: Sequence[Hold]) -> dict[str, str]:
    """Return why a task cannot start on a node now: for each thing that it lacks, such as "memory", the details.

    Args:
        holds: what is kept free for tasks that come before this one.
    """
    here = [held for held in holds if held.node == node.name]
    found = dict(_lacking_slots(node, wanted.slots, here))
    if wanted.needs is not None:
        found.update(_lacking_room(state, node, wanted.needs, here))
        found.update(_lacking_limits(state, wanted.needs, holds))
    return found


def _lacking_slots(node: Node, needed: int, holds: Sequence[Hold]) -> Iterator[tuple[str, str]]:
    what, free = "a slot" if needed == 1 else f"{needed} slots of one node", node.slots_free
    kept = sum([held.task_class.slots for held in holds])
    if free < needed:
        some = f"{free} of its {node.slots} slots {'is' if free == 1 else 'are'} free, {needed} are needed"
        yield what, some if free else "all its slots are busy"
    elif free - kept < needed:
        verb = "needs" if len(holds) == 1 else "need"
        yield what, f"its free slots are kept for {_ids(holds)}, which {verb} {kept} slot{'s' * (kept > 1)}"


def _lacking_room(state: State, node: Node, needs: Needs, holds: Sequence[Hold]) -> Iterator[tuple[str, str]]:
    free, left = free_capacity(state, node), free_capacity(state, node)
    for held in holds:
        left.take(held.task_class.needs or Needs())
    running = {task_id: state.tasks[task_id].spec.needs or Needs() for task_id in node.occupants}
    if free.pick(Needs(needs.memory_mib)) is None:
        users = _users(state, [task_id for task_id, its in running.items() if its.memory_mib])
        has, needed = format_memory(max(free.memory_mib, 0)), format_memory(needs.memory_mib)
        yield "memory", f"its memory is used by {users}: {has} free, {needed} needed"
    elif left.pick(Needs(needs.memory_mib)) is None:
        yield "memory", f"its free memory is kept for {_ids(holds)}"
    gpus = Needs(milli_gpus=needs.milli_gpus)
    if free.pick(gpus) is None:
        users = _users(state, [task_id for task_id, its in running.items() if its.milli_gpus])
        has, needed = format_gpus(free.free_share(free.best_gpus(gpus), gpus)), format_gpus(needs.milli_gpus)
        yield "GPUs", f"its GPUs are used by {users}: {has} free, {needed} needed"
    elif left.pick(gpus) is None:
        yield "GPUs", f"its free GPUs are kept for {_ids(holds)}"


def _lacking_limits(state: State, needs: Needs, holds: Sequence[Hold]) -> Iterator[tuple[str, str]]:
    for name, most in needs.limits:
        what, running = f"the limit {name}={most}", state.indexes.limits[name].running
        kept = [
            held for held in holds if held.task_class.needs and (name, most) in held.task_class.needs.limits
        ]
        if len(running) >= most:
            yield what, f"{what} is used by {_users(state, running)}"
        elif len(running) + len(kept) >= most:
            yield what, f"{what} is kept for {_ids(kept)}"


def _ids(holds: Sequence[Hold]) -> str:
    return _listed([held.task_id for held in holds])


def _users(state: State, task_ids: Collection[int]) -> str:
    """Return a list of running tasks. The parent of a task is not recorded, but it is among the waiting tasks."""
    words = _listed(sorted(task_ids))
    if waiting := filter_waiting(state, sorted(task_ids)):
        who = f"{_listed(waiting)} {'waits' if len(waiting) == 1 else 'wait'}"
        words += f" ({who} for other tasks; if that includes this one, it waits for ever)"
    return words


def _listed(task_ids: Sequence[int]) -> str:
    more = len(task_ids) - MAX_NAMED
    return ", ".join([f"t{one}" for one in task_ids[:MAX_NAMED]]) + (f" and {more} more" if more > 0 else "")
