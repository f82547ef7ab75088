"""The planner decides what the leader proposes: placements, node losses, timeouts and drains.

It reads the state and the leader's observations, and mutates neither. Only its commands enter the log, and ``apply``
validates each one, so replicas agree even if they run different planner versions.

A plan's cost scales with its commands and the number of task classes, not with the queue length. Tasks come from
per-class queues in fair-share order (``fair_share``), and nodes from a load-ordered index of those with a free slot.
In-flight commands are bounded too; otherwise a lagging leader would plan more and fall further behind.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from copy import copy
from dataclasses import dataclass, field
from itertools import islice, takewhile

from raftd.scheduler.attach.leases import NodeKey
from raftd.scheduler.planning.exclusions import missed_modules
from raftd.scheduler.planning.fair_share import (
    MAX_PROBES,
    BlockedTasks,
    FairShareQueue,
    PlannerState,
    queues_to_plan,
)
from raftd.scheduler.planning.placement import Hold, Ranking
from raftd.scheduler.planning.prefetch import Prefetcher
from raftd.scheduler.planning.throttle import covering
from raftd.scheduler.state.commands import (
    Cancel,
    Command,
    ContinueRetries,
    DeleteNode,
    Expire,
    Fire,
    MarkStopping,
    NodeLost,
    Occupy,
    OccupyNew,
    Submit,
    UseFormat,
)
from raftd.scheduler.state.indexes import due_ids, key_order
from raftd.scheduler.state.model import Health, StopReason, Task, TaskState
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.task_class import TaskClass, classify
from raftd.spec.limits import MAX_TIME_MS
from raftd.spec.reasons import Reason, ReasonCode
from raftd.spec.records import FencingToken

MAX_COMMANDS = 512
"""Maximum number of commands per plan. The next plan picks up the rest."""

MAX_PLACEMENTS = 128
"""Maximum number of placements per plan. Placement pauses while twice as many are in flight."""

MIN_NODES = 4
"""Minimum number of nodes over which a plan spreads short tasks (``_max_nodes``)."""

_PROBES_PER_PLACEMENT = 8  # the typical cost of a placement, not counted as waste
_PROBES_PER_CLASS = 2  # the overhead of including a class in a plan, in probes
_PROBES_PER_OVERSIZED = 5  # the cost of finding that a task's inputs do not fit, in probes
_SKIPS_PER_PROBE = 20  # a later task whose inputs are no smaller is skipped far more cheaply


@dataclass(slots=True)
class InFlight:
    """Commands that this leader has proposed but not yet applied, tracked to avoid duplicate proposals.

    Discarded when the leader steps down.

    Attributes:
        tasks: tasks being placed or prefetched.
        nodes: the target node of each task that will start immediately, by task id.
        slots: slots being occupied, by node name.
        prefetched: tasks being prefetched, by node name and slot.
        stopping: tasks being stopped.
        expiring: tasks being failed for exceeding their queue timeout.
        firing: schedules being fired.
        lost: nodes being marked as lost, as (name, incarnation).
        deleting: nodes whose records are being deleted.
        format: the format being upgraded to; 0 if none.
        retrying: whether retries are being continued.
    """

    tasks: set[int] = field(default_factory=set)
    nodes: dict[int, str] = field(default_factory=dict)
    slots: dict[str, set[int]] = field(default_factory=dict)
    prefetched: dict[tuple[str, int], list[int]] = field(default_factory=dict)
    stopping: set[int] = field(default_factory=set)
    expiring: set[int] = field(default_factory=set)
    firing: set[int] = field(default_factory=set)
    lost: set[tuple[str, int]] = field(default_factory=set)
    deleting: set[str] = field(default_factory=set)
    format: int = 0
    retrying: bool = False

    def stop_budget(self, max_commands: int = MAX_COMMANDS) -> int:
        """Return how many more stop or expire commands may be proposed."""
        return max(0, max_commands - len(self.stopping) - len(self.expiring))

    def add(self, commands: Iterable[Command]) -> None:
        """Track newly proposed commands."""
        for command in commands:
            match command:
                case Occupy(prefetch=True):
                    self.tasks.add(command.task_id)
                    self.prefetched.setdefault((command.node, command.slot), []).append(command.task_id)
                case Occupy():
                    self.tasks.add(command.task_id)
                    self.nodes[command.task_id] = command.node
                    self._claim_slots(command)
                case OccupyNew():
                    self._claim_slots(command)
                case MarkStopping() | Cancel(task_id=int()):
                    self.stopping.add(command.task_id or 0)
                case Expire():
                    self.expiring.add(command.task_id)
                case Fire():
                    self.firing.add(command.task_id)
                case NodeLost():
                    self.lost.add((command.name, command.incarnation))
                case DeleteNode():
                    self.deleting.add(command.name)
                case UseFormat():
                    self.format = command.format
                case ContinueRetries():
                    self.retrying = True

    def remove(self, commands: Iterable[Command]) -> None:
        """Stop tracking commands that were applied or whose proposal failed."""
        for command in commands:
            match command:
                case Occupy(prefetch=True):
                    self.tasks.discard(command.task_id)
                    queued = self.prefetched.get((command.node, command.slot), [])
                    if command.task_id in queued:
                        queued.remove(command.task_id)
                    if not queued:
                        self.prefetched.pop((command.node, command.slot), None)
                case Occupy():
                    self.tasks.discard(command.task_id)
                    self.nodes.pop(command.task_id, None)
                    self._release_slots(command)
                case OccupyNew():
                    self._release_slots(command)
                case MarkStopping() | Cancel(task_id=int()):
                    self.stopping.discard(command.task_id or 0)
                case Expire():
                    self.expiring.discard(command.task_id)
                case Fire():
                    self.firing.discard(command.task_id)
                case NodeLost():
                    self.lost.discard((command.name, command.incarnation))
                case DeleteNode():
                    self.deleting.discard(command.name)
                case UseFormat():
                    self.format = 0
                case ContinueRetries():
                    self.retrying = False

    def _claim_slots(self, command: Occupy | OccupyNew) -> None:
        self.slots.setdefault(command.node, set()).update((command.slot, *command.extra_slots))

    def _release_slots(self, command: Occupy | OccupyNew) -> None:
        slots = self.slots.get(command.node)
        if slots is not None:
            slots.difference_update((command.slot, *command.extra_slots))
            if not slots:
                del self.slots[command.node]


@dataclass(frozen=True, slots=True)
class PlanningView:
    """The planner's input: the applied state plus this leader's in-flight proposals.

    Attributes:
        prefetcher: the prefetch tracker, or None to disable prefetching.
        memo: state carried over from the last plan. ``plan`` updates it in place.
    """

    state: State
    in_flight: InFlight
    prefetcher: Prefetcher | None = None
    memo: PlannerState = field(default_factory=PlannerState)


@dataclass(frozen=True, slots=True)
class Observations:
    """Leader-local knowledge that is not in the replicated state.

    Attributes:
        expired: nodes with expired leases (``LeaseTable.expired``), each with the attempts that still hold their own.
        disconnected: names of nodes without a working Attach stream to this leader. They receive no new tasks.
        expired_clients: clients whose heartbeats have timed out.
        format: the newest format that all nodes support; 0 if unknown.
    """

    expired: Mapping[NodeKey, AbstractSet[FencingToken]] = field(default_factory=dict)
    disconnected: frozenset[str] = frozenset()
    expired_clients: tuple[str, ...] = ()
    format: int = 0


def plan(
    view: PlanningView, observations: Observations, now_ms: int, *, max_commands: int = MAX_COMMANDS
) -> tuple[Command, ...]:
    """Return the commands to propose now.

    A lost node's tasks are requeued when ``NodeLost`` is applied, and placed by a later plan.

    Args:
        now_ms: cluster time. The entry that carries the commands must not have an earlier timestamp.
    """
    commands: list[Command] = []
    if observations.format > max(view.state.format, view.in_flight.format):
        commands.append(UseFormat(observations.format))
    if view.state.retries and not view.in_flight.retrying:
        commands.append(ContinueRetries())
    commands += _plan_node_losses(view, observations)
    budget = view.in_flight.stop_budget(max_commands)
    commands += _plan_node_deletions(view, now_ms, budget - len(commands))
    commands += _plan_queue_timeouts(view, now_ms, budget - len(commands))
    commands += _plan_drains(view, now_ms, budget - len(commands))
    commands += _plan_client_timeouts(view, observations, budget - len(commands))
    if view.state.failed_parents:
        commands += islice(_plan_orphans(view), max(budget - len(commands), 0))
    view.memo.wasted_probes = 0
    indexes = view.state.indexes
    if not (indexes.queue or indexes.delayed) or len(view.in_flight.tasks) >= 2 * MAX_PLACEMENTS:
        return tuple(commands)
    lost = {command.name for command in commands if isinstance(command, NodeLost)}
    expiring = {command.task_id for command in commands if isinstance(command, Expire)}
    limit = min(max_commands - len(commands), MAX_PLACEMENTS)
    ranking = _rank_nodes(view, lost | observations.disconnected, now_ms)
    if view.prefetcher is not None:
        in_flight = view.in_flight
        view.prefetcher.begin_plan(
            view.state, in_flight.prefetched, in_flight.stopping, ranking.excluded, now_ms
        )
    if limit > 0:
        commands += _plan_placements(view, ranking, now_ms, limit, expiring)
    return tuple(commands)


def current_holds(view: PlanningView, observations: Observations, now_ms: int) -> list[Hold]:
    """Return the holds that a plan would make now for blocked tasks."""
    ranking = _rank_nodes(view, observations.disconnected, now_ms)
    _dry_run(view, ranking, now_ms, MAX_COMMANDS)
    return list(ranking.holds.values())


def _dry_run(view: PlanningView, ranking: Ranking, now_ms: int, limit: int) -> list[Occupy]:
    """Return the placements that a plan would make now. Mutates only ``ranking``."""
    trial = PlanningView(view.state, view.in_flight, None, copy(view.memo))
    return _plan_placements(trial, ranking, now_ms, limit, frozenset())


def next_wakeup_ms(state: State, now_ms: int) -> int | None:
    """Return the cluster time of the next timer, such as a task delay, that requires a plan; None if there is none.

    Timers due by ``now_ms`` are ignored, because the caller has just planned.
    """
    indexes = state.indexes
    ascending_ms: tuple[Iterable[int], ...] = (
        map(key_order, indexes.delayed),
        map(key_order, indexes.queue_deadlines),
        map(key_order, indexes.job_deadlines),
        (deadline_ms for deadline_ms, _ in indexes.unready),
    )
    next_ms = [next((at_ms for at_ms in times if at_ms > now_ms), MAX_TIME_MS) for times in ascending_ms]
    return min([at_ms for at_ms in next_ms if at_ms < MAX_TIME_MS], default=None)


def _plan_node_losses(view: PlanningView, observations: Observations) -> list[Command]:
    commands: list[Command] = []
    state = view.state
    for (name, incarnation), leased in observations.expired.items():
        node = state.nodes.get(name)
        if node is None or node.health is Health.LOST or node.incarnation != incarnation:
            continue
        if (name, incarnation) in view.in_flight.lost:
            continue
        running = [state.tasks[task_id].attempts[-1].token for task_id in node.occupants]
        survivors = tuple(token for token in running if token in leased)
        if node.health is Health.UP or not survivors or survivors != tuple(running):
            commands.append(NodeLost(name, incarnation, survivors))
    return commands


def _plan_node_deletions(view: PlanningView, now_ms: int, limit: int) -> Sequence[Command]:
    """Delete lost temporary workers whose TTL has expired."""
    due = takewhile(lambda key: key[0] <= now_ms, view.state.indexes.evictable)
    return [DeleteNode(name) for _, name in due if name not in view.in_flight.deleting][: max(limit, 0)]


def _plan_queue_timeouts(view: PlanningView, now_ms: int, limit: int) -> list[Command]:
    """Fail overdue pending tasks. Run timeouts are up to the executors, which alone know when a program exits."""
    commands: list[Command] = []
    for task_id in view.state.indexes.overdue(now_ms):
        if len(commands) >= limit:
            break
        # An in-flight placement wins. If it fails, the next plan expires the task.
        if task_id not in view.in_flight.expiring and task_id not in view.in_flight.tasks:
            commands.append(Expire(task_id))
    return commands


def _plan_drains(view: PlanningView, now_ms: int, limit: int) -> list[Command]:
    """Retract prefetched attempts from cordoned and draining nodes, and stop running ones at the drain deadline."""
    state = view.state
    commands: list[Command] = []
    for deadline_ms, name in state.indexes.unready:
        node = state.nodes[name]
        stops = [(task_id, StopReason.RETRACTED) for queued in node.prefetched for task_id in queued]
        if deadline_ms <= now_ms:
            stops += [(task_id, StopReason.DRAINED) for task_id in node.occupants]
        for task_id, reason in stops:
            attempt = state.tasks[task_id].attempts[-1]
            escalates = attempt.stopping is None or (
                attempt.stopping is StopReason.RETRACTED and reason is StopReason.DRAINED
            )
            if not escalates or task_id in view.in_flight.stopping:
                continue
            if len(commands) >= limit:
                return commands
            commands.append(MarkStopping(task_id, attempt.number, attempt.token, reason))
    return commands


def _plan_client_timeouts(view: PlanningView, observations: Observations, limit: int) -> Sequence[Command]:
    """Cancel the tasks of clients whose heartbeats have timed out."""
    state = view.state
    tasks = [
        task
        for client in observations.expired_clients
        for task in sorted(state.indexes.clients.get(client, ()))
    ]
    commands = (
        Cancel(task_id, reason=Reason.of(ReasonCode.CLIENT_LOST, timeout_ms=state.settings.client_timeout_ms))
        for task_id in tasks
        if task_id not in view.in_flight.stopping and not _is_being_cancelled(state.tasks[task_id])
    )
    return list(islice(commands, max(limit, 0)))


def _plan_orphans(view: PlanningView) -> Iterator[Command]:
    """Cancel the nested calls of failed attempts (``rules.parents``)."""
    state = view.state
    for parent_id, attempt in sorted(state.failed_parents):
        reason = Reason.of(ReasonCode.PARENT_FAILED, parent=f"t{parent_id}", attempt=attempt)
        for task_id in state.indexes.children[parent_id, attempt]:
            if task_id not in view.in_flight.stopping and not _is_being_cancelled(state.tasks[task_id]):
                yield Cancel(task_id, reason=reason)


def _is_being_cancelled(task: Task) -> bool:
    return task.current is not None and task.current.stopping is StopReason.CANCELLED


def _rank_nodes(view: PlanningView, unusable: AbstractSet[str], now_ms: int) -> Ranking:
    in_flight = view.in_flight
    excluded = {name for name, _ in in_flight.lost} | unusable
    placing = [(task, in_flight.nodes[task.id]) for task in _pending_tasks(view.state, in_flight.nodes)]
    disks = view.memo.disks.budget(view.state, placing, now_ms)
    return Ranking(view.state, in_flight.slots, excluded, placing, now_ms, disks)


def _pending_tasks(state: State, task_ids: Iterable[int]) -> Iterator[Task]:
    """Yield the given tasks that are still pending."""
    return (task for task in map(state.tasks.get, task_ids) if task and task.state is TaskState.PENDING)


def _plan_placements(
    view: PlanningView, ranking: Ranking, now_ms: int, limit: int, expiring: AbstractSet[int]
) -> list[Occupy]:
    state, in_flight, prefetcher, memo = view.state, view.in_flight, view.prefetcher, view.memo
    commands: list[Occupy] = []
    due = memo.low_space.without_held(due_tasks(state, now_ms, limit + len(in_flight.tasks)))
    queues = memo.low_space.without_held(queues_to_plan(state, memo))
    skipped = in_flight.tasks | in_flight.expiring | expiring
    queue = FairShareQueue(state, queues, due, skipped, _pending_tasks(state, in_flight.nodes), memo)
    prefetching: set[TaskClass] = set()
    waiting: set[TaskClass] = set()
    unplaced: list[TaskClass] = []
    blocked = BlockedTasks(state, ranking)
    wasted, probes = dict.fromkeys(queue.slots.usage, 0), 0
    for task, task_class in queue:
        # An orphan's class waits for its cancellation, because thousands of other orphans may follow it.
        is_orphan = state.failed_parents and task.spec.parent in state.failed_parents
        if is_orphan or wasted[task_class.owner] > MAX_PROBES:
            continue
        # Each class adds nodes to avoid: exclusions, then full throttles, the task's own history, and full disks.
        shared, prefetchable = memo.exclusions.restrict(state, task, task_class, ranking.excluded, now_ms)
        throttled, prefetchable = ranking.apply_throttles(task, shared, prefetchable)
        restricted = throttled
        if task.attempts:
            rerun = memo.exclusions.restrict_rerun(state, task, shared, ranking.excluded, now_ms)
            restricted = rerun.avoiding(throttled.avoided)
        feasible = restricted
        if ranking.disks is not None:
            restricted, prefetchable = ranking.disks.restrict(task, restricted, prefetchable)
        command = None if restricted in prefetching else _place(view, ranking, task, restricted)
        if command is None and prefetcher is not None and prefetcher.accepts(task):
            prefetching.add(restricted)
            if target := prefetcher.allocate(prefetchable):
                command = Occupy(task.id, *target, prefetch=True)
        elif command is None and restricted not in waiting:
            waiting.add(restricted)
            if queue.top_owners and (throttled is shared or ranking.has_feasible_node(throttled)):
                blocked.add(task, task_class)
            _prevent_starvation(
                ranking, prefetcher, task, restricted, is_top_owner=task_class.owner in queue.top_owners
            )
        baseline, probes = probes, ranking.probes + (0 if prefetcher is None else prefetcher.probes)
        wasted[task_class.owner] += probes - baseline - (0 if command is None else _PROBES_PER_PLACEMENT)
        if command is not None:
            commands.append(command)
            queue.record_placement(task_class)
            if len(commands) == limit:
                break
        elif restricted is not feasible and ranking.fits_anywhere(feasible):
            wasted[task_class.owner] += _PROBES_PER_OVERSIZED
            memo.wasted_probes += _skip_oversized(ranking, queue, task, task_class) // _SKIPS_PER_PROBE
        elif (restricted != throttled and ranking.fits_anywhere(throttled)) or (
            task.attempts and _blocks_new_calls(view, ranking, task, task_class, now_ms)
        ):
            queue.skip_task(task_class)
        elif throttled is shared or not queue.skip_workload(task, task_class):
            unplaced.append(task_class)
    memo.slot_turns, memo.gpu_turns = queue.slots.last_turns, queue.gpus.last_turns
    _defer_classes(memo, unplaced, wasted)
    memo.wasted_probes += _PROBES_PER_CLASS * len(queues.keys() | due.keys() if due else queues) + sum(
        wasted.values()
    )
    memo.pinned = _next_pins(view, ranking, queue, blocked, commands)
    return commands


def _blocks_new_calls(
    view: PlanningView, ranking: Ranking, task: Task, task_class: TaskClass, now_ms: int
) -> bool:
    """Return whether a call waits for a node with its module, although its program's new calls fit elsewhere."""
    if not missed_modules(task):
        return False
    new_class, _ = view.memo.exclusions.restrict(view.state, task.spec, task_class, ranking.excluded, now_ms)
    return ranking.fits_anywhere(new_class)


def _skip_oversized(ranking: Ranking, queue: FairShareQueue, task: Task, task_class: TaskClass) -> int:
    """Advance past a task that lacks only disk space, and the following ones that are no smaller. Count them."""
    assert ranking.disks is not None
    return queue.skip_while(task_class, ranking.disks.larger_than(task))


def _next_pins(
    view: PlanningView,
    ranking: Ranking,
    queue: FairShareQueue,
    blocked: BlockedTasks,
    commands: Iterable[Occupy],
) -> list[int]:
    """Return the ids of the tasks that go first in the next plan."""
    if not queue.top_owners:
        return [hold.task_id for hold in ranking.holds.values() if hold.is_partial]
    started = _pending_tasks(view.state, [*view.in_flight.nodes, *[command.task_id for command in commands]])
    return blocked.pinned(_pending_tasks(view.state, view.memo.pinned), {task.id: task for task in started})


def _defer_classes(memo: PlannerState, unplaced: Iterable[TaskClass], wasted: Mapping[str, int]) -> None:
    """Defer the unplaced classes of the owners who exhausted their probes."""
    memo.deferred = frozenset(
        [item for item in (*memo.deferred, *unplaced) if wasted.get(item.owner, 0) > MAX_PROBES]
    )
    if not memo.deferred:
        memo.plan_count += 1


def _place(view: PlanningView, ranking: Ranking, task: Task, task_class: TaskClass) -> Occupy | None:
    """Return the command that starts a task, or None if it fits nowhere."""
    target = ranking.allocate(
        task_class, view.memo.exclusions.last_resorts(task), _max_nodes(view, task, task_class)
    )
    if target is None:
        return None
    ranking.charge_throttle(target[0], task)
    if ranking.disks is not None:
        ranking.disks.charge(target[0], task)
    if view.prefetcher is not None and task_class.slots == 1:
        view.prefetcher.record_placement(target[0], target[2], task_class)
    return Occupy(task.id, *target)


def _max_nodes(view: PlanningView, task: Task, task_class: TaskClass) -> float:
    """Return the maximum number of nodes over which one plan spreads a class.

    A message to a node costs the leader more than a short task does. If the backlog of short tasks spans many plans,
    each node therefore receives its share in one batch rather than one task per plan.
    """
    indexes = view.state.indexes
    backlog = len(indexes.queue.get(classify(task.spec) if task_class.avoided else task_class, ()))
    if backlog <= MAX_PLACEMENTS or view.prefetcher is None or not view.prefetcher.accepts(task):
        return math.inf
    return max(MIN_NODES, sum(map(len, indexes.free.values())) * MAX_PLACEMENTS / backlog)


def _prevent_starvation(
    ranking: Ranking, prefetcher: Prefetcher | None, task: Task, task_class: TaskClass, *, is_top_owner: bool
) -> None:
    """Keep later tasks from starving one that can be neither placed nor prefetched.

    Args:
        is_top_owner: whether other owners are waiting, but none occupies more slots than this task's owner.
    """
    hold = (
        ranking.hold(task_class, task.id)
        if task_class.slots > 1 or task_class.resources is not None
        else None
    )
    if prefetcher is None:
        return
    # A slot never becomes free while tasks keep being prefetched to it.
    if hold is not None and hold.node:
        if ranking.spare_slots(hold.node) < 0:
            prefetcher.close([hold.node])
        if hold.is_partial:
            return
    elif task_class.slots > 1 or ranking.is_at_limit(task_class):
        return
    # The task needs the first slot that frees up on any suitable node.
    names = [node.name for node in prefetcher.open_nodes() if ranking.fits_except_slots(node, task_class)]
    if names and is_top_owner:
        prefetcher.close_for_owner(task_class.owner)  # the other owners would win their slots back anyway
    else:
        prefetcher.close(names)


def due_tasks(state: State, now_ms: int, limit: int) -> dict[TaskClass, list[int]]:
    """Return the queue keys, by class, of up to ``limit`` tasks whose delay has elapsed, earliest first.

    These tasks enter the queue only when the next entry is applied.
    """
    keys: dict[TaskClass, list[int]] = {}
    for task in islice(_admissible_due_tasks(state, now_ms), max(limit, 0)):
        keys.setdefault(classify(task.spec), []).append(state.indexes.queue_key(task))
    return {task_class: sorted(queue) for task_class, queue in keys.items()}


def _admissible_due_tasks(state: State, now_ms: int) -> Iterator[Task]:
    """Yield the tasks whose delay has elapsed, except those beyond their job's limit."""
    admitted: dict[int, int] = {}
    blocked_ids = range(0)  # an array's tasks are adjacent, so most are skipped without decoding them
    for task_id in due_ids(state.indexes.delayed, now_ms):
        if task_id in blocked_ids:
            continue
        task = state.tasks[task_id]
        if limit := state.indexes.job_limits.get(task.job_id):
            if admitted.setdefault(limit.job_id, 0) >= limit.spare(classify(task.spec)):
                blocked_ids = state.jobs[limit.job_id].task_ids
                continue
            admitted[limit.job_id] += 1
        yield task


def place_new_tasks(
    view: PlanningView, observations: Observations, batch: Sequence[Command], now_ms: int
) -> tuple[OccupyNew, ...]:
    """Place tasks in the same entry that creates them, saving a commit round trip.

    This fast path applies only if no queued task can start, and never uses slots held for one.

    Args:
        batch: the entry's commands, in order.
    """
    state = view.state
    if not state.indexes.free:
        return ()
    submits = [
        (-command.spec.priority, position, command)
        for position, command in enumerate(batch)
        if isinstance(command, Submit)
        and not command.after
        and not command.spec.inputs
        and not command.spec.delay_ms
        and command.spec.resources
        is None  # ``InFlight`` tracks resources by task id, which is not yet assigned
        and not command.spec.cron
    ]
    if not submits:
        return ()
    ranking = _rank_nodes(view, observations.disconnected, now_ms)
    if state.indexes.queue and _dry_run(view, ranking, now_ms, 1):
        return ()
    commands: list[OccupyNew] = []
    for _, position, command in sorted(submits, key=lambda submit: submit[:2]):
        array, spec = command.array, command.spec
        if (hold := view.memo.low_space.hold) is not None and spec.owner == hold.owner:
            continue
        # Leave suspect nodes to the next plan, which uses them last.
        _, task_class = view.memo.exclusions.restrict(state, spec, classify(spec), ranking.excluded, now_ms)
        if ranking.throttles:  # ``InFlight`` could not count a task without an id toward them
            task_class = task_class.avoiding(covering(ranking.throttles, spec).keys())
        if ranking.disks is not None:  # nor toward a node's disk space
            task_class = task_class.avoiding(view.memo.disks.disks.keys())
        count = len(command.requests)
        if array is not None:
            count = min(array.size, array.max_running or array.size, state.settings.array_window)
        for offset in range(min(count, MAX_COMMANDS - len(commands))):
            target = ranking.allocate(task_class) if ranking.probes <= MAX_PROBES else None
            if target is None:
                break
            commands.append(OccupyNew(position, offset, *target))
    return tuple(commands)
