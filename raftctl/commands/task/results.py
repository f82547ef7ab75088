"""Printing and saving task results and output files, for ``raftctl result``."""

import pickle
import sys
from collections.abc import Sequence
from pathlib import Path

from raftctl import views
from raftctl.base.text import sanitize
from raftctl.cli import interrupts, output
from raftctl.cli.options import GlobalOptions
from raftctl.client.async_client import AsyncClient
from raftctl.client.errors import TaskFailed
from raftctl.client.models import Task, TaskResult, TaskState
from raftctl.client.pickling import load_plain
from raftctl.commands.render.image import MAGIC, SUFFIXES, Image, read_tile, write_image
from raftctl.commands.waiting.bulk_read import format_subject, read_each
from raftctl.commands.waiting.downloads import Downloader
from raftctl.errors import CliError, UsageError, attach_filename


async def print_results(options: GlobalOptions, client: AsyncClient, tasks: Sequence[Task]) -> None:
    """Print finished tasks' results, or write a single result to the ``-o`` file.

    Raises:
        TaskFailed: a task did not succeed. The other results are printed first.
    """
    if options.output_file is not None and len(tasks) > 1:
        raise UsageError(
            f"-o {options.output_file} requires a single task, got {len(tasks)}",
            f"raftctl result {tasks[0].task_id} -o {options.output_file}",
        )
    # For a single failed task, let `client.result` raise with the failure reason.
    readable = [task for task in tasks if task.state is TaskState.SUCCEEDED or len(tasks) == 1]
    results = {}
    async for task, content in read_each(readable, client.result):
        with interrupts.interruptible():  # writing may block on a slow reader
            if options.for_scripts:
                results[task.task_id] = views.data.dump_result(TaskResult(inline=content, blob=None))
            elif (file := options.output_file) is not None:
                with attach_filename(file):
                    _write_result(content, file)
                output.notify(options, f"wrote {file.stat().st_size} bytes to {file}")
            else:
                _print_result(task.task_id, content)
    if options.for_scripts:
        values = [{"task_id": task.task_id, "result": results.get(task.task_id)} for task in tasks]
        with interrupts.interruptible():
            output.emit(options, output.unwrap_single(values), results, lambda: "")
    _raise_if_failed(tasks, "no result, because only successful tasks have one")


def _write_result(content: bytes, file: Path) -> None:
    """Write a result to a file. A render tile is converted to an image if the suffix is .png or .exr."""
    if content.startswith(MAGIC) and file.suffix.lower() in SUFFIXES:
        tile = read_tile(content)
        write_image(Image(tile.width, tile.height, tile.pixels), file)
    else:
        file.write_bytes(content)


def _print_result(task_id: str, content: bytes) -> None:
    if sys.stdout.isatty() and content.startswith(pickle.PROTO):
        # Show a Python return value as its repr. Pipes and files receive the raw pickle.
        try:
            output.write_data(sanitize(repr(load_plain(content))) + "\n")
        except Exception as error:
            raise CliError(
                f"the result of {task_id} is a pickled Python object",
                f"in Python: pickle.loads(raftctl.Client().result({task_id!r}))",
            ) from error
        return
    if sys.stdout.isatty() and b"\0" in content:
        raise CliError(f"the result of {task_id} is binary ({len(content)} bytes)", "-o FILE")
    output.write_output(content)
    if sys.stdout.isatty() and content and not content.endswith(b"\n"):
        output.write_data("\n")


async def save_outputs(options: GlobalOptions, client: AsyncClient, tasks: Sequence[Task], into: str) -> None:
    """Download successful tasks' output files. See `Downloader` for `into`.

    Raises:
        TaskFailed: a task did not succeed. The other tasks' files are written first.
        CliError: there are no output files, two tasks' file names collide, or a task has not finished yet.
    """
    succeeded = [task for task in tasks if task.state is TaskState.SUCCEEDED]
    unfinished = [task for task in tasks if not task.state.terminal]
    if succeeded:
        if not any(task.output_files for task in succeeded) and not any(task.outputs for task in unfinished):
            raise CliError(f"{succeeded[0].task_id} has no output files", "resubmit it with --out FILE")
        downloader = Downloader(options, client, into, None)
        for task in succeeded:  # validate before writing anything
            downloader.validate(task)
        files = {task.task_id: [str(path) for path in await downloader.save(task)] for task in succeeded}
        documents = [{"task_id": task_id, "files": paths} for task_id, paths in files.items()]
        all_paths = [path for paths in files.values() for path in paths]
        output.emit(options, output.unwrap_single(documents), all_paths, downloader.format_summary)
    if unfinished:
        message = f"{format_subject([task.task_id for task in unfinished])} not finished yet"
        if failed := [
            task.task_id for task in tasks if task.state in (TaskState.FAILED, TaskState.CANCELLED)
        ]:
            message += f"; {format_subject(failed)} failed or been cancelled"
        hint = f"raftctl wait {unfinished[0].job_id or unfinished[0].task_id}, then repeat this command"
        raise CliError(f"output files are missing: {message}", hint)
    _raise_if_failed(tasks, "no output files, because only successful tasks return files")


def _raise_if_failed(tasks: Sequence[Task], problem: str) -> None:
    if failed := [task.task_id for task in tasks if task.state is not TaskState.SUCCEEDED]:
        raise TaskFailed(f"{format_subject(failed)} {problem}", f"raftctl task info {failed[0]}")
