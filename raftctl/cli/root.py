"""The root of ``raftctl``: the table of commands, and how errors become messages and exit codes.

``raftctl --help`` must answer in 250 ms. So this module does not import gRPC or rich, and it imports the module of a
command only when that command is used. In the modules that all commands import, patterns are strings: `re` compiles a
pattern when it is first used, and most commands use few of them. `run` is the one place that prints an error and
chooses the exit code.

A command module contains ``app = typer.Typer(add_completion=False, help=...)``. If it has one command and no callback,
the app is that command; otherwise it is a group. A command raises `raftctl.errors.CliError` for a failure that it
expects, and ``typer.Exit(code)`` to exit with a code of docs/cli.md.
"""

import importlib
import re
import sys
import traceback
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Annotated, Any, NamedTuple

import typer
import typer.core
import typer.main

import raftctl
from raftctl.cli import output
from raftctl.cli.options import Invocation, global_parameters
from raftctl.errors import system_error, system_error_try
from raftd.errors import ExitCode, RaftdError


class _Word(NamedTuple):
    """A top-level command.

    Attributes:
        section: its heading in the root help.
        help: its line in the root help.
        module: its module in ``raftctl.commands``.
        command: its name in that module, if the module has several commands: ``kill`` is ``node kill``.
    """

    section: str
    help: str
    module: str
    command: str | None = None


_WORDS: dict[str, _Word] = {
    "run": _Word("Work", "Run a program on the cluster, as if it ran in this shell", "submit.run"),
    "submit": _Word("Work", "Submit a task, an array of tasks or a graph", "submit.command"),
    "status": _Word("Work", "Show the leader, running tasks and free nodes", "status.command"),
    "task": _Word("Work", "List, explain, wait for, retry and cancel tasks", "task.command"),
    "job": _Word("Work", "List, wait for and cancel arrays and graphs of tasks", "task.job"),
    "logs": _Word("Work", "Print what a task wrote to stdout and stderr", "task.command", "logs"),
    "dashboard": _Word("Work", "Show the cluster on a web page", "dashboard.command"),
    "record": _Word("Work", "Record what the web page shows to a file", "dashboard.recording", "record"),
    "replay": _Word(
        "Work",
        "Play a recording on a web page, or make a file that plays it",
        "dashboard.recording",
        "replay",
    ),
    "events": _Word("Work", "Print what happens to tasks, jobs and nodes, and elections", "status.events"),
    "blob": _Word("Work", "Store files in the cluster, and get them anywhere", "blob"),
    "render": _Word("Work", "Render a picture, with one task per tile", "render.command"),
    "kinds": _Word("Work", "Explain the kinds of tasks and their arguments", "kinds"),
    "cluster": _Word(
        "Clusters", "Manage local clusters, and prepare those on several machines", "cluster.command"
    ),
    "node": _Word("Clusters", "List, add, remove, start, stop and drain nodes", "node.command"),
    "settings": _Word("Clusters", "Show or change limits, retention and leases", "settings"),
    "backup": _Word("Clusters", "Write all tasks, inputs and results to a file", "backup"),
    "bench": _Word("Clusters", "Measure how fast a cluster is, and what limits it", "bench.command"),
    "raft": _Word("Clusters", "Show terms, logs and members; transfer leadership", "raft"),
    "kill": _Word("Faults", "Kill a node with SIGKILL, to simulate a crash", "node.command", "kill"),
    "partition": _Word("Faults", "Cut groups of nodes off from each other", "node.chaos", "partition"),
    "isolate": _Word("Faults", "Cut a node off from all others", "node.chaos", "isolate"),
    "heal": _Word("Faults", "Remove all cuts between nodes", "node.chaos", "heal"),
    "chaos": _Word("Faults", "Cut connections between nodes, and show the cuts", "node.chaos"),
    "doctor": _Word("Other", "Check this machine and the cluster, and say what to do", "doctor"),
    "config": _Word("Other", "Show or change your defaults: cluster, output, timeout", "config"),
    "completion": _Word("Other", "Complete commands, names and ids with Tab", "completion"),
    "version": _Word("Other", "Show the versions of raftctl and of the nodes", "version"),
}

SHORT_FORMS = {
    "cancel": ("task", "cancel"),
    "wait": ("task", "wait"),
    "retry": ("task", "retry"),
    "result": ("task", "result"),
    "up": ("cluster", "up"),
    "watch": ("status", "--watch"),
    "top": ("status", "--watch"),
    "ps": ("task", "list"),
    "squeue": ("task", "list", "--state", "pending,running"),
    "scancel": ("task", "cancel"),
    "sinfo": ("node", "list"),
    "srun": ("run",),
}
"""Words that can mean only one thing, and the whole command. Some are from Slurm and docker. No help lists them."""

_EPILOG = "All commands accept the options that `raftctl --help` lists."
_EXAMPLES = r"(?m)^( *)(Examples?:)$"


def _with_global_options(command: Any, parameters: Sequence[Any]) -> Any:
    """Add the global options to a command and its subcommands, except options that a command defines itself."""
    taken = {name for parameter in command.params for name in parameter.opts}
    for parameter in parameters:
        if taken.isdisjoint(parameter.opts):
            command.params.append(parameter)
    for parameter in command.params:
        if parameter.param_type_name == "argument":
            parameter.display_type_rich = lambda **_: ""  # typer would print `<str>` after each argument
    command.rich_markup_mode = None
    # click keeps the line breaks of a paragraph that begins with \b.
    command.help = re.sub(_EXAMPLES, "\\1\b\n\\1\\2", command.help or "") or None
    command.epilog = command.epilog or _EPILOG
    command.context_settings = {"help_option_names": ["-h", "--help"], **(command.context_settings or {})}
    for below in getattr(command, "commands", {}).values():
        _with_global_options(below, parameters)
    return command


def load(name: str) -> Any:
    """Import and return a top-level command or group."""
    word = _WORDS[name]
    module = importlib.import_module(f"raftctl.commands.{word.module}")
    command: Any = typer.main.get_command(getattr(module.app, "typer", module.app))
    return command if word.command is None else command.commands[word.command]


@cache
def _full_command(name: str) -> Any:
    """Return a top-level command or group with the global options."""
    parameters = global_parameters()
    for parameter in parameters:
        parameter.hidden = True  # only `raftctl --help` lists these options; other help texts refer to it
    return _with_global_options(load(name), parameters)


class _Root(typer.core.TyperGroup):
    """The root group: it lists the commands in `_WORDS`, and imports a command's module when the command is used."""

    def list_commands(self, ctx: Any) -> list[str]:
        return list(_WORDS)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        return _full_command(cmd_name) if cmd_name in _WORDS else None

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Replace a short form by the whole command, so that help and errors show it."""
        return super().resolve_command(ctx, [*SHORT_FORMS.get(args[0], args[:1]), *args[1:]])

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, _WORDS))
        for section in dict.fromkeys(word.section for word in _WORDS.values()):
            with formatter.section(section):
                formatter.write_dl(
                    [
                        (name.ljust(width), word.help)
                        for name, word in _WORDS.items()
                        if word.section == section
                    ]
                )


def words() -> Mapping[str, _Word]:
    """Return the top-level commands by name, for shell completion."""
    return _WORDS


@cache
def command() -> Any:
    """Return the root command."""
    root: Any = typer.main.get_command(app)
    root.params.extend(global_parameters())
    root.context_settings = {"help_option_names": ["-h", "--help"]}
    root.help = re.sub(_EXAMPLES, "\\1\b\n\\1\\2", root.help)
    return root


def _show_version(value: bool) -> None:
    if value:
        output.show(f"raftctl {raftctl.__version__}")
        raise typer.Exit(0)


app = typer.Typer(cls=_Root, add_completion=False, rich_markup_mode=None, no_args_is_help=False)


@app.callback(invoke_without_command=True)
def _root(
    ctx: typer.Context,
    version: Annotated[
        bool,
        typer.Option("--version", callback=_show_version, is_eager=True, help="Print the version and exit."),
    ] = False,
) -> None:
    """Run tasks on a cluster that survives the loss of nodes.

    Examples:
      raftctl cluster up -n 5          start five nodes on this machine
      raftctl run python train.py      run your program on it
      raftctl status --watch           see what runs where
    """
    if ctx.invoked_subcommand is None:
        output.show(ctx.get_help())


def run(arguments: Sequence[str]) -> int:
    """Run one command line, print its errors and return the exit code. Raises nothing."""
    if arguments and arguments[0] == "help":
        arguments = [*arguments[1:], "--help"]
    asked = Invocation(tuple(arguments))
    try:
        code = _invoke_and_report(arguments, asked)
    except KeyboardInterrupt:
        code = ExitCode.INTERRUPTED
    if code == ExitCode.INTERRUPTED and sys.stderr.isatty():
        output.print_error("")  # the terminal has printed ^C: let the shell's prompt begin on a new line
    output.drop_unwritten()
    return code


def _invoke_and_report(arguments: Sequence[str], asked: Invocation) -> int:
    """Run a command line, print its errors and return the exit code. Raises only KeyboardInterrupt."""
    try:
        code = _invoke(arguments, asked)
        sys.stdout.flush()
    except BrokenPipeError:  # the reader of stdout has closed it: `raftctl status | head -1`
        return ExitCode.ERROR
    except SystemExit as left:
        return left.code if isinstance(left.code, int) else ExitCode.OK
    except Exception as error:
        code = _report(error, asked)
        return code if asked.failure_code is None else asked.failure_code
    return code


def _invoke(arguments: Sequence[str], asked: Invocation) -> int:
    """Parse the command line and run its command.

    Do not use ``root.main`` for this. If stdout is closed, ``root.main`` ends the process without a message. The user
    would then not learn, for example, that a task was submitted.
    """
    root = command()
    try:
        with root.make_context("raftctl", list(arguments), obj=asked) as context:
            root.invoke(context)
    except typer.Exit as left:
        return left.exit_code
    return ExitCode.OK


def _report(error: Exception, asked: Invocation) -> int:
    """Print an error to stderr in at most three lines, with ``-v`` also its traceback. Return the exit code."""
    if isinstance(error, RaftdError):
        message, try_, code = error.message, error.try_, int(error.exit_code)
    elif (format_message := getattr(error, "format_message", None)) is not None:
        # An error of typer: the command line is wrong.
        message, try_, code = _usage(error, format_message(), asked)
    elif isinstance(error, OSError):
        message, try_, code = system_error(error), system_error_try(error), ExitCode.ERROR
    else:
        message, try_, code = (
            f"this is a bug in raftctl: {type(error).__name__}: {error}",
            "run it again with -v, and report what it prints",
            ExitCode.ERROR,
        )
    if asked.verbose:
        output.print_error("".join(traceback.format_exception(error)).rstrip())
    output.print_error(" ".join(message.split()), title="error:")
    if try_ and (checked := _checked(asked.for_same_cluster(try_))):
        from raftctl.cli.other_tools import note_for_suggestion

        if code == ExitCode.USAGE and (note := note_for_suggestion(asked.words, checked)):
            output.print_error(f"note: {note}")
        output.print_error(f"try: {checked}")
    return code


def _checked(try_: str) -> str:
    """Return a suggestion if ``raftctl`` accepts all commands in it. Otherwise, return nothing.

    It can come from a node with another version, which knows other commands.
    """
    from raftctl.cli import parsing

    return try_ if all(map(parsing.is_valid, parsing.commands_in(try_))) else ""


_NOT_INTEGER = r"is not a valid int\w*( range)?"
"""Typer's words for a value that is not a whole number. `_usage` replaces them."""


_GUESSES = r" \(Possible options: .*\)|\. Did you mean .*"
"""Names that typer finds similar. They would contradict a better suggestion."""


def _usage(error: Any, message: str, asked: Invocation) -> tuple[str, str, int]:
    context = getattr(error, "ctx", None)
    path = context.command_path if context is not None else "raftctl"
    if "\n" in message:  # a group without a command: the message is the group's help
        message = f"{path} needs a command"
    message = re.sub(_NOT_INTEGER, "is not a whole number", message[:1].lower() + message[1:].rstrip("."))
    instead = ""
    if context is not None:
        from raftctl.cli import suggestions

        instead = suggestions.correction(message, context, asked.words)
        if instead:
            message = re.sub(_GUESSES, "", message)
    return message, instead or f"{path} --help", int(getattr(error, "exit_code", ExitCode.USAGE))
