"""``raftctl backup``: save a cluster's tasks, settings, inputs and results to a file."""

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
            report = check_restorable(file)
    else:
        report = await client.admin.backup(
            file,
            allow_missing=allow_missing,
            without_results=without_results,
            force=force,
            timeout_s=options.timeout_s(IDLE_TIMEOUT_S),
        )
    payload = {
        "file": str(file),
        **dump_fields(
            report,
            about="",
            one_machine="",
            lost_task_count="",
            blob_count="blobs",
            missing_count="missing_blobs",
        ),
        **dump_fields(report.about, epoch=""),
    }
    output.emit(options, payload, [str(file)], lambda: _format_report(file, report))


def _format_report(file: Path, report: Checked) -> str:
    header = report.about
    created_at = datetime.fromtimestamp(header.made_at_ms / 1000, UTC).astimezone()
    finished = header.succeeded + header.failed + header.cancelled
    text = (
        f"{sanitize(str(file))} is complete: {report.size_bytes} bytes, made on {created_at:%Y-%m-%d at %H:%M:%S}\n"
        f"{header.pending} pending, {header.running} running and {finished} ended tasks; "
        f"{pluralize(report.blob_count, 'blob')}"
    )
    if header.without_results:
        text += ", without the results of ended tasks"
    if report.missing_count:
        missing = pluralize(report.missing_count, "blob")
        text += f"\nwarning: {missing} missing: deleted during the backup, or no node could send them"
    return text
