"""Resolves selectors to tasks and jobs, for both the SDK and the CLI.

``t17``, ``j3``  A task id or a job id. A bare number is a task id, except in job commands.
``t3-t9``        A range of tasks or jobs. The prefixes are optional.
``last``         The latest submission from this terminal, or else by this user: a task, or the job of an array or
                 graph, plus the dependents that a retry requeued. In job commands, the latest job.
``map``          Anything else is a name. It selects the user's newest submission with that name, and all older
                 unfinished ones.
``t1,j2,map``    A list of the above, unless the whole string is an existing name.
"""

import asyncio
import os
import re
import warnings
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from typing import Protocol

from msgspec.structs import replace

from raftctl.base.durations import format_age
from raftctl.base.identifiers import ID_RANGE, LAST, MAX_RANGE, is_id, is_job, parse_id
from raftctl.base.record import Record
from raftctl.client.errors import InvalidRequest, NotFound, Rejected, TaskNotFound, Unavailable, UnknownName
from raftctl.client.models import (
    ACCEPT_POLL_S,
    Affected,
    Condition,
    Dependency,
    Job,
    Selector,
    Submission,
    Task,
    TaskState,
    WhoAmI,
    is_unacknowledged,
    now_ms,
    selector_text,
)
from raftctl.discovery import last

BATCH_SIZE = 10_000
CANCEL_ROUNDS = 3

MAX_JOBS = 500
"""The number of recent jobs searched for a name that none of their tasks carries, such as a finished graph's."""

AGE_WARNING_MS = 3_600_000
"""Warn if a name resolves to work that finished longer ago than this: a newer record may have been purged."""

NEWEST_ONLY = (Condition.EACH, Condition.FAILED)
"""Conditions that apply only to a name's newest match. Otherwise ``failed`` would require all matches to fail."""

_UNFINISHED = (TaskState.PENDING, TaskState.RUNNING, TaskState.SCHEDULED)


class TaskReader(Protocol):
    """The subset of `AsyncClient` that this module needs."""

    place: str

    @property
    def tasks(self) -> Callable[..., AsyncGenerator[Task, None]]: ...
    @property
    def jobs(self) -> Callable[..., AsyncGenerator[Job, None]]: ...
    def _save_last(self) -> None: ...
    async def whoami(self) -> WhoAmI: ...
    async def task(self, task_id: str, *, stale: bool = False) -> Task: ...
    async def job(self, job_id: str, *, stale: bool = False) -> Job: ...
    async def current_task_ids(self, job_id: str, *, stale: bool = False) -> tuple[str, ...]: ...


class Resolution(Record):
    """The tasks and jobs that one id, name or ``last`` selects.

    Attributes:
        newest: the id for commands that need exactly one.
        others: the remaining ids, oldest first.
        name, owner: the search criteria. These and the following fields are set only for names.
        unfinished: the unfinished ids, in cancellation order. This includes older jobs that `newest` resumes, because
            an operation on a job does not affect the tasks that it reuses.
        ignored: the ids in `others` that are being cancelled, so their outcome does not count.
        last_task: the number of the last task submitted with `newest`.
        age: how long ago `newest` finished, if that exceeds `AGE_WARNING_MS`.
    """

    newest: str
    others: tuple[str, ...] = ()
    name: str = ""
    owner: str = ""
    unfinished: tuple[str, ...] = ()
    ignored: frozenset[str] = frozenset()
    last_task: int = 0
    age: str = ""

    @property
    def ids(self) -> tuple[str, ...]:
        """All selected ids."""
        return (*self.others, self.newest) if self.name else (self.newest, *self.others)

    def dependencies(self, condition: Condition) -> list[Dependency]:
        """Return dependencies on the selected work. Older work that is being cancelled only has to finish."""
        ids = [self.newest] if condition in NEWEST_ONLY else self.ids
        return [Dependency(ident, Condition.ANY if ident in self.ignored else condition) for ident in ids]

    @property
    def ambiguity_warning(self) -> str:
        """The warning to show when only `newest` is used; empty if nothing would be skipped."""
        others = [ident for ident in self.others if self.name and ident not in self.ignored]
        listing = " ".join(others[:5]) + " ..." * (len(others) > 5)
        warning = f"{self.name} selects only {self.newest}; also unfinished with this name: {listing}"
        return warning if others else ""


async def resolve(
    client: TaskReader,
    selectors: Iterable[Selector],
    *,
    own: bool = False,
    runs: bool = False,
    prefer_jobs: bool = False,
    stale: bool = False,
) -> list[Resolution]:
    """Resolve selectors. Explicit ids are not checked for existence.

    Args:
        own: match only the user's own names, instead of falling back to those of other owners.
        runs: resolve a schedule's name to its runs only.
        prefer_jobs: interpret bare numbers and ``last`` as jobs.
        stale: allow stale reads from any node.

    Raises:
        InvalidRequest: a selector is empty, or a range is invalid.
        UnknownName: a name matches nothing.
        NotFound: there is no submission for ``last``, or `runs` is set and a schedule has not run yet.
    """
    resolutions: list[Resolution] = []
    for item in selectors:
        while is_unacknowledged(item):  # noqa: ASYNC110  # see `ACCEPT_POLL_S`
            await asyncio.sleep(ACCEPT_POLL_S)
        if not (selector := selector_text(item)):  # usually an unset shell variable
            raise InvalidRequest("empty task or job id", "t17, j3, last, or a name")
        if selector == LAST:
            client._save_last()  # noqa: SLF001  # in the protocol above, but not in the public API
            resolve_last = _resolve_last_job if prefer_jobs else _resolve_last
            resolutions.append(await resolve_last(client, stale=stale))
        elif match := re.fullmatch(ID_RANGE, selector):
            resolutions += map(Resolution, _expand_range(match, "j" if prefer_jobs else "t"))
        elif latest := await find_newest(
            client, selector, (await client.whoami()).owner, runs=runs, stale=stale
        ):
            resolutions.append(await _resolve_name(client, latest, runs=runs, stale=stale))
        elif latest := await find_newest(client, selector, "", runs=runs, stale=stale):
            if own:
                ident = get_id(latest)
                message = f"you have no task or job named {selector!r}; {ident} belongs to another owner"
                raise UnknownName(message, f"its id, if you are an operator: {ident}")
            resolutions.append(await _resolve_name(client, latest, runs=runs, stale=stale))
        elif "," in selector:
            resolutions += await resolve(
                client, selector.split(","), own=own, runs=runs, prefer_jobs=prefer_jobs, stale=stale
            )
        else:
            raise unknown_name_error(selector)
    return resolutions


async def resolve_one(client: TaskReader, selector: Selector, **flags: bool) -> str:
    """Resolve a selector to a single id, warning if a name is ambiguous. See `resolve`."""
    resolution, *others = await resolve(client, [selector], **flags)
    if others:
        raise InvalidRequest(f"{selector} matches several tasks or jobs", f"one id, e.g. {resolution.newest}")
    if resolution.ambiguity_warning:
        warnings.warn(resolution.ambiguity_warning, stacklevel=3)
    return resolution.newest


async def resolve_task(client: TaskReader, selector: Selector, **flags: bool) -> str:
    """Resolve a selector to one task id. Raises InvalidRequest for a job."""
    if is_job(ident := await resolve_one(client, selector, **flags)):
        raise InvalidRequest(f"{ident} is a job, not a task", f"each task in client.tasks(job_id={ident!r})")
    return ident


async def resolve_job(client: TaskReader, selector: Selector, *, stale: bool = False) -> str:
    """Resolve a selector to one job id. A task selects its job."""
    ident = await resolve_one(client, selector, prefer_jobs=True, stale=stale)
    if job_id := ident if is_job(ident) else (await client.task(ident, stale=stale)).job_id:
        return job_id
    raise InvalidRequest(f"{ident} is a task that belongs to no job", f"raftctl task info {ident}")


async def resolve_tasks(
    client: TaskReader, items: Selector | Iterable[Selector], *, stale: bool
) -> list[str]:
    """Resolve selectors to task ids. A job selects its tasks."""
    ids: list[str] = []
    for resolution in await resolve(client, as_list(items), stale=stale):
        for ident in resolution.ids:
            ids += await client.current_task_ids(ident, stale=stale) if is_job(ident) else [ident]
    return ids


async def resolve_after(client: TaskReader, submission: Submission) -> Submission:
    """Resolve the selectors in `Submission.after` to ids."""
    if all(is_id(dependency.id) for dependency in submission.after):
        return submission
    after = []
    for dependency in submission.after:
        for resolution in await resolve(client, [dependency.id]):
            after += resolution.dependencies(dependency.condition)
    return replace(submission, after=after)


def as_list(items: Selector | Iterable[Selector]) -> list[Selector]:
    """Return one or several selectors as a list."""
    return list(items) if isinstance(items, Iterable) and not isinstance(items, str) else [items]


def raise_if_missing(failures: Iterable[Exception | None], missing_ok: bool) -> None:
    """Raise the first error about an unknown id, unless `missing_ok` is set."""
    for error in failures:
        if isinstance(error, NotFound) and not missing_ok:
            raise error


def unknown_name_error(name: str) -> UnknownName:
    """Return the error for a name that matches nothing."""
    return UnknownName(f"task or job {name!r} not found", "raftctl task list, or raftctl job list")


def get_id(item: Task | Job) -> str:
    """Return the id of a task or job."""
    return item.task_id if isinstance(item, Task) else item.job_id


def last_run_id(schedule: Task) -> str:
    """Return the id of a schedule's latest run. Raises NotFound if it has not run yet."""
    if schedule.schedule is None or schedule.schedule.last_run is None:
        raise NotFound(f"schedule {schedule.task_id} has never run", f"raftctl task info {schedule.task_id}")
    return schedule.schedule.last_run


# --- names -----------------------------------------------------------------------------------------------------------


async def find_newest(
    client: TaskReader, name: str, owner: str, *, runs: bool = False, stale: bool = False
) -> Task | Job | None:
    """Return the newest task, job or schedule with this name, or None.

    Args:
        owner: restrict the search to this owner, unless empty.
        runs: include scheduled runs.
    """
    candidate: Task | None = None
    tasks = client.tasks(name=name, owner=owner, without_runs=not runs, newest_first=True, stale=stale)
    async with aclosing(tasks):
        async for task in tasks:
            if not _is_retry_in_array(task):
                candidate = task
                break
            candidate = candidate or task  # in case its job was purged
    min_number = 0 if candidate is None or _is_retry_in_array(candidate) else parse_id(candidate.task_id)
    async with aclosing(client.jobs(owner=owner, newest_first=True, limit=MAX_JOBS, stale=stale)) as jobs:
        async for job in jobs:
            if _last_number(job) < min_number:
                break
            if job.name == name:
                return job
    if candidate is not None and is_job(ident := _submission_id(candidate)):
        return await client.job(ident, stale=stale)
    return candidate


def _is_retry_in_array(task: Task) -> bool:
    return task.array_index is not None and not task.job_id


def _submission_id(task: Task) -> str:
    """Return the job id for an array task, and otherwise the task id: graph tasks are named individually."""
    return task.job_id if task.job_id and task.array_index is not None else task.task_id


async def _resolve_name(client: TaskReader, latest: Task | Job, *, runs: bool, stale: bool) -> Resolution:
    """Build a name's resolution from its newest submission and all unfinished work with that name."""
    name, owner, ident = latest.name, latest.owner, get_id(latest)
    tasks = [task async for task in client.tasks(name=name, owner=owner, states=_UNFINISHED, stale=stale)]
    jobs = [job async for job in client.jobs(unfinished=True, owner=owner, stale=stale) if job.name == name]
    just_finished = set(filter(is_job, map(_submission_id, tasks))) - set(map(get_id, jobs))
    jobs += [await client.job(job_id, stale=stale) for job_id in just_finished]
    if runs:
        tasks = [task for task in tasks if task.schedule is None]
        if isinstance(latest, Task) and latest.schedule is not None:
            is_new = latest.schedule.last_run is None and (tasks or jobs)
            ident = get_id((tasks or jobs)[-1]) if is_new else last_run_id(latest)
    else:  # a manual run with the same name does not shadow the schedule
        ident = next((task.task_id for task in tasks if task.schedule is not None), ident)
    standalone, superseded = await _split_by_job(client, tasks, jobs, ident, stale=stale)
    items: list[Task | Job] = [*jobs, *standalone]
    items.sort(key=_last_number)
    others = [item for item in items if get_id(item) != ident and get_id(item) not in superseded]
    now, finished_ms = now_ms(latest.read), latest.finished_at_ms or 0
    is_old = finished_ms and now - finished_ms > AGE_WARNING_MS and ident == get_id(latest)
    # Cancel running work last, because that frees slots, and newer work first, because it may depend on older work.
    items.sort(key=lambda item: (_is_running(item), -_last_number(item)))
    return Resolution(
        ident,
        tuple(map(get_id, others)),
        name,
        owner,
        unfinished=tuple(map(get_id, items)),
        ignored=frozenset(get_id(item) for item in others if _is_cancelled(item)),
        last_task=_last_number(latest),
        age=format_age(finished_ms, now) if is_old else "",
    )


async def _split_by_job(
    client: TaskReader, tasks: Sequence[Task], jobs: Sequence[Job], latest: str, *, stale: bool
) -> tuple[list[Task], set[str]]:
    """Return the tasks that none of `jobs` covers, and the jobs whose unfinished tasks all belong to `latest`.

    After ``--resume``, the newest job reruns the older job's failures, so the older outcome must not count.
    """
    job_ids = {job.job_id for job in jobs}
    standalone = {task.task_id: task for task in tasks if task.job_id not in job_ids}
    if not standalone and len(jobs) < 2:
        return [], set()
    unfinished, remaining = {task.task_id for task in tasks}, {}
    for job in jobs:
        task_ids = await client.current_task_ids(job.job_id, stale=stale)
        remaining[job.job_id] = unfinished.intersection(task_ids)
        for task_id in remaining[job.job_id]:
            if parse_id(task_id) >= job.first_task_id:  # cancelling a job spares the tasks it reuses
                standalone.pop(task_id, None)
    superseded = {job_id for job_id, ids in remaining.items() if ids and ids <= remaining.get(latest, set())}
    return [*standalone.values()], superseded


def _last_number(item: Task | Job) -> int:
    if isinstance(item, Task):
        return parse_id(item.task_id)
    return item.first_task_id + item.total - item.reused_count - 1


def _is_running(item: Task | Job) -> bool:
    return item.state is TaskState.RUNNING if isinstance(item, Task) else item.running > 0


def _is_cancelled(item: Task | Job) -> bool:
    """Return whether a user cancelled the work. Timeouts and ``--max-failures`` also stop it, but count as failures."""
    if isinstance(item, Task):
        return item.last_attempt is not None and item.last_attempt.cancelling
    return item.stopping and not 0 < item.max_failures <= item.failed


# --- bulk operations --------------------------------------------------------------------------------------------------

BatchOperation = Callable[[Sequence[str]], Awaitable[Iterable[Affected]]]
"""Applies an operation to these ids in one request, and returns a reply for each."""


async def apply_to(client: TaskReader, selectors: Iterable[Selector], send: BatchOperation) -> list[Affected]:
    """Apply an operation to the selected work. For a name, skip finished work unless all of it has finished."""
    resolutions = await resolve(client, selectors, own=True)
    ids = [ident for item in resolutions for ident in item.unfinished[::-1] or item.ids]
    return list((await _send_all(ids, send)).values())


async def cancel(
    client: TaskReader, selectors: Iterable[Selector], send: BatchOperation, *, prefer_jobs: bool = False
) -> list[list[Affected]]:
    """Cancel the selected work, including concurrent submissions under the same names. Return the replies per selector.

    Raises:
        Rejected: new work is still being submitted under a name after `CANCEL_ROUNDS` rounds.
    """
    groups = [await resolve(client, [selector], own=True, prefer_jobs=prefer_jobs) for selector in selectors]
    ids = [ident for resolutions in groups for item in resolutions for ident in (*item.unfinished, *item.ids)]
    replies = await _send_all(ids, send)
    for resolutions in groups:
        for name in [item.name for item in resolutions if item.name]:
            for round_number in range(1, CANCEL_ROUNDS + 1):
                [current] = await resolve(client, [name], own=True)
                if not (new_ids := [ident for ident in current.unfinished if ident not in replies]):
                    break
                if round_number == CANCEL_ROUNDS:
                    message = f"a program keeps submitting {name!r}: cancelled only work before {new_ids[0]}"
                    raise Rejected(message, "stop that program, and cancel again")
                replies |= await _send_all(new_ids, send)
                resolutions.extend(map(Resolution, reversed(new_ids)))
    return [
        [replies[ident] for item in resolutions for ident in dict.fromkeys((*item.ids, *item.unfinished))]
        for resolutions in groups
    ]


async def _send_all(ids: Iterable[str], send: BatchOperation) -> dict[str, Affected]:
    unique_ids = list(dict.fromkeys(ids))
    starts = range(0, len(unique_ids), BATCH_SIZE)
    replies = [reply for start in starts for reply in await send(unique_ids[start : start + BATCH_SIZE])]
    return dict(zip(unique_ids, replies, strict=True))


# --- waiting ---------------------------------------------------------------------------------------------------------


class WaitSet:
    """The growing set of tasks and jobs that a wait covers. Wait for the ids from `next` until it returns none.

    No unfinished task is missed: tasks are listed in ascending order, new ones have higher ids, and finishing is final.
    """

    def __init__(self, client: TaskReader, resolutions: Sequence[Resolution]) -> None:
        self._client = client
        self._resolutions = list(resolutions)
        self._started = False
        self._is_counted: dict[str, bool] = {}

    @property
    def counted(self) -> list[str]:
        """The ids returned so far whose outcome counts."""
        return [ident for ident, is_counted in self._is_counted.items() if is_counted]

    async def next(self) -> list[str]:
        """Return the selected ids on the first call, and afterwards those newly submitted under the same names."""
        while True:
            with suppress(Unavailable):  # waits outlast outages; reads fail slowly, so no backoff is needed
                active = (item for item in self._resolutions if item.name or not self._started)
                updates = [await self._refresh(resolution) for resolution in active]
                break
        self._resolutions, self._started = [resolution for resolution, _ in updates], True
        targets: dict[str, bool] = {}
        for resolution, ids in updates:
            for ident in ids:
                if is_job(ident) or ident not in self._is_counted:  # a retry can reopen a finished job
                    targets[ident] = targets.get(ident, False) or ident not in resolution.ignored
        self._is_counted |= targets
        return list(targets)

    async def _refresh(self, resolution: Resolution) -> tuple[Resolution, Sequence[str]]:
        ids: Sequence[str] = resolution.ids
        if self._started:
            resolution, ids = await self._find_new(resolution)
        self_id = os.environ.get("RAFTD_TASK_ID")
        if resolution.name and self_id and (await self._client.whoami()).role == "attempt":
            ids = [target for ident in ids for target in await self._exclude_self(self_id, ident)]
        return resolution, ids

    async def _find_new(self, previous: Resolution) -> tuple[Resolution, list[str]]:
        """Resolve a name again, and also return its new or unfinished ids, except schedules and their endless runs."""
        client, name, owner = self._client, previous.name, previous.owner
        latest = await find_newest(client, name, owner)
        if latest is None:
            return previous, []
        resolution = await _resolve_name(client, latest, runs=False, stale=False)
        ids = [ident for ident in resolution.unfinished if is_job(ident) and ident in resolution.ids]
        if isinstance(latest, Job) and resolution.last_task > previous.last_task:
            ids.append(latest.job_id)
        tasks = client.tasks(name=name, owner=owner, without_runs=True, newest_first=True)
        async with aclosing(tasks):
            async for task in tasks:  # includes tasks that were submitted and failed during the last round
                if parse_id(task.task_id) <= previous.last_task:
                    break
                if not task.cron and (not _is_retry_in_array(task) or task.task_id in resolution.unfinished):
                    ids.append(_submission_id(task))
        return resolution, ids[::-1]

    async def _exclude_self(self, self_id: str, ident: str) -> list[str]:
        """Exclude the current task, which would wait for itself. Expand its job into the sibling tasks."""
        if not is_job(ident) or self_id not in await self._client.current_task_ids(ident):
            return [] if ident == self_id else [ident]
        return [task.task_id async for task in self._client.tasks(job_id=ident) if task.task_id != self_id]


# --- ranges and ``last`` ---------------------------------------------------------------------------------------------


def _expand_range(match: re.Match[str], default_prefix: str) -> list[str]:
    """Return the ids in a range, which may be a single id."""
    prefix = match[1] or match[3] or default_prefix
    first, stop = int(match[2]), int(match[4] or match[2])
    example = f"{prefix}3-{prefix}9"
    if match[3] not in (None, "", prefix):
        raise InvalidRequest(f"invalid range {match[0]}: cannot mix tasks and jobs", example)
    if not 0 <= stop - first < MAX_RANGE:
        raise InvalidRequest(f"invalid range {match[0]}: expected LOW-HIGH, at most {MAX_RANGE} ids", example)
    return [f"{prefix}{number}" for number in range(first, stop + 1)]


async def _resolve_last(client: TaskReader, *, stale: bool) -> Resolution:
    """Resolve ``last`` to the latest submission from this terminal, or else by this user.

    For a retry, `Resolution.others` holds the requeued dependents.
    """
    last_task, revived = await _load_last_task(client, stale=stale)
    if last_task is not None:
        return Resolution(last_task.job_id or last_task.task_id, tuple(revived))
    owner = (await client.whoami()).owner
    async for task in client.tasks(owner=owner, without_runs=True, newest_first=True, limit=1, stale=stale):
        return Resolution(task.job_id or task.task_id)
    raise NotFound("you have no tasks in this cluster", "raftctl task list")


async def _resolve_last_job(client: TaskReader, *, stale: bool) -> Resolution:
    """Resolve ``last`` to the latest job from this terminal, or else by this user."""
    last_task, _ = await _load_last_task(client, stale=stale)
    if last_task is not None and last_task.job_id is not None:
        return Resolution(last_task.job_id)
    owner = (await client.whoami()).owner
    async for job in client.jobs(owner=owner, newest_first=True, limit=1, stale=stale):
        return Resolution(job.job_id)
    raise NotFound("you have no jobs in this cluster", "raftctl job list")


async def _load_last_task(client: TaskReader, *, stale: bool) -> tuple[Task | None, list[str]]:
    """Return the latest task submitted from this terminal, or None, and the ids requeued with it."""
    ids, request_id = last.load_submission(client.place)
    if not ids:
        return None, []
    task_id, *revived = [item.newest for item in await resolve(client, ids.split(","))]
    try:
        task = await client.task(task_id, stale=stale)
    except TaskNotFound:
        return None, []
    # Another cluster with this name or address could have the same task id, but not the same request id.
    return (task, revived) if task.request_id == request_id else (None, [])
