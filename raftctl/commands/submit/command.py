"""``raftctl submit``: submit a task, an array or a graph."""

import re
from difflib import get_close_matches
from typing import Annotated, Any

import typer
import typer.core
from msgspec.structs import replace

from raftctl.cli.options import Invocation, invocation
from raftctl.cli.parsing import command_line
from raftctl.cli.programs import as_program
from raftctl.cli.running import only_timeout_s, run
from raftctl.cli.suggestions import with_separator
from raftctl.commands.submit.misunderstood import note_misunderstood, note_values
from raftctl.commands.submit.sending import submit_many, submit_one
from raftctl.commands.submit.task_options import TaskOptions, new_submission, with_task_options
from raftctl.commands.waiting.messages import say_continues
from raftctl.errors import UsageError
from raftd.errors import RaftdError

app = typer.Typer(add_completion=False)

Kind = Annotated[
    str,
    typer.Argument(metavar="KIND", help="shell, sleep, ...: see `raftctl kinds`.", show_default=False),
]
Args = Annotated[
    list[str] | None,
    typer.Argument(metavar="ARGS", help="Arguments of the task; {} becomes the array index."),
]
File = Annotated[
    str | None,
    typer.Option("--file", metavar="FILE", help="Submit the tasks in a JSON file; - for stdin."),
]
Wait = Annotated[bool, typer.Option("--wait", help="Wait for the task; exit code 5 if it fails.")]
Follow = Annotated[bool, typer.Option("--follow", help="Like --wait, and print the task's output.")]


class SubmitCommand(typer.core.TyperCommand):
    """The submit command. ``submit KIND --help`` explains the kind.

    If the command reads an argument of the task as its own option, the error says where to put ``--``.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        words = list(args)  # the parser empties `args`
        if words[1:] in (["--help"], ["-h"]) and not words[0].startswith("-"):
            from raftctl.commands.kinds import print_kind

            print_kind(invocation(ctx), words[0])
            raise typer.Exit
        try:
            left = super().parse_args(ctx, args)
        except Exception as error:
            # Only NoSuchOption has this attribute. Typer does not export the class.
            if not hasattr(error, "possibilities"):
                raise
            unknown = getattr(error, "option_name", "")
            message = f"no such option: {unknown}"
            if close := get_close_matches(unknown, self._options(), n=1, cutoff=0.8):
                before = invocation(ctx).words[: -len(words)]
                meant = [re.sub(rf"^{re.escape(unknown)}(?==|$)", close[0], word) for word in words]
                raise UsageError(message, command_line([*before, *meant])) from None
            self._refuse(ctx, words, message, self._options())
            raise
        # ``-c`` is also the short form of ``--cluster``. So in `submit shell sh -c 'echo hi'`, the parser takes
        # 'echo hi' for the name of a cluster.
        asked = invocation(ctx)
        cluster = asked.cluster
        if cluster is not None and "shell" in words and "-c" in words[words.index("shell") :]:
            from raftctl.discovery.cluster_files import cluster_names

            if cluster not in cluster_names():
                asked.cluster = None
                options = {name: takes for name, takes in self._options().items() if name != "-c"}
                self._refuse(ctx, words, f"-c names a cluster, and there is no cluster {cluster!r}", options)
        return left

    def _options(self) -> dict[str, bool]:
        """Return every option, and whether it takes a value."""
        return {
            name: not getattr(parameter, "is_flag", False)
            for parameter in self.params
            for name in (*parameter.opts, *parameter.secondary_opts)
            if name.startswith("-")
        }

    def _refuse(self, ctx: Any, words: list[str], message: str, options: dict[str, bool]) -> None:
        """Raise UsageError with the corrected command, if a ``--`` is missing. Otherwise, do nothing."""
        meant = with_separator(words, options)
        if meant != words:
            before = invocation(ctx).words[: -len(words)]
            start = meant.index("--")
            # The user has typed a program instead of a kind of task.
            if meant[start - 1].endswith(".py") or "/" in meant[start - 1]:
                program = [meant[start - 1], *meant[start + 1 :]]
                meant[start - 1 :] = ["shell", "--", *(as_program(program) or program)]
            raise UsageError(message, command_line([*before, *meant])) from None


@app.command(cls=SubmitCommand)
@with_task_options
def submit(
    ctx: typer.Context,
    kind: Kind = "",
    args: Args = None,
    *,
    options: TaskOptions,
    file: File = None,
    wait: Wait = False,
    follow: Follow = False,
) -> None:
    """Submit a task, an array of tasks or a graph.

    Prints the id of the task or job. Put -- before arguments that begin with a dash.

    Examples:
      raftctl submit sleep 2 --wait
      raftctl submit sleep {} --array 1-10 --retries 3
      raftctl submit --in train.py --out model.bin shell -- python train.py
    """
    asked = invocation(ctx)
    if file is not None:
        from raftctl.client.calls.requests import new_request_id

        _refuse_beside_file(ctx)
        _submit_file(asked, file, options.request_id or new_request_id(), wait=wait)
        return
    if not kind:
        raise UsageError("the kind of task is missing", "raftctl submit sleep 2")
    submission = new_submission(asked, options, kind, args or ())
    if wait or follow:
        from raftctl.commands.submit.and_wait import submit_and_wait

        run(submit_and_wait(asked, submission, follow=follow))
    else:
        run(submit_one(asked, submission))
        note_misunderstood(asked, kind, args or ())
        if kind == "shell" and submission.array is None:
            note_values(asked, submission.args)


def _refuse_beside_file(ctx: typer.Context) -> None:
    """Raise UsageError for an option that ``--file`` would ignore: the file contains everything about a submission."""
    for parameter in ctx.command.params:
        name = parameter.name or ""
        source = ctx.get_parameter_source(name)
        if name not in ctx.params or name in ("file", "wait", "request_id"):
            continue
        if source is not None and source.name == "COMMANDLINE":
            typed = name.upper() if name in ("kind", "args") else parameter.opts[0]
            raise UsageError(f"{typed} has no effect with --file", "write it into the file")


def _submit_file(asked: Invocation, path: str, request_id: str, *, wait: bool) -> None:
    """Submit the tasks or the graph in a file.

    `request_id` is for submissions that contain no request id. If there are several, ``-0``, ``-1``, ... is appended.
    If the user repeats the command with this ``--request-id``, no task is submitted twice.
    """
    from raftctl.client.models import Graph
    from raftctl.commands.submit.and_wait import submit_and_wait, wait_for_submitted
    from raftctl.commands.submit.submission_file import from_file

    found = from_file(path, only_timeout_s(asked))
    if isinstance(found, Graph):
        graph = replace(found, request_id=found.request_id or request_id)
        if wait:
            run(submit_and_wait(asked, graph))
        else:
            run(submit_one(asked, graph))
        return
    names = [request_id] if len(found) == 1 else [f"{request_id}-{number}" for number in range(len(found))]
    submissions = [
        one if one.request_id else replace(one, request_id=name)
        for one, name in zip(found, names, strict=True)
    ]
    if wait and len(submissions) == 1:
        run(submit_and_wait(asked, submissions[0]))
        return
    # Machine-readable output is one document. With --wait, it has the ended tasks.
    ids = run(submit_many(asked, submissions, request_id, prints_ids=not (wait and asked.machine)))
    if not wait:
        return
    try:
        run(wait_for_submitted(asked, ids))
    except RaftdError:
        say_continues(asked, tuple(ids))
        raise
