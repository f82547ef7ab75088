"""What the commands for local clusters have in common: they find the cluster's files, and get a `Launcher`."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

import typer

from raftctl.cli.hint_validation import format_command
from raftctl.cli.options import GlobalOptions
from raftctl.cli.output import notify, print_error, progress
from raftctl.cluster.launcher import TIMEOUT_S, Launcher
from raftctl.cluster.start_errors import StartFailed
from raftctl.discovery.cluster_files import ClusterDirectory

MAX_LOG_TAILS = 2

Name = Annotated[
    str | None,
    typer.Argument(metavar="NAME", help="The cluster. [default: -c, or RAFTCTL_CLUSTER]"),
]
Moved = Annotated[
    bool,
    typer.Option(
        "--moved",
        help="Accept copied data directories; the originals must never run again.",
    ),
]


def local_directory(options: GlobalOptions) -> ClusterDirectory:
    """Return the directory of the local cluster that a command is going to change.

    Raises:
        UsageError: the command line means addresses instead.
        CliError: the cluster runs on another machine or in another container.
    """
    directory = ClusterDirectory(options.cluster_name())
    directory.require_local(directory.processes())
    return directory


@contextmanager
def open_launcher(
    options: GlobalOptions, timeout_s: float = TIMEOUT_S, *, moved: bool = False, resume_hint: str = ""
) -> Iterator[Launcher]:
    """Yield the launcher of the local cluster, and show its progress. Raises the errors of `local_directory`.

    If nodes fail to start, print their last log lines. After Ctrl-C, print the command that continues.

    Args:
        timeout_s: the default of ``--timeout``.
        again: the command that continues, if it is not the one that was typed.
    """
    directory = local_directory(options)
    try:
        with progress(options) as show:
            yield Launcher(
                directory,
                options.timeout_s(timeout_s),
                show,
                lambda text: notify(options, f"note: {text}"),
                moved,
            )
    except StartFailed as failure:
        for error in [error for error in failure.failures if error.log_lines][:MAX_LOG_TAILS]:
            print_error("\n  ".join((f"last log lines of {error.node}:", *error.log_lines)))
        raise
    except (asyncio.CancelledError, KeyboardInterrupt):
        notify(options, f"interrupted; to go on: {resume_hint or format_command(options.argv)}")
        raise
