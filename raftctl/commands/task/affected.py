"""Commands that change several tasks and jobs at once, such as ``task cancel``."""

from collections.abc import Callable, Sequence
from contextlib import suppress

from raftctl import views
from raftctl.base.identifiers import is_job, number_of
from raftctl.base.text import count_of
from raftctl.cli import output
from raftctl.cli.options import Invocation
from raftctl.client.async_client import AsyncClient
from raftctl.client.models import Affected, TaskState
from raftctl.commands.waiting.messages import say_continues
from raftd.errors import RaftdError, Refused

_TOGETHER = 1_000  # how many tasks or jobs one request cancels


async def cancel_everything(asked: Invocation, client: AsyncClient, *, all_owners: bool) -> None:
    """Cancel all tasks and jobs of this user that have not ended, or those of all owners."""
    me = await client.whoami()
    if all_owners and me.role != "operator":
        raise Refused(
            f"--all-owners needs the role operator, but you have the role {me.role}", "raftctl cancel all"
        )
    owner = "" if all_owners else me.owner
    # For each job and task: whether it runs, and a number that is lower for newer ones.
    found = {
        job.job_id: (job.running > 0, -job.first_task_id)
        async for job in client.jobs(unfinished=True, owner=owner)
    }
    async for task in client.tasks(states=[TaskState.PENDING, TaskState.RUNNING], owner=owner):
        if task.job_id not in found:
            found[task.task_id] = task.state is TaskState.RUNNING, -number_of(task.task_id)
    # The leader starts no task during a request, but it can between two. So cancel running work last, because that
    # frees slots. And cancel newer work first, because it may start when older work ends.
    ids = sorted(found, key=found.__getitem__)
    replies: list[Affected] = []
    for start in range(0, len(ids), _TOGETHER):
        replies += await client.cancel(*ids[start : start + _TOGETHER])
    if replies:
        show_cancelled(asked, replies[::-1])
    else:
        output.say(asked, "there was nothing to cancel" + (f" for the owner {owner}" if owner else ""))
    if left := [task.task_id async for task in client.tasks(states=[TaskState.SCHEDULED], owner=owner)]:
        output.say(
            asked, f"note: schedules are not cancelled; to cancel them: raftctl cancel {' '.join(left)}"
        )


async def note_open_runs(asked: Invocation, client: AsyncClient, ids: Sequence[str]) -> None:
    """Print a note for each schedule among these cancelled tasks whose last run goes on."""
    with suppress(RaftdError):  # they are cancelled in any case
        cancelled = client.tasks(task_ids=[ident for ident in ids if not is_job(ident)], stale=True)
        runs = [
            task.schedule.last_run async for task in cancelled if task.schedule and task.schedule.last_run
        ]
        going_on = client.tasks(task_ids=runs, states=[TaskState.PENDING, TaskState.RUNNING], stale=True)
        say_continues(asked, [run.task_id async for run in going_on if run.task_id not in ids])


def show_cancelled(asked: Invocation, replies: Sequence[Affected]) -> None:
    """Print what a cancellation did to each task and job, then raise the first error."""
    show_affected(asked, replies, "cancelled_count", _cancelled_line)


def show_affected(
    asked: Invocation, replies: Sequence[Affected], count: str, line: Callable[[Affected], str]
) -> None:
    """Print what a command did to each task and job, then raise the first error.

    Args:
        count: how ``-o json`` names the number of affected tasks, for example ``changed_count``.
        line: returns the text for one task or job.
    """
    output.emit(
        asked,
        output.one_or_all([views.data.affected(reply, count) for reply in replies]),
        [reply.id for reply in replies if reply.error is None],
        lambda: "\n".join(line(reply) for reply in replies if reply.error is None),
    )
    for reply in replies:
        if reply.error is not None:
            raise reply.error


def _cancelled_line(reply: Affected) -> str:
    if is_job(reply.id):
        return f"{reply.id}: {count_of(reply.count, 'task')} cancelled"
    if reply.state == "running":
        return f"{reply.id} is being stopped"
    if reply.count:
        return f"{reply.id} cancelled"
    return (
        f"{reply.id} has already {reply.state}"
        if reply.state != "cancelled"
        else f"{reply.id} is already cancelled"
    )
