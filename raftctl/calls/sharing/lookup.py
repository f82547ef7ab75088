"""Finds the `SharedDirectory` for a call, given its options and the working directory."""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import cache, lru_cache

from msgspec.structs import replace

from raftctl.base.start_directory import START_DIRECTORY
from raftctl.calls.sharing.directory import SharedDirectory
from raftctl.calls.sharing.options import DEFAULT_LIMIT_BYTES, Project, ShareOptions
from raftctl.calls.sharing.selection import InheritedFiles, Selection
from raftd.calls.copies.private_copy import PrivateCopy, current_copy
from raftd.calls.sharing.entries import name_below
from raftd.environment.runtime_env import MainProgram, SharedRoot
from raftd.environment.submitted_code import shared_root
from raftd.environment.user_modules import is_installed
from raftd.errors import InvalidRequest

_KEY_BYTES = 32


def find_directory(
    options: ShareOptions, cwd: str, modules: Mapping[str, str], main: MainProgram
) -> tuple[SharedDirectory, SharedRoot]:
    """Return the directory, and its description for a call that is made in `cwd`.

    Args:
        modules: the path of each file in the module bundle.
        main: its file is shared even if neither the bundle nor the project has it, unless it is installed.

    Raises:
        InvalidRequest: a pattern is outside the directory.
    """
    copy = current_copy()
    if copy is not None and (name := name_below(copy.tree.root, cwd)) is not None:
        directory = _inherit(copy)
        paths = (*directory.shared.paths, *copy.shared.paths)
        return directory, replace(copy.shared, key=directory.shared.key, paths=paths, cwd=os.fsencode(name))
    parent = shared_root() or SharedRoot(limit_bytes=DEFAULT_LIMIT_BYTES)
    patterns = tuple(map(os.fsdecode, parent.patterns)) if options.patterns is None else options.patterns
    root = cwd
    if options.project is not None:
        root = cwd = options.project.directory
    elif main.setup.source and START_DIRECTORY and name_below(START_DIRECTORY, cwd) is not None:
        root = START_DIRECTORY
    directory = _open(
        root, cwd, patterns, options.limit_bytes or parent.limit_bytes, options.project, os.getpid()
    )
    places = {name: place for name, path in modules.items() if (place := _find_place(root, path))}
    main_place = None if is_installed(main.file) else _find_place(root, main.file)
    directory.add_code(filter(None, [*places.values(), main_place]))
    return directory, replace(
        directory.shared,
        modules={os.fsencode(name): os.fsencode(place) for name, place in places.items()},
        has_all_modules=len(places) == len(modules),
    )


def _find_place(root: str, path: str) -> str | None:
    if not os.access(path, os.F_OK):  # deleted, so only the bundle has it
        return None
    return name_below(root, os.path.normpath(path)) or name_below(root, os.path.realpath(path))


def resolve_pattern(root: str, cwd: str, pattern: str) -> str:
    """Return a pattern relative to `root`. Raises InvalidRequest if it is outside."""
    path = os.path.normpath(os.path.join(cwd, pattern))
    if (name := name_below(root, path)) is None and (
        name := name_below(root, os.path.realpath(path))
    ) is None:
        hint = "link it into that directory and share the link, or use shared storage"
        raise InvalidRequest(f"cannot share {pattern!r}, which is outside {root}", hint, "share")
    return name


@cache
def _list_created(root: str) -> set[str]:
    """Return the names that calls have created in a directory, which the program's later pools share too."""
    return set()


@lru_cache(maxsize=8)
def _open(
    root: str, cwd: str, patterns: tuple[str, ...], limit_bytes: int, project: Project | None, pid: int
) -> SharedDirectory:
    """Return a directory that outlives its clients, so that their copies and uploads are reused."""
    names = [resolve_pattern(root, cwd, pattern) for pattern in patterns]
    cwd_name, logical = name_below(root, cwd) or "", os.environ.get("PWD", "")
    # In a task's child process, listing a directory would count as using it.
    is_private = name_below(root, os.path.realpath(os.path.expanduser("~"))) is not None
    lists_directories = not is_private and "RAFTD_TASK_ID" not in os.environ
    source = Selection(root, cwd_name, names, _list_created(root), lists_directories=lists_directories)
    source.add_code(project.names if project else ())
    paths = [root, *([logical] if logical not in ("", root) and os.path.realpath(logical) == root else [])]
    shared = SharedRoot(
        os.urandom(_KEY_BYTES),
        tuple(map(os.fsencode, paths)),
        os.fsencode(cwd_name),
        os.fsencode(name_below(root, START_DIRECTORY) or ""),
        patterns=tuple(map(os.fsencode, patterns)),
        limit_bytes=limit_bytes,
    )
    return SharedDirectory(root, shared, source, _list_created(root))


@cache
def _inherit(copy: PrivateCopy) -> SharedDirectory:
    root = copy.tree.root
    shared = replace(copy.shared, key=os.urandom(_KEY_BYTES), paths=(os.fsencode(root),))
    return SharedDirectory(root, shared, InheritedFiles(copy), set())
