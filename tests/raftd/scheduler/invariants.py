"""Invariants of the replicated state.

Checking them scans every record, so only tests and the simulator do it.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise

from raftd.codec.snapshot import encode_snapshot
from raftd.scheduler.state.indexes import Indexes, blob_key, referenced_blobs, task_key
from raftd.scheduler.state.members import MemberStatus
from raftd.scheduler.state.model import Eligibility, Health, Node, RequestRecord, Task, TaskState
from raftd.scheduler.state.name_index import NameIndex
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.replies import Assigned, NodeChanged, TaskChange, TaskChanged
from raftd.scheduler.state.tables import RequestTable, unpack_request
from raftd.spec.limits import MAX_TIME_MS
from raftd.spec.records import FencingToken
from raftd.spec.resources import WHOLE_GPU, Resources, parse_memory_mib

Tasks = Mapping[int, Task]
"""All tasks by id."""


class InvariantBroken(AssertionError):
    """The state is inconsistent. The message names the invariant and the offending records."""


def check(state: State) -> None:
    """Check all invariants.

    Raises:
        InvariantBroken: an invariant does not hold.
    """
    tasks = {task.id: task for task in state.tasks.values()}  # decode each task only once
    tables_partition(state, tasks)
    tasks_conserved(state, tasks)
    slots_run_in_turn(tasks)
    needs_exclusive(tasks)
    token_grows(state, tasks)
    jobs_count(state, tasks)
    jobs_limited(state)
    runs_in_turn(tasks)
    requests_indexed(state)
    dependencies_unmet(state, tasks)
    retries_recorded(state)
    indexes_derived(state, tasks)
    expiry_derived(state, tasks)
    members_unique(state)
    members_stand(state)
    workers_invited(state)
    locations_known(state)
    payloads_kept(state, tasks)


def check_step(before: FencingToken, state: State) -> FencingToken:
    """Check all invariants and that the latest fencing token has not decreased. Return that token."""
    check(state)
    last = FencingToken(state.epoch, state.token_counter)
    _require(before <= last, "TokenGrows", "the last token was {}, but is now {}", before, last)
    return last


def tables_partition(state: State, tasks: Tasks) -> None:
    """TablesPartition: each slot is free or runs one task, whose record names that slot.

    A prefetched task is queued on exactly one occupied slot, and fencing tokens increase along each queue.
    """
    slots_by_task: dict[int, list[int]] = {}
    waiting: list[int] = []
    for node in state.nodes.values():
        busy = any(task_id is not None for task_id in node.executing)
        _check_added_slots(node)
        is_lost = node.health is Health.LOST
        matches_health = bool(node.evict_at_ms) == (node.temporary and is_lost) and (
            is_lost or not node.stopped
        )
        _require(matches_health, "TablesPartition", "the record of {} does not fit its health", node.name)
        _require(
            node.health is not Health.LOST or not busy,
            "TablesPartition",
            "the lost node {} runs tasks",
            node.name,
        )
        node_slots: dict[int, list[int]] = {}
        for slot, task_id in enumerate(node.executing):
            if task_id is not None:
                node_slots.setdefault(task_id, []).append(slot)
        for task_id, slots in node_slots.items():
            _require(task_id not in slots_by_task, "TablesPartition", "t{} runs on two nodes", task_id)
            slots_by_task[task_id] = slots
            _check_placement(tasks, node, slots, task_id)
        waiting += _check_prefetch_queues(tasks, node)
    running = [task.id for task in tasks.values() if task.state is TaskState.RUNNING]
    _require(
        sorted(running) == sorted(slots_by_task),
        "TablesPartition",
        "running {}, on slots {}",
        running,
        slots_by_task,
    )
    prefetched = [task.id for task in tasks.values() if task.state is TaskState.PREFETCHED]
    _require(
        sorted(prefetched) == sorted(waiting),
        "TablesPartition",
        "reserved {}, waiting {}",
        prefetched,
        waiting,
    )


def slots_run_in_turn(tasks: Tasks) -> None:
    """SlotsRunInTurn: the recorded times of two attempts on one slot never overlap."""
    runs: dict[tuple[str, int], list[tuple[int, int]]] = {}
    for task in tasks.values():
        for attempt in task.attempts:
            if attempt.started_at_ms:
                for slot in attempt.slots:
                    run = attempt.started_at_ms, attempt.finished_at_ms
                    runs.setdefault((attempt.node, slot), []).append(run)
    for place, times in runs.items():
        for one, following in pairwise(sorted(times)):
            _require(
                one[0] <= one[1] <= following[0], "SlotsRunInTurn", "{} ran {} and {}", place, one, following
            )


def runs_in_turn(tasks: Tasks) -> None:
    """RunsInTurn: a schedule never runs itself, and creates a run only after the earlier ones have finished."""
    live = [task for task in tasks.values() if task.state is TaskState.SCHEDULED]
    named = [(task.spec.owner, task.spec.name) for task in live if task.spec.name]
    _require(len(named) == len(set(named)), "RunsInTurn", "two schedules have one name: {}", named)
    for task in live:
        if task.schedule and (run := tasks.get(task.schedule.last_run or 0)):
            is_recorded = task.schedule.last_run_state is (run.state if run.state.terminal else None)
            _require(is_recorded, "RunsInTurn", "t{} has a wrong state of its last run", task.id)
    for task in tasks.values():
        is_schedule = task.state is TaskState.SCHEDULED or (task.state.terminal and bool(task.spec.cron))
        is_valid = is_schedule == (task.schedule is not None) and not (is_schedule and task.attempts)
        _require(is_valid, "RunsInTurn", "the schedule {} is not consistent", task)
        schedule = tasks.get(task.spec.schedule_id or 0)
        # A user may retry an old run. Only that and a failed attempt set ``not_before_ms``.
        if schedule and schedule.schedule and not task.not_before_ms:
            is_last = task.id == schedule.schedule.last_run
            _require(is_last or task.state.terminal, "RunsInTurn", "t{} has not ended", task.id)


def needs_exclusive(tasks: Tasks) -> None:
    """NeedsExclusive: no GPU is overallocated, and no named limit is exceeded or has conflicting values."""
    shares, limited, numbers = Counter[tuple[str, str]](), Counter[str](), dict[str, int]()
    for task in tasks.values():
        resources, attempt = task.spec.resources, task.current
        if resources is None or task.state.terminal:
            continue
        for name, limit in resources.limits:
            limited[name] += attempt is not None
            holds = limited[name] <= limit == numbers.setdefault(name, limit)
            _require(holds, "NeedsExclusive", "t{} breaks the limit {}={}", task.id, name, numbers[name])
        if attempt is not None:
            part = min(resources.milli_gpus, WHOLE_GPU)
            holds = task.state is TaskState.RUNNING and part * len(set(attempt.gpus)) == resources.milli_gpus
            _require(holds, "NeedsExclusive", "t{} is reserved, or has the GPUs {}", task.id, attempt.gpus)
            shares.update({(attempt.node, gpu): part for gpu in attempt.gpus})
    _require(max(shares.values(), default=0) <= WHOLE_GPU, "NeedsExclusive", "the GPUs have {}", shares)


def never_overbooked(state: State, effects: Sequence[object]) -> None:
    """NeverOverbooked: when a task starts, its node has capacity for the allocated memory and GPUs.

    This need not hold later, because an operator can lower a node's capacity labels.
    """
    changed = {effect.node.name for effect in effects if isinstance(effect, NodeChanged)}
    for effect in effects:
        if isinstance(effect, Assigned) and effect.task.spec.resources and effect.node not in changed:
            node = state.nodes[effect.node]
            labels = dict(node.all_labels)
            all_needs = [state.tasks[task_id].spec.resources or Resources() for task_id in node.occupants]
            booked_mib = (
                sum(one.memory_mib for one in all_needs) if effect.task.spec.resources.memory_mib else 0
            )
            holds = not booked_mib or booked_mib <= parse_memory_mib(labels["mem"])
            holds = holds and {*effect.attempt.gpus} <= {*labels.get("gpus", "").split(",")}
            _require(holds, "NeverOverbooked", "{} has {}, and runs {}", node.name, labels, all_needs)


def paused_stay(effects: Sequence[object]) -> None:
    """PausedStay: no Occupy is applied to a paused task."""
    for effect in effects:
        if isinstance(effect, Assigned):
            _require(not effect.task.spec.paused, "PausedStay", "t{} has got an attempt", effect.task.id)


def _check_added_slots(node: Node) -> None:
    """Check that a node has exactly the extra slots that its waiting tasks require."""
    waiting = sum(task_id in node.waiting for task_id in node.executing)
    last = max((slot + 1 for slot, task_id in enumerate(node.executing) if task_id is not None), default=0)
    _require(
        node.added_slots == max(waiting, last - node.slots) and 0 <= node.slots_free <= node.slots,
        "TablesPartition",
        "{} has {} added slots for the waiting tasks {}: {}",
        node.name,
        node.added_slots,
        node.waiting,
        node.executing,
    )


def _check_placement(tasks: Tasks, node: Node, slots: list[int], task_id: int) -> None:
    task = tasks.get(task_id)
    attempt = None if task is None else task.current
    _require(
        attempt is not None
        and (attempt.node, attempt.incarnation) == (node.name, node.incarnation)
        and task is not None
        and list(attempt.slots) == slots
        and len(slots) == task.spec.slots,
        "TablesPartition",
        "slots {} of {} run t{}, but its record is {}",
        slots,
        node.name,
        task_id,
        task,
    )


def _check_prefetch_queues(tasks: Tasks, node: Node) -> list[int]:
    """Check a node's prefetch queues and return the task ids in them."""
    if not node.prefetched:
        return []
    fits = len(node.prefetched) == len(node.executing) and any(node.prefetched)
    _require(fits, "TablesPartition", "{} has the reservations {}", node.name, node.prefetched)
    for slot, line in enumerate(node.prefetched):
        if not line:
            continue
        head_id = node.executing[slot]
        _require(
            head_id is not None, "TablesPartition", "{} are reserved on a free slot of {}", line, node.name
        )
        for task_id in line:
            _check_placement(tasks, node, [slot], task_id)
        attempts = [tasks[task_id].attempts[-1] for task_id in (head_id or 0, *line)]
        tokens = [attempt.token for attempt in attempts]
        _require(
            tokens == sorted(set(tokens)), "TablesPartition", "slot {} of {} has {}", slot, node.name, tokens
        )
        _require(
            not attempts[0].extra_slots,
            "TablesPartition",
            "{} are reserved on a slot of a task that has several slots",
            line,
        )
        early = [attempt for attempt in attempts[1:] if attempt.occupied_at_ms]
        _require(not early, "TablesPartition", "{} are reserved, but have already started", early)
    return [task_id for line in node.prefetched for task_id in line]


def tasks_conserved(state: State, tasks: Tasks) -> None:
    """TasksConserved: every task record is consistent, and only finished tasks have been evicted."""
    for key, task in tasks.items():
        _require(key == task.id < state.next_task_id, "TasksConserved", "t{} is at {}", task.id, key)
        _check_task(task)
    for record in request_records(state.requests):
        _require(
            record.first_task_id + record.count <= state.next_task_id,
            "TasksConserved",
            "request {!r} has tasks that were never created",
            record.request_id,
        )


def _check_task(task: Task) -> None:
    open_attempts = [attempt for attempt in task.attempts if attempt.outcome is None]
    running = task.state in (TaskState.RUNNING, TaskState.PREFETCHED)
    _require(
        open_attempts == ([task.attempts[-1]] if running else []),
        "TasksConserved",
        "t{} is {} with open attempts {}",
        task.id,
        task.state.name,
        open_attempts,
    )
    _require(
        bool(task.finished_at_ms) <= task.state.terminal,
        "TasksConserved",
        "t{} has not ended: {}",
        task.id,
        task,
    )
    _require(
        task.result is None or task.state in (TaskState.SUCCEEDED, TaskState.FAILED),
        "TasksConserved",
        "t{} has a result, but is {}",
        task.id,
        task.state.name,
    )
    numbers = [attempt.number for attempt in task.attempts]
    _require(
        all(later == earlier + 1 for earlier, later in pairwise(numbers)),
        "TasksConserved",
        "t{} has attempts {}",
        task.id,
        numbers,
    )


def token_grows(state: State, tasks: Tasks) -> None:
    """TokenGrows: fencing tokens are unique, and increase with each attempt of a task."""
    seen: set[FencingToken] = set()
    for task in tasks.values():
        tokens = [attempt.token for attempt in task.attempts]
        _require(tokens == sorted(tokens), "TokenGrows", "t{} has tokens {}", task.id, tokens)
        for token in tokens:
            _require(token not in seen, "TokenGrows", "the token {} was used twice", token)
            _require(
                token.counter <= state.token_counter, "TokenGrows", "the token {} was never assigned", token
            )
            seen.add(token)


def jobs_count(state: State, tasks: Tasks) -> None:
    """JobsCount: a job's counts match its tasks and add up to its total."""
    members: dict[int, Counter[TaskState]] = {}
    for task in tasks.values():
        if task.job_id is not None:
            _require(
                task.job_id in state.jobs,
                "JobsCount",
                "t{} belongs to the missing job {}",
                task.id,
                task.job_id,
            )
            members.setdefault(task.job_id, Counter())[task.state] += 1
    for job in state.jobs.values():
        counted = members.get(job.id, Counter())
        total = job.pending + job.running + job.succeeded + job.failed + job.cancelled
        kept = job.total - job.evicted_count - job.unmaterialized
        _require(total == job.total and kept == counted.total(), "JobsCount", "{} has {}", job, counted)
        pending = counted[TaskState.PENDING] + counted[TaskState.PREFETCHED]
        pending += job.unmaterialized_pending
        _require(
            (job.pending, job.running) == (pending, counted[TaskState.RUNNING]),
            "JobsCount",
            "{} has {}",
            job,
            counted,
        )
        is_stalled = job.unmaterialized_pending and not job.unfinished_count
        _require(not is_stalled, "JobsCount", "nothing will materialize the rest of {}", job)
        unsuccessful = (
            counted[TaskState.FAILED]
            + counted[TaskState.CANCELLED]
            + job.unmaterialized
            - job.unmaterialized_pending
        )
        _require(
            0 <= job.unsuccessful_count - unsuccessful <= job.evicted_count,
            "JobsCount",
            "{} has {}",
            job,
            counted,
        )
        over = not job.pending and not job.running
        _require(bool(job.finished_at_ms) <= over, "JobsCount", "{} has not ended", job)
        _require(
            not job.stopping or not counted[TaskState.PENDING],
            "JobsCount",
            "{} is being cancelled, but has pending tasks",
            job,
        )


def jobs_limited(state: State) -> None:
    """JobsLimited: at most ``max_running`` tasks of a job are running or prefetched."""
    task_ids = [
        task_id
        for node in state.nodes.values()
        for ids in (node.occupants, *node.prefetched)
        for task_id in ids
    ]
    active = Counter(state.tasks[task_id].job_id for task_id in task_ids)
    for job in [state.jobs[job_id] for job_id in active if job_id is not None]:
        holds = not job.max_running or active[job.id] <= job.max_running
        _require(holds, "JobsLimited", "{} has {} attempts", job, active[job.id])


def requests_indexed(state: State) -> None:
    """RequestsIndexed: unexpired request records are numbered consecutively.

    An expired record is deleted together with its request's tasks.
    """
    requests = state.requests
    line: dict[int, RequestRecord] = {}
    for record in request_records(requests):
        _require(
            requests.get(record.request_id) == record,
            "RequestsIndexed",
            "{} finds another",
            record.request_id,
        )
        if record.number >= requests.oldest_number:
            line[record.number] = record
        elif record.job_id is None:
            _require(
                record.first_task_id in state.tasks, "RequestsIndexed", "{} is held, but has no tasks", record
            )
        else:
            _require(record.job_id in state.jobs, "RequestsIndexed", "{} is held, but has no tasks", record)
    wanted = list(range(requests.oldest_number, requests.next_number))
    _require(list(line) == wanted, "RequestsIndexed", "{}... instead of {}...", list(line)[:3], wanted[:3])
    first = next(iter(line.values()), None)
    _require(requests.oldest == first, "RequestsIndexed", "{} is first instead of {}", requests.oldest, first)


def dependencies_unmet(state: State, tasks: Tasks) -> None:
    """DependenciesUnmet: a pending task's dependencies are distinct and unfinished.

    Only pending and unsuccessful tasks have dependencies.
    """
    for task in tasks.values():
        _require(
            not task.after or task.state is TaskState.PENDING or task.state.unsuccessful,
            "DependenciesUnmet",
            "t{} waits: {}",
            task.id,
            task,
        )
        for one in task.after if task.state is TaskState.PENDING else ():
            if one.job:
                job = state.jobs.get(one.target)
                is_unfinished = job is not None and bool(job.pending or job.running)
            else:
                target = tasks.get(one.target)
                is_unfinished = target is not None and not target.state.terminal
            _require(is_unfinished, "DependenciesUnmet", "t{} waits for {}, which has ended", task.id, one)
        wanted = {(one.job, one.target) for one in task.after}
        _require(
            len(wanted) == len(task.after), "DependenciesUnmet", "t{} waits twice: {}", task.id, task.after
        )


def retries_recorded(state: State) -> None:
    """RetriesRecorded: a pending retry has a request record, and lists each task once."""
    for retry in state.retries.values():
        record = state.requests.get(retry.request_id)
        _require(
            record is not None and record.retry is not None, "RetriesRecorded", "{} has no record", retry
        )
        _require(len(retry.worklist) == len(set(retry.worklist)), "RetriesRecorded", "invalid {}", retry)


def requeues_bounded(state: State, effects: Sequence[object]) -> None:
    """RequeuesBounded: one entry requeues at most ``array_window`` tasks."""
    count = sum(
        isinstance(effect, TaskChanged) and effect.change is TaskChange.REQUEUED for effect in effects
    )
    _require(count <= state.settings.array_window, "RequeuesBounded", "one entry requeued {} tasks", count)


def expiry_derived(state: State, tasks: Tasks) -> None:
    """ExpiryDerived: a job or standalone task ages from its end, unless a retry or a schedule needs it."""
    jobs = list(state.jobs.values())
    finished = [task for task in tasks.values() if task.state.terminal]
    times = {task.id: task.finished_at_ms for task in finished if task.job_id is None}
    times |= {job.first_task_id: job.finished_at_ms or MAX_TIME_MS for job in jobs}
    starts = {(job.id, True): job.first_task_id for job in jobs}
    starts |= {(task_id, False): task_id for task_id in tasks}
    for task in finished:  # a task that a retry would requeue outlives its dependencies
        group = starts[task.job_id, True] if task.job_id else task.id
        if task.upstream_failed and any(starts.get((d.target, d.job), group) < group for d in task.after):
            times[group] = MAX_TIME_MS
    for _, schedule in state.schedules():
        run_id = schedule.last_run if schedule.last_run_state else schedule.last_finished_run
        if run_id is not None and run_id in times:
            times[run_id] = MAX_TIME_MS
    state.expiry.refresh()
    expected = sorted(task_key(time_ms, group) for group, time_ms in times.items())
    _require(list(state.expiry.queue) == expected, "ExpiryDerived", "expected the times {}", times)


def indexes_derived(state: State, tasks: Tasks) -> None:
    """IndexesDerived: the indexes equal those rebuilt from the records."""
    fresh = Indexes(state.settings.ageing_ms)
    fresh.now_ms = state.cluster_time_ms
    for job in state.jobs.values():
        if job.max_running:
            fresh.put_job_limit(job)
    for task in tasks.values():
        fresh.add_task(task)
        if not task.state.terminal:
            fresh.inputs.count(task, +1)
    for job in state.jobs.values():
        fresh.account_job(job, +1)
        if job.is_unfinished:
            fresh.unfinished_jobs.add(job.id)
    for node in state.nodes.values():
        fresh.add_node(node)
        fresh.relabel(None, node)
    kept = state.indexes
    for name in (
        "paused",
        "unfinished_jobs",
        "delayed",
        "dependents",
        "queue_deadlines",
        "job_deadlines",
        "prefetching",
        "upstream_failed",
        "run_deadlines",
        "schedules",
        "unready",
        "evictable",
    ):
        _require_same_index(name, getattr(kept, name), getattr(fresh, name))
    for ended_state, finished in fresh.finished.items():
        _require_same_index(f"ended, {ended_state.name}", kept.finished[ended_state], finished)
    for mine, theirs, name in ((kept.queue, fresh.queue, "queue"),):
        _require(mine.keys() == theirs.keys(), "IndexesDerived", "{}: {}", name, list(mine))
        for wanted, keys in mine.items():
            _require_same_index(f"{name} of {wanted}", keys, theirs[wanted])
    _require(kept.oom_limits == fresh.oom_limits, "IndexesDerived", "OOM limits: {}", kept.oom_limits)
    _require(kept.classes == fresh.classes, "IndexesDerived", "classes: {}", kept.classes)
    _require(sorted(kept.free) == sorted(fresh.free), "IndexesDerived", "free: {}", sorted(kept.free))
    for kinds, ranked in kept.free.items():
        _require_same_index(f"free {kinds}", ranked, fresh.free[kinds])
    sizes = [(one.inputs.memory_bytes, one.inputs.blob_bytes, one.inputs.digests) for one in (kept, fresh)]
    _require(sizes[0] == sizes[1], "IndexesDerived", "inputs: {}", sizes)
    ended_bytes = kept.finished_sizes.by_owner
    _require(ended_bytes == fresh.finished_sizes.by_owner, "IndexesDerived", "ended bytes: {}", ended_bytes)
    users = Counter(key for task in tasks.values() for key in referenced_blobs(task))
    users.update(blob_key(named.digest) for named in state.blob_names.values() if not named.removed)
    users.update(blob_key(file.digest) for job in state.jobs.values() for file in job.retained_files)
    users.update(_unmaterialized_payloads(state))
    templates = [template for template in state.arrays.values() if state.jobs[template.job_id].unmaterialized]
    users.update(blob_key(digest) for template in templates for _, digest in template.spec.files)
    _require(kept.blob_refcounts == dict(users), "IndexesDerived", "users of blobs: {}", kept.blob_refcounts)
    _check_replica_index(state)
    _check_name_index(state, tasks.values())
    _require(kept.labelled == fresh.labelled, "IndexesDerived", "labelled: {}", kept.labelled)
    _require(kept.job_limits == fresh.job_limits, "IndexesDerived", "job limits: {}", kept.job_limits)
    _require(kept.limits == fresh.limits, "IndexesDerived", "limits: {}", kept.limits)
    _require_same_index("limits by owner", [kept.limits_by_owner], [fresh.limits_by_owner])
    _require_same_index("schedules by owner", [kept.schedules_by_owner], [fresh.schedules_by_owner])
    _require(kept.occupied == fresh.occupied, "IndexesDerived", "occupied: {}", kept.occupied)
    for task_state in TaskState:
        _require(kept.count(task_state) == fresh.count(task_state), "IndexesDerived", task_state.name)


def _check_name_index(state: State, tasks: Iterable[Task]) -> None:
    kept, fresh = state.names, NameIndex(state.jobs, state.tasks)
    for job in state.jobs.values():
        fresh.add_job(job)
    for task in tasks:
        fresh.add_task(task)
    _require_same_index("finished names", kept.finished, fresh.finished)
    _require_same_index("unfinished names", kept.unfinished, fresh.unfinished)
    _require(kept.job_ids == fresh.job_ids, "IndexesDerived", "named jobs: {}", kept.job_ids)


def _check_replica_index(state: State) -> None:
    kept = state.indexes
    locations = sorted((key, names) for names, keys in kept.blobs_by_locations.items() for key in keys)
    recorded = sorted((key, record.replicas) for key, record in state.blobs.items())
    for blob in state.blobs.values():
        _require(
            set(blob.unreadable) <= set(blob.locations), "IndexesDerived", "unreadable non-holder: {}", blob
        )
    _require(
        locations == recorded and all(kept.blobs_by_locations.values()),
        "IndexesDerived",
        "holders: {}",
        locations,
    )


def _unmaterialized_payloads(state: State) -> list[int]:
    refs = [one.spec.payload_ref for one in state.arrays.values() if state.jobs[one.job_id].unmaterialized]
    return [blob_key(ref.digest) for ref in refs if ref is not None]


def payloads_kept(state: State, tasks: Tasks) -> None:
    """PayloadsKept: a payload blob keeps its record exactly as long as a task may need it."""
    needed = {
        blob_key(task.spec.payload_ref.digest)
        for task in tasks.values()
        if task.spec.payload_ref is not None and task.state is not TaskState.SUCCEEDED
    }
    needed.update(_unmaterialized_payloads(state))
    _require(
        all(key in state.blobs for key in needed), "PayloadsKept", "the records of some payloads are missing"
    )
    for key, record in state.blobs.items():
        is_used = key in state.indexes.blob_refcounts  # a name or an input file can have the same digest
        _require(not record.is_payload or is_used, "PayloadsKept", "nothing needs {}", record)


def members_unique(state: State) -> None:
    """MembersUnique: member names, stores and addresses are unique, and removed stores are not members."""
    for what, values in (
        ("name", [member.name for member in state.members]),
        ("store", [member.store_id for member in state.members]),
        ("address", [member.address for member in state.members]),
    ):
        _require(
            len(set(values)) == len(values), "MembersUnique", "two members have the same {}: {}", what, values
        )
    for member in state.members:
        is_removed = member.store_id in state.removed_stores
        _require(not is_removed, "MembersUnique", "{} was removed, but is a member", member.name)
    for node in state.nodes.values():
        is_removed = node.store_id in state.removed_stores
        _require(
            not is_removed or not node.is_available,
            "MembersUnique",
            "{} was removed, but accepts tasks",
            node.name,
        )
        _require(
            not is_removed or node.health is not Health.LOST,
            "MembersUnique",
            "{} is not a member, but its record still exists",
            node.name,
        )


def members_stand(state: State) -> None:
    """MembersStand: there is a voter, and every member awaiting promotion is a learner.

    A member's role also matches its record in ``state.nodes``.
    """
    standings = {member.store_id: member.status for member in state.members}
    votes = not standings or MemberStatus.VOTER in standings.values()
    _require(votes, "MembersStand", "there is no voter: {}", state.members)
    for member in state.members:
        waits = member.promote or member.replaces
        _require(not waits or member.status is MemberStatus.LEARNER, "MembersStand", "{} waits", member)
        known = not member.replaces or member.replaces in standings.keys() - {member.store_id}
        _require(known, "MembersStand", "{} replaces nobody", member)
    for node in state.nodes.values():
        own = state.member(node.store_id)
        fits = own is None or node.role is own.role
        _require(fits, "MembersStand", "{} is {}, and {}", node.name, node.role.name, own)
    stores = [node.store_id for node in state.nodes.values()]
    _require(len(set(stores)) == len(stores), "MembersStand", "two nodes have the same store: {}", stores)


def workers_invited(state: State) -> None:
    """WorkersInvited: every worker's invitation is revocable, and a dismissed worker accepts no tasks."""
    revoked = {one.id: one.revoked for one in state.invitations}
    for node in state.nodes.values():
        if node.invitation and not node.is_locked_out:
            fits = revoked.get(node.invitation) == bool(node.revocation)
            _require(fits, "WorkersInvited", "{} does not fit its invitation", node.name)
        stays = node.eligibility is not Eligibility.DRAINING or node.health is Health.LOST
        _require(not (node.revocation and stays), "WorkersInvited", "{} is dismissed, but stays", node.name)


def locations_known(state: State) -> None:
    """HoldersKnown: every recorded blob holder is a known node or member."""
    names = {*state.nodes, *(member.name for member in state.members)}
    for record in state.blobs.values():
        unknown = set(record.locations) - names
        _require(not unknown, "HoldersKnown", "{} is on {}", record.ref.digest[:12], sorted(unknown))


def state_hash(state: State) -> str:
    """Return the state digest that the consistency check compares. It is stable across processes."""
    return digest_of(encode_snapshot(state.freeze()))


def digest_of(snapshot: Iterable[bytes]) -> str:
    """Return a snapshot's state digest, regardless of chunk boundaries."""
    digest = hashlib.blake2b(digest_size=16)
    for part in snapshot:
        digest.update(part)
    return digest.hexdigest()


def _require_same_index(name: str, kept: Iterable[object], fresh: Iterable[object]) -> None:
    _require(list(kept) == list(fresh), "IndexesDerived", "{}: {} is not {}", name, list(kept), list(fresh))


def _require(holds: bool, invariant: str, template: str, *args: object) -> None:
    """Raise ``InvariantBroken`` unless the invariant holds.

    ``template`` is formatted with ``args`` only on failure, because formatting a record costs more than checking it.
    """
    if not holds:
        raise InvariantBroken(f"{invariant}: {template.format(*args)}")


def request_records(table: RequestTable) -> list[RequestRecord]:
    """Return a table's records, sorted by number."""
    records = [unpack_request(key, data) for chunk in table.freeze() for key, data in chunk.items()]
    return sorted(records, key=lambda record: record.number)
