"""``raftctl render``: submit one task per tile, fetch the results and assemble the image."""

import asyncio
import hashlib
import shlex
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from raftctl.base.durations import format_duration
from raftctl.base.text import pluralize
from raftctl.cli import output
from raftctl.cli.command_group import CommandGroup
from raftctl.cli.options import GlobalOptions
from raftctl.cli.runner import task_group
from raftctl.client.async_client import AsyncClient
from raftctl.client.calls.requests import new_request_id
from raftctl.client.errors import TaskFailed, Unavailable
from raftctl.client.models import Accepted, ArrayRange, AttemptOutcome, Submission, Task, TaskState
from raftctl.commands.render import image
from raftctl.commands.render.differences import find_differences, suggest_mitsuba
from raftctl.commands.render.image import FrameOptions, Tile, TileError
from raftctl.commands.render.scenes import BundleError, make_bundle, read_bundle, read_frame_settings
from raftctl.commands.submit.option_values import parse_pair
from raftctl.commands.submit.send import send
from raftctl.commands.waiting.messages import post_submit_error, report_detached
from raftctl.commands.waiting.progress import show_progress
from raftctl.errors import CliError, UsageError
from raftd.errors import ExitCode, InvalidRequest

app = CommandGroup()

DEFAULT_FILE = Path("render.png")
MAX_CONCURRENT_FETCHES = 4
FETCH_TIMEOUT_S = 120.0

Scene = Annotated[
    Path | None, typer.Argument(metavar="SCENE.xml", help="A Mitsuba scene. [default: a field of spheres]")
]
Width = Annotated[
    int | None, typer.Option("--width", metavar="PIXELS", min=1, help="Width. [default: the scene's, or 400]")
]
Height = Annotated[
    int | None,
    typer.Option("--height", metavar="PIXELS", min=1, help="Height. [default: the scene's, or 225]"),
]
Seed = Annotated[
    int | None,
    typer.Option("--seed", "--scene-seed", metavar="N", min=0, help="Seed for the scene and the noise."),
]
RequestId = Annotated[
    str, typer.Option("--request-id", metavar="ID", help="Resume the render with this request id.")
]
Samples = Annotated[
    int | None, typer.Option("--samples", metavar="N", min=1, help="Samples per pixel; more reduce noise.")
]
Define = Annotated[
    list[str] | None, typer.Option("--define", "-D", metavar="K=V", help="Set a scene parameter; repeatable.")
]


@app.command()
async def render(
    options: GlobalOptions,
    client: AsyncClient,
    scene: Scene = None,
    width: Width = None,
    height: Height = None,
    samples: Samples = None,
    tiles: Annotated[str, typer.Option("--tiles", metavar="COLUMNSxROWS", help="Number of tiles.")] = "8x8",
    define: Define = None,
    seed: Seed = None,
    request_id: RequestId = "",
    priority: Annotated[
        int, typer.Option("--priority", metavar="N", help="Higher priorities start first.")
    ] = 0,
    assemble: Annotated[
        Path | None,
        typer.Option("--assemble", metavar="FILE", help="Assemble the image from this tile file."),
    ] = None,
) -> None:
    """Render an image, with one task per tile, and write it to -o FILE (.png or .exr).

    After Ctrl-C the cluster continues to render; the same command with --request-id waits for it again.

    Examples:
      raftctl render --width 800 --height 450 -o spheres.png
      raftctl render scene.xml -D angle=20 -o frame_2.png
    """
    start_s = time.monotonic()
    file = options.output_file or DEFAULT_FILE
    parameters = dict(parse_pair("--define", text) for text in define or ())
    if parameters and scene is None:
        raise UsageError("--define requires SCENE", "raftctl render SCENE.xml -D NAME=VALUE")
    bundle = None if scene is None else _pack_scene(scene, parameters)
    try:
        image.check_output(file)
        grid = image.parse_tiles(tiles)
    except ValueError as error:
        raise UsageError(str(error)) from None
    frame = FrameOptions(width, height, samples, grid, seed)
    failure_hint = ""
    if scene is not None and bundle is not None:
        frame, failure_hint = _inspect_scene(options, scene, parameters, bundle, frame)
    if assemble is not None:
        try:
            image.assemble_file(assemble, file)
        except TileError as error:
            raise CliError(f"{assemble}: {error}") from None
        output.emit(options, {"output": str(file)}, [str(file)], lambda: str(file))
        return
    if bundle is not None:
        digest = (await client.blob_put(bundle)).digest
        await client.blob_keep(digest)
        frame = replace(frame, scene=f"blob:{digest}")
    try:
        job = await _submit(options, client, frame, priority, request_id or new_request_id())
        summary = await _finish_render(options, client, job, file, start_s)
    except (InvalidRequest, TaskFailed) as error:
        # The cluster validates the frame size, and Mitsuba detects some errors only while rendering.
        error.hint = failure_hint or error.hint
        raise
    output.emit(options, summary, [str(file)], lambda: format_summary(summary))


def _inspect_scene(
    options: GlobalOptions, scene: Path, parameters: Mapping[str, str], bundle: bytes, frame: FrameOptions
) -> tuple[FrameOptions, str]:
    """Validate a scene and warn how tiling changes it. Return the sized frame and the `suggest_mitsuba` hint."""
    try:
        elements = read_bundle(bundle)
    except BundleError as error:
        raise UsageError(f"{scene}: {error}", suggest_mitsuba(scene, parameters, error.elements)) from None
    size = _resolve_size(read_frame_settings(elements), frame.width, frame.height, frame.samples)
    notes, hint = find_differences(elements), suggest_mitsuba(scene, parameters, elements)
    if unset := [name for name, value in zip(("width", "height", "samples"), size, strict=True) if not value]:
        notes.append(f"using raftctl's defaults instead of Mitsuba's for: {', '.join(unset)}")
    for note in notes and [*notes, hint]:
        output.suggest(options, f"note: {note}")
    return FrameOptions(*size, frame.tiles, frame.seed), hint


def _resolve_size(
    settings: Mapping[str, int], width: int | None, height: int | None, samples: int | None
) -> tuple[int | None, int | None, int | None]:
    """Return the frame's width, height and sample count. Options override the scene's settings.

    If only one dimension is given, the other preserves the scene's aspect ratio.
    """
    scene_width, scene_height = settings.get("width"), settings.get("height")
    if scene_width and scene_height and width and not height:
        height = max(1, round(width * scene_height / scene_width))
    elif scene_width and scene_height and height and not width:
        width = max(1, round(height * scene_width / scene_height))
    return width or scene_width, height or scene_height, samples or settings.get("samples")


def _pack_scene(scene: Path, parameters: Mapping[str, str]) -> bytes:
    if scene == Path():  # an unset shell variable gives Path(""), which equals Path(".")
        raise UsageError("SCENE is empty or a directory", "raftctl render SCENE.xml")
    try:
        return make_bundle(scene, parameters)
    except (BundleError, UsageError) as error:
        if scene.suffix == ".xml":
            raise UsageError(str(error), suggest_mitsuba(scene, parameters)) from None
        message = f"{scene} is not a Mitsuba scene (XML)"
        hint = f"run its renderer as a program, for example: raftctl run blender -b {shlex.quote(str(scene))} -f 1"
        raise UsageError(str(error) if isinstance(error, UsageError) else message, hint) from None


async def _submit(
    options: GlobalOptions, client: AsyncClient, frame: FrameOptions, priority: int, request_id: str
) -> Accepted:
    """Submit a job array with one task per tile, and print the request id for reattaching."""
    submission = Submission(
        kind=image.KIND,
        args=tuple(frame.array_args()),
        priority=priority,
        array=ArrayRange(0, frame.tile_count - 1),
        literal_braces=True,  # scene names and parameters are not templates
        request_id=request_id,
    )
    [job] = await send(options, client, submission, show_ids=False)
    continued = " (continued)" if job.duplicate else ""
    tiles = pluralize(len(job.task_ids), "tile")
    output.notify(options, f"{job.job_id}{continued}: {frame.size_prefix}{tiles}, request id {request_id}")
    return job


async def _finish_render(
    options: GlobalOptions, client: AsyncClient, job: Accepted, file: Path, start_s: float
) -> dict[str, Any]:
    """Wait for the tiles, write the image to `file`, and return the summary for ``-o json``."""
    hint = f"run it again with --request-id {job.request_id}"
    try:
        # Encoding needs Mitsuba, so overlap its import with rendering.
        (tasks, tiles), _ = await asyncio.gather(
            _collect_tiles(options, client, job), asyncio.to_thread(image.load_mitsuba)
        )
        frame = image.assemble(tiles)
        await asyncio.to_thread(image.write_image, frame, file)
    except asyncio.CancelledError:
        report_detached(options, (job.job_id,))
        output.notify(options, f"to continue, {hint}")
        raise
    except OSError as error:
        raise CliError(post_submit_error(error, job.job_id).message, hint) from error
    return {
        "output": str(file),
        "sha256": hashlib.sha256(await asyncio.to_thread(file.read_bytes)).hexdigest(),
        "job_id": job.job_id,
        "request_id": job.request_id,
        "width": frame.width,
        "height": frame.height,
        "tiles": len(tiles),
        "elapsed_ms": round((time.monotonic() - start_s) * 1000),
        "rendered_again": sum(map(_was_lost, tasks)),
        "nodes": dict(sorted(Counter(task.attempts[-1].node for task in tasks if task.attempts).items())),
    }


async def _collect_tiles(
    options: GlobalOptions, client: AsyncClient, job: Accepted
) -> tuple[Sequence[Task], list[Tile]]:
    """Wait for the job, and return its tasks and their tiles.

    Each tile is fetched as soon as it is ready, so that losing its node later is harmless.

    Raises:
        TaskFailed: a tile failed to render. The remaining tasks are cancelled.
    """
    limit = asyncio.Semaphore(MAX_CONCURRENT_FETCHES)
    tiles: list[Tile] = []

    async def fetch(task: Task) -> None:
        async with limit:
            if task.result is not None and task.result.blob is not None:
                # Use a long timeout, since the node that stores the tile may be restarting.
                data = await client.blob_get(task.result.blob.digest, timeout=FETCH_TIMEOUT_S)
            else:
                data = await client.result(task)
        try:
            tiles.append(image.read_tile(data))
        except TileError as error:
            raise CliError(f"invalid tile from {task.task_id}: {error}") from None

    def on_ended(task: Task) -> None:
        if task.state is not TaskState.SUCCEEDED:
            reason = f": {task.reason}" if task.reason else ""
            raise TaskFailed(
                f"tile {task.array_index} ({task.task_id}) {task.state}{reason}",
                f"raftctl logs {task.task_id}",
            )
        fetches.create_task(fetch(task))

    try:
        async with show_progress(options, client, [job.job_id], {}), task_group() as fetches:
            tasks = await client.wait(
                job.task_ids,
                job_id=job.job_id,
                on_ended=on_ended,
                on_interruption=partial(output.notify, options),
            )
    except TaskFailed:
        await _cancel_remaining(client, job.job_id)
        raise
    return tasks, tiles


async def _cancel_remaining(client: AsyncClient, job_id: str) -> None:
    try:
        await client.cancel(job_id, missing_ok=True)
    except Unavailable as error:
        raise CliError(
            f"a tile failed; cannot cancel the others: {error.message}",
            f"raftctl cancel {job_id}",
            ExitCode.TASK_FAILED,
        ) from error


def _was_lost(task: Task) -> bool:
    """Return whether any attempt lost its node or ran out of memory."""
    lost = (AttemptOutcome.LOST, AttemptOutcome.OUT_OF_MEMORY)
    return any(attempt.outcome in lost for attempt in task.attempts)


def format_summary(summary: Mapping[str, Any]) -> str:
    """Format the summary line for a finished render."""
    text = (
        f"{summary['output']}: {summary['width']}x{summary['height']}, {pluralize(summary['tiles'], 'tile')} in "
        f"{format_duration(summary['elapsed_ms'])} on {pluralize(len(summary['nodes']), 'node')}"
    )
    if rerendered := summary["rendered_again"]:
        text += f"; {pluralize(rerendered, 'tile')} rendered again (node lost or out of memory)"
    return text
