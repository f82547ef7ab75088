"""The ``raftd`` command line.

Slow modules such as gRPC are imported lazily, so that commands that do not need them start fast.

Exit codes:
    0    success
    1    any other error
    2    invalid flag or setting
    3    unusable data directory: it belongs to another node, was removed from the cluster, is locked or corrupt,
         contains an entry that cannot be applied, or is on a failed disk
    130  interrupted
"""

from __future__ import annotations

import gc
import json
import logging
import os
import sys
from pathlib import Path
from typing import Annotated, Any, NoReturn

import typer
from msgspec.structs import replace
from typer.core import TyperCommand, TyperOption

from raftd import __version__
from raftd.base import last_error
from raftd.base.cli_options import build_options
from raftd.base.config import JOIN_HINT, SETTINGS, load
from raftd.errors import (
    ConfigError,
    NameTaken,
    RaftdError,
    StorageError,
    StoreRemoved,
    Unauthenticated,
    UnknownFormat,
    WrongIdentity,
)
from raftd.security.join_file import read

MOVED_HELP = (
    "Accept a data directory that was copied while its node was stopped. Never start the original again."
)

COMMON_SETTINGS = 12
"""The number of leading ``NodeConfig`` fields that ``raftd run --help`` shows."""

GC_THRESHOLD = 20_000
"""The number of allocations that triggers a young-generation garbage collection.

At Python's default of 700, a busy node would collect hundreds of times per second, and each full collection traverses
all tasks (36 ms for 200,000 objects).

Every fifth collection includes the middle generation. Collecting it less often would let it grow, until the GC pause
after a burst of submissions is long enough to trigger an election.

The threshold is set before the node's modules are imported, because importing allocates many objects but no garbage.
"""

app = typer.Typer(
    add_completion=False,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    help="A node of a fault-tolerant scheduler: Raft peer, scheduler and executor in one process.",
)


def exit_code(error: RaftdError) -> int:
    """Return the exit code for an error."""
    if isinstance(error, ConfigError):
        return 2
    if isinstance(
        error, StorageError | WrongIdentity | StoreRemoved | Unauthenticated | NameTaken | UnknownFormat
    ):
        return 3
    return 1


def print_error(error: RaftdError) -> None:
    """Print an error and its hint to stderr."""
    print(f"error: {error.message}", file=sys.stderr)
    if error.hint:
        print(f"try: {error.hint}", file=sys.stderr)


class _RunCommand(TyperCommand):
    """``raftd run``, with a generated option per setting. The values are passed in ``context.obj``."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        options = {}
        for position, setting in enumerate(SETTINGS.values()):
            annotation = bool if setting.type is bool else list[str] if setting.repeatable else str
            is_hidden = position >= COMMON_SETTINGS
            option = typer.Option(
                None, setting.option, metavar=setting.syntax[0], help=setting.help, hidden=is_hidden
            )
            options[setting.name] = annotation | None, option
        self.params += build_options(options)

    def invoke(self, ctx: Any) -> Any:
        ctx.obj = {name: ctx.params.pop(name) for name in SETTINGS}
        return super().invoke(ctx)


def _show_all_options(context: typer.Context) -> None:
    for option in context.command.params:
        if isinstance(option, TyperOption):
            option.hidden = False
    typer.echo(context.get_help())


@app.command(cls=_RunCommand)
def run(
    context: typer.Context,
    join_file: Annotated[
        Path | None,
        typer.Option(help="A file from `cluster prepare` or `cluster invite`, with all that a node needs."),
    ] = None,
    config: Annotated[Path | None, typer.Option(help="A TOML file with settings.")] = None,
    moved: Annotated[bool, typer.Option("--moved", help=MOVED_HELP, hidden=True)] = False,
    error_file: Annotated[
        Path | None,
        typer.Option(help="If an error ends the node, write it to this file as JSON.", hidden=True),
    ] = None,
    help_all: Annotated[bool, typer.Option("--help-all", help="Show all options and exit.")] = False,
) -> None:
    """Run a node until SIGTERM or Ctrl-C.

    Only --join-file is necessary. The first start of a member creates its data directory, below
    ~/.local/state/raftd unless --data-dir names another. It waits until all members are up. A worker without
    --data-dir has a temporary directory, and leaves the cluster when it ends. At the signal, running tasks get their
    --grace; a second signal ends the wait.

    --help shows the settings that people change first, and --help-all shows all. Each setting is also an
    environment variable and a key of the --config file: --log-level is RAFTD_LOG_LEVEL and log_level. (--label and
    --peer are labels and peers there.) An option overrides a variable, which overrides the file.

    You can leave out the word "run": raftd --join-file FILE
    """
    if help_all:
        _show_all_options(context)
        return
    try:
        if join_file is None:
            raise ConfigError("a node needs its join file", hint=JOIN_HINT)
        join = read(join_file, verify=True)
        settings = load(context.obj, os.environ, config, join.node_settings(join_file), join.nodes_dir)
        from raftd.app.process import serve

        code = serve(replace(settings, error_file=error_file), join, moved=moved)
    except Exception as error:
        last_error.write(error_file, error)
        raise
    raise typer.Exit(code)


@app.command()
def recover(
    directories: Annotated[
        list[Path], typer.Argument(metavar="DIR", help="The data directories that are left.")
    ],
    into: Annotated[Path, typer.Option(metavar="FILE", help="The backup to write.")],
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only say what can be recovered, and write nothing.")
    ] = False,
    accept_loss: Annotated[
        bool,
        typer.Option(
            "--accept-loss", help="Go on if a part of the log is lost on all disks, or cannot be applied."
        ),
    ] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Go on even if a majority of the nodes seems able to start.")
    ] = False,
    output: Annotated[str, typer.Option("--output", "-o", help="Output format: plain or json.")] = "plain",
) -> None:
    """Write a backup with what is left after a majority of the disks is lost.

    Use this only if the lost disks cannot be repaired: tasks that only they know are missing in the backup. The
    directories are only read. All of their nodes must be stopped.

    This also helps if the members are unable to apply an entry of the log. With --accept-loss, the backup contains
    everything before this entry.

    `raftctl cluster up NAME --from FILE` makes a new cluster from the backup.
    """
    if output not in ("plain", "json"):
        raise ConfigError(f"--output must be plain or json, not {output}")
    from raftd.backup.recover import recover as recover_stores

    try:
        report = recover_stores(directories, None if dry_run else into, accept_loss=accept_loss, force=force)
    except RaftdError as error:
        if output == "json":
            typer.echo(last_error.encode(error))
        raise
    typer.echo(json.dumps(report.to_json()) if output == "json" else report.text())


@app.command()
def version() -> None:
    """Print the version."""

    typer.echo(f"raftd {__version__}")


def _with_default_command(argv: list[str]) -> list[str]:
    """Default to the ``run`` subcommand, as in ``raftd --join-file FILE``."""
    return ["run", *argv] if argv and argv[0].startswith("--") and argv[0] != "--help" else argv


def main() -> NoReturn:
    """Entry point of the ``raftd`` console script."""
    gc.set_threshold(GC_THRESHOLD, 5, 400)
    try:
        code = app(_with_default_command(sys.argv[1:]), standalone_mode=False)
    except RaftdError as error:
        print_error(error)
        sys.exit(exit_code(error))
    except KeyboardInterrupt:
        sys.exit(130)
    except Exception as error:
        # Typer raises its own exceptions for usage errors and Ctrl-C. Anything else is a bug, so log the traceback.
        if isinstance(error, typer.Abort):
            sys.exit(130)
        show = getattr(error, "show", None)
        if show is None:
            logging.getLogger("raftd").exception("raftd failed")
            print(f"error: {type(error).__name__}: {error}", file=sys.stderr)
            sys.exit(1)
        show()
        sys.exit(getattr(error, "exit_code", 2))
    sys.exit(code or 0)
