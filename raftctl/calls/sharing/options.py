"""The options that select what calls see of the program's directory."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from raftctl.base.record import Record
from raftctl.client.blobs.inputs import resolve_project
from raftctl.client.blobs.projects import list_project_files
from raftd.base.paths import is_dir
from raftd.errors import InvalidRequest
from raftd.spec.resources import MIB, parse_memory_mib

SHARE_OPTIONS = frozenset(("share", "share_limit"))

DEFAULT_LIMIT_BYTES = 100 * MIB
"""Each process has its own copy, so a node needs this much disk space per slot."""


class Project(Record):
    """A project's real directory, and the names of the files that were uploaded from it."""

    directory: str
    names: frozenset[str]


class ShareOptions(Record):
    """What the user shares. A nested call inherits what is None.

    Attributes:
        patterns: paths and glob patterns, relative to the working directory or the project.
    """

    patterns: tuple[str, ...] | None = None
    limit_bytes: int | None = None
    project: Project | None = None


def update_options(
    options: ShareOptions, changes: Mapping[str, Any], project: Project | None
) -> ShareOptions:
    """Apply a user's `SHARE_OPTIONS`. Raises TypeError or InvalidRequest."""
    return ShareOptions(
        _parse_patterns(changes["share"]) if "share" in changes else options.patterns,
        _parse_limit(changes["share_limit"]) if "share_limit" in changes else options.limit_bytes,
        project or options.project,
    )


def _parse_patterns(value: Any) -> tuple[str, ...]:
    values = [value] if isinstance(value, str | os.PathLike) else () if value is None else value
    if not isinstance(values, Iterable) or isinstance(values, bytes):
        raise TypeError(f'share must be a path or a list of paths, not {value!r}; try: share="."')
    patterns = tuple(os.path.normpath(os.fsdecode(pattern)) for pattern in values)
    for pattern in patterns:
        if "**" in pattern:
            raise InvalidRequest(f"cannot share {pattern!r}", "a directory, or * for one level", "share")
    return patterns


def _parse_limit(value: Any) -> int:
    try:
        return parse_memory_mib(str(value)) * MIB
    except InvalidRequest:
        message = f"invalid size {value!r}: expected a number and a unit"
        raise InvalidRequest(message, '"500M" or "2G"', "share_limit") from None


def describe_project(project: str | os.PathLike[str]) -> Project:
    """List a project, which is a directory or a script. Raises like ``Client.upload_files``."""
    path = Path(project)
    files = list_project_files(path, resolve_project(path, (), ())).files
    if is_dir(path):
        return Project(os.path.realpath(path), frozenset(files))
    name = next(name for name, file in files.items() if file == path.resolve())
    return Project(str(path.resolve().parents[name.count("/")]), frozenset(files))
