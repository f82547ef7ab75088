"""Commands that change several tasks and jobs at once, such as ``task cancel``."""

from collections.abc import Callable, Sequence

from raftctl import views
from raftctl.base.identifiers import is_job, parse_id
from raftctl.base.text import pluralize
from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.client.async_client import AsyncClient
from raftctl.client.models import Affected, TaskState
from raftd.errors import Refused

_CANCEL_BATCH_SIZE = 1_000  # how many tasks or jobs one request cancels


async def cancel_all(options: GlobalOptions, client: AsyncClient, *, all_owners: bool) -> None:
    """Cancel all tasks and jobs of this user that have not ended, or those of all owners."""
    caller = await client.whoami()
    if all_owners and caller.role != "operator":
        raise Refused(
            f"--all-owners needs the role operator, but you have the role {caller.role}", "raftctl cancel all"
        )
    owner = "" if all_owners else caller.owner
    # For each job and task: whether it runs, and a number that is lower for newer ones.
    sort_keys = {
        job.job_id: (job.running > 0, -job.first_task_id)
        async for job in client.jobs(unfinished=True, owner=owner)
    }
    async for task in client.tasks(states=[TaskState.PENDING, TaskState.RUNNING], owner=owner):
        if task.job_id not in sort_keys:
            sort_keys[task.task_id] = task.state is TaskState.RUNNING, -parse_id(task.task_id)
    # The leader starts no task during a request, but it can between two. So cancel running work last, because that
    # frees slots. And cancel newer work first, because it may start when older work ends.
    ids = sorted(sort_keys, key=sort_keys.__getitem__)
    replies: list[Affected] = []
    for start in range(0, len(ids), _CANCEL_BATCH_SIZE):
        replies += await client.cancel(*ids[start : start + _CANCEL_BATCH_SIZE])
    if replies:
        show_cancelled(options, replies[::-1])
    else:
        output.notify(options, "there was nothing to cancel" + (f" for the owner {owner}" if owner else ""))
    if schedules := [task.task_id async for task in client.tasks(states=[TaskState.SCHEDULED], owner=owner)]:
        output.notify(
            options,
            f"note: schedules are not cancelled; to cancel them: raftctl cancel {' '.join(schedules)}",
        )


def show_cancelled(options: GlobalOptions, replies: Sequence[Affected]) -> None:
    """Print what a cancellation did to each task and job, then raise the first error."""
    show_affected(options, replies, "cancelled_count", _format_cancelled)


def show_paused(options: GlobalOptions, replies: Sequence[Affected], action: str) -> None:
    """Print what was "paused" or "resumed", then raise the first error."""

    def format_line(reply: Affected) -> str:
        if not reply.count:
            return f"{reply.id} has already ended"
        text = (
            f"{reply.id}: {pluralize(reply.count, 'task')} {action}"
            if is_job(reply.id)
            else f"{reply.id} {action}"
        )
        may_run = action == "paused" and (is_job(reply.id) or reply.state is TaskState.RUNNING)
        return f"{text}; running tasks go on" if may_run else text

    show_affected(options, replies, f"{action}_count", format_line)


def show_affected(
    options: GlobalOptions,
    replies: Sequence[Affected],
    count_key: str,
    format_line: Callable[[Affected], str],
) -> None:
    """Print what a command did to each task and job, then raise the first error.

    Args:
        count: how ``-o json`` names the number of affected tasks, for example ``changed_count``.
        line: returns the text for one task or job.
    """
    replies = list({reply.id: reply for reply in replies}.values())  # several words can mean the same
    output.emit(
        options,
        output.unwrap_single([views.data.dump_affected(reply, count_key) for reply in replies]),
        [reply.id for reply in replies if reply.error is None],
        lambda: "\n".join(format_line(reply) for reply in replies if reply.error is None),
    )
    for reply in replies:
        if reply.error is not None:
            raise reply.error


def _format_cancelled(reply: Affected) -> str:
    if is_job(reply.id):
        return f"{reply.id}: {pluralize(reply.count, 'task')} cancelled"
    if reply.state == "running":
        return f"{reply.id} is being stopped"
    if reply.count:
        return f"{reply.id} cancelled"
    return (
        f"{reply.id} has already {reply.state}"
        if reply.state != "cancelled"
        else f"{reply.id} is already cancelled"
    )
