"""Waits until tasks have ended: for ``raftctl submit --wait``, ``submit --follow`` and ``task wait``."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING

import typer
import typer.core
from msgspec import Struct
from msgspec.structs import replace

from raftctl.base.text import count_of
from raftctl.cli import output
from raftctl.cli.options import Invocation
from raftctl.cli.running import only_timeout_s, run
from raftctl.commands.submit.sending import acknowledged, print_accepted, submitted_tasks
from raftctl.commands.waiting.failures import say_failures
from raftctl.commands.waiting.messages import (
    after_submission,
    note_problems,
    say_continues,
    submitted_text,
    timed_out,
)
from raftctl.errors import CliError, UsageError
from raftd.errors import ExitCode, RaftdError

if TYPE_CHECKING:
    from raftctl.client.async_client import AsyncClient
    from raftctl.client.models import Accepted, Graph, Job, Submission, Task


class _Waited(Struct):
    """The progress of ``submit --wait``, which is printed even if the wait is interrupted."""

    accepted: Accepted | None = None
    task: Task | None = None
    job: Job | None = None
    incomplete: Sequence[str] = ()  # tasks of the job whose stdout was not printed completely

    @property
    def ident(self) -> str:
        assert self.accepted is not None
        return self.accepted.job_id or self.accepted.task_id

    @property
    def succeeded(self) -> bool:
        if self.task is not None:
            return self.task.state == "succeeded"
        return self.job is not None and self.job.succeeded == self.job.total


def submit_and_wait(
    asked: Invocation, submission: Submission | Graph, *, follow: bool = False, cancel: bool = False
) -> None:
    """Submit a task, an array or a graph, and wait until it has ended. Raise ``typer.Exit`` if it fails.

    Args:
        follow: print the output of the tasks meanwhile.
        cancel: cancel the tasks after Ctrl-C, and if the program that reads stdout ends. Otherwise, they continue.
    """
    if follow and asked.machine:
        raise UsageError(
            f"--follow prints the task's output and cannot be combined with -o {asked.format}", "--wait"
        )
    waited = _Waited()
    try:
        run(_wait(asked, submission, waited, follow=follow))
    except (KeyboardInterrupt, BrokenPipeError) as reason:  # `head` closes the pipe when it has read enough
        if waited.accepted is not None and cancel:
            _cancel(asked, waited.ident)
        elif waited.accepted is not None and isinstance(reason, KeyboardInterrupt):
            say_continues(asked, (waited.ident,))
        raise
    except (RaftdError, OSError) as error:
        if waited.accepted is None:
            raise
        raise after_submission(error, waited.ident) from error
    finally:
        if waited.accepted is not None and asked.machine:
            _print_waited(asked, waited)
    if waited.incomplete:
        first, *others = waited.incomplete
        tasks = f"{first} and {count_of(len(others), 'other task')}" if others else first
        raise CliError(
            f"a part of the stdout of {tasks} is missing",
            "let each task write to a file, because a node keeps only 1 MiB for each task of a job",
        )
    if not waited.succeeded:
        raise typer.Exit(ExitCode.TASK_FAILED)


def wait_for(asked: Invocation, words: Sequence[str]) -> None:
    """Wait for the tasks and jobs that these words name, and print how they end. Raise ``typer.Exit`` if one fails."""
    from raftctl.cli.ids import named_tasks
    from raftctl.cli.running import connect
    from raftctl.commands.waiting.progress import showing_tasks
    from raftctl.views.tasks import ending

    awaited: list[str] = []

    async def wait() -> list[Task]:
        async with connect(asked) as client:
            awaited.extend(await named_tasks(client, words))
            async with showing_tasks(asked, client, awaited) as count:

                def ended(task: Task) -> None:
                    count(task)
                    if not asked.machine and not asked.quiet:
                        output.show(ending(task))

                return await client.wait(
                    awaited,
                    timeout_s=only_timeout_s(asked),
                    on_ended=ended,
                    on_interruption=lambda why: output.say(asked, f"{why}: connecting to another node"),
                )

    try:
        tasks = run(wait())
    except KeyboardInterrupt:
        if awaited:
            say_continues(asked, tuple(awaited))
        raise
    if asked.machine:
        from raftctl.views import data

        values = [data.task(task) for task in tasks]
        output.emit(asked, values[0] if len(values) == 1 else values, awaited, lambda: "")
    if any(task.state != "succeeded" for task in tasks):
        raise typer.Exit(ExitCode.TASK_FAILED)


def _cancel(asked: Invocation, ident: str) -> None:
    """Cancel a job, and print how to run the rest of it later. If this fails, or after Ctrl-C, the job continues."""
    from raftctl.cli.running import connect

    async def cancel() -> None:
        async with connect(asked) as client:
            [reply] = await client.cancel(ident)
            again = asked.for_same_cluster(f"raftctl task retry {ident} --failed")
            output.say(
                asked, f"{ident}: {count_of(reply.count, 'task')} cancelled; to run them again: {again}"
            )

    try:
        run(cancel())
    except (RaftdError, KeyboardInterrupt):
        say_continues(asked, (ident,))
        raise


async def _wait(asked: Invocation, submission: Submission | Graph, waited: _Waited, *, follow: bool) -> None:
    from raftctl.cli.running import connect
    from raftctl.client.models import Submission
    from raftctl.commands.waiting.progress import showing_job, showing_tasks

    timeout_s = only_timeout_s(asked)
    async with connect(asked) as client:
        if isinstance(submission, Submission):
            submission = replace(
                submission,
                priority=submission.priority + client.calls.notice.priority,
                complete_output=follow and submission.array is None,
            )
        waited.accepted = accepted = await acknowledged(asked, client, submission)
        if follow:
            output.say(asked, submitted_text(accepted))  # stdout is for the output of the tasks
        elif not asked.machine:
            print_accepted(asked, accepted)
        if accepted.job_id or not follow:  # `follow_task` says why a single task waits
            await note_problems(asked, client, submitted_tasks(submission, accepted), waits=True)
        if follow:
            await _follow(asked, client, waited, timeout_s)
        elif accepted.job_id:
            async with showing_job(asked, client, accepted.job_id):
                waited.job = await client.wait_job(accepted.job_id, timeout_s=timeout_s)
        else:
            async with showing_tasks(asked, client, [accepted.task_id]):
                [waited.task] = await client.wait([accepted.task_id], timeout_s=timeout_s)
        if follow:
            output.say(asked, _ending(waited))
        elif not asked.machine and not asked.quiet:
            output.show(_ending(waited))
        if waited.job is not None and not asked.machine:
            await say_failures(asked, client, waited.job)


async def _follow(asked: Invocation, client: AsyncClient, waited: _Waited, timeout_s: float | None) -> None:
    """Print the output of the task, or of each task of the job, until all have ended."""
    from raftctl.commands.waiting.following import follow_task, transcript_of, watching
    from raftctl.commands.waiting.printing import follow_job

    ident = waited.ident
    try:
        async with asyncio.timeout(timeout_s):
            if waited.accepted is not None and waited.accepted.job_id:
                waited.job, waited.incomplete = await follow_job(
                    asked, client, ident, waited.accepted.task_ids
                )
            else:
                with transcript_of(asked, ident) as transcript:
                    async with watching(asked, client, ident) as watch:
                        waited.task = await follow_task(asked, client, watch, transcript=transcript)
                    transcript.check_end(waited.task)
    except TimeoutError:
        raise timed_out(ident, timeout_s) from None


def _ending(waited: _Waited) -> str:
    from raftctl.views.tasks import ending

    if waited.task is None:
        job = waited.job
        assert job is not None
        counts = [(word, getattr(job, word)) for word in ("succeeded", "failed", "cancelled")]
        return f"{job.job_id} ended: " + ", ".join(f"{count} {word}" for word, count in counts if count)
    return ending(waited.task)


def _print_waited(asked: Invocation, waited: _Waited) -> None:
    from raftctl.views import data

    assert waited.accepted is not None
    value = data.accepted(waited.accepted)
    if waited.task is not None:
        value |= data.task(waited.task)
    if waited.job is not None:
        value |= data.job(waited.job)
    output.emit(asked, value, [waited.ident], lambda: f"submitted {waited.ident}")
