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
from typing import Annotated, Any

import typer
from msgspec.structs import replace
from typer.core import TyperCommand, TyperOption

from raftd import __version__
from raftd.base import last_error
from raftd.base.cli_options import build_options
from raftd.base.config import JOIN_HINT, SETTINGS, load
from raftd.errors import (
    ConfigError,
    IncompatibleVersion,
    NameTaken,
    RaftdError,
    StorageError,
    StoreRemoved,
    Unauthenticated,
    WrongIdentity,
)
from raftd.security.join_file import read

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
    help="Run a scheduler node: Raft peer, scheduler and executor in one process.",
)


def exit_code(error: RaftdError) -> int:
    """Return the exit code for an error."""
    if isinstance(error, ConfigError):
        return 2
    if isinstance(
        error, StorageError | WrongIdentity | StoreRemoved | Unauthenticated | NameTaken | IncompatibleVersion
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
        Path | None, typer.Option(help="Join file from `cluster prepare` or `cluster invite`.")
    ] = None,
    config: Annotated[Path | None, typer.Option(help="TOML settings file.")] = None,
    error_file: Annotated[
        Path | None, typer.Option(help="Write a fatal error to this file as JSON.", hidden=True)
    ] = None,
    help_all: Annotated[bool, typer.Option("--help-all", help="Show all options and exit.")] = False,
) -> None:
    """Run a node until SIGTERM or Ctrl-C.

    Only --join-file is required. On first start, a member creates its data directory (by default under
    ~/.local/state/raftd) and waits for all other members. A worker without --data-dir uses a temporary directory and
    leaves the cluster on exit. At shutdown, running tasks get their --grace period; a second signal skips it.

    Each setting (see --help-all) is also an environment variable and a --config key: --log-level is RAFTD_LOG_LEVEL
    and log_level; --label and --peer are labels and peers. Options override variables, which override the file.

    A worker needs to reach only one member to join, and gets a suffix if its default name is taken. With --data-dir, it
    can take over the name of a worker that is gone. Without --data-dir, it deletes the temporary directories of killed
    workers. A worker that has joined before waits at least a minute for a leader, whatever its --idle-timeout.

    You can omit "run": raftd --join-file FILE
    """
    if help_all:
        _show_all_options(context)
        return
    try:
        if join_file is None:
            raise ConfigError("a join file is required", hint=JOIN_HINT)
        join = read(join_file, verify=True)
        settings = load(context.obj, os.environ, config, join.node_settings(join_file), join.nodes_dir)
        from raftd.app.process import serve

        lease_ms = join.initial_lease_ms(single_host=settings.single_host)
        code = serve(replace(settings, error_file=error_file, initial_lease_ms=lease_ms), join)
    except Exception as error:
        last_error.write(error_file, error)
        raise
    raise typer.Exit(code)


@app.command()
def recover(
    directories: Annotated[list[Path], typer.Argument(metavar="DIR", help="Surviving data directories.")],
    into: Annotated[Path, typer.Option(metavar="FILE", help="Backup file to write.")],
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only report what can be recovered.")] = False,
    accept_loss: Annotated[
        bool,
        typer.Option("--accept-loss", help="Continue even if log entries are lost or cannot be applied."),
    ] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Continue even if a quorum seems able to start.")
    ] = False,
    output: Annotated[str, typer.Option("--output", "-o", help="Output format: plain or json.")] = "plain",
) -> None:
    """Create a backup from the surviving disks after quorum loss.

    This is a last resort: tasks stored only on the lost disks will be missing. Stop the nodes first. Their
    directories are not modified.

    If the members cannot apply a log entry, --accept-loss backs up everything before it.

    To restore: raftctl cluster up NAME --from FILE
    """
    if output not in ("plain", "json"):
        raise ConfigError(f"invalid --output '{output}': expected plain or json")
    from raftd.backup.recover import recover as recover_stores

    try:
        report = recover_stores(directories, None if dry_run else into, accept_loss=accept_loss, force=force)
    except RaftdError as error:
        if output == "json":
            typer.echo(last_error.encode(error))
        raise
    typer.echo(json.dumps(report.to_json()) if output == "json" else report.text())


@app.command(hidden=True)
def check_backup(file: Path, checksum: str) -> None:
    """Restore a backup in memory on behalf of raftctl, and print any error as JSON."""
    from raftd.backup.restore import restore_in_memory

    try:
        restore_in_memory(file, checksum)
    except RaftdError as error:
        typer.echo(last_error.encode(error))
        raise


@app.command()
def version() -> None:
    """Print the version."""

    typer.echo(f"raftd {__version__}")


def _with_default_command(argv: list[str]) -> list[str]:
    """Default to the ``run`` subcommand, as in ``raftd --join-file FILE``."""
    return ["run", *argv] if argv and argv[0].startswith("--") and argv[0] != "--help" else argv


def main() -> None:
    """Entry point of the ``raftd`` console script."""
    gc.set_threshold(GC_THRESHOLD, 5, 400)
    if sys.platform == "darwin":
        # Without vfork, starting the supervisor runs gRPC's fork handlers, the suspected cause of stalled starts.
        # `putenv` bypasses `os.environ`, so tasks do not inherit the setting.
        os.putenv("GRPC_ENABLE_FORK_SUPPORT", "0")
    try:
        # Typer reports usage errors itself, and exits with the command's code.
        app(_with_default_command(sys.argv[1:]))
    except RaftdError as error:
        print_error(error)
        sys.exit(exit_code(error))
    except KeyboardInterrupt:
        sys.exit(130)
    except Exception as error:
        logging.getLogger("raftd").exception("raftd failed")
        print(f"error: {type(error).__name__}: {error}", file=sys.stderr)
        sys.exit(1)
