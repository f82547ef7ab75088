"""The command registry and the root typer command.

Command modules are imported lazily. Each defines ``app = CommandGroup()`` (see `raftctl.cli.command_group`).
"""

import importlib
import re
from collections.abc import Sequence
from functools import cache
from typing import Annotated, Any, NamedTuple

import typer
import typer.core
import typer.main

import raftctl
from raftctl.cli import output
from raftctl.cli.options import build_global_parameters


class CommandEntry(NamedTuple):
    """A top-level command or group.

    Attributes:
        module: the defining module, relative to ``raftctl.commands``.
        help: the summary for ``raftctl --help`` and shell completion.
        command: the subcommand to expose, if the module defines several. For example, ``kill`` is ``node kill``.
    """

    module: str
    help: str
    command: str | None = None


_HELP_SECTIONS = {
    "Tasks": {
        "run": CommandEntry("submit.run", "Run a program on the cluster (-d: in the background)"),
        "status": CommandEntry("status.command", "Show the leader, running tasks and free nodes"),
        "logs": CommandEntry("task.command", "Print a task's stdout and stderr", "logs"),
        "wait": CommandEntry("task.command", "Wait for tasks or jobs to finish", "wait"),
        "cancel": CommandEntry("task.command", "Cancel tasks or jobs", "cancel"),
        "retry": CommandEntry("task.command", "Rerun failed or cancelled tasks", "retry"),
        "pause": CommandEntry("task.command", "Hold pending tasks, jobs or schedules", "pause"),
        "resume": CommandEntry("task.command", "Release paused tasks, jobs or schedules", "resume"),
        "result": CommandEntry("task.command", "Print a task's result, or download its files", "result"),
        "task": CommandEntry("task.command", "List and inspect tasks, or explain why one is pending"),
        "job": CommandEntry("task.job", "List and inspect job arrays and task graphs"),
        "submit": CommandEntry("submit.command", "Submit a task of any kind, or a task graph"),
        "render": CommandEntry("render.command", "Render an image, one task per tile"),
    },
    "Clusters": {
        "cluster": CommandEntry("cluster.command", "Manage clusters; start with: raftctl cluster up -n 5"),
        "node": CommandEntry("node.command", "List, add, remove, start, stop and drain nodes"),
        "dashboard": CommandEntry("dashboard.command", "Serve the web dashboard"),
        "doctor": CommandEntry("doctor", "Diagnose problems with this machine and the cluster"),
        "kill": CommandEntry("node.command", "Simulate a node crash with SIGKILL", "kill"),
        "partition": CommandEntry(
            "node.chaos", "Simulate a network partition; undo it with heal", "partition"
        ),
    },
}
"""Commands that ``raftctl --help`` lists with a summary. The help must fit in 40 lines."""

_OTHER_COMMANDS = {
    "backup": CommandEntry("backup", "Back up tasks, inputs and results"),
    "blob": CommandEntry("blob", "Upload, download and manage files"),
    "chaos": CommandEntry("node.chaos", "Inject network faults"),
    "completion": CommandEntry("completion", "Print a shell completion script"),
    "events": CommandEntry("status.events", "Print task, job, node and election events"),
    "heal": CommandEntry("node.chaos", "Remove simulated partitions", "heal"),
    "isolate": CommandEntry("node.chaos", "Partition a node from all others", "isolate"),
    "kinds": CommandEntry("kinds", "Describe task kinds and their arguments"),
    "pool": CommandEntry("pool.command", "Autoscale workers on Slurm or Kubernetes"),
    "raft": CommandEntry("raft", "Show terms, logs and members; transfer leadership"),
    "settings": CommandEntry("settings", "Show or change cluster settings"),
    "version": CommandEntry("version", "Show client and node versions"),
}
"""Commands that ``raftctl --help`` lists by name only."""

COMMANDS = {
    name: entry for section in (*_HELP_SECTIONS.values(), _OTHER_COMMANDS) for name, entry in section.items()
}

ALIASES = {
    "up": ("cluster", "up"),
    "watch": ("status", "--watch"),
    "top": ("status", "--watch"),
    "ps": ("task", "list"),
    "squeue": ("task", "list", "--state", "pending,running"),
    "scancel": ("cancel",),
    "sinfo": ("node", "list"),
    "srun": ("run",),
}
"""Hidden aliases and their expansions. Some are borrowed from Slurm and Docker."""

_EPILOG = "See `raftctl --help` for global options."
_EXAMPLES_HEADING = r"(?m)^( *)(Examples?:)$"


def _prepare_command(path: str, command: Any, parameters: Sequence[Any]) -> Any:
    """Recursively add help settings and the global options that a command does not override."""
    declared_flags = {name for parameter in command.params for name in parameter.opts}
    for parameter in parameters:
        if declared_flags.isdisjoint(parameter.opts):
            command.params.append(parameter)
    for parameter in command.params:
        if parameter.param_type_name == "argument":
            parameter.display_type_rich = lambda **_: ""  # typer would print `<str>` after each argument
    command.rich_markup_mode = None
    # A leading \b stops click from rewrapping a paragraph.
    command.help = re.sub(_EXAMPLES_HEADING, "\\1\b\n\\1\\2", command.help or "") or None
    command.epilog = command.epilog or _EPILOG
    command.context_settings = {"help_option_names": ["-h", "--help"], **(command.context_settings or {})}
    for name, subcommand in getattr(command, "commands", {}).items():
        _prepare_command(f"{path} {name}", subcommand, parameters)
    if top_level := [name for name in getattr(command, "commands", ()) if _is_second_spelling(path, name)]:
        command.epilog = f"See also these top-level commands: {', '.join(top_level)}.\n\n{command.epilog}"
        for name in top_level:
            command.commands[name].hidden = True
    return command


def _is_second_spelling(group: str, name: str) -> bool:
    """Return whether a subcommand is documented at the top level instead, as ``task wait`` and ``job wait`` are."""
    return name in COMMANDS and COMMANDS[name].module == COMMANDS["task" if group == "job" else group].module


def load_command(name: str) -> Any:
    """Import and return a top-level command or group."""
    entry = COMMANDS[name]
    module = importlib.import_module(f"raftctl.commands.{entry.module}")
    command: Any = typer.main.get_command(module.app.typer)
    return command if entry.command is None else command.commands[entry.command]


@cache
def _load_with_options(name: str) -> Any:
    """Load a top-level command or group and add the global options."""
    parameters = build_global_parameters()
    for parameter in parameters:
        parameter.hidden = True  # listed only in `raftctl --help`, which the epilog points to
    return _prepare_command(name, load_command(name), parameters)


class _LazyGroup(typer.core.TyperGroup):
    """The root group, which imports each entry in `COMMANDS` on first use."""

    def list_commands(self, ctx: Any) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        return _load_with_options(cmd_name) if cmd_name in COMMANDS else None

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Expand aliases, so that help and errors show the canonical command."""
        if args[0] == "submit" and args[2:] in (["--help"], ["-h"]) and not args[1].startswith("-"):
            args = ["kinds", args[1]]  # `submit KIND --help` describes the kind
        return super().resolve_command(ctx, [*ALIASES.get(args[0], args[:1]), *args[1:]])

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """List the commands before the global options, omitting ``--help`` and ``--version``."""
        for title, entries in _HELP_SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(10), entry.help) for name, entry in entries.items()])
        with formatter.section("Other commands"):
            formatter.write_text(", ".join(_OTHER_COMMANDS))
        with formatter.section("Global options"):
            formatter.write_dl([parameter.get_help_record(ctx) for parameter in build_global_parameters()])


@cache
def get_root() -> Any:
    """Return the root command."""
    root: Any = typer.main.get_command(app)
    root.params.extend(build_global_parameters())
    root.context_settings = {"help_option_names": ["-h", "--help"]}
    return root


def _show_version(value: bool) -> None:
    if value:
        output.show(f"raftctl {raftctl.__version__}")
        raise typer.Exit(0)


app = typer.Typer(cls=_LazyGroup, add_completion=False, rich_markup_mode=None, no_args_is_help=False)


@app.callback(invoke_without_command=True)
def _root(
    ctx: typer.Context,
    version: Annotated[
        bool,
        typer.Option("--version", callback=_show_version, is_eager=True, help="Print the version and exit."),
    ] = False,
) -> None:
    """Run tasks on a fault-tolerant cluster."""
    if ctx.invoked_subcommand is None:
        output.show(ctx.get_help())
