"""Creates Python projects and attaches them to assignments."""

from pathlib import Path
from typing import Any

from msgspec import json
from msgspec.structs import replace

from raftd.environment.projects import OPTIONS_FILE, ProjectOptions
from raftd.files.packing import pack
from raftd.files.trees import list_files
from raftd.scheduler.attach.messages import Assignment
from raftd.spec.file_names import PROJECT
from tests.raftd.executor.fakes import ExecutorHarness

LOCK = """
[[package]]
name = "app"
source = { editable = "." }
optional-dependencies = { plot = [{ name = "fancy-plots" }] }
metadata = { provides-extras = ["plot", "empty"], requires-dev = { dev = [{ name = "linter" }] } }
"""
"""A ``uv.lock`` with the extras "plot" and "empty", and the group "dev"."""


def format_script(metadata: str, code: str = "") -> str:
    """Return a script with this inline metadata."""
    lines = "".join(f"# {line}".rstrip() + "\n" for line in metadata.splitlines())
    return f"# /// script\n{lines}# ///\n{code}"


def write_options(directory: Path, **options: Any) -> None:
    """Add `ProjectOptions` to a project, as a client adds them to its archive."""
    (directory / OPTIONS_FILE).write_bytes(json.encode(ProjectOptions(**options)))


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
