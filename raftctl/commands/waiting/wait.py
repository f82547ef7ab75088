"""`wait_for`: the one way in which commands wait until tasks and jobs have ended, and print how they have ended."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import typer

from raftctl import views
from raftctl.base.text import count_of
from raftctl.cli import output
from raftctl.cli.options import Invocation
from raftctl.cli.running import only_timeout_s, task_group
from raftctl.client.async_client import AsyncClient
from raftctl.client.models import Job, Submission, Task, TaskState
from raftctl.commands.waiting.following import follow_task, transcript_of, watching
from raftctl.commands.waiting.messages import after_submission, note_problems, say_continues, timed_out
from raftctl.commands.waiting.printing import follow_job
from raftctl.commands.waiting.progress import showing_progress
from raftctl.errors import CliError
from raftctl.views.reasons import Failures, group
from raftd.errors import ExitCode, RaftdError

JOBS_AT_ONCE = 16
"""How many jobs are watched at the same time. Each needs a stream of its own."""

MAX_FAILURES = 10_000
"""How many failed tasks of a job are read at most, to keep the answer fast."""


async def wait_for(
    asked: Invocation,
    client: AsyncClient,
    ids: Sequence[str],
    *,
    follow: bool = False,
    cancel: bool = False,
    submitted: Sequence[tuple[Submission, str]] = (),
) -> list[Task | Job]:
    """Wait until tasks and jobs have ended, and return them. Show the progress, and print a summary of each.

    Args:
        follow: print the output of the tasks, and the summary on stderr. `ids` must then have one id. If this is a
            task, it must have been submitted with `complete_output`.
        cancel: cancel the work after Ctrl-C, and if the program that reads stdout ends. Otherwise, it continues.
        submitted: if this command has submitted the work, its tasks, as for `note_problems`. An error then says that
            the work was submitted.

    Raises:
        WaitTimedOut: the work has not ended within ``--timeout``.
        CliError: with `follow`, a part of the output could not be printed.
    """
    wait = _Wait(asked, client, ids, follows=follow)
    try:
        if not (follow and wait.task_ids):  # `follow_task` says why a single task waits
            await note_problems(asked, client, submitted, waits=True)
        async with wait.time_limit():
            await (wait.follow() if follow else wait.watch())
    except (
        asyncio.CancelledError,
        BrokenPipeError,
    ) as reason:  # `head` closes the pipe when it has read enough
        if cancel:
            await _cancel(asked, client, wait.left)
        elif isinstance(reason, asyncio.CancelledError):
            say_continues(asked, wait.left)
        raise
    except (RaftdError, OSError) as error:
        if submitted and len(ids) == 1:
            raise after_submission(error, ids[0]) from error
        if submitted:
            say_continues(asked, wait.left)
        raise
    if wait.incomplete:
        first, *others = wait.incomplete
        tasks = f"{first} and {count_of(len(others), 'other task')}" if others else first
        raise CliError(
            f"a part of the stdout of {tasks} is missing",
            "let each task write to a file, because a node keeps only 1 MiB for each task of a job",
        )
    return [wait.ended[ident] for ident in ids]


class _Wait:
    """The state of one call of `wait_for`.

    Attributes:
        ended: the tasks and jobs that have ended, by id.
        incomplete: the tasks of a followed job that have succeeded, but whose stdout was not printed completely.
    """

    def __init__(self, asked: Invocation, client: AsyncClient, ids: Sequence[str], *, follows: bool) -> None:
        self._asked = asked
        self._client = client
        self._ids = ids
        self._follows = follows
        self._streams = asyncio.Semaphore(JOBS_AT_ONCE)
        self.task_ids = [ident for ident in ids if ident.startswith("t")]
        self.job_ids = [ident for ident in ids if ident.startswith("j")]
        self.ended: dict[str, Task | Job] = {}
        self.incomplete: list[str] = []

    @property
    def left(self) -> list[str]:
        """The tasks and jobs that have not ended."""
        return [ident for ident in self._ids if ident not in self.ended]

    @asynccontextmanager
    async def time_limit(self) -> AsyncIterator[None]:
        """End the block with WaitTimedOut after ``--timeout``."""
        timeout_s = only_timeout_s(self._asked)
        try:
            async with asyncio.timeout(timeout_s):
                yield
        except TimeoutError:
            first, *others = self.left or self._ids
            raise timed_out(first, timeout_s, others=len(others), follows=self._follows) from None

    async def watch(self) -> None:
        """Wait for all tasks and jobs. The cluster sends only the end of a job, and nothing about its tasks."""
        asked, client = self._asked, self._client
        async with showing_progress(asked, client, self._ids, self.ended), task_group() as waits:
            for job_id in self.job_ids:
                waits.create_task(self._wait_for_job(job_id))
            if self.task_ids:
                await client.wait(
                    self.task_ids,
                    on_ended=self._end_task,
                    on_interruption=lambda why: output.say(asked, f"{why}: connecting to another node"),
                )

    async def follow(self) -> None:
        """Print the output of the only task, or of each task of the only job, until all have ended."""
        asked, client, [ident] = self._asked, self._client, self._ids
        if self.job_ids:
            async with showing_progress(asked, client, self._ids, self.ended):
                self.incomplete = await follow_job(asked, client, ident)
            await self._wait_for_job(ident)
            return
        with transcript_of(asked, ident) as transcript:
            async with watching(asked, client, ident) as watch:
                task = await follow_task(asked, client, watch, transcript=transcript)
            transcript.check_end(task)
        self._end_task(task)

    def _end_task(self, task: Task) -> None:
        self.ended[task.task_id] = task
        self._print(views.tasks.ending(task))

    async def _wait_for_job(self, job_id: str) -> None:
        """Wait for a job. Then print how its tasks have ended, why some have failed, and how to run these again."""
        async with self._streams:
            self.ended[job_id] = job = await self._client.wait_job(job_id)
        counts = {"succeeded": job.succeeded, "failed": job.failed, "cancelled": job.cancelled}
        self._print(
            f"{job_id} ended: " + ", ".join(f"{count} {word}" for word, count in counts.items() if count)
        )
        if not job.failed or self._asked.machine or self._asked.quiet:
            return
        try:
            self._print("\n".join(views.failures.groups(await failures_of(self._client, job))))
        except RaftdError as error:  # the job has ended in any case
            output.say(self._asked, f"the reasons of the failures cannot be read: {error.message}")
        output.say(self._asked, f"to run the failed tasks again: raftctl task retry {job_id} --failed")

    def _print(self, summary: str) -> None:
        if self._follows:  # stdout is for the output of the tasks
            output.say(self._asked, summary)
        elif summary and not self._asked.machine and not self._asked.quiet:
            output.show(summary)


async def _cancel(asked: Invocation, client: AsyncClient, ids: Sequence[str]) -> None:
    """Cancel jobs, and print how to run the rest of them later. If this fails, or after Ctrl-C, they continue."""
    try:
        replies = await client.cancel(*ids)
    except (RaftdError, asyncio.CancelledError):
        say_continues(asked, ids)
        raise
    for reply in replies:
        again = f"to run them again: raftctl task retry {reply.id} --failed"
        output.say(asked, f"{reply.id}: {count_of(reply.count, 'task')} cancelled; {again}")


async def failures_of(client: AsyncClient, job: Job) -> list[Failures]:
    """Return the failed tasks of a job, grouped by their reasons."""
    if not job.failed:
        return []
    failed = client.tasks(states=[TaskState.FAILED], job_id=job.job_id, limit=MAX_FAILURES)
    return group([task async for task in failed])


async def emit_tasks(asked: Invocation, client: AsyncClient, ended: Sequence[Task | Job]) -> None:
    """Print the tasks that `wait_for` has returned, and the tasks of the jobs, if ``-o`` asks for data."""
    if not asked.machine:
        return
    tasks: dict[str, Task] = {}
    for one in ended:
        found = [one] if isinstance(one, Task) else [task async for task in client.tasks(job_id=one.job_id)]
        tasks |= {task.task_id: task for task in found}
    output.emit(
        asked, output.one_or_all([views.data.task(task) for task in tasks.values()]), tasks, lambda: ""
    )


def exit_if_failed(ended: Sequence[Task | Job]) -> None:
    """End the command with exit code 5, unless all of these tasks and all tasks of these jobs have succeeded."""
    for one in ended:
        if not (one.state is TaskState.SUCCEEDED if isinstance(one, Task) else one.succeeded == one.total):
            raise typer.Exit(ExitCode.TASK_FAILED)
