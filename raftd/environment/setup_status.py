"""How far this interpreter has come in running its submitter's main file and initializer."""

from __future__ import annotations

from typing import Any

from msgspec import Struct


class _SetupProgress(Struct):
    """The status and side effects of this process's `Setup`.

    Attributes:
        is_done: whether the main script and initializer have both succeeded.
        cwd: the new working directory, if they changed it.
        max_tasks: how many tasks this process may run, or 0 for no limit.
        runs_jobs: whether this process runs background jobs, which cannot have an initializer.
        is_broken: whether this process lacks a module's state that its executor's calls need.
        shared: the definitions that the submitter's ``__main__`` has too, by name.
    """

    is_running: bool = False
    error: BaseException | None = None
    is_done: bool = False
    cwd: str = ""
    max_tasks: int = 0
    runs_jobs: bool = False
    is_broken: bool = False
    shared: dict[str, Any] = {}


SETUP = _SetupProgress()

MISMATCHED_PACKAGES: set[str] = set()
"""The import names of packages whose version here differs from the submitter's (``package_versions.compare``)."""
