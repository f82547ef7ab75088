"""Warnings about programs that succeeded although the OOM killer may have hit them. ``-q`` does not suppress them."""

from collections.abc import Iterable

from raftctl.api.task_client import TaskClient
from raftctl.cli import output
from raftctl.client.models import Job, Task, TaskState
from raftd.errors import RaftdError
from raftd.spec.reasons import ReasonCode

_MAX_NAMED_TASKS = 20


def warn_oom_kills(tasks: Iterable[Task]) -> None:
    """Print one warning for all of these tasks that succeeded during an unexplained OOM kill."""
    reasons = {
        task.task_id: attempt.reason
        for task in tasks
        if task.state is TaskState.SUCCEEDED
        and (attempt := task.last_attempt) is not None
        and attempt.reason_code == ReasonCode.UNEXPLAINED_OOM_KILL
    }
    if not reasons:
        return
    task_ids = sorted(reasons, key=lambda task_id: (len(task_id), task_id))
    names, rest = ", ".join(task_ids[:_MAX_NAMED_TASKS]), task_ids[_MAX_NAMED_TASKS:]
    others = f" and {len(rest)} more" if rest else ""
    output.print_error(f"warning: {names}{others}: {reasons[task_ids[0]]}")


def warn_oom_kill_after_output(task: Task) -> None:
    """Warn about a task whose output was printed, unless its stderr has already shown the warning."""
    if task.stderr:
        warn_oom_kills([task])


async def warn_oom_kills_in_job(client: TaskClient, job: Job) -> None:
    """Like `warn_oom_kills`, for a finished job."""
    if not job.succeeded:
        return
    # There is no filter by reason code. The search only avoids fetching every task.
    tasks = client.tasks(job=job.job_id, states=[TaskState.SUCCEEDED], search="OOM killer", missing_ok=True)
    try:
        warn_oom_kills([task async for task in tasks])
    except RaftdError as error:  # not fatal: the job has already finished
        output.print_error(f"warning: cannot check {job.job_id} for OOM kills: {error.message}")
