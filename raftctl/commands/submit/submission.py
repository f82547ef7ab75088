"""Conversion of ``run`` and ``submit`` options into a submission."""

from collections.abc import Sequence

from raftctl.cli.options import GlobalOptions
from raftctl.client.async_client import AsyncClient
from raftctl.client.calls.requests import new_request_id
from raftctl.client.submission import Submission
from raftctl.commands.submit import common_mistakes, option_values
from raftctl.commands.submit.arrays import build_array
from raftctl.commands.submit.dependencies import DependencyResolver
from raftctl.commands.submit.files import attach_files
from raftctl.commands.submit.task_options import TaskOptions
from raftctl.errors import UsageError

_MAX_COUNT = (1 << 32) - 1
# --dry-run and --in use memory per task before the cluster can reject the array.
_MAX_TASKS = 10_000_000


async def build_submission(
    options: GlobalOptions, client: AsyncClient, task_options: TaskOptions, kind: str, args: Sequence[str]
) -> Submission:
    """Build the submission for a task or job array, and upload its input files.

    Raises:
        UsageError: an option is invalid.
    """
    common_mistakes.check_common_mistakes(options, kind, args)
    _check_ranges(task_options)
    if task_options.cron == "":  # usually an unset shell variable; do not run the task immediately
        raise UsageError("--cron is empty", "--cron '30 2 * * *'")
    resolver = DependencyResolver(options, client)
    submission = Submission(
        kind=kind,
        args=tuple(args),
        env=dict(option_values.parse_pair("--env", text) for text in task_options.env or ()),
        name=task_options.name,
        priority=task_options.priority,
        retries=task_options.retries,
        backoff=option_values.parse_backoff(task_options.backoff),
        run_timeout=option_values.parse_optional_s(task_options.run_timeout),
        queue_timeout=option_values.parse_optional_s(task_options.queue_timeout),
        delay=option_values.parse_optional_s(task_options.delay),
        require=dict(option_values.parse_pair("--require", text) for text in task_options.require or ()),
        cpus=task_options.slots,
        cron=task_options.cron or "",
        timezone=task_options.timezone,
        replace=task_options.replace,
        mem=task_options.mem,
        gpus=task_options.gpus,
        limits=option_values.parse_limits(task_options.limit or ()),
        grace=option_values.parse_grace_s(task_options.grace),
        after=await resolver.resolve(task_options.after or (), task_options.after_each or ()),
        array=build_array(options, task_options, args),
        request_id=task_options.request_id or new_request_id(),
        outputs=tuple(task_options.outputs or ()),
        literal_braces=task_options.literal_braces,
        stdout=task_options.stdout,
        stderr=task_options.stderr,
        cwd=task_options.cwd or "",
        inherit_env=tuple(task_options.inherit_env or ()),
    )
    option_values.check_resources(submission)
    common_mistakes.check_log_placeholders(submission)
    common_mistakes.warn_batch_directives(options, submission)
    common_mistakes.warn_gpu_variables(options, submission)
    if submission.array and submission.array.size > _MAX_TASKS:
        raise UsageError(f"the job array is too large: {submission.array.size} tasks", "submit it in parts")
    return await attach_files(options, client, resolver, submission, task_options)


def _check_ranges(task_options: TaskOptions) -> None:
    """Check that integers fit their wire types. Typer's range check would clutter the help with 4294967295."""
    for option, value, low, high in (
        ("--cpus (--slots)", task_options.slots, 1, _MAX_COUNT),
        ("--retries", task_options.retries, 0, _MAX_COUNT),
        ("--max-running", task_options.max_running, 0, _MAX_COUNT),
        ("--max-failures", task_options.max_failures, 1, _MAX_COUNT),
        ("--priority", task_options.priority, -(1 << 31), (1 << 31) - 1),
    ):
        if value is not None and not low <= value <= high:
            raise UsageError(f"invalid {option} {value}: expected {low} to {high}")
