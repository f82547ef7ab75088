"""``raftctl backup``: save a cluster's tasks, settings, inputs and results to a file."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from raftctl.api.task_client import TaskClient
from raftctl.base.hints import prog
from raftctl.base.text import format_flags, pluralize, sanitize
from raftctl.cli import interrupts, output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.cli.transfers import show_transfers
from raftctl.client.routing import timeouts
from raftctl.cluster.offline import validate_backup
from raftctl.errors import UsageError
from raftctl.views.data import dump_fields
from raftd.wire.backup_archive import BackupReport

app = CommandGroup()


@app.command()
async def backup(
    options: GlobalOptions,
    client: TaskClient,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The backup file.")],
    check: Annotated[bool, typer.Option("--check", help="Verify and summarize FILE.")] = False,
    allow_missing: Annotated[
        bool, typer.Option("--allow-missing", help="Skip unavailable files and results.")
    ] = False,
    without_results: Annotated[
        bool,
        typer.Option(
            "--without-results", help="Omit output files and results over 4 KiB that no task needs."
        ),
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Overwrite FILE, whatever it contains.")] = False,
) -> None:
    """Back up a running cluster to a file.

    FILE is written atomically and may replace an earlier backup of this cluster. It contains no cluster keys or
    tokens, but does contain the environment variables of unfinished and resumable tasks, including any passwords.

    Restore it with `raftctl cluster up NAME --from FILE`.

    Each member is tried once, followers first, and a failure leaves an existing FILE intact. Even --without-results
    keeps the last 4 KiB of each successful program's stdout; after a restore, `raftctl result` reports what is missing.
    A retry that is in progress continues after a restore.

    Examples:
      raftctl backup monday.backup
      raftctl backup --check monday.backup
    """
    if check:
        if flags := format_flags(allow_missing=allow_missing, without_results=without_results, force=force):
            raise UsageError(f"--check cannot be used with {flags[0]}", f"{prog()} backup --check {file}")
        with interrupts.interruptible():
            report = validate_backup(file)
    else:
        async with show_transfers(options):
            report = await client.admin.backup(
                file,
                allow_missing=allow_missing,
                without_results=without_results,
                force=force,
                timeout=options.timeout_s(timeouts.BACKUP_IDLE_S),
            )
    payload = {
        "file": str(file),
        **dump_fields(
            report,
            manifest="",
            single_host="",
            blob_count="blobs",
            missing_count="missing_blobs",
        ),
        **dump_fields(report.manifest, epoch=""),
    }
    output.emit(options, payload, [str(file)], lambda: _format_report(file, report))


def _format_report(file: Path, report: BackupReport) -> str:
    header = report.manifest
    created_at = datetime.fromtimestamp(header.created_at_ms / 1000, UTC).astimezone()
    finished = header.succeeded + header.failed + header.cancelled
    text = (
        f"{sanitize(str(file))} is complete: {report.size_bytes} bytes, created {created_at:%Y-%m-%d at %H:%M:%S}\n"
        f"{header.pending} pending, {header.running} running and {finished} finished tasks; "
        f"{pluralize(report.blob_count, 'blob')}"
    )
    if header.without_results:
        text += ", without task results"
    if report.missing_count:
        missing = pluralize(report.missing_count, "blob")
        text += f"\nwarning: {missing} missing: unavailable, or deleted during the backup"
    return text
