"""``raftctl blob``: store files in the cluster, and get them back on any machine."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from tempfile import NamedTemporaryFile, gettempdir
from typing import TYPE_CHECKING, Annotated, TypeVar

import typer

from raftctl.base.text import count_of, printable
from raftctl.cli import output
from raftctl.cli.input_files import pieces
from raftctl.cli.options import Invocation, invocation
from raftctl.cli.running import run
from raftctl.errors import CliError, naming_file
from raftd.errors import ExitCode

if TYPE_CHECKING:
    from raftctl.client.async_client import AsyncClient
    from raftctl.client.models import BlobRef, BlobStat

T = TypeVar("T")

app = typer.Typer(
    add_completion=False,
    help="Store files in the cluster, and get them on any machine.",
    no_args_is_help=True,
)

BlobId = Annotated[str, typer.Argument(metavar="BLOB", help="The name of a blob, or its digest (SHA-256).")]
BlobIds = Annotated[list[str], typer.Argument(metavar="BLOB", help="Names or digests of blobs.")]


@app.command()
def put(
    ctx: typer.Context,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The file; - reads standard input.")],
    name: Annotated[
        str,
        typer.Option(
            "--name", metavar="NAME", help="A name for the blob. It cannot be reused for other content."
        ),
    ] = "",
    replicas: Annotated[
        int,
        typer.Option(
            "--replicas", metavar="N", min=0, help="Store N copies; 0 means on a majority of the nodes."
        ),
    ] = 0,
) -> None:
    """Store a file and print its digest.

    With a name, the file is kept until you remove the name. Without one, it is deleted some time after the last task
    that reads it has ended.

    Examples:
      raftctl blob put scene.zip
      raftctl blob put data.csv --name data
    """
    asked = invocation(ctx)
    if file == Path("-"):
        # Copy all of the input to a file first: the digest must be sent before the first byte.
        with naming_file(Path(gettempdir())), NamedTemporaryFile(prefix="raftctl-") as kept:
            kept.writelines(pieces(sys.stdin.buffer))
            kept.flush()
            ref = _ask(asked, lambda client: client.blob_put_file(kept.name, name=name, replicas=replicas))
    else:
        ref = _ask(asked, lambda client: client.blob_put_file(file, name=name, replicas=replicas))
    _print_ref(asked, ref)


@app.command()
def get(
    ctx: typer.Context,
    blob: BlobId,
    to: Annotated[
        Path | None,
        typer.Option("--to", metavar="FILE", help="The file to write. [default: the last part of the name]"),
    ] = None,
) -> None:
    """Write a blob to a file.

    `--to -` writes it to standard output. The file appears only when it is complete and matches its digest.

    Examples:
      raftctl blob get data --to data.csv
      raftctl blob get data --to -
    """
    asked = invocation(ctx)
    if to == Path("-"):
        with NamedTemporaryFile(prefix="raftctl-") as kept:
            _ask(asked, lambda client: client.blob_get_file(blob, kept.name))
            with Path(kept.name).open("rb") as complete:
                shutil.copyfileobj(complete, sys.stdout.buffer)
            sys.stdout.buffer.flush()
        return
    target = to or Path(blob.rpartition("/")[2])
    if target.is_dir():
        target /= blob.rpartition("/")[2]
    if target != to and target.exists():  # the user has not named this file
        raise CliError(f"{target} exists already", f"to replace it: --to {target}", ExitCode.REJECTED)
    ref = _ask(asked, lambda client: client.blob_get_file(blob, target))
    output.say(asked, f"{printable(str(target))}: {ref.size_bytes} bytes")


@app.command()
def stat(ctx: typer.Context, blob: BlobId) -> None:
    """Show the size and names of a blob, and which nodes have it.

    Examples:
      raftctl blob stat data
      raftctl blob stat data -o json
    """
    asked = invocation(ctx)
    found = _ask(asked, lambda client: client.blob_stat(blob))
    _print_stats(asked, [found], one=True)


@app.command()
def locate(ctx: typer.Context, blob: BlobId) -> None:
    """Print the names of the nodes that have a blob.

    Examples:
      raftctl blob locate data
      raftctl blob locate data -o json
    """
    asked = invocation(ctx)
    holders = list(_ask(asked, lambda client: client.blob_stat(blob)).holders)
    output.emit(asked, holders, holders, lambda: "\n".join(holders))


@app.command("list")
def list_(
    ctx: typer.Context,
    prefix: Annotated[
        str, typer.Argument(metavar="PREFIX", help="Only blobs with a name that begins with this.")
    ] = "",
    unused: Annotated[
        bool, typer.Option("--unused", help="Only blobs that no task and no name refers to.")
    ] = False,
) -> None:
    """List blobs.

    Examples:
      raftctl blob list
      raftctl blob list data
    """
    asked = invocation(ctx)
    found = _ask(asked, lambda client: client.blobs(unused=unused, name_prefix=prefix))
    _print_stats(asked, sorted(found, key=lambda one: (not one.names, one.names, one.blob.digest)))


@app.command()
def name(
    ctx: typer.Context,
    blob: BlobId,
    new: Annotated[str, typer.Argument(metavar="NAME", help="The new name, for example scenes/city-3.")],
) -> None:
    """Give a blob a name. The cluster keeps a blob as long as it has a name.

    A name can never refer to other bytes, not even after it was removed.

    Examples:
      raftctl blob name data data-v1
      raftctl blob name data backup
    """
    asked = invocation(ctx)

    async def work(client: AsyncClient) -> BlobRef:
        return await client.blob_name((await client.blob_stat(blob)).blob.digest, new)

    _print_ref(asked, _ask(asked, work))


@app.command()
def remove(ctx: typer.Context, blobs: BlobIds) -> None:
    """Remove names of blobs, or delete unused blobs.

    A blob whose name is removed is deleted later, when no task refers to it any more.

    Examples:
      raftctl blob remove data
      raftctl blob remove data backup
    """
    asked = invocation(ctx)
    count = _ask(asked, lambda client: client.blob_remove(*blobs))
    output.emit(asked, {"removed": count}, blobs, lambda: f"removed {count}")


@app.command()
def verify(
    ctx: typer.Context,
    blobs: Annotated[list[str] | None, typer.Argument(metavar="BLOB", help="Names or digests.")] = None,
    every: Annotated[bool, typer.Option("--all", help="All blobs of the cluster.")] = False,
) -> None:
    """Read all copies of blobs and compare them with their digests.

    Damaged copies are replaced by good ones. Exits with code 7 if one was damaged. Nodes also do this by themselves, a
    few blobs at a time.

    Examples:
      raftctl blob verify data
      raftctl blob verify --all
    """
    asked = invocation(ctx)
    if bool(blobs) == every:
        raise typer.BadParameter("give either the names or digests of blobs, or --all", ctx=ctx)

    async def work(client: AsyncClient) -> dict[str, dict[str, bool]]:
        wanted = blobs or [one.blob.digest for one in await client.blobs()]
        return {blob: await client.blob_verify(blob) for blob in wanted}

    found = _ask(asked, work)
    damaged = {blob: [node for node, intact in nodes.items() if not intact] for blob, nodes in found.items()}
    lines = [
        f"{printable(blob)}: damaged copy replaced on {', '.join(nodes)}"
        for blob, nodes in damaged.items()
        if nodes
    ]
    summary = f"{count_of(len(found), 'blob')} verified, {len(lines)} with damaged copies"
    output.emit(asked, found, [blob for blob in found if damaged[blob]], lambda: "\n".join([*lines, summary]))
    if lines:
        raise typer.Exit(ExitCode.DEGRADED)


def _ask(asked: Invocation, work: Callable[[AsyncClient], Awaitable[T]]) -> T:
    from raftctl.cli.running import connect

    async def connected() -> T:
        async with connect(asked) as client:
            return await work(client)

    return run(connected())


def _print_ref(asked: Invocation, ref: BlobRef) -> None:
    from raftctl.views import data

    output.emit(asked, data.record(ref), [ref.digest], lambda: ref.digest)


def _print_stats(asked: Invocation, found: list[BlobStat], *, one: bool = False) -> None:
    from raftctl.views import data
    from raftctl.views import tasks as view

    rows = [data.blob(blob) for blob in found]
    output.emit(
        asked, rows[0] if one else rows, [blob.blob.digest for blob in found], lambda: view.blobs(found)
    )
