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
IDS_AT_ONCE = 10_000
CANCEL_ROUNDS = 3

MAX_JOBS = 500
"""How many of the newest jobs are searched for a name that none of their tasks has, such as that of an ended graph."""

AGE_WARNING_MS = 3_600_000
"""If a name means something that ended longer ago, a note says so. A newer record may have been purged."""

_RANGE = re.compile(r"(?a)([jt]?)(\d{1,18})(?:-([jt]?)(\d{1,18}))?")
_UNFINISHED = (TaskState.PENDING, TaskState.RUNNING, TaskState.SCHEDULED)


class Reader(Protocol):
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
        others = [one for one in self.others if self.name and one not in self.ignored]
        shown = " ".join(others[:5]) + " ..." * (len(others) > 5)
        return shown and f"{self.name} means only {self.newest} here; also unfinished with this name: {shown}"


async def resolve(
    client: Reader,
    words: Iterable[str],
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
    found: list[Resolution] = []
    for word in words:
        if not word:  # usually a shell variable that is not set
            raise InvalidRequest("the id of a task or job is empty", "t17, j3, last, or a name")
        if word == LAST:
            client._save_last()  # noqa: SLF001  # in the protocol above, but not in the public API
            found.append(await (_last_job if prefer_jobs else _last_submitted)(client, stale=stale))
        elif span := _RANGE.fullmatch(word):
            found += map(Resolution, _range(span, "j" if prefer_jobs else "t"))
        elif latest := await find_newest(client, word, (await client.whoami()).owner, runs=runs, stale=stale):
            found.append(await _with_unfinished(client, latest, runs=runs, stale=stale))
        elif latest := await find_newest(client, word, "", runs=runs, stale=stale):
            if own:
                message = (
                    f"you have nothing with the name {word!r}; {get_id(latest)} belongs to another owner"
                )
                raise UnknownName(message, f"its id, if you are an operator: {get_id(latest)}")
            found.append(await _with_unfinished(client, latest, runs=runs, stale=stale))
        elif "," in word:
            found += await resolve(
                client, word.split(","), own=own, runs=runs, prefer_jobs=prefer_jobs, stale=stale
            )
        else:
            raise unknown_name_error(word)
    return found


async def resolve_one(client: Reader, word: str, *, own: bool = False, runs: bool = False) -> str:
    """Return the one task or job that a word means, as `resolve` does. Warn if a name means others, too."""
    found, *others = await resolve(client, [word], own=own, runs=runs)
    if others:
        raise InvalidRequest(f"{word} means several tasks or jobs", f"one of them, such as {found.newest}")
    if found.ambiguity_warning:
        warnings.warn(found.ambiguity_warning, stacklevel=3)
    return found.newest


def unknown_name_error(name: str) -> UnknownName:
    """Return the error for a name that nothing has."""
    return UnknownName(f"there is no task, job or name {name!r}", "raftctl task list, or raftctl job list")


def is_task_id(word: str) -> bool:
    """Return whether a word is the id of one task."""
    return word.removeprefix("t").isdecimal()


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


def get_id(found: Task | Job) -> str:
    """Return the id of a task or job."""
    return found.task_id if isinstance(found, Task) else found.job_id


def last_run_id(schedule: Task) -> str:
    """Return the last run of a schedule. Raises NotFound if it has had none."""
    if schedule.schedule is None or schedule.schedule.last_run is None:
        raise NotFound(
            f"the schedule {schedule.task_id} has not run yet", f"raftctl task info {schedule.task_id}"
        )
    return schedule.schedule.last_run


# --- names -----------------------------------------------------------------------------------------------------------


async def find_newest(
    client: Reader, name: str, owner: str, *, runs: bool = False, stale: bool = False
) -> Task | Job | None:
    """Return the newest task, job or schedule with this name; None if there is none.

    Args:
        owner: only those of this owner; empty for all.
        runs: the runs of schedules count, too.
    """
    found: Task | None = None
    tasks = client.tasks(name=name, owner=owner, without_runs=not runs, newest_first=True, stale=stale)
    async with aclosing(tasks):
        async for task in tasks:
            if not _is_retry_in_array(task):
                found = task
                break
            found = found or task  # in case its job was purged
    after = 0 if found is None or _is_retry_in_array(found) else parse_id(found.task_id)
    async with aclosing(client.jobs(owner=owner, newest_first=True, limit=MAX_JOBS, stale=stale)) as jobs:
        async for job in jobs:
            if _last_task(job) < after:
                break
            if job.name == name:
                return job
    if found is not None and is_job(ident := _submission_of(found)):
        return await client.job(ident, stale=stale)
    return found


def _is_retry_in_array(task: Task) -> bool:
    return task.array_index is not None and not task.job_id


def _submission_of(task: Task) -> str:
    """Return the job for a task of an array, and else the task. The tasks of a graph have names of their own."""
    return task.job_id if task.job_id and task.array_index is not None else task.task_id


async def _with_unfinished(client: Reader, latest: Task | Job, *, runs: bool, stale: bool) -> Resolution:
    """Return the meaning of a name, given its newest submission."""
    name, owner, ident = latest.name, latest.owner, get_id(latest)
    tasks = [one async for one in client.tasks(name=name, owner=owner, states=_UNFINISHED, stale=stale)]
    jobs = [one async for one in client.jobs(unfinished=True, owner=owner, stale=stale) if one.name == name]
    ended_since = set(filter(is_job, map(_submission_of, tasks))) - set(map(get_id, jobs))
    jobs += [await client.job(job_id, stale=stale) for job_id in ended_since]
    if runs:
        tasks = [one for one in tasks if one.schedule is None]
        if isinstance(latest, Task) and latest.schedule is not None:
            is_new = latest.schedule.last_run is None and (tasks or jobs)
            ident = get_id((tasks or jobs)[-1]) if is_new else last_run_id(latest)
    else:  # a run by hand with the same name does not hide the schedule
        ident = next((one.task_id for one in tasks if one.schedule is not None), ident)
    single, continued = await _outside_of_jobs(client, tasks, jobs, ident, stale=stale)
    found: list[Task | Job] = [*jobs, *single]
    found.sort(key=_last_task)
    others = [one for one in found if get_id(one) != ident and get_id(one) not in continued]
    now, ended_ms = now_ms(latest.read), latest.finished_at_ms
    return Resolution(
        ident,
        tuple(map(get_id, others)),
        name,
        owner,
        # Running work comes last, because its end frees slots. Newer work comes first, because it may wait for older.
        unfinished=tuple(map(get_id, sorted(found, key=lambda one: (_is_running(one), -_last_task(one))))),
        ignored=frozenset(get_id(one) for one in others if _is_cancelled(one)),
        last_task=_last_task(latest),
        age=format_age(ended_ms, now)
        if ended_ms and now - ended_ms > AGE_WARNING_MS and ident == get_id(latest)
        else "",
    )


async def _outside_of_jobs(
    client: Reader, tasks: Sequence[Task], jobs: Sequence[Job], latest: str, *, stale: bool
) -> tuple[list[Task], set[str]]:
    """Return the tasks that none of these jobs reaches, and the jobs of which `latest` has all unfinished tasks.

    After ``--resume``, the older job can have failures that the newest one repairs, so its outcome must not count.
    """
    job_ids = {job.job_id for job in jobs}
    single = {task.task_id: task for task in tasks if task.job_id not in job_ids}
    if not single and len(jobs) < 2:
        return [], set()
    unfinished, left = {task.task_id for task in tasks}, {}
    for job in jobs:
        left[job.job_id] = unfinished.intersection(await client.current_task_ids(job.job_id, stale=stale))
        for task_id in left[job.job_id]:
            if (
                parse_id(task_id) >= job.first_task_id
            ):  # cancelling a job leaves the older tasks that it reuses
                single.pop(task_id, None)
    return [*single.values()], {one for one, ids in left.items() if ids and ids <= left.get(latest, set())}


def _last_task(found: Task | Job) -> int:
    return (
        parse_id(found.task_id)
        if isinstance(found, Task)
        else found.first_task_id + found.total - found.reused_count - 1
    )


def _is_running(found: Task | Job) -> bool:
    return found.state is TaskState.RUNNING if isinstance(found, Task) else found.running > 0


def _is_cancelled(found: Task | Job) -> bool:
    """Return whether a user has cancelled it. A timeout and ``--max-failures`` stop work, too, but as a failure."""
    if isinstance(found, Task):
        return found.last_attempt is not None and found.last_attempt.cancelling
    return found.stopping and not 0 < found.max_failures <= found.failed


# --- changing --------------------------------------------------------------------------------------------------------

BatchOperation = Callable[[Sequence[str]], Awaitable[Iterable[Affected]]]
"""Changes the tasks and jobs with these ids in one request, and returns the reply for each."""


async def apply_to(client: Reader, words: Iterable[str], send: BatchOperation) -> list[Affected]:
    """Change what these words mean now. Of a name, leave out what has ended, unless all of it has."""
    found = await resolve(client, words, own=True)
    replies = await _send_all([ident for one in found for ident in one.unfinished[::-1] or one.ids], send)
    return list(replies.values())


async def cancel(
    client: Reader, words: Iterable[str], send: BatchOperation, *, prefer_jobs: bool = False
) -> list[list[Affected]]:
    """Cancel what these words mean, and what gets one of their names meanwhile. Return the replies for each word.

    Raises:
        Rejected: new work still gets a name after `CANCEL_ROUNDS` rounds.
    """
    found = [await resolve(client, [word], own=True, prefer_jobs=prefer_jobs) for word in words]
    ids = [ident for meanings in found for one in meanings for ident in (*one.unfinished, *one.ids)]
    replies = await _send_all(ids, send)
    for meanings in found:
        for name in [one.name for one in meanings if one.name]:
            for done_count in range(1, CANCEL_ROUNDS + 1):
                [now] = await resolve(client, [name], own=True)
                if not (new := [ident for ident in now.unfinished if ident not in replies]):
                    break
                if done_count == CANCEL_ROUNDS:
                    message = (
                        f"a program keeps submitting {name!r}: older work is cancelled, but {new[0]} is not"
                    )
                    raise Rejected(message, "stop that program, and cancel again")
                replies |= await _send_all(new, send)
                meanings.extend(map(Resolution, reversed(new)))
    return [
        [replies[ident] for one in meanings for ident in dict.fromkeys((*one.ids, *one.unfinished))]
        for meanings in found
    ]


async def _send_all(ids: Iterable[str], send: BatchOperation) -> dict[str, Affected]:
    once = list(dict.fromkeys(ids))
    starts = range(0, len(once), IDS_AT_ONCE)
    replies = [reply for start in starts for reply in await send(once[start : start + IDS_AT_ONCE])]
    return dict(zip(once, replies, strict=True))


# --- waiting ---------------------------------------------------------------------------------------------------------


class WaitSet:
    """What a wait for some words must wait for. Call `next` and wait for its result, until that is empty.

    No unfinished task is missed: tasks are listed in ascending order, new ones have higher ids, and ended ones stay so.
    """

    def __init__(self, client: Reader, meanings: Sequence[Resolution]) -> None:
        self._client = client
        self._meanings = list(meanings)
        self._has_begun = False
        self._counts: dict[str, bool] = {}

    @property
    def counted(self) -> list[str]:
        """The tasks and jobs so far whose outcome counts."""
        return [ident for ident, counts in self._counts.items() if counts]

    async def next(self) -> list[str]:
        """Return what the words mean; later, what has got one of their names since."""
        while True:
            with suppress(
                Unavailable
            ):  # as in every wait. No pause is necessary, because a read takes time to fail
                rounds = [await self._look(one) for one in self._meanings if one.name or not self._has_begun]
                break
        self._meanings, self._has_begun = [meant for meant, _ in rounds], True
        found: dict[str, bool] = {}
        for meant, ids in rounds:
            for ident in ids:
                if is_job(ident) or ident not in self._counts:  # a retry can make a job unfinished again
                    found[ident] = found.get(ident, False) or ident not in meant.ignored
        self._counts |= found
        return list(found)

    async def _look(self, meant: Resolution) -> tuple[Resolution, Sequence[str]]:
        ids: Sequence[str] = meant.ids
        if self._has_begun:
            meant, ids = await self._since(meant)
        own = os.environ.get("RAFTD_TASK_ID")
        if meant.name and own and (await self._client.whoami()).role == "attempt":
            ids = [one for ident in ids for one in await self._without(own, ident)]
        return meant, ids

    async def _since(self, before: Resolution) -> tuple[Resolution, list[str]]:
        """Return what a name means now, and what is new or unfinished, except schedules and their endless runs."""
        client, name, owner = self._client, before.name, before.owner
        latest = await find_newest(client, name, owner)
        if latest is None:
            return before, []
        meant = await _with_unfinished(client, latest, runs=False, stale=False)
        ids = [ident for ident in meant.unfinished if is_job(ident) and ident in meant.ids]
        if isinstance(latest, Job) and meant.last_task > before.last_task:
            ids.append(latest.job_id)
        async with aclosing(
            client.tasks(name=name, owner=owner, without_runs=True, newest_first=True)
        ) as tasks:
            async for task in tasks:  # also those that have come and failed during the last round
                if parse_id(task.task_id) <= before.last_task:
                    break
                if not task.cron and (not _is_retry_in_array(task) or task.task_id in meant.unfinished):
                    ids.append(_submission_of(task))
        return meant, ids[::-1]

    async def _without(self, own: str, ident: str) -> list[str]:
        """Leave out the task that runs this program, which would wait for itself. Replace its job by the others."""
        if not is_job(ident) or own not in await self._client.current_task_ids(ident):
            return [] if ident == own else [ident]
        return [one.task_id async for one in self._client.tasks(job_id=ident) if one.task_id != own]


# --- ranges and ``last`` ---------------------------------------------------------------------------------------------


def _range(span: re.Match[str], default_letter: str) -> list[str]:
    """Return the ids in a range. A single id is a range, too."""
    letter = span[1] or span[3] or default_letter
    first, final = int(span[2]), int(span[4] or span[2])
    example = f"{letter}3-{letter}9"
    if span[3] not in (None, "", letter):
        raise InvalidRequest(f"{span[0]} must be a range of either tasks or jobs", example)
    if not 0 <= final - first < MAX_RANGE:
        raise InvalidRequest(
            f"{span[0]} must begin with the lower number and have at most {MAX_RANGE} ids", example
        )
    return [f"{letter}{number}" for number in range(first, final + 1)]


async def _last_submitted(client: Reader, *, stale: bool) -> Resolution:
    """Return the task or job that was submitted last from this terminal, or else the last one of this user.

    The further ids are those of the tasks that it has brought back, if it was a retry.
    """
    noted, revived = await _noted_task(client, stale=stale)
    if noted is not None:
        return Resolution(noted.job_id or noted.task_id, tuple(revived))
    owner = (await client.whoami()).owner
    async for task in client.tasks(owner=owner, without_runs=True, newest_first=True, limit=1, stale=stale):
        return Resolution(task.job_id or task.task_id)
    raise NotFound("you have no task in this cluster", "raftctl task list")


async def _last_job(client: Reader, *, stale: bool) -> Resolution:
    """Return the job that was submitted last from this terminal, or else the last one of this user."""
    noted, _ = await _noted_task(client, stale=stale)
    if noted is not None and noted.job_id is not None:
        return Resolution(noted.job_id)
    owner = (await client.whoami()).owner
    async for job in client.jobs(owner=owner, newest_first=True, limit=1, stale=stale):
        return Resolution(job.job_id)
    raise NotFound("you have no job in this cluster", "raftctl job list")


async def _noted_task(client: Reader, *, stale: bool) -> tuple[Task | None, list[str]]:
    """Return the task that was submitted last from this terminal, or None, and those that came back with it."""
    ids, request_id = last.load_submission(client.place)
    if not ids:
        return None, []
    task_id, *revived = [one.newest for one in await resolve(client, ids.split(","))]
    try:
        task = await client.task(task_id, stale=stale)
    except TaskNotFound:
        return None, []
    # Another cluster with this name or address can have a task with the same id, but not with the same request id.
    return (task, revived) if task.request_id == request_id else (None, [])
