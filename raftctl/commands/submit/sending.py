"""Sends submissions to the cluster, and prints the ids that they got."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from raftctl.cli import output
from raftctl.cli.options import Invocation
from raftctl.cli.programs import as_program
from raftctl.commands.submit.misunderstood import not_a_kind
from raftctl.commands.waiting.messages import note_problems, submitted_text
from raftctl.errors import CliError
from raftd.errors import ExitCode

if TYPE_CHECKING:
    from raftctl.client.async_client import AsyncClient
    from raftctl.client.models import Accepted, Graph, Submission


async def submit_one(asked: Invocation, submission: Submission | Graph) -> None:
    """Submit a task, an array or a graph, and print its id and its problems."""
    from raftctl.cli.running import connect

    async with connect(asked) as client:
        accepted = await acknowledged(asked, client, submission)
        # Print the ids before anything else is awaited. Otherwise Ctrl-C could end the command without them.
        print_accepted(asked, accepted)
        await note_problems(asked, client, submitted_tasks(submission, accepted))


def submitted_tasks(submission: Submission | Graph, accepted: Accepted) -> list[tuple[Submission, str]]:
    """Return the submissions, each with the id of its task. For an array, return only the id of its first task."""
    from raftctl.client.models import Graph

    if isinstance(submission, Graph):
        return [
            (one.submission, ident) for one, ident in zip(submission.tasks, accepted.task_ids, strict=True)
        ]
    # `note_problems` needs only one task of an array: a node that can run one of them can run all.
    return [(submission, accepted.task_id or accepted.task_ids[0])]


async def acknowledged(asked: Invocation, client: AsyncClient, submission: Submission | Graph) -> Accepted:
    """Submit a task, an array or a graph, and return its ids. The error for a lost answer says how to repeat it."""
    from raftctl.client import errors
    from raftctl.client.models import Graph

    again = f"run it again with --request-id {submission.request_id}"
    try:
        if isinstance(submission, Graph):
            return await client.submit_graph(submission)
        return await client.submit(submission)
    except errors.UnknownKind as error:
        if isinstance(submission, Graph) or not as_program([submission.kind]):
            raise
        raise not_a_kind(asked, submission.kind) from error
    except asyncio.CancelledError:
        output.say(asked, f"the cluster may have accepted the submission; to be sure, {again}")
        raise
    except errors.Unavailable as error:
        raise CliError(
            error.message, f"{error.try_}, then {again}" if error.try_ else again, error.exit_code
        ) from error


async def submit_many(
    asked: Invocation, submissions: list[Submission], request_id: str, *, prints_ids: bool = True
) -> list[str]:
    """Submit several tasks and arrays, and return the ids of these tasks and jobs.

    Print the accepted ones before any error, so that the user does not submit them again.

    Args:
        prints_ids: if False, print the ids only after an error.
    """
    from raftctl.cli.running import connect
    from raftctl.client import errors
    from raftctl.client.calls.requests import in_batches
    from raftctl.client.models import Accepted
    from raftctl.views import data

    replies: list[Accepted | Exception] = []
    lost: errors.Unavailable | asyncio.CancelledError | None = None
    async with connect(asked) as client:
        try:
            for batch in in_batches(submissions):
                replies += await client.submit_many(batch)
        except (errors.Unavailable, asyncio.CancelledError) as error:
            lost = error
        accepted = [reply for reply in replies if isinstance(reply, Accepted)]
        idents = [one.job_id or one.task_id for one in accepted]
        if prints_ids or len(accepted) < len(submissions):
            output.emit(
                asked,
                [data.accepted(one) for one in accepted],
                idents,
                lambda: (
                    f"submitted {len(accepted)}: " + _span(idents)
                    if len(accepted) != 1
                    else submitted_text(accepted[0])
                ),
            )
        if lost is None:
            pairs = zip(submissions, replies, strict=True)
            known = [(one, reply) for one, reply in pairs if isinstance(reply, Accepted)]
            submitted = [pair for one, reply in known for pair in submitted_tasks(one, reply)]
            await note_problems(asked, client, submitted)
    if lost is not None:
        unknown = f"{len(submissions) - len(replies)} submissions may or may not have been accepted"
        again = f"run it again with --request-id {request_id}, so that no task is submitted twice"
        if isinstance(lost, asyncio.CancelledError):
            output.say(asked, f"{unknown}; {again}")
            raise lost
        raise CliError(f"{lost.message}; {unknown}", again, lost.exit_code) from lost
    refused = [reply for reply in replies if isinstance(reply, Exception)]
    if refused:
        raise CliError(
            f"{len(refused)} of {len(replies)} submissions were refused; the first: {refused[0]}",
            getattr(refused[0], "try_", ""),
            getattr(refused[0], "exit_code", ExitCode.ERROR),
        )
    return idents


def _span(idents: list[str]) -> str:
    shown = idents if len(idents) <= 4 else [*idents[:2], "...", idents[-1]]
    return " ".join(shown) or "nothing"


def print_accepted(asked: Invocation, accepted: Accepted) -> None:
    """Print the ids that a submission got."""
    from raftctl.client.calls.requests import is_new

    value = None  # only machine-readable output needs it
    if asked.machine:
        from raftctl.views import data

        value = data.accepted(accepted)
    # The client repeats a request if its answer was lost, for example during an election. Then the cluster knows the
    # id, but for the user this is a new task.
    repeated = accepted.duplicate and not is_new(accepted.request_id)
    known = " (already known; nothing new was submitted)" if repeated else ""
    output.emit(
        asked,
        value,
        [accepted.job_id or accepted.task_id],
        lambda: submitted_text(accepted) + known,
    )
