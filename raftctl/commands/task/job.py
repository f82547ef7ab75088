"""``raftctl job``: list, wait for and cancel arrays and graphs of tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from raftctl.cli import output
from raftctl.cli.ids import named_job, named_jobs
from raftctl.cli.options import Invocation, invocation
from raftctl.cli.running import only_timeout_s, run
from raftctl.commands.task.affected import cancel_all
from raftctl.commands.waiting.failures import failures_of, say_retry
from raftctl.commands.waiting.messages import say_continues
from raftd.errors import ExitCode

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftctl.client.models import Job
    from raftctl.views.reasons import Failures

app = typer.Typer(
    add_completion=False,
    help="List, wait for and cancel arrays and graphs of tasks.",
    no_args_is_help=True,
)

JobId = Annotated[str, typer.Argument(metavar="ID", help="A job: j3, or last for the newest.")]
JobIds = Annotated[list[str], typer.Argument(metavar="ID", help="Jobs: j3, or last for the newest.")]


@app.command("list")
def list_(
    ctx: typer.Context,
    unfinished: Annotated[
        bool, typer.Option("--unfinished", help="Only jobs with tasks that have not ended.")
    ] = False,
    limit: Annotated[int, typer.Option("--limit", metavar="N", min=1, help="The newest N.")] = 100,
) -> None:
    """List the newest jobs, the latest at the end.

    Examples:
      raftctl job list
      raftctl job list --unfinished
    """
    run(_list(invocation(ctx), limit, unfinished=unfinished))


async def _list(asked: Invocation, limit: int, *, unfinished: bool) -> None:
    from raftctl.cli.running import connect
    from raftctl.client.models import now_ms
    from raftctl.views import data
    from raftctl.views import tasks as view

    async with connect(asked) as client:
        found = client.jobs(unfinished=unfinished, limit=limit, newest_first=True)
        jobs = [job async for job in found][::-1]
    output.emit(
        asked,
        [data.job(job) for job in jobs],
        [job.job_id for job in jobs],
        lambda: view.jobs(jobs, now_ms(jobs[0].read if jobs else None)),
    )


@app.command()
def info(ctx: typer.Context, job_id: JobId) -> None:
    """Show how far a job is, and why tasks have failed.

    Examples:
      raftctl job info j3
      raftctl job info last -o json
    """
    run(_info(invocation(ctx), job_id))


async def _info(asked: Invocation, word: str) -> None:
    from raftctl.cli.running import connect

    async with connect(asked) as client:
        job = await client.job(await named_job(client, word))
        failures = await failures_of(client, job)
    _print(asked, job, failures)


def _print(asked: Invocation, job: Job, failures: Sequence[Failures]) -> None:
    from raftctl.client.models import now_ms
    from raftctl.views import data
    from raftctl.views import tasks as view

    output.emit(
        asked,
        {**data.job(job), "failures": [data.failures(one) for one in failures]},
        [job.job_id],
        lambda: view.job(job, now_ms(job.read), failures),
    )


@app.command()
def wait(ctx: typer.Context, job_id: JobId) -> None:
    """Wait until all tasks of a job have ended.

    Exits with code 5 if one has not succeeded, and with 124 after --timeout.

    Examples:
      raftctl job wait last
      raftctl job wait j3 --timeout 1h
    """
    asked = invocation(ctx)
    awaited: list[str] = []
    try:
        job, failures = run(_wait(asked, job_id, awaited))
    except KeyboardInterrupt:
        if awaited:
            say_continues(asked, tuple(awaited))
        raise
    _print(asked, job, failures)
    say_retry(asked, job)
    if job.succeeded < job.total:
        raise typer.Exit(ExitCode.TASK_FAILED)


async def _wait(asked: Invocation, word: str, awaited: list[str]) -> tuple[Job, list[Failures]]:
    """Wait for the job that this word names. Add its id to `awaited` first, for a message after Ctrl-C."""
    from raftctl.cli.running import connect
    from raftctl.commands.waiting.progress import showing_job

    async with connect(asked) as client:
        job_id = await named_job(client, word)
        awaited.append(job_id)
        async with showing_job(asked, client, job_id):
            job = await client.wait_job(job_id, timeout_s=only_timeout_s(asked))
        return job, await failures_of(client, job)


@app.command()
def cancel(ctx: typer.Context, ids: JobIds) -> None:
    """Cancel all tasks of jobs.

    Running tasks get SIGTERM, and SIGKILL if they do not end.

    Examples:
      raftctl job cancel last
      raftctl job cancel j3 j4
    """
    run(cancel_all(invocation(ctx), ids, named_jobs))
