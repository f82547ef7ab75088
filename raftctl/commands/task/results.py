"""Prints and saves the results and the output files of tasks, for ``raftctl result``."""

import pickle
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from raftctl import views
from raftctl.base.text import count_of, printable
from raftctl.cli import output
from raftctl.cli.options import Invocation
from raftctl.client.async_client import AsyncClient
from raftctl.client.errors import TaskFailed
from raftctl.client.models import Task, TaskResult, TaskState
from raftctl.client.pickling import load_plain
from raftctl.commands.render.picture import MAGIC, SUFFIXES, Picture, read_tile, write_picture
from raftctl.commands.waiting.downloads import Downloads
from raftctl.errors import CliError, UsageError, naming_file


def print_results(asked: Invocation, results: Mapping[str, bytes]) -> None:
    """Print results, which are given by task id, or write one of them to the file of ``-o``."""
    if asked.machine:
        values = [
            {"task_id": task_id, "result": views.data.result(TaskResult(inline=content, blob=None))}
            for task_id, content in results.items()
        ]
        output.emit(asked, output.one_or_all(values), results, lambda: "")
    elif asked.output_file is not None:
        if len(results) > 1:
            raise UsageError(
                f"-o {asked.output_file} can hold the result of one task, not of {len(results)}",
                f"raftctl result {next(iter(results))} -o {asked.output_file}",
            )
        [content] = results.values()
        with naming_file(asked.output_file):
            _write_result(content, asked.output_file)
        output.say(asked, f"wrote {asked.output_file.stat().st_size} bytes to {asked.output_file}")
    else:
        for task_id, content in results.items():
            _print_result(task_id, content)


def _write_result(content: bytes, file: Path) -> None:
    """Write a result to a file. A tile of a picture becomes a picture if the file is a .png or .exr."""
    if content.startswith(MAGIC) and file.suffix.lower() in SUFFIXES:
        tile = read_tile(content)
        write_picture(Picture(tile.width, tile.height, tile.pixels), file)
    else:
        file.write_bytes(content)


def _print_result(task_id: str, content: bytes) -> None:
    if sys.stdout.isatty() and content.startswith(pickle.PROTO):
        # The result of a Python function. Other programs get the pickled bytes.
        try:
            output.write_data(printable(repr(load_plain(content))) + "\n")
        except Exception as error:
            raise CliError(
                f"the result of {task_id} is a Python object, which only Python can show",
                f"in Python: pickle.loads(raftctl.Client().result({task_id!r}))",
            ) from error
        return
    if sys.stdout.isatty() and b"\0" in content:
        raise CliError(
            f"the result of {task_id} is binary ({len(content)} bytes), which a terminal cannot show",
            "-o FILE",
        )
    output.write_output(content)
    if sys.stdout.isatty() and content and not content.endswith(b"\n"):
        output.write_data("\n")


async def save_outputs(asked: Invocation, client: AsyncClient, tasks: Sequence[Task], into: str) -> None:
    """Write the output files of the tasks that succeeded to a directory.

    Args:
        into: see `Downloads`.

    Raises:
        TaskFailed: a task has not succeeded. The files of the others were written.
        CliError: no task has returned a file, or two tasks have returned files with the same name.
    """
    succeeded = [task for task in tasks if task.state is TaskState.SUCCEEDED]
    if succeeded:
        if not any(task.output_files for task in succeeded):
            raise CliError(
                f"{succeeded[0].task_id} has returned no files",
                "raftctl run --out 'frame_*.png' ... collects files",
            )
        downloads = Downloads(asked, client, into, None)
        for task in succeeded:  # before anything is written
            downloads.check(task)
        written = {task.task_id: [str(path) for path in await downloads.save(task)] for task in succeeded}
        output.emit(
            asked,
            output.one_or_all([{"task_id": task_id, "files": paths} for task_id, paths in written.items()]),
            [path for paths in written.values() for path in paths],
            downloads.summary,
        )
    if failed := [task.task_id for task in tasks if task.state is not TaskState.SUCCEEDED]:
        first, *others = failed
        subject = f"{first} and {count_of(len(others), 'other task')} have" if others else f"{first} has"
        raise TaskFailed(
            f"{subject} no output files, because only tasks that succeed return files",
            f"raftctl task info {first}",
        )
