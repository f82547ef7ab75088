"""The task options shared by ``run`` and ``submit``. `build_submission` consumes them."""

import inspect
import os
from collections import Counter
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Annotated, Any, get_origin

import typer
import typer.core
from msgspec.structs import fields

from raftctl.base.record import Record
from raftctl.errors import UsageError

_Command = Callable[..., Coroutine[Any, Any, None]]

_HELP_GROUPS = {
    "Arguments": "program kind args",
    "Common options": "--detach --wait --follow --name --retries --dry-run",
    "Job arrays": "--each --each-row --each-line --null --array --file --max-running --max-failures "
    "--literal-braces",
    "Files and output": "--in --out --into --stdin --stdout --stderr --keep-order --tag",
    "Resources": "--cpus --mem --gpus --require --limit",
    "Time": "--run-timeout --queue-timeout --grace --backoff --delay --cron --timezone --replace",
    "Dependencies and priority": "--after --after-each --priority",
    "Environment": "--cwd --env --inherit-env --project",
}

_SINGLE_USE_OPTIONS = frozenset(("--array", "--each-line", "--each-row", "--file", "--stdin", "--cron"))
"""Repeating one of these would silently drop work. For all others the last value wins, so wrappers can override."""


class TaskCommand(typer.core.TyperCommand):
    """A command that takes `TaskOptions` and groups them in its help."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Reject repeated `_SINGLE_USE_OPTIONS`, then parse as usual."""
        _, _, params = self.make_parser(ctx).parse_args(list(args))
        for option, count in Counter[Any](params).items():
            if count > 1 and _SINGLE_USE_OPTIONS.intersection(option.opts) and not ctx.resilient_parsing:
                raise UsageError(
                    f"{option.opts[0]} can be given only once",
                    "remove one; for all combinations of several lists, repeat --each NAME=A,B,C",
                )
        return super().parse_args(ctx, args)

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the `_HELP_GROUPS` sections, followed by the remaining options."""
        rows = {param.opts[0]: row for param in self.get_params(ctx) if (row := param.get_help_record(ctx))}
        width = max(len(usage) for usage, _ in rows.values())
        groups = {
            title: [rows.pop(name) for name in names.split() if name in rows]
            for title, names in _HELP_GROUPS.items()
        }
        for title, group in (*groups.items(), ("Other options", list(rows.values()))):
            with formatter.section(title):
                formatter.write_dl([(usage.ljust(width), text) for usage, text in group])


def _option(name: str, metavar: str, help: str, *aliases: str) -> Any:
    return typer.Option(name, *aliases, metavar=metavar, help=help, show_default=False)


def path_option(name: str, metavar: str, text: str) -> Any:
    """Declare a path option that expands ``~``. The shell does not, since paths with placeholders are quoted."""
    return typer.Option(name, metavar=metavar, help=text, show_default=False, parser=os.path.expanduser)


Detach = Annotated[bool, typer.Option("--detach", "-d", help="Run in the background and print the id.")]
Name = Annotated[str, _option("--name", "NAME", "A name to use in place of the id.")]
Priority = Annotated[int, _option("--priority", "N", "Higher values start first (default: 0).")]


class TaskOptions(Record, kw_only=True):
    """Parsed task options. Each ``Annotated`` field declares a command-line option."""

    name: Name = ""
    slots: Annotated[int, _option("--cpus", "N", "Occupy N slots (cores) of one node.", "--slots")] = 1
    mem: Annotated[str, _option("--mem", "8G", "Reserve memory; the task fails if it uses more.")] = ""
    gpus: Annotated[
        float, _option("--gpus", "N", "Request N GPUs (CUDA_VISIBLE_DEVICES); 0.5 shares one.")
    ] = 0
    limit: Annotated[
        list[str] | None,
        _option("--limit", "NAME=N", "Run at most N tasks with this limit concurrently; repeatable."),
    ] = None
    require: Annotated[
        list[str] | None, _option("--require", "K=V", "Run only on nodes with this label; repeatable.")
    ] = None
    after: Annotated[
        list[str] | None,
        _option(
            "--after",
            "TASK[:any]",
            "Start after these (t1,t4, j2, a name, last) succeed, finish (:any) or do not succeed (:failed).",
        ),
    ] = None
    after_each: Annotated[
        list[str] | None, _option("--after-each", "JOB", "Start each task after the same index in JOB.")
    ] = None
    retries: Annotated[int, _option("--retries", "N", "Retry a failed task up to N times.")] = 0
    each: Annotated[
        list[str] | None,
        _option(
            "--each",
            "NAME=A,B,C",
            "One task per value, which replaces {NAME}; 1..9 and '*.bam' are expanded. Repeat for all combinations.",
        ),
    ] = None
    each_row: Annotated[
        str | None,
        _option("--each-row", "FILE", "One task per CSV or TSV row; the header names each {COLUMN}."),
    ] = None
    each_line: Annotated[
        str | None,
        _option(
            "--each-line",
            "FILE",
            "One task per line of this file, which replaces {}; - for stdin. As in GNU parallel, {.} is the line "
            "without its extension, {/} its file name, {//} its directory, and {/.} its name without extension.",
        ),
    ] = None
    null: Annotated[bool, typer.Option("--null", "-0", help="Split --each-line input at NUL bytes.")] = False
    array: Annotated[
        str | None, _option("--array", "0-63", "One task per index, which replaces {}; also 4,8,15 or 1-9:2.")
    ] = None
    literal_braces: Annotated[
        bool, typer.Option("--literal-braces", help="Allow :::, unknown {...} and unset $NAME.")
    ] = False
    max_running: Annotated[int, _option("--max-running", "N", "Limit concurrency to N.", "-j")] = 0
    max_failures: Annotated[
        int | None, _option("--max-failures", "N", "Cancel the job after N failures.")
    ] = None
    inputs: Annotated[
        list[str] | None,
        _option(
            "--in",
            "FILE",
            "Upload a file, directory or '*.csv'; repeatable. TASK:model.bin is an --out file of TASK. "
            "The task then runs in a private directory.",
        ),
    ] = None
    outputs: Annotated[
        list[str] | None,
        _option(
            "--out",
            "FILE",
            "Collect an output file or '*.png'; repeatable. run downloads it; later: raftctl result last --into "
            "DIR. The task then runs in a private directory, with only the --in files.",
        ),
    ] = None
    stdin: Annotated[
        str | None, _option("--stdin", "FILE", "Read stdin from FILE; - forwards raftctl's.")
    ] = None
    stdout: Annotated[
        str, path_option("--stdout", "FILE", "Write stdout to a file on the node, e.g. 'logs/{}.log'.")
    ] = ""
    stderr: Annotated[str, path_option("--stderr", "FILE", "Likewise; may be the --stdout file.")] = ""
    cwd: Annotated[
        str | None,
        _option(
            "--cwd",
            "DIR",
            "Working directory on the node; 'private' for a temporary one. Default: the current one, if shared.",
        ),
    ] = None
    env: Annotated[list[str] | None, _option("--env", "K=V", "Environment variable; repeatable.")] = None
    inherit_env: Annotated[
        list[str] | None,
        _option("--inherit-env", "NAME", "Export NAME or 'AWS_*' to remote nodes too; repeatable."),
    ] = None
    project: Annotated[
        str | None,
        _option("--project", "DIR", "Run in a copy of this Python project (uv.lock or requirements.txt)."),
    ] = None
    priority: Priority = 0
    delay: Annotated[str, _option("--delay", "10s", "Wait at least this long before starting.")] = ""
    cron: Annotated[
        str | None, _option("--cron", "'30 2 * * *'", "Run on a schedule: minute hour day month weekday.")
    ] = None
    timezone: Annotated[
        str, _option("--timezone", "Europe/Berlin", "Time zone for --cron (default: local).")
    ] = ""
    replace: Annotated[bool, typer.Option("--replace", help="Replace your schedule of this --name.")] = False
    run_timeout: Annotated[str, _option("--run-timeout", "5m", "Time limit for each attempt.")] = ""
    grace: Annotated[str, _option("--grace", "2m", "Grace period between SIGTERM and SIGKILL.")] = ""
    queue_timeout: Annotated[
        str, _option("--queue-timeout", "1h", "Fail if queued for longer than this.")
    ] = ""
    backoff: Annotated[
        str | None, _option("--backoff", "exp:1s..60s", "Initial and maximum retry delay.")
    ] = None
    request_id: Annotated[str, _option("--request-id", "ID", "Idempotency key: submit once per ID.")] = ""

    # Not options: `run` sets the download directory for --out, and disables uploads if it only validates inputs.
    into: str = ""
    upload_files: bool = True

    @property
    def value_files(self) -> tuple[str | None, ...]:
        """The files that supply array values; ``-`` is stdin."""
        return self.each_row, self.each_line


def with_task_options(command: _Command) -> _Command:
    """Expand a command's last parameter, ``task_options``, into one option per `TaskOptions` field.

    Typer derives options from the signature, so the wrapper advertises the fields as parameters and packs their values
    back into one object.
    """
    *base_params, _ = inspect.signature(command).parameters.values()
    params = [
        inspect.Parameter(
            field.name, inspect.Parameter.KEYWORD_ONLY, default=field.default, annotation=field.type
        )
        for field in fields(TaskOptions)
        if get_origin(field.type) is Annotated
    ]

    @wraps(command)
    async def with_options(*args: Any, **kwargs: Any) -> None:
        task_options = TaskOptions(**{field.name: kwargs.pop(field.name) for field in params})
        await command(*args, **kwargs, task_options=task_options)

    vars(with_options)["__signature__"] = inspect.Signature([*base_params, *params])
    return with_options
