"""``raftctl backup``: write the tasks, settings, inputs and results of a cluster to a file."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from raftctl.base.text import pluralize, sanitize
from raftctl.cli import interrupts, output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.client.async_client import AsyncClient
from raftctl.client.blobs.backups import IDLE_TIMEOUT_S
from raftctl.errors import UsageError
from raftctl.views.data import dump_fields
from raftd.backup.archive import Checked

app = CommandGroup()


@app.command()
async def backup(
    options: GlobalOptions,
    client: AsyncClient,
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="The file; a backup of this cluster is replaced.")
    ],
    check: Annotated[
        bool, typer.Option("--check", help="Read FILE, and say whether it is intact and what is in it.")
    ] = False,
    allow_missing: Annotated[
        bool,
        typer.Option("--allow-missing", help="Go on if no node can send some of the inputs and results."),
    ] = False,
    without_results: Annotated[
        bool,
        typer.Option(
            "--without-results",
            help="Leave out results over 4 KiB and files that tasks have returned, unless other tasks need them.",
        ),
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Replace any other file, too.")] = False,
) -> None:
    """Write everything that the cluster has accepted to a file, while it works.

    The file appears only when it is complete. It contains no keys or tokens of the cluster. But it contains the
    environment variables of tasks that have not ended. So passwords in them can be read from the file.

    `raftctl cluster up NAME --from FILE` makes a new cluster from it.

    Examples:
      raftctl backup monday.backup
      raftctl backup --check monday.backup
    """
    if check:
        if allow_missing or without_results:
            option = "--allow-missing" if allow_missing else "--without-results"
            raise UsageError(f"--check and {option} cannot be combined", f"raftctl backup --check {file}")
        from raftd.backup.restore import check_restorable  # slow to import

        with interrupts.interruptible():
            found = check_restorable(file)
    else:
        found = await client.admin.backup(
            file,
            allow_missing=allow_missing,
            without_results=without_results,
            force=force,
            timeout_s=options.timeout_s(IDLE_TIMEOUT_S),
        )
    value = {
        "file": str(file),
        **dump_fields(
            found,
            about="",
            one_machine="",
            lost_task_count="",
            blob_count="blobs",
            missing_count="missing_blobs",
        ),
        **dump_fields(found.about, epoch=""),
    }
    output.emit(options, value, [str(file)], lambda: _text(file, found))


def _text(file: Path, found: Checked) -> str:
    about = found.about
    made_at = datetime.fromtimestamp(about.made_at_ms / 1000, UTC).astimezone()
    ended = about.succeeded + about.failed + about.cancelled
    text = (
        f"{sanitize(str(file))} is complete: {found.size_bytes} bytes, made on {made_at:%Y-%m-%d at %H:%M:%S}\n"
        f"{about.pending} pending, {about.running} running and {ended} ended tasks; "
        f"{pluralize(found.blob_count, 'blob')}"
    )
    if about.without_results:
        text += ", without the results of ended tasks"
    if found.missing_count:
        missing = pluralize(found.missing_count, "blob")
        text += f"\nwarning: {missing} missing: deleted during the backup, or no node could send them"
    return text
