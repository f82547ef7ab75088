"""The Python environments of projects: built with uv from the lock file, once on each node, and kept for later tasks.

``<data>/environments`` contains for each environment, whose name is a digest of the lock file:

- ``DIGEST``: the environment. It is complete if it contains the file ``complete``
- ``DIGEST.lock``: a file that tasks lock while they use the environment, and while they build it

Slots import this module only for tasks that belong to a project.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from raftd.slot.work_dirs import remove_tree

KEPT = 10
"""The number of environments that a node keeps. If there are more, it deletes the least recently used ones."""

_UV = {"UV_NO_WRAP": "1"}
"""Keep each error of uv on one line: the last line is shown as the reason why the task has failed."""

Run = Callable[[Sequence[str], dict[str, str]], None]
"""Runs a program with these variables added to the task's environment. Raises an exception if the program fails."""


def find_uv(path: str) -> str | None:
    """Return the path of uv, or None.

    It may be installed beside the interpreter of this process, in a directory of the task's PATH, or in one of the
    node's PATH.

    Args:
        path: the task's PATH.
    """
    beside = Path(sys.executable).with_name("uv")
    return str(beside) if beside.exists() else shutil.which("uv", path=path) or shutil.which("uv")


@contextmanager
def environment(cache: Path, project: Path, uv: str, run: Run) -> Iterator[dict[str, str]]:
    """Yield the environment variables with which a program uses the packages of a project.

    The packages are installed in a virtual environment. If this node does not have it yet, build it. Meanwhile, other
    tasks that need the same one wait.

    Args:
        cache: the directory of all virtual environments.
        project: the directory with the files of the project.
        uv: the path of uv.
        run: runs uv. If it raises an exception, the environment is built again for the next task.
    """
    digest = _digest(project)
    directory, complete = cache / digest, cache / digest / "complete"
    cache.mkdir(exist_ok=True)
    with open(f"{directory}.lock", "w") as lock:
        while True:
            # Keep this lock until the task has ended, so that no other task deletes the environment.
            fcntl.flock(lock, fcntl.LOCK_SH)
            if complete.exists():
                break
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not complete.exists():
                remove_tree(directory)
                _build(directory, project, uv, run)
                complete.touch()
        os.utime(complete)
        _remove_old(cache)
        path = os.pathsep.join(map(str, (project, project / "src")))
        yield {"VIRTUAL_ENV": str(directory), "PYTHONPATH": path}


def _digest(project: Path) -> str:
    """Return a digest of the Python version and of the files that list the packages of the project."""
    digest = hashlib.sha256(sys.version.encode())
    for name in ("uv.lock", "requirements.txt", "pyproject.toml", ".python-version"):
        if (project / name).is_file():
            digest.update(f"\0{name}\0".encode() + (project / name).read_bytes())
    return digest.hexdigest()[:32]


def _base_path() -> str:
    """Return PATH with the directory of raftd's interpreter first, so that uv chooses the same version of Python."""
    interpreter: str = getattr(sys, "_base_executable", sys.executable)
    return os.pathsep.join((os.path.dirname(interpreter), os.environ.get("PATH", os.defpath)))


def _build(directory: Path, project: Path, uv: str, run: Run) -> None:
    """Install the packages that the project needs. Its own modules are not installed: they come with each task."""
    if (project / "uv.lock").exists():
        sync = ("sync", "--quiet", "--frozen", "--no-dev", "--no-install-project")
        run((uv, *sync), _UV | {"UV_PROJECT_ENVIRONMENT": str(directory), "PATH": _base_path()})
        return
    run((uv, "venv", "--quiet", str(directory)), _UV | {"PATH": _base_path()})
    run((uv, "pip", "install", "--quiet", "--python", str(directory), "-r", "requirements.txt"), _UV)


def _remove_old(cache: Path) -> None:
    """Delete the least recently used environments, except those that tasks are using."""
    for complete in sorted(cache.glob("*/complete"), key=_used_at, reverse=True)[KEPT:]:
        with open(f"{complete.parent}.lock", "w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            complete.unlink(missing_ok=True)  # first, so that no task uses an incomplete environment
            remove_tree(complete.parent)


def _used_at(complete: Path) -> float:
    try:
        return complete.stat().st_mtime
    except FileNotFoundError:  # another slot has just deleted this environment
        return 0.0
