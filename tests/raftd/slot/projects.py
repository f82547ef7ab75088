"""Creates Python projects and attaches them to assignments."""

from pathlib import Path

from msgspec.structs import replace

from raftd.scheduler.state.attach import Assignment
from raftd.spec.file_names import PROJECT
from raftd.tasks.files import list_files, pack
from tests.raftd.executor.fakes import ExecutorHarness


async def with_project(harness: ExecutorHarness, directory: Path, task: Assignment) -> Assignment:
    """Store this directory as a Python project, and return the task with the project as an input."""
    archive = directory.with_suffix(".tar")
    archive.unlink(missing_ok=True)
    pack(list_files(directory), archive)
    digest = (await harness.store.put(archive.read_bytes())).digest
    return replace(task, files={PROJECT: digest})


def write_files(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
