"""``run --resume``: skip tasks that already succeeded or are still queued or running.

`fetch_history` gathers the prior tasks, `plan_resume` matches them without I/O, and `resume` executes the plan.

The request id is derived from the newest task with the same name, so when two commands race on the same history, the
cluster accepts only one. The loser receives the same response if its request was identical, and otherwise replans.
"""

import asyncio
import os
import shlex
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from hashlib import sha256
from itertools import chain
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from raftctl.base.identifiers import is_job, parse_id
from raftctl.base.text import sanitize
from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.cli.runner import background_task, task_group
from raftctl.cli.selectors import IdKind, resolve_ids
from raftctl.client.async_client import AsyncClient
from raftctl.client.connection import get_connection
from raftctl.client.models import (
    MAX_REUSED,
    Accepted,
    Condition,
    Job,
    ReusedTask,
    Submission,
    Task,
    TaskState,
    Value,
)
from raftctl.client.placeholders import fill, find_placeholders, from_utf8
from raftctl.client.program.runtime_env import runtime_env_digest
from raftctl.client.reads import selectors
from raftctl.commands.submit.send import RESUME_ID_PREFIX, prepare_for_wait, print_ids, send
from raftctl.commands.submit.shell_values import build_comparable_argv
from raftctl.commands.waiting import messages
from raftctl.commands.waiting.array_printer import ArrayPrinter
from raftctl.commands.waiting.progress import watch_for_pause
from raftctl.commands.waiting.wait import exit_if_failed, wait_for
from raftctl.discovery import last
from raftctl.errors import CliError
from raftd.base.paths import exists
from raftd.errors import BlobNotFound, RequestIdConflict
from raftd.scheduler.state.file_names import files_for
from raftd.tasks.files import input_files

_REUSABLE_STATES = (TaskState.SUCCEEDED, TaskState.RUNNING, TaskState.PENDING)
"""In order of preference."""

_POLL_INTERVAL_S = 0.2


class History(Struct, frozen=True):
    """The cluster and file system state that `plan_resume` needs.

    Attributes:
        tasks: the prior tasks with the submission's name and owner, oldest first.
        upstream: for each ``--after-each`` job, its task ids by array index.
        lost: the reason that a task's results are unavailable, by task id.
        env_digest: the `Task.surroundings_digest` that a reusable task must have.
    """

    tasks: Sequence[Task]
    upstream: Mapping[str, Mapping[int | None, str]]
    lost: Mapping[str, str]
    env_digest: str


class ResumePlan(Struct, frozen=True):
    """The tasks to reuse and to submit. An index of None denotes a task outside any array.

    Attributes:
        prior: all candidate tasks, oldest first.
        succeeded, active: the matching tasks that already succeeded, and those still queued or running.
        indexes: each matching task's index in the new submission, by task id.
        missing: the indexes to submit.
        mismatch: the explanation to show if nothing matches.
    """

    prior: Sequence[Task]
    succeeded: Sequence[Task]
    active: Sequence[Task]
    indexes: Mapping[str, int | None]
    missing: Sequence[int | None]
    mismatch: str

    @property
    def reused(self) -> tuple[ReusedTask, ...]:
        """The matches to link to the new job; only the active ones if there are more than `MAX_REUSED`."""
        tasks = self.active if len(self.indexes) > MAX_REUSED else (*self.succeeded, *self.active)
        return tuple(ReusedTask(parse_id(task.task_id), self.indexes[task.task_id]) for task in tasks)


def plan_resume(submission: Submission, line: str, history: History) -> ResumePlan:
    """Match a submission's tasks to prior ones. `line` is the user's quoted shell command, if any."""
    array, prior = submission.array, history.tasks
    paths = (*submission.outputs, *submission.inputs, submission.stdout, submission.stderr)
    placeholders = find_placeholders((*submission.args, *paths), array.names if array else ())
    used_names = {name for name, _ in placeholders.values()}

    def match_key(index: int | None, values: Iterable[Value]) -> object:
        # Match sweeps by value, because adding a value or row shifts the other indexes.
        if array is None or not array.parameters:
            return index
        return frozenset((value.name, value.text) for value in values if value.name in used_names)

    unmatched: dict[object, list[int | None]] = {}
    for index in array.indexes if array else (None,):
        unmatched.setdefault(match_key(index, array.values_at(index or 0) if array else ()), []).append(index)
    candidates = [task for state in _REUSABLE_STATES for task in prior if task.state is state]
    mismatch = "the values differ" if prior else "you have no task with this name"
    if prior and not candidates:
        mismatch = "all tasks with this name have failed or were cancelled"
    matches: dict[str, int | None] = {}
    for task in candidates:
        indexes = unmatched.get(match_key(task.array_index, task.values), [])
        for index in indexes:  # values may repeat
            if not (difference := _diff_task(task, submission, index, line, history)):
                matches[task.task_id] = index
                indexes.remove(index)
                break
            mismatch = f"{task.task_id} {difference}"
    succeeded = [task for task in candidates if task.task_id in matches and task.state.terminal]
    active = [task for task in candidates if task.task_id in matches and not task.state.terminal]
    missing = sorted(chain.from_iterable(unmatched.values()), key=lambda index: index or 0)
    return ResumePlan(prior, succeeded, active, matches, missing, mismatch)


def _diff_task(task: Task, submission: Submission, index: int | None, line: str, history: History) -> str:
    """Return why a prior task cannot be reused for `index`, or an empty string if it can."""
    values = submission.array.values_at(index or 0) if submission.array else ()

    def expand(templates: Iterable[str]) -> tuple[str, ...]:
        return tuple(fill(template, index, values) for template in templates)

    args = build_comparable_argv(line, submission.array, task.args) if line else submission.args
    if (task.kind, task.args) != (submission.kind, expand(args)):
        return f"has a different command line: {shlex.join(task.args)}"
    sources = [
        history.upstream.get(source, {}).get(index, source) + colon + pattern
        for source, colon, pattern in (text.partition(":") for text in expand(submission.inputs))
    ]
    inputs = _input_set(files_for(submission.files.items(), index), sources)
    if changes := inputs ^ _input_set(task.files, task.inputs):
        return f"has different --in files: {min(changes)[0]} differs"
    prior_outputs = {fill(pattern, task.array_index, task.values) for pattern in task.outputs}
    if missing := set(expand(submission.outputs)) - prior_outputs:
        return f"was submitted without --out {min(missing)}"
    if (task.stdout, task.stderr) != expand((submission.stdout, submission.stderr)):
        return "has a different --stdout or --stderr"
    if task.surroundings_digest != history.env_digest:
        same_cwd = _cwd_digest(task.surroundings_digest) == _cwd_digest(history.env_digest)
        return "has a different --env" if same_cwd else "has a different working directory"
    return history.lost.get(task.task_id, "")


def format_plan(plan: ResumePlan) -> str:
    """Summarize a plan as ``99 done, 21 to run``, with the reason if nothing matches."""
    active = f"{len(plan.active)} in progress, " if plan.active else ""
    reason = "" if plan.indexes else f"; nothing matches: {sanitize(plan.mismatch)}"
    return f"{len(plan.succeeded)} done, {active}{len(plan.missing)} to run{reason}"


def _cwd_digest(digest: str) -> str:
    return digest.partition(":")[0]


def _input_set(files: Mapping[str, str], upstream: Iterable[str]) -> set[tuple[str, str]]:
    return {*input_files(files).items(), *((name, "") for name in upstream)}


async def fetch_history(client: AsyncClient, submission: Submission) -> History:
    """Fetch the caller's tasks with the submission's name, and everything needed to compare them.

    Raises:
        CliError: some of those tasks have no record yet, so their parameters are unknown.
    """
    owner = (await client.whoami()).owner
    tasks = [task async for task in client.tasks(name=submission.name, owner=owner, without_runs=True)]
    for position in range(len(tasks)):
        while (attempt := tasks[position].last_attempt) and attempt.stopping:  # may be cancelled or requeued
            await asyncio.sleep(_POLL_INTERVAL_S)
            tasks[position] = await client.task(tasks[position].task_id)
    task_ids = {task.task_id for task in tasks}
    for job_id in dict.fromkeys(task.job_id for task in tasks if task.job_id and not task.state.terminal):
        job = await client.job(job_id)
        is_partial = job.kind and job.task_ids[-1] not in task_ids
        if is_partial and job.total - job.ended > await _count_unfinished(client, job_id):
            raise CliError(f"{job_id} is too large to compare all its tasks yet", f"raftctl wait {job_id}")
    jobs = [dep.id for dep in submission.after if dep.condition is Condition.EACH and submission.inputs]
    upstream = {job_id: await _fetch_upstream(client, job_id) for job_id in jobs if is_job(job_id)}
    directory = get_connection(client).runtime_env.resolve_cwd(submission)
    lost = dict.fromkeys(await _find_lost_results(client, tasks), "has a lost result or file")
    lost |= _find_lost_stdout(tasks, directory, get_connection(client).runtime_env.shared_root(directory))
    return History(tasks, upstream, lost, runtime_env_digest(submission, directory))


def _find_lost_stdout(tasks: Sequence[Task], directory: str, shared_root: str) -> dict[str, str]:
    """Return a reason, by task id, for each successful task whose ``--stdout`` file is missing or overwritten."""
    lost = {}
    writers: dict[Path, str] = {}
    for task in reversed(tasks):
        if task.stdout in ("", os.devnull) or (task.state.terminal and not task.attempts):
            continue
        writer = writers.setdefault(Path(_cwd_digest(task.surroundings_digest), task.stdout), task.task_id)
        if task.state is not TaskState.SUCCEEDED:
            continue
        path = Path(directory, from_utf8(task.stdout))
        if writer != task.task_id:  # the later task may have left a partial file
            lost[task.task_id] = f"wrote {task.stdout}, which now belongs to {writer}"
        elif shared_root and path.is_relative_to(shared_root) and not exists(path):
            lost[task.task_id] = f"wrote {task.stdout}, which is missing"
    return lost


async def _find_lost_results(client: AsyncClient, tasks: Sequence[Task]) -> set[str]:
    """Return the ids of tasks whose result or output files have no replica left."""
    blobs = [
        (task.task_id, blob.digest)
        for task in tasks
        for blob in (*task.output_files.values(), task.result.blob if task.result else None)
        if blob is not None
    ]
    lost = set()
    if blobs and (await client.status(recent_count=0)).lost_blobs:
        for task_id, digest in blobs:  # only operators may list the lost blobs
            with suppress(BlobNotFound):  # deliberately excluded from a backup
                if not (await client.blob_stat(digest)).holders:
                    lost.add(task_id)
    return lost


async def _count_unfinished(client: AsyncClient, job_id: str) -> int:
    """Count the job's unfinished tasks that have a record."""
    tasks = client.tasks(job_id=job_id, states=[TaskState.PENDING, TaskState.RUNNING], missing_ok=True)
    return len([1 async for _ in tasks])


async def _fetch_upstream(client: AsyncClient, job_id: str) -> dict[int | None, str]:
    """Return, by array index, the tasks whose files the cluster would currently use for ``--after-each``."""
    reused = await client.reused_tasks(job_id)
    tasks = [task async for task in client.tasks(task_ids=[*(await client.job(job_id)).task_ids, *reused])]
    task_ids = {}
    for task in tasks:
        index, newest = reused.get(task.task_id, task.array_index), task
        while newest.replaced_by:
            newest = await client.task(newest.replaced_by)
        task_ids[index] = newest.task_id
    return task_ids


async def _submit_missing(
    options: GlobalOptions, client: AsyncClient, submission: Submission, line: str
) -> tuple[ResumePlan, Accepted | None]:
    """Submit the missing tasks. Return the plan and the response, which is None if nothing was missing."""
    owner = (await client.whoami()).owner
    plan, salt = plan_resume(submission, line, await fetch_history(client, submission)), 0
    while plan.missing:
        newest = [task.task_id for task in plan.prior[-1:]]
        digest = sha256(repr((owner, submission.name, newest, salt)).encode()).hexdigest()
        array = submission.array and replace(
            submission.array.only(index or 0 for index in plan.missing), reused=plan.reused
        )
        accepted: Accepted | None = None
        # Another command may win the race without submitting everything we need.
        with suppress(RequestIdConflict):
            remainder = replace(submission, array=array, request_id=RESUME_ID_PREFIX + digest[:32])
            [accepted] = await send(options, client, remainder, show_ids=False)
        if accepted is not None and not accepted.duplicate:
            return plan, accepted
        new_plan = plan_resume(submission, line, await fetch_history(client, submission))
        if [task.task_id for task in new_plan.prior[-1:]] == newest:
            salt += 1  # the request id is still recorded, but its tasks were deleted
        elif accepted is not None:
            return plan, accepted
        plan = new_plan
    return plan, None


async def resume(
    options: GlobalOptions, client: AsyncClient, submission: Submission, line: str, printer: ArrayPrinter
) -> None:
    """Submit the missing tasks. If `printer` has a downloader, also wait for all tasks and download their files.

    Raises:
        typer.Exit: a task did not succeed.
    """
    downloader = printer.downloader
    if downloader is not None:
        submission = prepare_for_wait(client, submission, follow=submission.array is not None)
    plan, accepted = await _submit_missing(options, client, submission, line)
    output.notify(options, format_plan(plan))
    if accepted is None:
        await _update_last(options, client, submission.name, plan)
    elif len(plan.reused) < len(plan.indexes):
        output.notify(
            options, f"note: over {MAX_REUSED} tasks match; `result` and --in omit the finished ones"
        )
    submitted = [] if accepted is None else [(submission, accepted.task_id or accepted.task_ids[0])]
    if downloader is None:
        if accepted is None:
            output.emit(options, None, [], lambda: "")
        else:
            print_ids(options, [accepted], as_list=False)
            messages.warn_accepted([accepted])
        await messages.warn_unschedulable(options, client, submitted)
        return
    downloader.reused_indexes = plan.indexes
    downloader.succeeded_ids = {task.task_id for task in plan.succeeded}
    printer.reused_ids = [task.task_id for task in plan.active]
    printer.indexes = dict(plan.indexes)
    if any(task.result and task.result.inline and not task.stdout for task in plan.succeeded):
        hint = f"raftctl result {shlex.quote(submission.name)}"
        output.suggest(options, f"note: skipped tasks' output is not repeated; for all output: {hint}")
    # A new job reports its own paused tasks, including reused ones.
    watched = set() if accepted and accepted.job_id else {task.job_id or task.task_id for task in plan.active}
    async with background_task(watch_for_pause(options, client, sorted(watched), {})), task_group() as group:
        if accepted is not None:
            output.notify(options, messages.format_submitted(accepted))
            printer.indexes.update(zip(accepted.task_ids, plan.missing, strict=False))
        finished = group.create_task(_follow(printer, accepted, submitted))
        for task in plan.succeeded:
            await downloader.fetch(task)
    await downloader.finish()
    printer.check_complete()
    exit_if_failed(finished.result())


async def _update_last(options: GlobalOptions, client: AsyncClient, name: str, plan: ResumePlan) -> None:
    """Point ``last`` at whatever the name still resolves to, and warn if that differs from the plan."""
    originals = [task for task in plan.prior if task.job_id or task.array_index is None]
    newest = (originals or plan.prior)[-1]
    last.save_submission(client.place, newest.task_id, newest.request_id)
    planned_ids = [f"t{ref.task_id}" for ref in sorted(plan.reused, key=lambda ref: ref.index or 0)]
    latest = selectors.get_id(await selectors.find_newest(client, name, newest.owner) or newest)
    if len(plan.prior) > MAX_REUSED:
        return
    named_ids = await resolve_ids(client, [latest], IdKind.TASKS)
    signatures = {
        task.task_id: (task.state, task.args, task.surroundings_digest, _input_set(task.files, task.inputs))
        for task in plan.prior
    }
    if [*map(signatures.get, named_ids)] != [*map(signatures.get, planned_ids)]:
        output.suggest(
            options,
            f"note: for `result`, --after and --in, {name} still means {newest.job_id or newest.task_id}, which has "
            f"different tasks or a different order. To create a new job, rerun one task: raftctl task purge "
            f"{planned_ids[-1]}, and repeat the command",
        )


async def _follow(
    printer: ArrayPrinter, accepted: Accepted | None, submitted: Sequence[tuple[Submission, str]]
) -> Sequence[Task | Job]:
    """Print the new and reused tasks until they finish. Ctrl-C cancels only a job that this command created."""
    options = printer.options
    new_ids = [accepted.task_id] if accepted and not accepted.job_id else []
    task_ids = [*printer.reused_ids, *new_ids]
    try:
        if accepted is not None and accepted.job_id:
            follow = partial(wait_for, options, printer.client, follow=True, printer=printer)
            return await follow([accepted.job_id], cancel=not accepted.duplicate, submitted=submitted)
        async with asyncio.timeout(options.explicit_timeout_s):
            return await printer.run(new_ids) if task_ids else []
    except TimeoutError:
        raise messages.timeout_error(
            task_ids[0], options.explicit_timeout_s, other_count=len(task_ids) - 1, follow=False
        ) from None
    except asyncio.CancelledError:
        messages.report_detached(options, task_ids)
        raise
