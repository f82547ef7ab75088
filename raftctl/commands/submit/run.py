"""``raftctl run``: run a program on the cluster as if it had been started in this shell."""

import os
import sys
from typing import Annotated, Any

import typer
import typer.core
from msgspec.structs import replace

from raftctl.cli.options import Invocation, invocation
from raftctl.cli.parsing import command_line
from raftctl.cli.programs import as_program
from raftctl.cli.running import run as run_coroutine
from raftctl.commands.submit.task_options import TaskOptions, new_submission, with_task_options
from raftctl.errors import UsageError
from raftd.errors import ExitCode
from raftd.scheduler.file_names import SHELL_VARIABLE

app = typer.Typer(add_completion=False)

Program = Annotated[
    str, typer.Argument(metavar="PROGRAM", help="A program that the nodes have.", show_default=False)
]
Args = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="ARGS...", help="Everything after PROGRAM belongs to the program, also -o and --help."
    ),
]


Wait = Annotated[bool, typer.Option("--wait", "--follow", hidden=True)]
"""Accepted because `submit` has these options. `run` always does what they ask for."""


class RunCommand(typer.core.TyperCommand):
    """The run command. Its own failures have an exit code that programs rarely use, as with ``env`` and ``docker``."""

    allow_interspersed_args = False  # options after the program belong to the program

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        asked = ctx.find_root().obj
        assert isinstance(asked, Invocation)
        asked.failure_code = ExitCode.NOT_RUN
        return super().parse_args(ctx, args)


@app.command(cls=RunCommand)
@with_task_options
def run(
    ctx: typer.Context,
    program: Program = "",
    args: Args = None,
    *,
    options: TaskOptions,
    wait: Wait = False,
) -> None:
    """Run a program on the cluster, as if it ran in this shell.

    Options of raftctl stand before PROGRAM. The program gets the standard input, which is read to its end first; in a
    loop with `while read`, add </dev/null. It runs again if its node is lost.

    The exit status is the program's own, 126 or 127 if it cannot be started, and 125 if raftctl fails. Ctrl-C
    interrupts the program. It goes on if this terminal is closed: see `raftctl logs -f last`.

    Examples:
      raftctl run python train.py --epochs 3
      raftctl run --slots 4 make -j 4
      cat words | raftctl run sort | head -3
    """
    from raftctl.commands.submit.misunderstood import note_terminal, note_values
    from raftctl.commands.submit.run_program import run_program

    asked = invocation(ctx)
    if asked.has_format:
        raise UsageError(f"-o {asked.format} has no effect on the output of a program", "leave it out")
    if not program:
        raise UsageError("the program is missing", "raftctl run python train.py")
    # A terminal counts as empty input.
    if options.stdin is None and options.each_line != "-" and not sys.stdin.isatty():
        options = replace(options, stdin="-")
    in_shell = _is_command_line(program, args or [])
    submission = new_submission(
        asked, options, "shell", ["sh", "-c", program] if in_shell else [program, *(args or ())]
    )
    if in_shell:
        from raftctl.commands.submit.shell_values import shell_words, user_shell

        env = {SHELL_VARIABLE: user_shell(asked, submission.array), **submission.env}
        submission = replace(submission, args=shell_words(program, submission.array), env=env)
    if submission.array is not None:
        from raftctl.commands.submit.and_wait import submit_and_wait

        run_coroutine(submit_and_wait(asked, submission, follow=True, cancel=True))
        return
    note_values(asked, submission.args)
    if options.stdin is None:
        note_terminal(asked, submission.args)
    if status := run_coroutine(run_program(asked, submission)):
        raise typer.Exit(status)


def _is_command_line(program: str, args: list[str]) -> bool:
    """Return whether PROGRAM is a whole command line in quotes. It runs in a shell then, as with ssh."""
    if not any(map(str.isspace, program)) or os.path.exists(program):
        return False
    if args:
        meant = command_line(["run", *(as_program([program]) or program.split()), *args])
        raise UsageError(f"there is no program {program!r}", meant)
    return True
