"""``raftctl render``: render a picture on the cluster. Submit its tiles, fetch them, and put them together."""

from __future__ import annotations

import asyncio
import hashlib
import sys
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftctl.base.durations import format_duration
from raftctl.base.text import count_of
from raftctl.cli import output
from raftctl.cli.options import Invocation, invocation
from raftctl.cli.running import connect, run, task_group
from raftctl.client.async_client import AsyncClient
from raftctl.client.calls.requests import new_request_id
from raftctl.client.errors import TaskFailed, Unavailable
from raftctl.client.models import ArrayRange, AttemptOutcome, Submission, Task, TaskState
from raftctl.commands.render.picture import (
    KIND,
    FrameOptions,
    Tile,
    TileError,
    assemble,
    assemble_file,
    check_output,
    load_mitsuba,
    parse_tiles,
    read_tile,
    write_picture,
)
from raftctl.commands.submit.option_values import pair
from raftctl.commands.waiting.messages import after_submission, say_continues
from raftctl.errors import CliError, UsageError
from raftd.errors import ExitCode

if TYPE_CHECKING:
    from rich.progress import Progress

app = typer.Typer(add_completion=False)

DEFAULT_FILE = Path("render.png")

Samples = Annotated[
    int | None,
    typer.Option(
        "--samples", metavar="N", min=1, help="Rays per pixel: more give less noise but take longer."
    ),
]
Define = Annotated[
    list[str] | None,
    typer.Option("--define", "-D", metavar="K=V", help="Set a parameter of the scene; repeatable."),
]


@app.command()
def render(
    ctx: typer.Context,
    scene: Annotated[
        Path | None,
        typer.Argument(metavar="SCENE.xml", help="A Mitsuba scene. [default: a field of spheres]"),
    ] = None,
    width: Annotated[
        int | None,
        typer.Option("--width", metavar="PIXELS", min=1, help="Width. [default: the scene's, or 400]"),
    ] = None,
    height: Annotated[
        int | None,
        typer.Option("--height", metavar="PIXELS", min=1, help="Height. [default: the scene's, or 225]"),
    ] = None,
    samples: Samples = None,
    tiles: Annotated[str, typer.Option("--tiles", metavar="COLUMNSxROWS", help="Number of tiles.")] = "8x8",
    define: Define = None,
    seed: Annotated[
        int | None,
        typer.Option("--seed", "--scene-seed", metavar="N", min=0, help="Seed for the scene and the noise."),
    ] = None,
    request_id: Annotated[
        str,
        typer.Option("--request-id", metavar="ID", help="Wait for the rendering with this request id."),
    ] = "",
    priority: Annotated[
        int, typer.Option("--priority", metavar="N", help="Higher priorities start first.")
    ] = 0,
    assemble: Annotated[
        Path | None,
        typer.Option("--assemble", metavar="FILE", help="Create the picture from this file of tiles."),
    ] = None,
) -> None:
    """Render a picture, with one task per tile, and write it to -o FILE (.png or .exr).

    After Ctrl-C the cluster continues to render; the same command with --request-id waits for it again.

    Examples:
      raftctl render --width 800 --height 450 -o spheres.png
      raftctl render scene.xml --samples 256 -o scene.exr
      raftctl render scene.xml -D angle=20 -o frame_2.png
    """

    asked = invocation(ctx)
    file = asked.output_file or DEFAULT_FILE
    parameters = dict(pair("--define", text) for text in define or ())
    if parameters and scene is None:
        raise UsageError("--define is for your own scene", "raftctl render SCENE.xml -D NAME=VALUE")
    bundle = _bundle(scene, parameters)
    try:
        check_output(file)
        frame = FrameOptions(*_size(scene, parameters, width, height, samples), parse_tiles(tiles), seed)
    except ValueError as error:
        raise UsageError(str(error)) from None
    if assemble is not None:
        _assemble(asked, assemble, file)
        return
    rendering = Rendering(frame, file, request_id, priority)
    again = "run it again with --request-id"
    try:
        summary = run(render_frame(asked, rendering, bundle))
    except KeyboardInterrupt:
        if rendering.job_id:
            say_continues(asked, (rendering.job_id,))
        if rendering.request_id:
            output.say(asked, f"to continue, {again} {rendering.request_id}")
        raise
    except OSError as error:
        if not rendering.job_id:
            raise
        failure = after_submission(error, rendering.job_id)
        raise CliError(failure.message, f"{again} {rendering.request_id}") from error
    output.emit(asked, summary, [str(file)], lambda: rendering.ending(summary))


def _size(
    scene: Path | None,
    parameters: Mapping[str, str],
    width: int | None,
    height: int | None,
    samples: int | None,
) -> tuple[int | None, int | None, int | None]:
    """Return the width, height and samples of the frame: the options, or else those of the scene.

    If only the width or the height is given, the other one keeps the proportions of the scene.
    """
    from raftctl.commands.render.scenes import frame_of

    found = {} if scene is None else frame_of(scene, parameters)
    own_width, own_height = found.get("width"), found.get("height")
    if own_width and own_height and width and not height:
        height = max(1, round(width * own_height / own_width))
    elif own_width and own_height and height and not width:
        width = max(1, round(height * own_width / own_height))
    return width or own_width, height or own_height, samples or found.get("samples")


def _bundle(scene: Path | None, parameters: Mapping[str, str]) -> bytes | None:
    from raftctl.commands.render.scenes import BundleError, make_bundle

    if scene is None:
        return None
    if scene == Path():  # Path("") is equal to Path("."); a shell variable that is not set gives ""
        raise UsageError("SCENE is empty or a directory", "raftctl render SCENE.xml")
    try:
        return make_bundle(scene, parameters)
    except BundleError as error:
        if scene.suffix == ".xml":
            raise UsageError(str(error)) from None
        raise UsageError(
            f"{scene} is not a Mitsuba scene, which is an XML file",
            "export it as Mitsuba XML; for Blender there is the add-on mitsuba-blender",
        ) from None


def _assemble(asked: Invocation, tiles: Path, file: Path) -> None:

    try:
        assemble_file(tiles, file)
    except TileError as error:
        raise CliError(f"{tiles}: {error}") from None
    output.emit(asked, {"output": str(file)}, [str(file)], lambda: str(file))


# --- on the cluster ---------------------------------------------------------------------------------------------------


FETCHES_AT_ONCE = 4
FETCH_TIMEOUT_S = 120.0
LOOK_EVERY_S = 1.0


@dataclass(slots=True)
class Rendering:
    """The options of one ``raftctl render`` command, and what it has received so far.

    Attributes:
        job_id: empty until the cluster has accepted the job.
        tiles: the tiles that were fetched, by number.
        tasks: the tasks that have ended.
    """

    frame: FrameOptions
    file: Path
    request_id: str
    priority: int
    job_id: str = ""
    tiles: dict[int, Tile] = field(default_factory=dict)
    tasks: list[Task] = field(default_factory=list)
    began_s: float = field(default_factory=time.monotonic)

    def ending(self, summary: dict[str, Any]) -> str:
        """Return the line to print when the picture is complete."""
        again = summary["rendered_again"]
        return (
            f"{self.file}: {summary['width']}x{summary['height']}, {count_of(summary['tiles'], 'tile')} in "
            f"{format_duration(summary['elapsed_ms'])} on {count_of(len(summary['nodes']), 'node')}"
            + (f"; {count_of(again, 'tile')} rendered again after a node was lost" if again else "")
        )


async def render_frame(asked: Invocation, rendering: Rendering, bundle: bytes | None) -> dict[str, Any]:
    """Render the frame, write the file and return a summary.

    Raises:
        TaskFailed: a tile could not be rendered; the others were cancelled.
        RaftdError: the cluster refused the job, or did not answer.
    """
    async with connect(asked) as client:
        if bundle is not None:
            blob = await client.blob_put(bundle)
            rendering.frame = replace(rendering.frame, scene=f"blob:{blob.digest}")
        task_ids = await _submit(asked, client, rendering)
        with ExitStack() as stack:
            shown = _Shown(asked, rendering, stack)
            polling = asyncio.create_task(_poll_nodes(client, shown))
            # ``_write`` needs Mitsuba. Import it while the cluster renders, so that this takes no extra time.
            loading = asyncio.create_task(asyncio.to_thread(load_mitsuba))
            try:
                await _collect(client, rendering, task_ids, shown)
            finally:
                polling.cancel()
                await asyncio.gather(polling, loading, return_exceptions=True)
    return await asyncio.to_thread(_write, rendering)


async def _submit(asked: Invocation, client: AsyncClient, rendering: Rendering) -> tuple[str, ...]:
    rendering.request_id = rendering.request_id or new_request_id()
    submission = Submission(
        kind=KIND,
        args=tuple(rendering.frame.array_args()),
        name="",
        priority=rendering.priority,
        array=ArrayRange(0, rendering.frame.tile_count - 1),
        request_id=rendering.request_id,
    )
    try:
        accepted = await client.submit(submission)
    except Unavailable as error:
        again = f"run it again with --request-id {rendering.request_id}"
        raise CliError(
            error.message, f"{error.try_}, then {again}" if error.try_ else again, error.exit_code
        ) from error
    rendering.job_id = accepted.job_id
    taken_up = " (continued)" if accepted.duplicate else ""
    tiles = count_of(len(accepted.task_ids), "tile")
    about = f"{rendering.frame.words}{tiles}, request id {rendering.request_id}"
    output.say(asked, f"{accepted.job_id}{taken_up}: {about}")
    return accepted.task_ids


async def _collect(
    client: AsyncClient, rendering: Rendering, task_ids: tuple[str, ...], shown: _Shown
) -> None:
    """Fetch every tile when it is done; if one fails, cancel the rest and raise TaskFailed."""
    limit = asyncio.Semaphore(FETCHES_AT_ONCE)
    numbers = {task_id: number for number, task_id in enumerate(task_ids)}

    async def fetch(task: Task) -> None:
        async with limit:
            assert task.result is not None
            if task.result.blob is None:
                data = task.result.inline or b""
            else:
                data = await client.blob_get(task.result.blob.digest, timeout_s=FETCH_TIMEOUT_S)
        try:
            rendering.tiles[numbers[task.task_id]] = read_tile(data)
        except TileError as error:
            raise CliError(f"the result of {task.task_id} is not a valid tile: {error}") from None
        shown.tile_done()

    async def wait(group: asyncio.TaskGroup) -> None:
        def ended(task: Task) -> None:
            rendering.tasks.append(task)
            if task.state is not TaskState.SUCCEEDED or task.result is None:
                raise _tile_failed(task, numbers[task.task_id])
            group.create_task(fetch(task))

        await client.wait(task_ids, job_id=rendering.job_id, on_ended=ended, on_interruption=shown.note)

    try:
        async with task_group() as group:
            group.create_task(wait(group))
    except TaskFailed:
        await _cancel_rest(client, rendering)
        raise


def _tile_failed(task: Task, number: int) -> TaskFailed:
    because = f": {task.reason}" if task.reason else ""
    return TaskFailed(f"tile {number} ({task.task_id}) {task.state}{because}", f"raftctl logs {task.task_id}")


async def _cancel_rest(client: AsyncClient, rendering: Rendering) -> None:
    try:
        await client.cancel(rendering.job_id)
    except Unavailable as error:
        raise CliError(
            f"a tile failed, and the other tiles could not be cancelled: {error.message}",
            f"raftctl job cancel {rendering.job_id}",
            ExitCode.TASK_FAILED,
        ) from error


def _was_lost(task: Task) -> bool:
    """Return whether an attempt to render this tile has ended because its node was lost or had too little memory."""
    lost = (AttemptOutcome.LOST, AttemptOutcome.OUT_OF_MEMORY)
    return any(attempt.outcome in lost for attempt in task.attempts)


def _write(rendering: Rendering) -> dict[str, Any]:
    tiles = [rendering.tiles[number] for number in sorted(rendering.tiles)]
    picture = assemble(tiles)
    write_picture(picture, rendering.file)
    nodes = Counter(task.attempts[-1].node for task in rendering.tasks if task.attempts)
    return {
        "output": str(rendering.file),
        "sha256": hashlib.sha256(rendering.file.read_bytes()).hexdigest(),
        "job_id": rendering.job_id,
        "request_id": rendering.request_id,
        "width": picture.width,
        "height": picture.height,
        "tiles": len(tiles),
        "elapsed_ms": round((time.monotonic() - rendering.began_s) * 1000),
        "rendered_again": sum(1 for task in rendering.tasks if _was_lost(task)),
        "nodes": dict(sorted(nodes.items())),
    }


# --- what a person sees meanwhile ------------------------------------------------------------------------------------


class _Shown:
    """Shows the progress on stderr: as a bar on a terminal, otherwise as a line for every 10 %."""

    def __init__(self, asked: Invocation, rendering: Rendering, stack: ExitStack) -> None:
        self._asked = asked
        self._total = rendering.frame.tile_count
        self._done = 0
        self._leader: str | None = None
        self._progress: Progress | None = None
        if sys.stderr.isatty() and not asked.quiet:
            from rich.progress import (
                BarColumn,
                MofNCompleteColumn,
                Progress,
                TextColumn,
                TimeElapsedColumn,
                TimeRemainingColumn,
            )

            self._progress = Progress(
                TextColumn("{task.fields[job]}", style="bold", markup=False),
                BarColumn(bar_width=None),
                MofNCompleteColumn(),
                TimeElapsedColumn(),
                TimeRemainingColumn(),
                TextColumn("{task.fields[doing]}", markup=False),
                console=output.console(stderr=True),
            )
            self._bar = self._progress.add_task("tiles", total=self._total, job=rendering.job_id, doing="")
            stack.enter_context(self._progress)

    def tile_done(self) -> None:
        """Count one more tile."""
        before = self._done * 10 // self._total
        self._done += 1
        if self._progress is not None:
            self._progress.update(self._bar, completed=self._done)
        elif self._done * 10 // self._total > before:
            self.note(f"{self._done} of {self._total} tiles")

    def show_nodes(self, leader: str | None, nodes: list[str]) -> None:
        """Show the leader and the nodes that render."""
        if leader is not None and leader != self._leader:
            if self._leader is not None:
                self.note(f"{leader} is the new leader, after {self._leader}")
            self._leader = leader
        if self._progress is not None:
            busy = f"{' '.join(nodes)} " if nodes else ""
            self._progress.update(self._bar, doing=f"{busy}(leader {leader or 'none'})")

    def note(self, text: str) -> None:
        """Print a message. On a terminal it appears above the progress bar."""
        if self._progress is not None:
            self._progress.console.print(text, style="yellow")
        else:
            output.say(self._asked, text)


async def _poll_nodes(client: AsyncClient, shown: _Shown) -> None:
    """Show the current leader and the nodes that render, again and again, until this coroutine is cancelled."""
    while True:
        try:
            status = await client.status(recent_count=0)
        except Unavailable:
            shown.show_nodes(None, [])
        else:
            shown.show_nodes(status.leader, sorted({row.node for row in status.executing}))
        await asyncio.sleep(LOOK_EVERY_S)
