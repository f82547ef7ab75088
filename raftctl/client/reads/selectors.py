"""`resolve`: the one function that says which tasks and jobs a word means, for the SDK and the command line.

``t17``, ``j3``  A task, and a job. A number without a letter is a task; for a command about jobs, it is a job.
``t3-t9``        A range, also of jobs. The letters can be left out.
``last``         What was submitted last from this terminal, or else by this user: a task, or the job of an array or a
                 graph, and what a retry has brought back with it. For a command about jobs, it is the last job.
``map``          Any other word is a name. It means the user's newest submission with this name, and all older ones
                 that have not ended.
``t1,j2,map``    A list of the above. If something has the whole word as its name, the word is this name.
"""

import os
import re
import warnings
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from typing import Protocol

from raftctl.base.durations import format_age
from raftctl.base.identifiers import is_job, parse_id
from raftctl.base.record import Record
from raftctl.client.errors import InvalidRequest, NotFound, Rejected, TaskNotFound, Unavailable, UnknownName
from raftctl.client.models import Affected, ArrayRange, Job, Task, TaskState, WhoAmI, now_ms
from raftctl.client.placeholders import fill
from raftctl.discovery import last

LAST = "last"
ALL = "all"  # only for `raftctl cancel`
MAX_RANGE = 10_000
BATCH_SIZE = 10_000
CANCEL_ROUNDS = 3

MAX_JOBS = 500
"""How many of the newest jobs are searched for a name that none of their tasks has, such as that of an ended graph."""

AGE_WARNING_MS = 3_600_000
"""If a name means something that ended longer ago, a note says so. A newer record may have been purged."""

_RANGE = re.compile(r"(?a)([jt]?)(\d{1,18})(?:-([jt]?)(\d{1,18}))?")
_UNFINISHED = (TaskState.PENDING, TaskState.RUNNING, TaskState.SCHEDULED)


class TaskReader(Protocol):
    """The part of `AsyncClient` that this module needs."""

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
    """The tasks and jobs that one id, name or ``last`` means.

    Attributes:
        newest: the one for commands that need exactly one.
        others: further ones, the oldest first.
        name, owner: what was searched for; empty if the word is not a name. Only names have the following fields.
        unfinished: those that have not ended, in the order in which to cancel them. This includes older jobs that
            `find_newest` continues, because a change of a job does not reach the tasks that it reuses.
        ignored: those of `others` whose outcome does not count, because they are being cancelled.
        last_task: the number of the last task that was submitted with `find_newest`.
        age: how long ago `find_newest` has ended, if that is more than `AGE_WARNING_MS`.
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
        """All of them."""
        return (*self.others, self.newest) if self.name else (self.newest, *self.others)

    @property
    def ambiguity_warning(self) -> str:
        """What to tell the user if only `find_newest` is used; empty if that leaves nothing out."""
        others = [ident for ident in self.others if self.name and ident not in self.ignored]
        listing = " ".join(others[:5]) + " ..." * (len(others) > 5)
        return (
            listing
            and f"{self.name} means only {self.newest} here; also unfinished with this name: {listing}"
        )


async def resolve(
    client: TaskReader,
    selectors: Iterable[str],
    *,
    own: bool = False,
    runs: bool = False,
    prefer_jobs: bool = False,
    stale: bool = False,
) -> list[Resolution]:
    """Return what these words mean. Do not check that an id exists.

    Args:
        own: never take the name of another owner. Otherwise, that is done if the user has nothing with this name.
        runs: the name of a schedule means only its runs.
        prefer_jobs: a number and ``last`` mean a job.
        stale: let any node answer.

    Raises:
        InvalidRequest: a word is empty, or a range is invalid.
        UnknownName: nothing has this name.
        NotFound: a word is ``last``, and the user has submitted nothing; or with `runs`, a schedule has had no run.
    """
    resolutions: list[Resolution] = []
    for selector in selectors:
        if not selector:  # usually a shell variable that is not set
            raise InvalidRequest("the id of a task or job is empty", "t17, j3, last, or a name")
        if selector == LAST:
            client._save_last()
            resolutions.append(
                await (_resolve_last_job if prefer_jobs else _resolve_last)(client, stale=stale)
            )
        elif match := _RANGE.fullmatch(selector):
            resolutions += map(Resolution, _expand_range(match, "j" if prefer_jobs else "t"))
        elif latest := await find_newest(
            client, selector, (await client.whoami()).owner, runs=runs, stale=stale
        ):
            resolutions.append(await _resolve_name(client, latest, runs=runs, stale=stale))
        elif latest := await find_newest(client, selector, "", runs=runs, stale=stale):
            if own:
                message = (
                    f"you have nothing with the name {selector!r}; {get_id(latest)} belongs to another owner"
                )
                raise UnknownName(message, f"its id, if you are an operator: {get_id(latest)}")
            resolutions.append(await _resolve_name(client, latest, runs=runs, stale=stale))
        elif "," in selector:
            resolutions += await resolve(
                client, selector.split(","), own=own, runs=runs, prefer_jobs=prefer_jobs, stale=stale
            )
        else:
            raise unknown_name_error(selector)
    return resolutions


async def resolve_one(client: TaskReader, selector: str, *, own: bool = False, runs: bool = False) -> str:
    """Return the one task or job that a word means, as `resolve` does. Warn if a name means others, too."""
    resolution, *others = await resolve(client, [selector], own=own, runs=runs)
    if others:
        raise InvalidRequest(
            f"{selector} means several tasks or jobs", f"one of them, such as {resolution.newest}"
        )
    if resolution.ambiguity_warning:
        warnings.warn(resolution.ambiguity_warning, stacklevel=3)
    return resolution.newest


def unknown_name_error(name: str) -> UnknownName:
    """Return the error for a name that nothing has."""
    return UnknownName(f"there is no task, job or name {name!r}", "raftctl task list, or raftctl job list")


def is_task_id(selector: str) -> bool:
    """Return whether a word is the id of one task."""
    return selector.removeprefix("t").isdecimal()


def is_selector(text: str) -> bool:
    """Return whether a text selects tasks or jobs other than by name: an id, range or keyword, or a list of them."""
    return all(part in (LAST, ALL) or _RANGE.fullmatch(part) or is_task_id(part) for part in text.split(","))


def validate_name(name: str, array: ArrayRange | None = None) -> None:
    """Raise InvalidRequest if commands would parse the name of new work as a selector, and so act on other work.

    Listings show a name with its placeholders replaced, so that form is validated too, for the first `MAX_RANGE` tasks.
    """
    titles = [name]
    if array is not None and "{" in name:
        indexes = map(array.index_at, range(min(array.size, MAX_RANGE)))
        titles = [fill(name, index, array.values_at(index)) for index in indexes]
    if selector := next(filter(is_selector, titles), None):
        raise InvalidRequest(
            f"{selector!r} cannot be a name: commands such as wait and cancel read it as an id, range or keyword",
            f"another name, such as 'run-{name}'",
        )


def get_id(item: Task | Job) -> str:
    """Return the id of a task or job."""
    return item.task_id if isinstance(item, Task) else item.job_id


def last_run_id(schedule: Task) -> str:
    """Return the last run of a schedule. Raises NotFound if it has had none."""
    if schedule.schedule is None or schedule.schedule.last_run is None:
        raise NotFound(
            f"the schedule {schedule.task_id} has not run yet", f"raftctl task info {schedule.task_id}"
        )
    return schedule.schedule.last_run


# --- names -----------------------------------------------------------------------------------------------------------


async def find_newest(
    client: TaskReader, name: str, owner: str, *, runs: bool = False, stale: bool = False
) -> Task | Job | None:
    """Return the newest task, job or schedule with this name; None if there is none.

    Args:
        owner: only those of this owner; empty for all.
        runs: the runs of schedules count, too.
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
            if _last_task_number(job) < min_number:
                break
            if job.name == name:
                return job
    if candidate is not None and is_job(ident := _submission_id(candidate)):
        return await client.job(ident, stale=stale)
    return candidate


def _is_retry_in_array(task: Task) -> bool:
    return task.array_index is not None and not task.job_id


def _submission_id(task: Task) -> str:
    """Return the job for a task of an array, and else the task. The tasks of a graph have names of their own."""
    return task.job_id if task.job_id and task.array_index is not None else task.task_id


async def _resolve_name(client: TaskReader, latest: Task | Job, *, runs: bool, stale: bool) -> Resolution:
    """Return the meaning of a name, given its newest submission."""
    name, owner, ident = latest.name, latest.owner, get_id(latest)
    tasks = [item async for item in client.tasks(name=name, owner=owner, states=_UNFINISHED, stale=stale)]
    jobs = [
        item async for item in client.jobs(unfinished=True, owner=owner, stale=stale) if item.name == name
    ]
    just_finished = set(filter(is_job, map(_submission_id, tasks))) - set(map(get_id, jobs))
    jobs += [await client.job(job_id, stale=stale) for job_id in just_finished]
    if runs:
        tasks = [item for item in tasks if item.schedule is None]
        if isinstance(latest, Task) and latest.schedule is not None:
            is_new = latest.schedule.last_run is None and (tasks or jobs)
            ident = get_id((tasks or jobs)[-1]) if is_new else last_run_id(latest)
    else:  # a run by hand with the same name does not hide the schedule
        ident = next((item.task_id for item in tasks if item.schedule is not None), ident)
    standalone, superseded = await _split_by_job(client, tasks, jobs, ident, stale=stale)
    items: list[Task | Job] = [*jobs, *standalone]
    items.sort(key=_last_task_number)
    others = [item for item in items if get_id(item) != ident and get_id(item) not in superseded]
    now, finished_ms = now_ms(latest.read), latest.finished_at_ms
    return Resolution(
        ident,
        tuple(map(get_id, others)),
        name,
        owner,
        # Running work comes last, because its end frees slots. Newer work comes first, because it may wait for older.
        unfinished=tuple(
            map(get_id, sorted(items, key=lambda item: (_is_running(item), -_last_task_number(item))))
        ),
        ignored=frozenset(get_id(item) for item in others if _is_cancelled(item)),
        last_task=_last_task_number(latest),
        age=format_age(finished_ms, now)
        if finished_ms and now - finished_ms > AGE_WARNING_MS and ident == get_id(latest)
        else "",
    )


async def _split_by_job(
    client: TaskReader, tasks: Sequence[Task], jobs: Sequence[Job], latest: str, *, stale: bool
) -> tuple[list[Task], set[str]]:
    """Return the tasks that none of these jobs reaches, and the jobs of which `latest` has all unfinished tasks.

    After ``--resume``, the older job can have failures that the newest one repairs, so its outcome must not count.
    """
    job_ids = {job.job_id for job in jobs}
    standalone = {task.task_id: task for task in tasks if task.job_id not in job_ids}
    if not standalone and len(jobs) < 2:
        return [], set()
    unfinished, remaining = {task.task_id for task in tasks}, {}
    for job in jobs:
        remaining[job.job_id] = unfinished.intersection(
            await client.current_task_ids(job.job_id, stale=stale)
        )
        for task_id in remaining[job.job_id]:
            if (
                parse_id(task_id) >= job.first_task_id
            ):  # cancelling a job leaves the older tasks that it reuses
                standalone.pop(task_id, None)
    return [*standalone.values()], {
        job_id for job_id, ids in remaining.items() if ids and ids <= remaining.get(latest, set())
    }


def _last_task_number(item: Task | Job) -> int:
    return (
        parse_id(item.task_id)
        if isinstance(item, Task)
        else item.first_task_id + item.total - item.reused_count - 1
    )


def _is_running(item: Task | Job) -> bool:
    return item.state is TaskState.RUNNING if isinstance(item, Task) else item.running > 0


def _is_cancelled(item: Task | Job) -> bool:
    """Return whether a user has cancelled it. A timeout and ``--max-failures`` stop work, too, but as a failure."""
    if isinstance(item, Task):
        return item.last_attempt is not None and item.last_attempt.cancelling
    return item.stopping and not 0 < item.max_failures <= item.failed


# --- changing --------------------------------------------------------------------------------------------------------

BatchOperation = Callable[[Sequence[str]], Awaitable[Iterable[Affected]]]
"""Changes the tasks and jobs with these ids in one request, and returns the reply for each."""


async def apply_to(client: TaskReader, selectors: Iterable[str], send: BatchOperation) -> list[Affected]:
    """Change what these words mean now. Of a name, leave out what has ended, unless all of it has."""
    resolutions = await resolve(client, selectors, own=True)
    replies = await _send_all(
        [ident for item in resolutions for ident in item.unfinished[::-1] or item.ids], send
    )
    return list(replies.values())


async def cancel(
    client: TaskReader, selectors: Iterable[str], send: BatchOperation, *, prefer_jobs: bool = False
) -> list[list[Affected]]:
    """Cancel what these words mean, and what gets one of their names meanwhile. Return the replies for each word.

    Raises:
        Rejected: new work still gets a name after `CANCEL_ROUNDS` rounds.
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
                    message = f"a program keeps submitting {name!r}: older work is cancelled, but {new_ids[0]} is not"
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
    """What a wait for some words must wait for. Call `next` and wait for its result, until that is empty.

    No unfinished task is missed: tasks are listed in ascending order, new ones have higher ids, and ended ones stay so.
    """

    def __init__(self, client: TaskReader, resolutions: Sequence[Resolution]) -> None:
        self._client = client
        self._resolutions = list(resolutions)
        self._started = False
        self._is_counted: dict[str, bool] = {}

    @property
    def counted(self) -> list[str]:
        """The tasks and jobs so far whose outcome counts."""
        return [ident for ident, is_counted in self._is_counted.items() if is_counted]

    async def next(self) -> list[str]:
        """Return what the words mean; later, what has got one of their names since."""
        while True:
            with suppress(
                Unavailable
            ):  # as in every wait. No pause is necessary, because a read takes time to fail
                updates = [
                    await self._refresh(item) for item in self._resolutions if item.name or not self._started
                ]
                break
        self._resolutions, self._started = [resolution for resolution, _ in updates], True
        targets: dict[str, bool] = {}
        for resolution, ids in updates:
            for ident in ids:
                if is_job(ident) or ident not in self._is_counted:  # a retry can make a job unfinished again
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
        """Return what a name means now, and what is new or unfinished, except schedules and their endless runs."""
        client, name, owner = self._client, previous.name, previous.owner
        latest = await find_newest(client, name, owner)
        if latest is None:
            return previous, []
        resolution = await _resolve_name(client, latest, runs=False, stale=False)
        ids = [ident for ident in resolution.unfinished if is_job(ident) and ident in resolution.ids]
        if isinstance(latest, Job) and resolution.last_task > previous.last_task:
            ids.append(latest.job_id)
        async with aclosing(
            client.tasks(name=name, owner=owner, without_runs=True, newest_first=True)
        ) as tasks:
            async for task in tasks:  # also those that have come and failed during the last round
                if parse_id(task.task_id) <= previous.last_task:
                    break
                if not task.cron and (not _is_retry_in_array(task) or task.task_id in resolution.unfinished):
                    ids.append(_submission_id(task))
        return resolution, ids[::-1]

    async def _exclude_self(self, self_id: str, ident: str) -> list[str]:
        """Leave out the task that runs this program, which would wait for itself. Replace its job by the others."""
        if not is_job(ident) or self_id not in await self._client.current_task_ids(ident):
            return [] if ident == self_id else [ident]
        return [task.task_id async for task in self._client.tasks(job_id=ident) if task.task_id != self_id]


# --- ranges and ``last`` ---------------------------------------------------------------------------------------------


def _expand_range(match: re.Match[str], default_prefix: str) -> list[str]:
    """Return the ids in a range. A single id is a range, too."""
    prefix = match[1] or match[3] or default_prefix
    first, final = int(match[2]), int(match[4] or match[2])
    example = f"{prefix}3-{prefix}9"
    if match[3] not in (None, "", prefix):
        raise InvalidRequest(f"{match[0]} must be a range of either tasks or jobs", example)
    if not 0 <= final - first < MAX_RANGE:
        raise InvalidRequest(
            f"{match[0]} must begin with the lower number and have at most {MAX_RANGE} ids", example
        )
    return [f"{prefix}{number}" for number in range(first, final + 1)]


async def _resolve_last(client: TaskReader, *, stale: bool) -> Resolution:
    """Return the task or job that was submitted last from this terminal, or else the last one of this user.

    The further ids are those of the tasks that it has brought back, if it was a retry.
    """
    last_task, revived = await _load_last_task(client, stale=stale)
    if last_task is not None:
        return Resolution(last_task.job_id or last_task.task_id, tuple(revived))
    owner = (await client.whoami()).owner
    async for task in client.tasks(owner=owner, without_runs=True, newest_first=True, limit=1, stale=stale):
        return Resolution(task.job_id or task.task_id)
    raise NotFound("you have no task in this cluster", "raftctl task list")


async def _resolve_last_job(client: TaskReader, *, stale: bool) -> Resolution:
    """Return the job that was submitted last from this terminal, or else the last one of this user."""
    last_task, _ = await _load_last_task(client, stale=stale)
    if last_task is not None and last_task.job_id is not None:
        return Resolution(last_task.job_id)
    owner = (await client.whoami()).owner
    async for job in client.jobs(owner=owner, newest_first=True, limit=1, stale=stale):
        return Resolution(job.job_id)
    raise NotFound("you have no job in this cluster", "raftctl job list")


async def _load_last_task(client: TaskReader, *, stale: bool) -> tuple[Task | None, list[str]]:
    """Return the task that was submitted last from this terminal, or None, and those that came back with it."""
    ids, request_id = last.load_submission(client.place)
    if not ids:
        return None, []
    task_id, *revived = [item.newest for item in await resolve(client, ids.split(","))]
    try:
        task = await client.task(task_id, stale=stale)
    except TaskNotFound:
        return None, []
    # Another cluster with this name or address can have a task with the same id, but not with the same request id.
    return (task, revived) if task.request_id == request_id else (None, [])
