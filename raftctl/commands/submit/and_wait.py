"""Submits work and waits for it: ``submit --wait``, ``submit --follow``, and ``run`` of an array."""

from collections.abc import Sequence

from msgspec.structs import replace

from raftctl import views
from raftctl.cli import output
from raftctl.cli.options import Invocation
from raftctl.cli.running import connect
from raftctl.client.models import Graph, Job, Submission, Task
from raftctl.commands.submit.sending import acknowledged, print_accepted, submitted_tasks
from raftctl.commands.waiting.messages import submitted_text
from raftctl.commands.waiting.wait import emit_tasks, exit_if_failed, wait_for
from raftctl.errors import UsageError


async def submit_and_wait(
    asked: Invocation, submission: Submission | Graph, *, follow: bool = False, cancel: bool = False
) -> None:
    """Submit a task, an array or a graph, and wait until it has ended. The options are those of `wait_for`."""
    if follow and asked.machine:
        raise UsageError(
            f"--follow prints the task's output and cannot be combined with -o {asked.format}", "--wait"
        )
    async with connect(asked) as client:
        if isinstance(submission, Submission):
            submission = replace(
                submission,
                priority=submission.priority + client.calls.notice.priority,
                complete_output=follow and submission.array is None,
            )
        accepted = await acknowledged(asked, client, submission)
        ident, tasks = accepted.job_id or accepted.task_id, submitted_tasks(submission, accepted)
        if follow:
            output.say(asked, submitted_text(accepted))  # stdout is for the output of the tasks
        elif not asked.machine:
            print_accepted(asked, accepted)
        ended: list[Task | Job] = []
        try:
            ended = await wait_for(asked, client, [ident], follow=follow, cancel=cancel, submitted=tasks)
        finally:
            if asked.machine:  # print the id even if the wait has failed
                value = views.data.accepted(accepted)
                for one in ended:
                    value |= views.data.task(one) if isinstance(one, Task) else views.data.job(one)
                output.emit(asked, value, [ident], lambda: f"submitted {ident}")
    exit_if_failed(ended)


async def wait_for_submitted(asked: Invocation, ids: Sequence[str]) -> None:
    """Wait for the tasks and arrays of a file."""
    async with connect(asked) as client:
        ended = await wait_for(asked, client, ids)
        await emit_tasks(asked, client, ended)
    exit_if_failed(ended)
