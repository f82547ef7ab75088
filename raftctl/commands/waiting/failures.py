"""Why tasks of a job have failed: what commands read from the cluster, and what they print when a job has ended."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftctl.cli import output
from raftctl.cli.options import Invocation
from raftctl.client.models import Job, TaskState
from raftctl.views.reasons import Failures, group
from raftd.errors import RaftdError

if TYPE_CHECKING:
    from raftctl.client.async_client import AsyncClient

MAX_READ = 10_000
"""How many failed tasks of a job are read at most, to keep the answer fast."""


async def failures_of(client: AsyncClient, job: Job) -> list[Failures]:
    """Return the failed tasks of a job, grouped by their reasons."""
    if not job.failed:
        return []
    failed = client.tasks(states=[TaskState.FAILED], job_id=job.job_id, limit=MAX_READ)
    return group([task async for task in failed])


async def say_failures(asked: Invocation, client: AsyncClient, job: Job) -> None:
    """If tasks of an ended job have failed, print the reasons, and how to run the failed tasks again.

    If the cluster does not answer, print only the second part: the job has ended in any case.
    """
    if not job.failed or asked.quiet:
        return
    from raftctl.views.failures import groups

    try:
        for line in groups(await failures_of(client, job)):
            output.say(asked, line)
    except RaftdError:
        pass
    say_retry(asked, job)


def say_retry(asked: Invocation, job: Job) -> None:
    """Print how to run the failed tasks of a job again, if there are any."""
    if job.failed:
        output.say(asked, f"to run the failed tasks again: raftctl task retry {job.job_id} --failed")
