"""The ``raftd`` command: reads flags and starts a node.

Each command imports slow modules such as gRPC itself, so that commands that do not need them start fast.

Exit codes:

    0    success
    1    an error that no other code describes
    2    a wrong flag or setting
    3    the data directory cannot be used: it belongs to another node, was removed from the cluster, is in use, is
         damaged or not initialized, or its disk has failed
    130  interrupted
"""

from __future__ import annotations

import gc
import json
import logging
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer
from typer.core import TyperCommand, TyperOption

from raftd.config import SETTINGS, Config, hex_id, load
from raftd.errors import (
    ConfigError,
    NameTaken,
    RaftdError,
    StorageError,
    StoreRemoved,
    UnknownFormat,
    WrongIdentity,
)

if TYPE_CHECKING:
    from raftd.join_file import JoinFile

MOVED_HELP = (
    "Accept a data directory that was copied while its node was stopped. Never start the original again."
)

COMMON_SETTINGS = 10
"""``raftd run --help`` shows this many settings: the first fields of ``Config``."""

GC_THRESHOLD = 20_000
"""How many new objects start a garbage collection.

With Python's default of 700, a busy node would collect hundreds of times a second, and each full collection visits all
tasks (36 ms for 200,000 objects).

Every fifth collection also includes the middle generation: objects that have survived one collection. If this
generation were collected less often, it would become larger. After many submissions, its collection could then take so
long that followers start an election.

The value is set before the modules of a node are imported: that creates many objects and no garbage.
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
    if isinstance(error, StorageError | WrongIdentity | StoreRemoved | NameTaken | UnknownFormat):
        return 3
    return 1


def say(error: RaftdError) -> None:
    """Print an error and what to try next."""
    print(f"error: {error.message}", file=sys.stderr)
    if error.try_:
        print(f"try: {error.try_}", file=sys.stderr)


@app.command()
def init(
    data_dir: Annotated[Path, typer.Option(help="The directory to create; it may exist if it is empty.")],
    name: Annotated[
        str, typer.Option(help="The node's name. A founding node needs one of the --member names.")
    ],
    cluster_id: Annotated[str, typer.Option(help="Id of the cluster: 16 hex digits, the same on all nodes.")],
    member: Annotated[
        list[str] | None,
        typer.Option(
            help="One founding node, as NAME=STORE_ID@HOST:PORT. Give the option once for each founding node. "
            "All of them need the same list."
        ),
    ] = None,
    join: Annotated[
        bool, typer.Option("--join", help="Prepare a node that joins an existing cluster.")
    ] = False,
    worker: Annotated[
        bool, typer.Option("--worker", help="Prepare a worker, which runs tasks but has no log.")
    ] = False,
    store_id: Annotated[
        str | None,
        typer.Option(help="For --join and --worker: a new id of 16 hex digits. [default: random]"),
    ] = None,
    segment_bytes: Annotated[
        int | None, typer.Option(help="Size of the first log file, in bytes. [default: as for raftd run]")
    ] = None,
    config: Annotated[
        Path | None, typer.Option(help="The node's settings file (TOML). Only segment_bytes is read from it.")
    ] = None,
    output: Annotated[str, typer.Option("--output", "-o", help="Output format: plain or json.")] = "plain",
) -> None:
    """Create the data directory of a founding node, a joining node (--join) or a worker (--worker).

    For a joining node and a worker, the command prints the store id. A worker can also create its directory itself
    when it starts for the first time.
    """
    from raftd import founding

    _check_output(output)
    if join + worker + bool(member) > 1:
        raise ConfigError(
            "--join, --worker and --member cannot be combined: use --member for the nodes that found a cluster, and "
            "--join or --worker for a node that is added later"
        )
    if not (join or worker) and (not member or store_id is not None):
        raise ConfigError(
            "without --join or --worker, --member is required and --store-id is not allowed",
            try_="add --member NAME=STORE_ID@HOST:PORT for each founding node, or add --join or --worker",
        )
    settings = load({"data_dir": data_dir, "segment_bytes": segment_bytes}, os.environ, config)
    if worker:
        wanted = None if store_id is None else hex_id("store id", store_id)
        store = f"{founding.create_worker_dir(data_dir, name, hex_id('cluster id', cluster_id), wanted):016x}"
    elif join:
        store = f"{founding.create_joining_dir(data_dir, name, cluster_id, store_id, settings.segment_bytes):016x}"
    else:
        store = f"{founding.create_founder_dir(data_dir, name, cluster_id, member or (), settings.segment_bytes):016x}"
    if output == "json":
        typer.echo(
            json.dumps(
                {"data_dir": str(data_dir), "name": name, "store_id": store, "joins": join, "worker": worker}
            )
        )
    elif join or worker:
        typer.echo(store)
    else:
        typer.echo(f"{data_dir} is ready for {name}")


def _check_output(output: str) -> None:
    if output not in ("plain", "json"):
        raise ConfigError(f"--output must be plain or json, not {output}")


class _RunCommand(TyperCommand):
    """``raftd run``, which has an option for each setting. Their values reach the function as ``context.obj``."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.params += [
            TyperOption(
                param_decls=[setting.name, setting.option],
                is_flag=setting.type is bool,
                multiple=setting.repeatable,
                metavar=setting.forms[0],
                help=setting.help,
                hidden=position >= COMMON_SETTINGS,
            )
            for position, setting in enumerate(SETTINGS.values())
        ]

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
        typer.Option(help="A file from `raftctl cluster prepare` or `invite`, with all that a node needs."),
    ] = None,
    config: Annotated[Path | None, typer.Option(help="A TOML file with settings.")] = None,
    moved: Annotated[bool, typer.Option("--moved", help=MOVED_HELP, hidden=True)] = False,
    founders: Annotated[
        list[str] | None,
        typer.Option("--member", help="Create --data-dir first, as `raftd init` does.", hidden=True),
    ] = None,
    restore: Annotated[
        str | None,
        typer.Option(
            metavar="EPOCH:CHECKSUM:FILE", help="With --member: begin with this backup.", hidden=True
        ),
    ] = None,
    help_all: Annotated[bool, typer.Option("--help-all", help="Show all options and exit.")] = False,
) -> None:
    """Run a node until SIGTERM or Ctrl-C.

    With --join-file, no other option is necessary. The first start creates the data directory, below
    ~/.local/state/raftd unless --data-dir names another. It waits until all members are up.

    --help shows the ten settings that people change first, and --help-all shows all. Each setting is also an
    environment variable and a key of the --config file: --log-level is RAFTD_LOG_LEVEL and log_level. (--label and
    --peer are labels and peers there.) An option overrides a variable, which overrides the file.

    You can leave out the word "run": raftd --join-file FILE
    """
    if help_all:
        _show_all_options(context)
        return
    settings, joined = _load(context.obj, config, join_file)
    if founders or restore:
        _create_founder(settings, founders or (), restore)
    from raftd.process import serve

    raise typer.Exit(serve(settings, moved=moved, joined=joined))


def _create_founder(settings: Config, founders: Sequence[str], restore: str | None) -> None:
    """Create the data directory of a founding node, from a backup if there is one."""
    from raftd import founding

    if not founders:
        raise ConfigError("--restore needs --member", try_="raftctl cluster up NAME --from FILE")
    backup = None
    if restore is not None:
        from raftd.backup_file import Restoration  # few starts need it

        backup = Restoration.parse(restore)
    cluster = f"{settings.cluster_id or 0:x}"
    founding.create_founder_dir(
        settings.data_dir, settings.name, cluster, founders, settings.segment_bytes, backup
    )


def _load(flags: dict[str, Any], file: Path | None, join_file: Path | None) -> tuple[Config, JoinFile | None]:
    """Return the settings of the node, and its join file."""
    if join_file is None:
        return load(flags, os.environ, file), None
    from raftd.join_file import read

    joined = read(join_file)
    certificates = join_file.absolute() if joined.signing_certificates else None
    settings = load(
        flags, os.environ, file, joined.node_settings(join_file), joined.nodes_dir, join_file=certificates
    )
    if settings.role != joined.role:
        raise ConfigError(
            f"{join_file} is for a {joined.role}, and --role is {settings.role}", try_="leave out --role"
        )
    return settings, joined


@app.command()
def recover(
    directories: Annotated[
        list[Path], typer.Argument(metavar="DIR...", help="The data directories that are left.")
    ],
    into: Annotated[Path, typer.Option(metavar="FILE", help="The backup to write.")],
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only say what can be recovered, and write nothing.")
    ] = False,
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Go on if a part of the log is lost on all of these disks.")
    ] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Go on even if a majority of the nodes seems able to start.")
    ] = False,
    output: Annotated[str, typer.Option("--output", "-o", help="Output format: plain or json.")] = "plain",
) -> None:
    """Write a backup with what is left after a majority of the disks is lost.

    Use this only if the lost disks cannot be repaired: tasks that only they know are missing in the backup. The
    directories are only read. All of their nodes must be stopped.

    `raftctl cluster up NAME --from FILE` makes a new cluster from the backup.
    """
    _check_output(output)
    from raftd import recovering

    found = recovering.recover(directories, None if dry_run else into, accept_loss=accept_loss, force=force)
    typer.echo(json.dumps(found.to_json()) if output == "json" else found.text())


@app.command()
def version() -> None:
    """Print the version."""
    from raftd import __version__

    typer.echo(f"raftd {__version__}")


def _words(words: list[str]) -> list[str]:
    """Insert ``run`` if the command is missing: ``raftd --role worker ...``."""
    return ["run", *words] if words and words[0].startswith("--") and words[0] != "--help" else words


def main() -> NoReturn:
    """Run the command ``raftd``. The installed script calls this function."""
    gc.set_threshold(GC_THRESHOLD, 5, 400)
    try:
        code = app(_words(sys.argv[1:]), standalone_mode=False)
    except RaftdError as error:
        say(error)
        sys.exit(exit_code(error))
    except KeyboardInterrupt:
        sys.exit(130)
    except Exception as error:
        # Typer has its own exceptions for wrong usage and Ctrl-C. Any other exception is a bug: log its traceback.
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
