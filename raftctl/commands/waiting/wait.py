"""`wait_for`: the one way in which commands wait until tasks and jobs have ended, and print how they have ended."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import typer

from raftctl import views
from raftctl.base.identifiers import is_job, parse_id
from raftctl.base.text import pluralize
from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.cli.runner import task_group
from raftctl.cli.selectors import warn_ambiguous
from raftctl.client.async_client import AsyncClient
from raftctl.client.models import Job, Submission, Task, TaskState
from raftctl.client.reads import selectors
from raftctl.commands.waiting.bulk_read import raise_if_missing
from raftctl.commands.waiting.downloads import Downloader
from raftctl.commands.waiting.follow import follow_task, open_transcript, watch_task
from raftctl.commands.waiting.messages import (
    post_submit_error,
    report_detached,
    timeout_error,
    warn_evicted,
    warn_unschedulable,
)
from raftctl.commands.waiting.progress import show_progress
from raftctl.commands.waiting.task_output import print_as_completed, raise_if_incomplete
from raftctl.views.failure_groups import FailureGroup, group_failures, suggest_mem_flag
from raftd.errors import ExitCode, RaftdError, TaskNotFound

MAX_CONCURRENT_WATCHES = 16
"""How many jobs are watched at the same time. Each needs a stream of its own."""

MAX_FAILURES = 10_000
"""How many failed tasks of a job are read at most, to keep the answer fast."""


async def wait_for_selectors(
    options: GlobalOptions, client: AsyncClient, resolutions: Sequence[selectors.Resolution]
) -> list[Task | Job]:
    """Wait for all that some words mean. Return the tasks and jobs whose outcome counts."""
    warn_ambiguous(options, resolutions)
    for resolution in resolutions:
        if resolution.name:
            await _warn_older_failure(options, client, resolution)
    tracker = selectors.WaitSet(client, resolutions)
    finished = {
        selectors.get_id(item): item
        for item in await wait_for(options, client, await tracker.next(), next_ids=tracker.next)
    }
    return [finished[ident] for ident in tracker.counted]


async def _warn_older_failure(
    options: GlobalOptions, client: AsyncClient, resolution: selectors.Resolution
) -> None:
    failed = client.tasks(
        name=resolution.name,
        owner=resolution.owner,
        states=[TaskState.FAILED],
        without_runs=True,
        newest_first=True,
        limit=1,
    )
    async for task in failed:
        is_older = parse_id(task.task_id) < resolution.last_task and {task.task_id, task.job_id}.isdisjoint(
            resolution.ids
        )
        if is_older and not task.replaced_by:
            output.notify(
                options,
                f"note: the older task {task.task_id} with this name has failed, which does not count here; "
                "to get one outcome for several tasks, submit them as an array",
            )


async def wait_for(
    options: GlobalOptions,
    client: AsyncClient,
    ids: Sequence[str],
    *,
    follow: bool = False,
    cancel: bool = False,
    submitted: Sequence[tuple[Submission, str]] = (),
    downloader: Downloader | None = None,
    next_ids: Callable[[], Awaitable[list[str]]] | None = None,
) -> list[Task | Job]:
    """Wait until tasks and jobs have ended, and return them. Show the progress, and print a summary of each.

    Args:
        follow: print the output of the tasks, and the summary on stderr. `ids` must then have one id. If this is a
            task, it must have been submitted with `complete_output`.
        cancel: cancel the work after Ctrl-C, and if the program that reads stdout ends. Otherwise, it continues.
        submitted: if this command has submitted the work, its tasks, as for `warn_unschedulable`. An error then says that
            the work was submitted.
        downloads: with `follow`, it fetches the files of each task of a job when the task has ended.
        more: returns further ids to wait for. It is called whenever all have ended, until it returns none.

    Raises:
        WaitTimedOut: the work has not ended within ``--timeout``.
        CliError: with `follow`, a part of the output could not be printed.
    """
    finished: dict[str, Task | Job] = {}

    def unfinished() -> list[str]:
        return [ident for ident in ids if ident not in finished]

    timeout_s = options.explicit_timeout_s
    try:
        if not follow or is_job(ids[0]):  # `follow_task` says why a single task waits
            await warn_unschedulable(options, client, submitted, will_wait=True)
        async with asyncio.timeout(timeout_s):
            await (
                _follow(options, client, ids, finished, downloader)
                if follow
                else _watch(options, client, ids, finished)
            )
            while next_ids is not None and (new_ids := await next_ids()):
                ids = [*ids, *new_ids]
                await _watch(options, client, new_ids, finished)
    except TimeoutError:
        first, *rest = unfinished() or ids or ["the work"]
        raise timeout_error(first, timeout_s, other_count=len(rest), follow=follow) from None
    # `head` closes the pipe when it has read enough.
    except (asyncio.CancelledError, BrokenPipeError) as reason:
        if cancel:
            await _cancel(options, client, unfinished())
        elif isinstance(reason, asyncio.CancelledError):
            report_detached(options, unfinished())
        raise
    except (RaftdError, OSError) as error:
        if not submitted or not unfinished():
            raise
        if len(ids) == 1:
            raise post_submit_error(error, ids[0]) from error
        report_detached(options, unfinished())
        raise
    return [finished[ident] for ident in ids]


async def _watch(
    options: GlobalOptions, client: AsyncClient, ids: Sequence[str], finished: dict[str, Task | Job]
) -> None:
    """Wait for tasks and jobs. When one of them ends, add it to `finished` and print its summary."""
    is_silent = options.for_scripts or options.quiet
    stream_limit = asyncio.Semaphore(MAX_CONCURRENT_WATCHES)

    def on_finished(task: Task) -> None:
        finished[task.task_id] = task
        if not is_silent:
            output.show(views.tasks.format_outcome(task))

    async def watch_job(job_id: str) -> None:
        async with stream_limit:  # the cluster sends only the end of the job, and nothing about its tasks
            finished[job_id] = job = await client.wait_job(job_id)
        if not is_silent:
            await _summarize(options, client, job, output.show)
        warn_evicted(job)

    async with show_progress(options, client, ids, finished), task_group() as watches:
        for ident in ids:
            if is_job(ident):
                watches.create_task(watch_job(ident))
        if task_ids := [ident for ident in ids if not is_job(ident)]:
            await client.wait(
                task_ids,
                on_ended=on_finished,
                on_interruption=lambda reason: output.notify(
                    options, f"{reason}: connecting to another node"
                ),
            )


async def _follow(
    options: GlobalOptions,
    client: AsyncClient,
    ids: Sequence[str],
    finished: dict[str, Task | Job],
    downloader: Downloader | None,
) -> None:
    """Do the same as `_watch` for one task or job, and print its output. The summary goes to stderr."""
    [ident] = ids
    if not is_job(ident):
        with open_transcript(options, ident) as transcript:
            async with watch_task(options, client, ident) as watch:
                finished[ident] = task = await follow_task(options, client, watch, transcript=transcript)
            transcript.check_complete(task)
        output.notify(options, views.tasks.format_outcome(task))
        return
    async with show_progress(options, client, ids, finished):
        task_ids = (await client.job(ident)).task_ids
        printed, incomplete = await print_as_completed(options, client, task_ids, ident, downloader)
    finished[ident] = job = await client.wait_job(ident)
    await _summarize(options, client, job, partial(output.notify, options))
    raise_if_incomplete(incomplete)
    if job.succeeded == job.total:
        raise_if_missing(task_ids, printed)
    elif len(printed) < len(task_ids):  # the failure decides the exit code
        warn_evicted(job)


async def _summarize(
    options: GlobalOptions, client: AsyncClient, job: Job, show: Callable[[str], None]
) -> None:
    """Print how the tasks of a job have ended, why some have failed, and how to run these again."""
    counts = {"succeeded": job.succeeded, "failed": job.failed, "cancelled": job.cancelled}
    show(f"{job.job_id} ended: " + ", ".join(f"{count} {state}" for state, count in counts.items() if count))
    failures = []
    try:
        failures = await fetch_failures(client, job)
        for line in views.failures.format_groups(failures):
            show(line)
    except RaftdError as error:  # the job has ended in any case
        output.notify(options, f"the reasons of the failures cannot be read: {error.message}")
    if job.failed:
        failed = [task for failure in failures for task in failure.tasks]
        # A graph cannot be retried as a whole.
        target = f"{job.job_id} --failed" if job.kind else " ".join(task.task_id for task in failed) or "TASK"
        output.notify(
            options, f"to run the failed tasks again: raftctl retry {target}{suggest_mem_flag(failed)}"
        )


async def _cancel(options: GlobalOptions, client: AsyncClient, ids: Sequence[str]) -> None:
    """Cancel jobs, and print how to run the rest of them later. If this fails, or after Ctrl-C, they continue."""
    try:
        replies = await client.cancel(*ids)
    except (RaftdError, asyncio.CancelledError):
        report_detached(options, ids)
        raise
    for reply in replies:
        hint = f"to run them again: raftctl retry {reply.id} --failed"
        output.notify(options, f"{reply.id}: {pluralize(reply.count, 'task')} cancelled; {hint}")


async def fetch_failures(client: AsyncClient, job: Job) -> list[FailureGroup]:
    """Return the failed tasks of a job, grouped by their reasons."""
    if not job.failed:
        return []
    failed = client.tasks(states=[TaskState.FAILED], job_id=job.job_id, limit=MAX_FAILURES)
    return group_failures([task async for task in failed])


async def emit_tasks(options: GlobalOptions, client: AsyncClient, finished: Sequence[Task | Job]) -> None:
    """Print the tasks that `wait_for` has returned, and the tasks of the jobs, if ``-o`` asks for data.

    Raises:
        TaskNotFound: all tasks have succeeded, but some were evicted. The others were printed.
    """
    if not options.for_scripts:
        return
    tasks: dict[str, Task] = {}
    incomplete: list[str] = []
    for item in finished:
        records = (
            [item] if isinstance(item, Task) else [task async for task in client.tasks(job_id=item.job_id)]
        )
        if isinstance(item, Job) and len(records) < item.total:
            incomplete.append(item.job_id)
            output.notify(
                options,
                f"note: the cluster keeps only {len(records)} of the {item.total} tasks of {item.job_id}",
            )
        tasks |= {task.task_id: task for task in sorted(records, key=lambda task: task.array_index or 0)}
    output.emit(
        options,
        output.unwrap_single([views.data.dump_task(task) for task in tasks.values()]),
        tasks,
        lambda: "",
    )
    if incomplete:
        exit_if_failed(finished)
        jobs = " ".join(incomplete)
        raise TaskNotFound(
            f"the task list of {jobs} is incomplete", f"raftctl job wait {jobs}, which needs only the counts"
        )


def exit_if_failed(finished: Sequence[Task | Job]) -> None:
    """End the command with exit code 5, unless all of these tasks and all tasks of these jobs have succeeded."""
    for item in finished:
        if not (
            item.state is TaskState.SUCCEEDED if isinstance(item, Task) else item.succeeded == item.total
        ):
            raise typer.Exit(ExitCode.TASK_FAILED)
