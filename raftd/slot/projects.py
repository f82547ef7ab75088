"""The Python environments of projects: built with uv from the lock file, once on each node, and kept for later tasks.

An environment never changes after it is built, and never refers to the copy of the project from which it was built.
So *local packages*, which are directories of the project, are not installed: each task imports them from its own copy.

``<data>/environments`` contains for each environment, whose name is a digest of the files that list its packages:

- ``DIGEST``: the environment. It is complete if it contains the file ``complete``. ``local`` lists the local packages
- ``DIGEST.lock``: a file that tasks lock while they use the environment
- ``DIGEST.build``: a file that a task locks while it builds the environment

Slots import this module only for tasks that belong to a project.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import shlex
import shutil
import sys
import tomllib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from raftd.slot.work_dirs import remove_tree
from raftd.tasks.context import TaskFailed

MAX_ENVIRONMENTS = 10
"""The number of environments that a node keeps. If there are more, it deletes the least recently used ones."""

_UV_ENV = {"UV_NO_WRAP": "1"}
"""Keep each error of uv on one line: the last line is shown as the reason why the task has failed."""

_SDK, _SDK_DIR = "raft-scheduler", Path(__file__).parents[2]
"""A project that needs this package gets the node's. No index has it, and its wheel is on the submitter's machine."""

_SDK_REQUIREMENT = re.compile(rb"^[^#\n]*\braft[-_]scheduler\b", re.MULTILINE | re.IGNORECASE)

_MANIFESTS = (
    "uv.lock",
    "uv.toml",
    ".python-version",
    "requirements.txt",
    "pyproject.toml",
    "setup.py",
    "setup.cfg",
)

_FILE_REFERENCE = re.compile(
    r"\s*(?:(-[rc]|--requirements?|--constraints?)[\s=]*|\S+\s*@\s*)?(?:file:)?([^#;]*)"
)
"""A line of requirements: the option that includes a file, if any, and what may be a path."""

# A line with #! cannot name an interpreter whose path is long or has spaces.
_LAUNCHER = """#!/bin/sh
'''exec' {python} "$0" "$@"
' '''
import pkgutil, sys
main = pkgutil.resolve_name({function!r})
if __name__ == "__main__":
    sys.exit(main())
"""

Run = Callable[[Sequence[str], dict[str, str]], None]
"""Runs a program with these variables added to the task's environment. Raises an exception if the program fails."""


def find_uv(path: str) -> str | None:
    """Return the path of uv, or None.

    It may be installed beside the interpreter of this process, in a directory of the task's PATH, in one of the
    node's PATH, or where its installer puts it. Over ssh and under systemd, that is not on the PATH.

    Args:
        path: the task's PATH.
    """
    install_dirs = map(os.path.expanduser, ("~/.local/bin", "~/.cargo/bin"))
    directories = os.path.dirname(sys.executable), path, *os.get_exec_path(), *install_dirs
    return shutil.which("uv", path=os.pathsep.join(directories))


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
        # Keep this lock until the task has ended, so that no other task deletes the environment.
        fcntl.flock(lock, fcntl.LOCK_SH)
        with open(f"{directory}.build", "w") as build_lock:
            fcntl.flock(build_lock, fcntl.LOCK_EX)
            if not complete.exists():
                remove_tree(directory)
                _build(directory, project, uv, run)
                complete.touch()
        os.utime(complete)
        _evict_lru(cache)
        local = json.loads((directory / "local").read_bytes())
        path = os.pathsep.join(str(project / package / subdir) for package in local for subdir in ("", "src"))
        yield {"VIRTUAL_ENV": str(directory), "PYTHONPATH": path}


def _inputs(project: Path) -> set[Path]:
    """Return the files that determine the packages of a project: lists, the files that they name, and wheels."""
    inputs = {
        Path(directory, name)
        for directory, _, names in os.walk(project)
        for name in names
        if name in _MANIFESTS or name.endswith(".whl")
    }
    manifests = [project / "requirements.txt"]
    for file in filter(os.path.isfile, manifests):  # the loop appends to the list
        data = file.read_bytes()
        text = data.decode(json.detect_encoding(data), "replace")  # PowerShell writes UTF-16
        for line in filter(None, map(_FILE_REFERENCE.match, re.sub(r"\\\r?\n", "", text).splitlines())):
            path = Path(os.path.normpath((file.parent if line[1] else project) / line[2].strip(" \t'\"")))
            inputs.add(path)
            if line[1] and path not in manifests:
                manifests.append(path)
    return set(filter(os.path.isfile, inputs))


def _digest(project: Path) -> str:
    """Return a digest of all that an environment is built from."""
    digest = hashlib.sha256(os.fsencode(f"{sys.version} {_SDK_DIR}"))
    for file in sorted(_inputs(project)):
        digest.update(os.fsencode(f"\0{str(file).removeprefix(str(project))}\0"))
        with file.open("rb") as content:
            digest.update(hashlib.file_digest(content, "sha256").digest())
    return digest.hexdigest()[:32]


def _select_python(project: Path) -> dict[str, str]:
    """Return the variables with which uv takes the Python of raftd, unless the project may need another one."""
    interpreter: str = getattr(sys, "_base_executable", sys.executable)
    env = {"PATH": os.pathsep.join((os.path.dirname(interpreter), os.environ.get("PATH", os.defpath)))}
    metadata = _read_toml(project, "uv.lock") or _read_toml(project, "pyproject.toml").get("project", {})
    minimum = re.fullmatch(r">= *3\.(\d+)", str(metadata.get("requires-python", ">=3.0")))
    if minimum and int(minimum[1]) <= sys.version_info.minor and not (project / ".python-version").exists():
        env["UV_PYTHON"] = interpreter  # on the PATH, uv finds /usr/bin/python3 before /usr/bin/python3.12
    return env


def _build(directory: Path, project: Path, uv: str, run: Run) -> None:
    """Install the packages that the project needs, and launchers for the scripts of its local packages."""
    needs_sdk = any(
        _SDK_REQUIREMENT.search(file.read_bytes()) for file in _inputs(project) if file.suffix != ".whl"
    )
    if (project / "uv.lock").exists():
        local = _install_locked(directory, project, uv, run)
    else:
        local = _install_requirements(directory, project, uv, run, needs_sdk)
    local = list(dict.fromkeys([".", *local]))
    (directory / "local").write_text(json.dumps(local))
    for packages in directory.glob("lib/*/site-packages") if needs_sdk else ():
        for name in ("raftd", "raftctl"):
            (packages / name).symlink_to(_SDK_DIR / name)
    python = shlex.quote(str(directory / "bin" / "python"))
    for package in reversed(local):  # the project's own script replaces another one with its name
        metadata = _read_toml(project, f"{package}/pyproject.toml").get("project", {})
        for name, function in (metadata.get("gui-scripts", {}) | metadata.get("scripts", {})).items():
            launcher = directory / "bin" / os.path.basename(name)
            launcher.unlink(missing_ok=True)  # it may be a link to a file outside of the environment
            launcher.write_text(_LAUNCHER.format(python=python, function=re.sub(r"\s|\[.*", "", function)))
            launcher.chmod(0o755)


def _install_locked(directory: Path, project: Path, uv: str, run: Run) -> list[str]:
    """Install the packages of ``uv.lock``, except the local ones. Return the paths of these."""
    local = {
        package["name"]: relative
        for package in _read_toml(project, "uv.lock").get("package", ())
        for kind, path in package.get("source", {}).items()
        if kind in ("editable", "directory", "virtual") and (relative := _local_path(project, path))
    }
    exclusions = (f"--no-install-package={name}" for name in (_SDK, *local))
    sync = ("sync", "--quiet", "--frozen", "--no-dev", "--no-install-project", *exclusions)
    run((uv, *sync), _UV_ENV | {"UV_PROJECT_ENVIRONMENT": str(directory)} | _select_python(project))
    return list(local.values())


def _install_requirements(directory: Path, project: Path, uv: str, run: Run, needs_sdk: bool) -> list[str]:
    """Install the packages of ``requirements.txt``, except the local ones. Return the paths of these."""
    run((uv, "venv", "--quiet", str(directory)), _UV_ENV | _select_python(project))
    options, args = ("--quiet", "--python", str(directory)), ["-r", "requirements.txt"]
    if needs_sdk:
        from importlib.metadata import requires  # not at the top, because it loads slowly

        override = directory / "override.txt"
        override.write_text(f"{_SDK}; sys_platform == 'never'")
        args += ["--override", override.as_uri(), *(requires(_SDK) or ())]  # uv splits a path at spaces
    run((uv, "pip", "install", *options, *args), _UV_ENV)
    # Only uv can tell which packages are local, and what they need. So remove them afterwards (PEP 610).
    local = {
        origin.parent.name.partition("-")[0]: relative
        for origin in sorted(directory.glob("lib/*/site-packages/*/direct_url.json"))
        if (relative := _local_path(project, unquote(urlsplit(json.loads(origin.read_bytes())["url"]).path)))
    }
    if local:
        run((uv, "pip", "uninstall", *options, *local), _UV_ENV)
    return list(local.values())


def _local_path(project: Path, path: str) -> str:
    """Return a path relative to the project; empty if it is not a directory of the project."""
    root, target = project.resolve(), (project / path).resolve()
    return str(target.relative_to(root)) if target.is_relative_to(root) and target.is_dir() else ""


def _read_toml(project: Path, name: str) -> dict[str, Any]:
    try:
        return tomllib.loads((project / name).read_text("utf-8-sig")) if (project / name).exists() else {}
    except ValueError as error:
        raise TaskFailed(f"{name} of the project is not valid TOML: {error}") from None


def _evict_lru(cache: Path) -> None:
    """Delete the least recently used environments, except those that tasks are using."""
    for complete in sorted(cache.glob("*/complete"), key=_used_at, reverse=True)[MAX_ENVIRONMENTS:]:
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
