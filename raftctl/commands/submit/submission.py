"""Turns the options of ``run`` and ``submit`` into a submission."""

from collections.abc import Sequence

from raftctl.cli.options import Invocation
from raftctl.client.async_client import AsyncClient
from raftctl.client.calls.requests import new_request_id
from raftctl.client.models import Submission
from raftctl.commands.submit.arrays import array_for
from raftctl.commands.submit.earlier_work import EarlierWork
from raftctl.commands.submit.files import with_files
from raftctl.commands.submit.misunderstood import note_gpu_variables, refuse_misunderstood
from raftctl.commands.submit.option_values import (
    backoff,
    check_resources,
    duration_ms,
    grace_ms,
    limits,
    pair,
)
from raftctl.commands.submit.task_options import TaskOptions
from raftctl.errors import UsageError

_MAX_COUNT = (1 << 32) - 1
_MAX_TASKS = (
    10_000_000  # --dry-run, --resume and --in need memory for each task, before the cluster can refuse
)


async def new_submission(
    asked: Invocation, client: AsyncClient, options: TaskOptions, kind: str, args: Sequence[str]
) -> Submission:
    """Make the submission of a task or an array, and store its input files in the cluster.

    Raises:
        UsageError: an option has a wrong value.
    """
    refuse_misunderstood(asked, kind, args)
    _check_numbers(options)
    if options.cron == "":  # usually a shell variable that is not set; the task must not run at once
        raise UsageError("--cron is empty", "--cron '30 2 * * *'")
    earlier = EarlierWork(asked, client)
    submission = Submission(
        kind=kind,
        args=tuple(args),
        env=dict(pair("--env", text) for text in options.env or ()),
        name=options.name,
        priority=options.priority,
        retries=options.retries,
        backoff=backoff(options.backoff),
        run_timeout_ms=duration_ms(options.run_timeout),
        queue_timeout_ms=duration_ms(options.queue_timeout),
        delay_ms=duration_ms(options.delay),
        require=dict(pair("--require", text) for text in options.require or ()),
        slots=options.slots,
        cron=options.cron or "",
        zone=options.zone,
        replace=options.replace,
        mem=options.mem,
        gpus=options.gpus,
        limits=limits(options.limit or ()),
        grace_ms=grace_ms(options.grace),
        after=await earlier.dependencies(options.after or (), options.after_each or ()),
        array=array_for(asked, options, args),
        request_id=options.request_id or new_request_id(),
        outputs=tuple(options.outputs or ()),
        literal_braces=options.literal_braces,
        stdout=options.stdout,
        stderr=options.stderr,
        cwd=options.cwd or "",
        inherit_env=tuple(options.inherit_env or ()),
    )
    check_resources(submission)
    note_gpu_variables(asked, submission)
    if submission.array and submission.array.size > _MAX_TASKS:
        raise UsageError(
            f"the array has {submission.array.size} tasks, which is too many", "submit it in parts"
        )
    return await with_files(asked, client, earlier, submission, options)


def _check_numbers(options: TaskOptions) -> None:
    """Check that the numbers fit into a request. With typer's own check, the help would show limits like 4294967295."""
    for option, value, least, most in (
        ("--cpus (--slots)", options.slots, 1, _MAX_COUNT),
        ("--retries", options.retries, 0, _MAX_COUNT),
        ("--at-once", options.at_once, 0, _MAX_COUNT),
        ("--max-failures", options.max_failures, 0, _MAX_COUNT),
        ("--priority", options.priority, -(1 << 31), (1 << 31) - 1),
    ):
        if not least <= value <= most:
            raise UsageError(f"{option} must be between {least} and {most}, not {value}")
