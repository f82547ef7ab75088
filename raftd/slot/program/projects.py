"""A per-node cache of project virtualenvs, built with uv from the lock file.

An environment is immutable and never refers to the project copy that it was built from. *Local packages* (directories
inside the project) are therefore not installed: each task imports them from its own copy.

Environments live in ``<data>/environments``, keyed by a digest of the project's dependency manifests:

- ``DIGEST``: the virtualenv. The file ``complete`` marks a synced build, and ``local`` lists the local packages.
- ``DIGEST.lock``: a shared lock, held while a task uses the environment.
- ``DIGEST.build``: an exclusive lock, held during the build.

Slots import this module lazily.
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
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from raftd import __version__
from raftd.base.durability import remove_file, sync_file_systems
from raftd.base.paths import exists, is_dir, is_file
from raftd.slot.attempt.work_dirs import remove_tree
from raftd.slot.program import uv_cache
from raftd.tasks.context import AttemptFailed

MAX_ENVIRONMENTS = 10
"""The cache size. The least recently used environments are evicted first."""

_UV_ENV = {"UV_NO_WRAP": "1"}
"""Keep uv's errors on one line, because the last line becomes the task's failure reason."""

_SDK, _SDK_DIR = "raft-scheduler", Path(__file__).parents[3]
"""Projects use the node's copy of this package. It is in no index, and its wheel is on the submitter's machine."""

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

_FILE_REF = re.compile(r"\s*(?:(-[rc]|--requirements?|--constraints?)[\s=]*|\S+\s*@\s*)?(?:file:)?([^#;]*)")
"""Parses a requirements line into an optional include flag and a possible path."""

# Go through sh, because a shebang cannot hold a long path or one with spaces.
_LAUNCHER = """#!/bin/sh
'''exec' {python} "$0" "$@"
' '''
import pkgutil, sys
main = pkgutil.resolve_name({function!r})
if __name__ == "__main__":
    sys.exit(main())
"""

Runner = Callable[[Sequence[str], dict[str, str]], None]
"""Runs a command with extra environment variables, and raises if it fails."""


def find_uv(path: str) -> str | None:
    """Locate the uv executable, or return None.

    Search next to this Python, on the task's PATH (``path``), on the node's PATH, and finally in the installer's
    default directories, which are not on the PATH under ssh or systemd.
    """
    install_dirs = map(os.path.expanduser, ("~/.local/bin", "~/.cargo/bin"))
    directories = os.path.dirname(sys.executable), path, *os.get_exec_path(), *install_dirs
    return shutil.which("uv", path=os.pathsep.join(directories))


@contextmanager
def environment(
    cache: Path, project: Path, uv: str, run: Runner, env: Mapping[bytes, bytes] = os.environb
) -> Iterator[dict[str, str]]:
    """Yield the variables that activate a project's virtualenv.

    On a cache miss, one task builds the environment while the others that need it wait.

    Args:
        cache: the cache directory.
        project: the project directory.
        uv: the uv executable.
        run: runs uv. If it raises, the next task rebuilds the environment.
        env: the environment variables that uv inherits.
    """
    digest = _cache_key(project)
    directory, marker = cache / digest, cache / digest / "complete"
    cache.mkdir(exist_ok=True)
    with _lock(cache / f"{digest}.lock", fcntl.LOCK_SH):  # prevents eviction until the task finishes
        with _lock(cache / f"{digest}.build", fcntl.LOCK_EX):
            try:
                if not exists(marker):
                    remove_tree(directory)
                    _build_durably(directory, project, uv, run, uv_cache.locate(env))
                marker.touch()
            finally:
                if not exists(marker):
                    remove_tree(directory)
                _prune(cache)
        roots = json.loads((directory / "local").read_bytes())
        path = os.pathsep.join(str(project / package / subdir) for package in roots for subdir in ("", "src"))
        yield {"VIRTUAL_ENV": str(directory), "PYTHONPATH": path}


def _build_inputs(project: Path) -> set[Path]:
    """Return the files that determine a project's dependencies: manifests, the files they reference, and wheels."""
    inputs = {
        Path(directory, name)
        for directory, _, names in os.walk(project)
        for name in names
        if name in _MANIFESTS or name.endswith(".whl")
    }
    manifests = [project / "requirements.txt"]
    for file in filter(is_file, manifests):  # the list grows during iteration
        data = file.read_bytes()
        text = data.decode(json.detect_encoding(data), "replace")  # PowerShell writes UTF-16
        for line in filter(None, map(_FILE_REF.match, re.sub(r"\\\r?\n", "", text).splitlines())):
            path = Path(os.path.normpath((file.parent if line[1] else project) / line[2].strip(" \t'\"")))
            inputs.add(path)
            if line[1] and path not in manifests:
                manifests.append(path)
    return set(filter(is_file, inputs))


def _cache_key(project: Path) -> str:
    """Return the cache key, which covers all build inputs. Our own version determines the SDK's dependencies."""
    digest = hashlib.sha256(os.fsencode(f"{sys.version} {_SDK_DIR} {__version__}"))
    for file in sorted(_build_inputs(project)):
        digest.update(os.fsencode(f"\0{str(file).removeprefix(str(project))}\0"))
        with file.open("rb") as content:
            digest.update(hashlib.file_digest(content, "sha256").digest())
    return digest.hexdigest()[:32]


def _select_python(project: Path) -> dict[str, str]:
    """Return variables that steer uv to raftd's Python, unless the project may require a different one."""
    interpreter: str = getattr(sys, "_base_executable", sys.executable)
    env = {"PATH": os.pathsep.join((os.path.dirname(interpreter), os.environ.get("PATH", os.defpath)))}
    metadata = _read_toml(project, "uv.lock") or _read_toml(project, "pyproject.toml").get("project", {})
    minimum = re.fullmatch(r">= *3\.(\d+)", str(metadata.get("requires-python", ">=3.0")))
    if minimum and int(minimum[1]) <= sys.version_info.minor and not exists(project / ".python-version"):
        env["UV_PYTHON"] = interpreter  # on PATH, uv prefers python3 to python3.12
    return env


def _build_durably(directory: Path, project: Path, uv: str, run: Runner, uv_cache_dir: Path) -> None:
    """Build and sync an environment. Bypass uv's cache if it is corrupt: it belongs to the user, so we keep it."""
    if (corrupt_file := uv_cache.find_empty_metadata(uv_cache_dir)) is None:
        _build(directory, project, uv, run)
        corrupt_file = uv_cache.find_truncated_file(directory)
    if corrupt_file is not None:
        problem = f"bypassing uv's cache, because {corrupt_file} is truncated"
        print(f"raftd: {problem}; to repair it, run on this node: uv cache clean", file=sys.stderr)
        remove_tree(directory)
        _build(directory, project, uv, lambda argv, variables: run(argv, variables | {"UV_NO_CACHE": "1"}))
    sync_file_systems([directory, uv_cache_dir])


def _build(directory: Path, project: Path, uv: str, run: Runner) -> None:
    """Install the project's dependencies, and launchers for its local packages' scripts."""
    needs_sdk = any(
        _SDK_REQUIREMENT.search(file.read_bytes()) for file in _build_inputs(project) if file.suffix != ".whl"
    )
    if exists(project / "uv.lock"):
        roots = _install_locked(directory, project, uv, run)
    else:
        roots = _install_requirements(directory, project, uv, run, needs_sdk)
    roots = list(dict.fromkeys([".", *roots]))
    (directory / "local").write_text(json.dumps(roots))
    for packages in directory.glob("lib/*/site-packages") if needs_sdk else ():
        for name in ("raftd", "raftctl"):
            (packages / name).symlink_to(_SDK_DIR / name)
    python = shlex.quote(str(directory / "bin" / "python"))
    for package in reversed(roots):  # the root project wins name conflicts
        metadata = _read_toml(project, f"{package}/pyproject.toml").get("project", {})
        for name, function in (metadata.get("gui-scripts", {}) | metadata.get("scripts", {})).items():
            launcher = directory / "bin" / os.path.basename(name)
            launcher.unlink(missing_ok=True)  # it may link to a file outside the environment
            launcher.write_text(_LAUNCHER.format(python=python, function=re.sub(r"\s|\[.*", "", function)))
            launcher.chmod(0o755)


def _install_locked(directory: Path, project: Path, uv: str, run: Runner) -> list[str]:
    """Install from ``uv.lock``, skipping local packages. Return their paths."""
    roots = {
        package["name"]: relative
        for package in _read_toml(project, "uv.lock").get("package", ())
        for kind, path in package.get("source", {}).items()
        if kind in ("editable", "directory", "virtual") and (relative := _local_path(project, path))
    }
    exclusions = (f"--no-install-package={name}" for name in (_SDK, *roots))
    sync = ("sync", "--quiet", "--frozen", "--no-dev", "--no-install-project", *exclusions)
    run((uv, *sync), _UV_ENV | {"UV_PROJECT_ENVIRONMENT": str(directory)} | _select_python(project))
    return list(roots.values())


def _install_requirements(directory: Path, project: Path, uv: str, run: Runner, needs_sdk: bool) -> list[str]:
    """Install from ``requirements.txt``, excluding local packages. Return their paths."""
    run((uv, "venv", "--quiet", str(directory)), _UV_ENV | _select_python(project))
    options, args = ("--quiet", "--python", str(directory)), ["-r", "requirements.txt"]
    if needs_sdk:
        from importlib.metadata import requires  # lazy: slow to import

        override = directory / "override.txt"
        override.write_text(f"{_SDK}; sys_platform == 'never'")
        args += ["--override", override.as_uri(), *(requires(_SDK) or ())]  # uv splits paths at spaces
    run((uv, "pip", "install", *options, *args), _UV_ENV)
    # Only uv can resolve local packages and their dependencies, so uninstall them afterwards (PEP 610).
    roots = {
        origin.parent.name.partition("-")[0]: relative
        for origin in sorted(directory.glob("lib/*/site-packages/*/direct_url.json"))
        if (relative := _local_path(project, unquote(urlsplit(json.loads(origin.read_bytes())["url"]).path)))
    }
    if roots:
        run((uv, "pip", "uninstall", *options, *roots), _UV_ENV)
    return list(roots.values())


def _local_path(project: Path, path: str) -> str:
    """Return ``path`` relative to the project, or "" if it is not a directory inside it."""
    root, target = project.resolve(), (project / path).resolve()
    return str(target.relative_to(root)) if target.is_relative_to(root) and is_dir(target) else ""


def _read_toml(project: Path, name: str) -> dict[str, Any]:
    try:
        return tomllib.loads((project / name).read_text("utf-8-sig")) if exists(project / name) else {}
    except ValueError as error:
        raise AttemptFailed(f"the project's {name} is not valid TOML: {error}") from None


@contextmanager
def _lock(path: Path, operation: int) -> Iterator[None]:
    """Hold a file lock. Retry if the previous holder deleted the file, since locking that would exclude nobody."""
    while True:
        with path.open("w") as file:
            fcntl.flock(file, operation)
            try:
                is_current = os.path.samestat(path.stat(), os.fstat(file.fileno()))
            except FileNotFoundError:
                continue
            if is_current:
                yield
                return


def _prune(cache: Path) -> None:
    """Delete incomplete and least recently used environments with their lock files, skipping any that are in use."""
    recent = sorted(cache.glob("*/complete"), key=_last_used_time, reverse=True)[:MAX_ENVIRONMENTS]
    for lock in cache.glob("*.lock"):
        if (marker := cache / lock.stem / "complete") not in recent:
            with suppress(BlockingIOError), _lock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB):
                remove_file(marker)  # first, so that no task uses a partial environment
                remove_tree(marker.parent)
                lock.with_suffix(".build").unlink(missing_ok=True)
                lock.unlink()


def _last_used_time(marker: Path) -> float:
    try:
        return marker.stat().st_mtime
    except FileNotFoundError:  # evicted concurrently by another slot
        return 0.0
