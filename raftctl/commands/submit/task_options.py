"""The options of ``submit`` and ``run`` that describe a task, and the submission that they make."""

import inspect
from collections.abc import Callable, Sequence
from functools import wraps
from typing import TYPE_CHECKING, Annotated, Any, get_type_hints

import typer
from msgspec.structs import fields

from raftctl.base.durations import parse_duration_ms
from raftctl.base.record import Record
from raftctl.cli.options import Invocation
from raftctl.errors import UsageError

if TYPE_CHECKING:
    from raftctl.client.models import Submission

MAX_COUNT = (1 << 32) - 1
"""The largest count that a request can contain (32 bits)."""


def _between(least: int, most: int) -> Callable[[typer.CallbackParam, int], int]:
    """Return a callback that checks a number. With typer's own check, the help would show limits like 4294967295."""

    def check(param: typer.CallbackParam, value: int) -> int:
        if not least <= value <= most:
            raise UsageError(f"{param.opts[0]} must be between {least} and {most}, not {value}")
        return value

    return check


class TaskOptions(Record, kw_only=True):
    """The values of the options. Each field declares an option, so a new option needs only a field here."""

    name: Annotated[str, typer.Option("--name", metavar="TEXT", help="A name to show in lists.")] = ""
    env: Annotated[
        list[str] | None,
        typer.Option("--env", metavar="K=V", help="Set an environment variable; repeatable."),
    ] = None
    inherit_env: Annotated[
        list[str] | None,
        typer.Option(
            "--inherit-env",
            metavar="NAME",
            help="Send this environment variable, or all that match 'AWS_*', to nodes on other machines; "
            "repeatable. Nodes on this machine get all variables.",
        ),
    ] = None
    cwd: Annotated[
        str | None,
        typer.Option(
            "--cwd",
            metavar="DIR",
            help="Where a program runs: a directory, or the word 'private' for an empty one that is deleted "
            "afterwards. The default is the current directory, if the node has it. Other machines must share it, for "
            "example with NFS.",
        ),
    ] = None
    inputs: Annotated[
        list[str] | None,
        typer.Option(
            "--in",
            metavar="FILE",
            help="Send a file, a directory or '*.csv' to the task; repeatable. t17:model.bin is a file that t17 "
            "returns with --out. The task then runs in its own directory.",
        ),
    ] = None
    outputs: Annotated[
        list[str] | None,
        typer.Option(
            "--out",
            metavar="NAME",
            help="Keep this file of the task, or all that match 'frame_*.png'; repeatable. "
            "`raftctl task result last --into DIR` writes them to DIR.",
        ),
    ] = None
    project: Annotated[
        str | None,
        typer.Option(
            "--project",
            metavar="DIR",
            help="Run the program in a copy of this Python project, with the packages of uv.lock or requirements.txt.",
        ),
    ] = None
    stdin: Annotated[
        str | None,
        typer.Option("--stdin", metavar="FILE", help="The task's standard input; - for that of raftctl."),
    ] = None
    request_id: Annotated[
        str,
        typer.Option("--request-id", metavar="ID", help="With the same ID, a second submit has no effect."),
    ] = ""
    array: Annotated[
        str | None,
        typer.Option(
            "--array",
            metavar="0-63",
            help="One task per index: 0-63, 4,8,15 or 1-9:2. With 0-99%4, at most 4 run at a time.",
        ),
    ] = None
    each: Annotated[
        list[str] | None,
        typer.Option(
            "--each",
            metavar="NAME=A,B,C",
            help="One task per value, which replaces {NAME}; 1..9 stands for numbers. Repeat it for all combinations.",
        ),
    ] = None
    each_line: Annotated[
        str | None,
        typer.Option(
            "--each-line",
            metavar="FILE",
            help="One task per line of this file, which replaces {}; - for stdin. As in GNU parallel, {.} is the line "
            "without its extension, {/} its file name, {//} its directory, and {/.} its name without extension.",
        ),
    ] = None
    null: Annotated[
        bool,
        typer.Option(
            "--null", "-0", help="With --each-line: a zero byte ends each line, as in find -print0."
        ),
    ] = False
    at_once: Annotated[
        int,
        typer.Option(
            "--at-once",
            metavar="N",
            callback=_between(0, MAX_COUNT),
            help="Run at most N tasks of the array at the same time.",
        ),
    ] = 0
    max_failures: Annotated[
        int,
        typer.Option(
            "--max-failures",
            metavar="N",
            callback=_between(0, MAX_COUNT),
            help="Cancel the other tasks after N failures; 0: never.",
        ),
    ] = 0
    priority: Annotated[
        int,
        typer.Option(
            "--priority",
            metavar="N",
            callback=_between(-(1 << 31), (1 << 31) - 1),
            help="Higher priorities start first.",
        ),
    ] = 0
    retries: Annotated[
        int,
        typer.Option(
            "--retries",
            metavar="N",
            callback=_between(0, MAX_COUNT),
            help="Run the task again if it fails, up to N times.",
        ),
    ] = 0
    backoff: Annotated[
        str | None,
        typer.Option(
            "--backoff",
            metavar="exp:1s..60s",
            help="The wait before a retry. With exp:1s..60s it is 1 s at first, and doubles up to 60 s.",
        ),
    ] = None
    run_timeout: Annotated[
        str | None,
        typer.Option("--run-timeout", metavar="5m", help="Stop an attempt that runs longer than this."),
    ] = None
    queue_timeout: Annotated[
        str | None,
        typer.Option("--queue-timeout", metavar="1h", help="Fail if the task waits longer than this."),
    ] = None
    after: Annotated[
        list[str] | None,
        typer.Option(
            "--after", metavar="ID[:any]", help="Start after this task or job; with :any even if it failed."
        ),
    ] = None
    delay: Annotated[
        str | None, typer.Option("--delay", metavar="10s", help="Wait at least this long before starting.")
    ] = None
    require: Annotated[
        list[str] | None,
        typer.Option("--require", metavar="K=V", help="Run only on nodes with this label; repeatable."),
    ] = None
    slots: Annotated[
        int,
        typer.Option(
            "--slots", metavar="N", callback=_between(1, MAX_COUNT), help="Occupy N slots of one node."
        ),
    ] = 1


def with_task_options(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the options of `TaskOptions`, in the place of its parameter ``options``.

    typer reads the options of a command from its signature. So the signature gets one parameter for each field, and the
    command gets all their values as one object.
    """
    signature = inspect.signature(command, eval_str=True)
    types = get_type_hints(TaskOptions, include_extras=True)
    declared = [
        inspect.Parameter(
            one.name, inspect.Parameter.KEYWORD_ONLY, default=one.default, annotation=types[one.name]
        )
        for one in fields(TaskOptions)
    ]
    parameters = list(signature.parameters.values())
    place = list(signature.parameters).index("options")

    @wraps(command)
    def with_options(**values: Any) -> None:
        options = TaskOptions(**{one.name: values.pop(one.name) for one in declared})
        command(**values, options=options)

    shown = signature.replace(parameters=[*parameters[:place], *declared, *parameters[place + 1 :]])
    vars(with_options)["__signature__"] = shown
    return with_options


def new_submission(asked: Invocation, options: TaskOptions, kind: str, args: Sequence[str]) -> "Submission":
    """Make the submission of a task, and store its input files in the cluster.

    Raises:
        UsageError: an option has a wrong value.
    """
    from raftctl.cli.ids import with_ids
    from raftctl.client.calls.requests import new_request_id
    from raftctl.client.models import Submission
    from raftctl.commands.submit import option_values as typed
    from raftctl.commands.submit.arrays import array_for
    from raftctl.commands.submit.files import with_files
    from raftctl.commands.submit.misunderstood import refuse_misunderstood

    refuse_misunderstood(asked, kind, args)
    submission = Submission(
        kind=kind,
        args=tuple(args),
        env=dict(typed.pair("--env", text) for text in options.env or ()),
        name=options.name,
        priority=options.priority,
        retries=options.retries,
        backoff=typed.backoff(options.backoff),
        run_timeout_ms=_duration_ms(options.run_timeout),
        queue_timeout_ms=_duration_ms(options.queue_timeout),
        delay_ms=_duration_ms(options.delay),
        after=tuple(typed.dependency(text) for text in with_ids(asked, options.after or [])),
        require=dict(typed.pair("--require", text) for text in options.require or ()),
        slots=options.slots,
        array=array_for(asked, options, args),
        request_id=options.request_id or new_request_id(),
        outputs=tuple(options.outputs or ()),
        cwd=options.cwd or "",
        inherit_env=tuple(options.inherit_env or ()),
    )
    return with_files(asked, submission, options.inputs or (), options.stdin, options.project)


def _duration_ms(text: str | None) -> int:
    return parse_duration_ms(text) if text else 0
