"""Reserved names in ``TaskSpec.files`` and ``TaskSpec.env``, and escaping of non-UTF-8 file names."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

STDIN = "-"
"""The input file that holds a task's stdin when it is too large to inline."""

PROJECT = "project:/"
"""The input file that holds an archived Python project. The task runs with the packages in its lock file."""

PINNED_PREFIX = "blob:"
"""The prefix of blobs that a task keeps alive, but that are not staged as input files."""

MAP_INPUT = "blob:map-"
"""Input file prefix for the tasks of a named SDK ``map``."""

RUNTIME_ENV = "blob:runtime_env"
"""The encrypted blob that holds the submitter's runtime environment (``raftd.tasks.environment.runtime_env``)."""

RUNTIME_ENV_VARIABLE = "RAFTD_RUNTIME_ENV"
"""Holds the key that decrypts ``RUNTIME_ENV``, followed by ``:POSITION`` if several tasks share the blob."""

SCHEDULED_AT_VARIABLE = "RAFTD_SCHEDULED_AT"
"""Holds a cron run's scheduled time. The leader adds it to the submitted variables."""

PRIVATE_CWD = "private"
"""The ``cwd`` value that runs a task in a private temporary directory."""

SHELL_VARIABLE = "RAFTD_SHELL"
"""Holds the user's shell, for tasks whose arguments end with ``sh -c LINE``.

The node decides whether to substitute it for ``sh``, because only the node knows what is installed.

The value is encrypted, so clients also set ``TaskSpec.shell`` for display. Unlike ``env``, that field is not part of
the request digest.
"""

RELOADS_VARIABLE = "RAFTD_RELOADS"
"""Changes whenever the submitter's calls need new processes, as after reloading a module. Later values sort higher."""

GLOBALS_VARIABLE = "RAFTD_GLOBALS"
"""Changes whenever the submitter's calls need new copies of its globals. Nodes before 1.2 ignore it."""

SINGLE_CALL_VARIABLE = "RAFTD_SINGLE_CALL"
"""Marks a task whose result is one function call's, not a chunk's. Unlike a new field, it works in every format."""

BACKGROUND_JOB = "job"
"""The value of ``SINGLE_CALL_VARIABLE`` for an enqueued call. Version 1.1 ignores the value."""

NOT_IN_BACKUP = "not-in-backup"
"""The value of ``RUNTIME_ENV_VARIABLE`` if the runtime environment was omitted from a backup."""

INDEX_SEPARATOR = "//"

# Compiled lazily, because every raftctl command imports this module.
_SURROGATE = "[\udc80-\udcff]"
_ESCAPED = "\0([\x80-\xff])"


def split_runtime_env(value: str) -> tuple[str, str]:
    """Split the value of ``RUNTIME_ENV_VARIABLE`` into the key and the position, which may be empty."""
    key, _, position = value.rpartition(":")
    return (key, position) if position.isdecimal() else (value, "")


def name_for_index(index: int, name: str) -> str:
    """Scope a file name to one array task: ``7//a.csv`` for index 7 and ``a.csv``."""
    return f"{index}{INDEX_SEPARATOR}{name}"


def without_index(name: str) -> str:
    """Strip the prefix added by ``name_for_index``, if any: ``3//in.csv`` becomes ``in.csv``."""
    index, separator, suffix = name.partition(INDEX_SEPARATOR)
    return suffix if separator and index.isdecimal() else name


def input_files(files: Mapping[str, str]) -> dict[str, str]:
    """Filter ``TaskSpec.files`` down to input files and directories, dropping stdin and pinned blobs."""
    return {
        name: digest for name, digest in files.items() if name != STDIN and not name.startswith(PINNED_PREFIX)
    }


def is_upload(name: str) -> bool:
    """Return whether a name in ``TaskSpec.files`` is a user's file or directory, rather than a reserved name."""
    return name not in (STDIN, PROJECT) and not name.startswith(PINNED_PREFIX)


def files_for(files: Iterable[tuple[str, str]], array_index: int | None) -> dict[str, str]:
    """Return a task's file digests by name: the shared files, plus those scoped to its array index.

    Args:
        files: (name, digest) pairs, as in ``TaskSpec.files``.
        array_index: None if the task is not in an array.
    """
    digests = dict(files)
    if any(INDEX_SEPARATOR in name for name in digests):
        prefix = f"{array_index}{INDEX_SEPARATOR}"
        return {
            name.removeprefix(prefix): digest
            for name, digest in digests.items()
            if INDEX_SEPARATOR not in name or name.startswith(prefix)
        }
    return digests


def to_utf8(name: str) -> str:
    """Escape a file name so that it is valid UTF-8 in messages and in the log.

    ``os.fsdecode`` maps undecodable bytes to lone surrogates, which cannot be encoded. Each is replaced with a NUL
    followed by the byte's Latin-1 character. File names never contain NUL, so escaped names cannot collide.
    """
    return re.sub(_SURROGATE, lambda match: f"\0{chr(ord(match[0]) - 0xDC00)}", name)


def from_utf8(text: str) -> str:
    """Invert ``to_utf8``, returning the name as ``os.fsdecode`` would."""
    return re.sub(_ESCAPED, lambda match: chr(ord(match[1]) + 0xDC00), text)
