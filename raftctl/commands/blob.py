"""``raftctl blob``: upload, download and manage blobs."""

from __future__ import annotations

import shutil
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Annotated, BinaryIO

import typer

from raftctl import views
from raftctl.api.task_client import TaskClient
from raftctl.base.failures import attach_filename
from raftctl.base.hints import prog
from raftctl.base.identifiers import DIGEST
from raftctl.base.temp_files import temp_dir_errors
from raftctl.base.text import pluralize, sanitize
from raftctl.cli import interrupts, output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.input_files import iter_chunks
from raftctl.cli.options import GlobalOptions
from raftctl.cli.transfers import show_transfers
from raftctl.client.models import BlobRef, BlobStat
from raftctl.errors import CliError, UsageError
from raftd import errors
from raftd.base.durability import make_directories, sync_in_place
from raftd.base.paths import exists, is_dir, is_symlink
from raftd.errors import ExitCode

app = CommandGroup("Upload, download and manage files.")

BlobId = Annotated[str, typer.Argument(metavar="BLOB", help="Blob name or BLAKE3 digest.")]
BlobIds = Annotated[list[str], typer.Argument(metavar="BLOB", help="Blob names or digests.")]


@app.command()
async def put(
    options: GlobalOptions,
    client: TaskClient,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="File to upload, or - for stdin.")],
    name: Annotated[str, typer.Option("--name", metavar="NAME", help="Immutable blob name.")] = "",
) -> None:
    """Upload a file and print its digest.

    A named blob is kept until you remove the name. An unnamed one expires after the last task that reads it finishes.

    Examples:
      raftctl blob put scene.zip
      raftctl blob put data.csv --name data
    """
    if file == Path("-"):
        # Spool stdin to a file, because the upload must start with the digest.
        with temp_dir_errors(), NamedTemporaryFile(prefix="raftctl-") as spool:
            spool.writelines(iter_chunks(sys.stdin.buffer))
            spool.flush()
            async with show_transfers(options):
                ref = await client._internal.files.upload_stdin(Path(spool.name))
        if name:
            await client.blobs.name(ref, name)
    else:
        async with show_transfers(options):
            ref = await client.blobs.put(file, name=name)
    _print_ref(options, ref)


@app.command()
async def get(
    options: GlobalOptions,
    client: TaskClient,
    blob: BlobId,
    into: Annotated[
        str,
        typer.Option(
            "--into",
            metavar="PATH",
            help="A file, or a directory such as out/. [default: .]",
            show_default=False,
        ),
    ] = ".",
) -> None:
    """Download a blob.

    The file is verified against its digest and written atomically. `--into -` writes to stdout.

    Examples:
      raftctl blob get data --into data.csv
      raftctl blob get data --into -
    """
    if into == "-":
        async with show_transfers(options), client._internal.files.open_blob(blob) as spool:
            _print_file(spool)
        return
    target = Path(into)
    if into.endswith("/"):
        make_directories(target)
    if into_directory := is_dir(target):
        target /= blob.rpartition("/")[2]
    if into_directory and exists(target):  # overwrite only an explicitly named file
        raise CliError(f"{target} already exists", f"--into {target} to overwrite it", ExitCode.REJECTED)
    # A rename would replace /dev/null, or the symlink /dev/stdout, itself.
    if not into_directory and (is_symlink(target) or target.is_char_device() or target.is_fifo()):
        async with show_transfers(options), client._internal.files.open_blob(blob) as spool:
            with interrupts.interruptible(), attach_filename(target), target.open("wb") as stream:
                shutil.copyfileobj(spool, stream)
                stream.flush()
                sync_in_place(stream.fileno(), target)
        return
    async with show_transfers(options):
        ref = await client.blobs.download(blob, target)
    output.notify(options, f"{sanitize(str(target))}: {ref.size_bytes} bytes")


@app.command("list")
async def list_(
    options: GlobalOptions,
    client: TaskClient,
    blobs: Annotated[
        list[str] | None, typer.Argument(metavar="BLOB", help="Digests or name prefixes.")
    ] = None,
    unused: Annotated[bool, typer.Option("--unused", help="Only unreferenced blobs.")] = False,
    under_replicated: Annotated[
        bool, typer.Option("--under-replicated", help="Only under-replicated or lost blobs.")
    ] = False,
) -> None:
    """List blobs with their sizes, names and replicas.

    Examples:
      raftctl blob list
      raftctl blob list data
    """
    list_blobs = partial(client.blobs.list, unused=unused, under_replicated=under_replicated)
    matches: list[BlobStat] = []
    for blob in blobs or [""]:
        matches += await (list_blobs(blob) if DIGEST.fullmatch(blob) else list_blobs(name_prefix=blob))
    matches.sort(key=lambda info: (not info.names, info.names, info.blob.digest))
    stats = {info.blob.digest: info for info in matches}
    rows = [views.data.dump_blob(info) for info in stats.values()]
    output.emit(options, rows, stats, lambda: views.tasks.render_blobs(list(stats.values())))


@app.command()
async def name(
    options: GlobalOptions,
    client: TaskClient,
    blob: BlobId,
    new: Annotated[str, typer.Argument(metavar="NAME", help="The new name, for example scenes/city-3.")],
) -> None:
    """Name a blob, which keeps it from expiring.

    A name cannot be reused for different content, even after removal.

    Examples:
      raftctl blob name data data-v1
      raftctl blob name data backup
    """
    digest = (await client.blobs.list(blob))[0].blob.digest
    _print_ref(options, await client.blobs.name(digest, new))


@app.command()
async def remove(options: GlobalOptions, client: TaskClient, blobs: BlobIds) -> None:
    """Remove blob names, or delete unused blobs.

    Removing a name also deletes the blob, unless a task or another name refers to it. A large blob's disk space is
    freed within 40 seconds.

    Examples:
      raftctl blob remove data
      raftctl blob remove data backup
    """
    count = await client.blobs.remove(*blobs)
    output.emit(options, {"removed": count}, blobs, lambda: f"removed {count}")


@app.command()
async def verify(
    options: GlobalOptions,
    client: TaskClient,
    blobs: Annotated[list[str] | None, typer.Argument(metavar="BLOB", help="Names or digests.")] = None,
    all_: Annotated[bool, typer.Option("--all", help="Verify all blobs.")] = False,
) -> None:
    """Verify blob replicas against their digests.

    Repairs corrupt replicas, as nodes also do in the background. Exits with code 7 if any was corrupt or unverifiable.

    Examples:
      raftctl blob verify data
      raftctl blob verify --all
    """
    if bool(blobs) == all_:
        raise UsageError("expected either BLOB or --all", f"{prog()} blob verify --all")
    targets = blobs or [info.blob.digest for info in await client.blobs.list()]
    if not all_:
        for blob in targets:
            # Fail early, so that a typo is not reported as a lost blob.
            await client.blobs.list(blob)
    results: dict[str, dict[str, bool]] = {}
    failed: list[str] = []
    for blob in targets:
        try:
            results[blob] = await client._internal.files.verify_blob(blob)
        except (errors.BlobNotFound, errors.Unavailable) as error:
            with suppress(errors.BlobNotFound):  # deleted concurrently
                await client.blobs.list(blob)  # aborts the command if there is no leader
                output.notify(options, f"{sanitize(blob)}: {error.message}")
                failed.append(blob)
    corrupt = {
        blob: [node for node, intact in nodes.items() if not intact] for blob, nodes in results.items()
    }
    lines = [
        f"{sanitize(blob)}: corrupt replica replaced on {', '.join(nodes)}"
        for blob, nodes in corrupt.items()
        if nodes
    ]
    summary = f"{pluralize(len(results), 'blob')} verified, {len(lines)} with corrupt replicas"
    if failed:
        summary += f"; {len(failed)} not verified"
    names = [blob for blob in results if corrupt[blob]] + failed
    output.emit(options, {**results, **dict.fromkeys(failed)}, names, lambda: "\n".join([*lines, summary]))
    if names:
        raise typer.Exit(ExitCode.DEGRADED)


def _print_file(file: BinaryIO) -> None:
    for chunk in iter_chunks(file):
        with interrupts.interruptible():  # a slow reader can block the write
            output.write_output(chunk)


def _print_ref(options: GlobalOptions, ref: BlobRef) -> None:
    output.emit(
        options, views.data.dump_fields(ref, mode="", modified_ns=""), [ref.digest], lambda: ref.digest
    )
