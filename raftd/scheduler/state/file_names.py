"""Names with a special meaning in ``TaskSpec.files`` and ``TaskSpec.env``, and names of files that are not UTF-8."""

from __future__ import annotations

import re
from collections.abc import Iterable

INLINE_BYTES = 256 * 1024
"""A pickled call or standard input up to this size is stored in the task's record. A larger one is a blob."""

STDOUT_RESULT_BYTES = 4_096
"""The result of a program is the end of its stdout, up to this size."""

STDIN = "-"
"""If the standard input of a task is too large for the task's record, it is one of the task's files, with this name."""

PROJECT = "project:/"
"""The input file with this name is an archive of the directory of a user's Python project.

The task runs with the packages that the lock file of the project names.
"""

MAP_INPUT = "blob:map-"
"""The tasks of a named ``map`` of the SDK have a file whose name begins with this."""

SURROUNDINGS = "blob:surroundings"
"""The name of the blob with the environment of the submitter (``raftd.tasks.surroundings``). The blob is encrypted.

This blob is kept as long as the record of the task. So a failed task can be submitted again with its environment.
"""

SURROUNDINGS_VARIABLE = "RAFTD_SURROUNDINGS"
"""The variable in ``TaskSpec.env`` that a node needs to read the environment of the submitter.

It contains the key of the blob ``SURROUNDINGS``. If several tasks share the blob, a colon and the position of this task
follow.
"""

SHELL_VARIABLE = "RAFTD_SHELL"
"""The variable in ``TaskSpec.env`` with the shell of the user, for a task whose arguments end with ``sh -c LINE``.

The node decides whether this shell replaces ``sh``, because only the node knows which programs it has.
"""

RELOADS_VARIABLE = "RAFTD_RELOADS"
"""The variable in ``TaskSpec.env`` that changes when the submitter reloads a module. Later values sort higher."""

NOT_IN_BACKUP = "not-in-backup"
"""The value of ``SURROUNDINGS_VARIABLE`` in a task whose environment was left out of a backup."""

_INDEX_SEPARATOR = "//"

# These patterns are compiled at their first use, because every command of raftctl imports this module.
_SURROGATE = "[\udc80-\udcff]"
_ESCAPED = "\0([\x80-\xff])"


def split_surroundings(value: str) -> tuple[str, str]:
    """Split the value of ``SURROUNDINGS_VARIABLE`` into the key and the position, which may be empty."""
    key, _, position = value.rpartition(":")
    return (key, position) if position.isdecimal() else (value, "")


def name_for_index(index: int, name: str) -> str:
    """Return the name of a file that only one task of an array gets: ``7//a.csv`` for index 7 and ``a.csv``."""
    return f"{index}{_INDEX_SEPARATOR}{name}"


def without_index(name: str) -> str:
    """Remove the index that ``name_for_index`` adds: return ``in.csv`` for ``3//in.csv``, and also for ``in.csv``."""
    index, separator, suffix = name.partition(_INDEX_SEPARATOR)
    return suffix if separator and index.isdecimal() else name


def files_for(files: Iterable[tuple[str, str]], array_index: int | None) -> dict[str, str]:
    """Return the files of a task by name. A task of an array gets the files for all tasks, and those for its index.

    Args:
        files: names and digests, as in ``TaskSpec.files``.
        array_index: the index of the task; None if it is not part of an array.
    """
    digests = dict(files)
    if any(_INDEX_SEPARATOR in name for name in digests):
        prefix = f"{array_index}{_INDEX_SEPARATOR}"
        return {
            name.removeprefix(prefix): digest
            for name, digest in digests.items()
            if _INDEX_SEPARATOR not in name or name.startswith(prefix)
        }
    return digests


def to_utf8(name: str) -> str:
    """Return the name of a file as text that messages and the log can contain. ``from_utf8`` is the inverse.

    The name of a file can contain bytes that are not UTF-8. ``os.fsdecode`` returns a surrogate for each of them, which
    cannot be encoded. This function replaces it by a zero byte and the character with the number of the byte. So the
    text is never equal to that of another file, because no name contains a zero byte.
    """
    return re.sub(_SURROGATE, lambda match: f"\0{chr(ord(match[0]) - 0xDC00)}", name)


def from_utf8(text: str) -> str:
    """Return the name of a file as ``os.fsdecode`` returns it."""
    return re.sub(_ESCAPED, lambda match: chr(ord(match[1]) + 0xDC00), text)
