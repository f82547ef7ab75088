"""Sending submissions, printing their ids and optionally waiting for the tasks."""

import asyncio

from msgspec.structs import replace

from raftctl import views
from raftctl.api.task_client import TaskClient
from raftctl.base.hints import prog
from raftctl.base.text import pluralize
from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.cli.programs import looks_like_program
from raftctl.client.models import Accepted, Job
from raftctl.client.submission import Graph, Submission, get_array
from raftctl.client.submit.batches import split_batches
from raftctl.client.submit.request_ids import is_generated_id
from raftctl.commands.waiting import messages
from raftctl.commands.waiting.array_printer import ArrayPrinter
from raftctl.commands.waiting.wait import emit_tasks, exit_if_failed, wait_for
from raftctl.errors import CliError, UsageError, format_error
from raftd import errors
from raftd.errors import ExitCode

Workload = Submission | Graph | list[Submission]
"""Everything that one command submits. A list comes from ``--file`` and may be partially accepted."""


async def submit_detached(
    options: GlobalOptions, client: TaskClient, workload: Workload, request_id: str = ""
) -> tuple[list[str], bool]:
    """Call `send`, and warn about tasks that cannot start. Return the ids, and whether one was reported cancelled."""
    accepted = await send(options, client, workload, request_id)
    submitted = _pair_with_task_ids(workload, accepted)
    messages.warn_accepted(accepted)
    messages.report_schedules(options, submitted)
    is_cancelled = await messages.warn_unschedulable(options, client, submitted)
    return _accepted_ids(accepted), is_cancelled


async def submit_and_wait(
    options: GlobalOptions,
    client: TaskClient,
    workload: Workload,
    request_id: str = "",
    *,
    follow: bool = False,
    cancel: bool = False,
    printer: ArrayPrinter | None = None,
) -> None:
    """Submit a workload and wait for it to finish. Raises ``typer.Exit`` if a task fails.

    See `send` for `request_id`, and `wait_for` for the keyword arguments.
    """
    if isinstance(workload, list):
        _reject_schedules(*workload)
    elif isinstance(workload, Submission):
        workload = prepare_for_wait(client, workload, follow=follow)
    # With `follow`, stdout carries task output. Machine-readable output is a single document, printed last.
    accepted = await send(options, client, workload, request_id, show_ids=not (follow or options.for_scripts))
    if follow:
        output.notify(options, messages.format_submitted(accepted[0]))
    else:  # following a job fetches each result before it is evicted
        messages.warn_accepted(accepted)
    ids, finished = _accepted_ids(accepted), []
    try:
        submitted = _pair_with_task_ids(workload, accepted)
        finished = await wait_for(
            options, client, ids, follow=follow, cancel=cancel, submitted=submitted, printer=printer
        )
    finally:  # the caller needs the id even if waiting failed
        if options.for_scripts and not isinstance(workload, list):
            document = views.data.dump_accepted(accepted[0])
            for item in finished:
                document |= views.data.dump_job(item) if isinstance(item, Job) else views.data.dump_task(item)
            output.emit(options, document, ids, lambda: f"submitted {ids[0]}")
    if isinstance(workload, list):
        await emit_tasks(options, client, finished)
    if printer is not None and printer.downloader is not None:
        await printer.downloader.finish()
    exit_if_failed(finished)


def prepare_for_wait(client: TaskClient, submission: Submission, *, follow: bool) -> Submission:
    """Adjust a submission that this command will wait for and, with `follow`, stream output from.

    Nested submissions get a higher priority, which keeps the number of blocked parent tasks low.
    """
    _reject_schedules(submission)
    priority = submission.priority + client._internal.tasks.nested_priority
    return replace(submission, priority=priority, complete_output=follow)


def _reject_schedules(*submissions: Submission) -> None:
    if any(submission.cron for submission in submissions):
        raise UsageError(
            "cannot wait for a --cron schedule, which never finishes",
            f"{prog()} run -d --cron '30 2 * * *' PROGRAM; with submit, omit --wait and --follow",
        )


async def send(
    options: GlobalOptions,
    client: TaskClient,
    workload: Workload,
    request_id: str = "",
    *,
    show_ids: bool = True,
) -> list[Accepted]:
    """Submit a workload, print its ids and return one response per submission.

    Args:
        request_id: for a list, the ``--request-id`` that makes rerunning the command safe.
        show_ids: if False, print ids only for a partially accepted list, so that the user does not resubmit them.

    Raises:
        RaftdError: a submission was rejected, or a response was lost, in which case the hint explains how to retry.
    """
    submissions = workload if isinstance(workload, list) else [workload]
    request_id = request_id or submissions[0].request_id
    hint = f"run it again with --request-id {request_id}"
    is_batch = isinstance(workload, list)
    replies: list[Accepted | Exception] = []

    def describe_unconfirmed() -> str:
        count = pluralize(len(submissions) - len(replies), "submission")
        return f"{count} may or may not have been accepted"

    try:
        if isinstance(workload, Graph):
            replies.append(await client.submit(workload))
        else:
            for batch in split_batches(workload if isinstance(workload, list) else [workload]):
                replies += await client.submit_many(batch)
        is_conflict = any(isinstance(reply, errors.RequestIdConflict) for reply in replies)
        if is_conflict and isinstance(workload, Submission) and get_array(workload) is not None:
            # The same array may have been submitted with or without -d.
            variant = replace(workload, complete_output=not workload.complete_output)
            replies = [*await client.submit_many([variant])]
    except asyncio.CancelledError:
        warning = describe_unconfirmed() if is_batch else "the cluster may have accepted the submission"
        output.notify(options, f"{warning}; to be sure, {hint}")
        raise
    except errors.Unavailable as error:
        message = f"{error.message}; {describe_unconfirmed()}" if is_batch else error.message
        raise CliError(
            message, f"{error.hint}, then {hint}" if error.hint else hint, error.exit_code, error.parameter
        ) from error
    finally:  # print before the next await, or Ctrl-C could lose the ids
        accepted = [reply for reply in replies if isinstance(reply, Accepted)]
        if isinstance(workload, list) and (show_ids or len(accepted) < len(workload)):
            _print_ids(options, accepted, as_list=True)
        elif accepted and show_ids:
            _print_ids(options, accepted, as_list=False)
    if rejections := [reply for reply in replies if isinstance(reply, Exception)]:
        raise _rejection_error(workload, rejections)
    return accepted


def _rejection_error(workload: Workload, rejections: list[Exception]) -> Exception:
    first = rejections[0]
    if isinstance(workload, list):
        cause = format_error(first) if isinstance(first, errors.RaftdError) else first
        message = f"{len(rejections)} of {len(workload)} submissions were rejected; first error: {cause}"
        return CliError(message, getattr(first, "hint", ""), getattr(first, "exit_code", ExitCode.ERROR))
    is_unknown_kind = isinstance(first, errors.UnknownKind)
    if is_unknown_kind and isinstance(workload, Submission) and looks_like_program(workload.kind):
        return UsageError(f"{workload.kind} is a program, not a task kind", f"{prog()} run -d PROGRAM")
    return first


def _print_ids(options: GlobalOptions, accepted: list[Accepted], *, as_list: bool) -> None:
    """Print the assigned ids. With `as_list`, JSON output is a list even for a single submission."""
    ids = _accepted_ids(accepted)
    values = [views.data.dump_accepted(reply) for reply in accepted] if options.for_scripts else [None]
    if len(accepted) == 1:
        # The client resends a request whose response was lost, e.g. during an election. The cluster then reports a
        # duplicate, although the task is new to the user.
        is_duplicate = accepted[0].duplicate and not is_generated_id(accepted[0].request_id)
        suffix = " (duplicate request id; nothing new was submitted)" if is_duplicate else ""
        text = messages.format_submitted(accepted[0]) + suffix
    else:
        preview = ids if len(ids) <= 4 else [*ids[:2], "...", ids[-1]]
        text = f"submitted {len(ids)}: {' '.join(preview) or 'nothing'}"
    output.emit(options, values if as_list else values[0], ids, lambda: text)


def _accepted_ids(accepted: list[Accepted]) -> list[str]:
    return [reply.job_id or reply.task_id for reply in accepted]


def _pair_with_task_ids(workload: Workload, accepted: list[Accepted]) -> list[tuple[Submission, str]]:
    """Pair each submission with its task id. An array is represented by its first task."""
    if isinstance(workload, Graph):
        # Omit the edges, so that `warn_unschedulable` samples one of the tasks that differ only in them.
        tasks = [
            replace(task, after=tuple(item for item in task.after if item.id not in workload.tasks))
            for task in workload.tasks.values()
        ]
        return list(zip(tasks, accepted[0].task_ids, strict=True))
    first_ids = [reply.task_id or reply.task_ids[0] for reply in accepted]
    return list(zip(workload if isinstance(workload, list) else [workload], first_ids, strict=True))
