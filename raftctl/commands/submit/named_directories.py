"""Finds the local directories that a command names, but that its private directory would lack."""

import glob
import os
import re
import shlex
from collections.abc import Callable, Collection, Iterator
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

from raftctl.base.failures import format_os_error
from raftctl.base.git_ignore import GitIgnore
from raftctl.base.text import sanitize
from raftctl.cli.options import GlobalOptions
from raftctl.cli.output import notify
from raftctl.client.blobs.inputs import input_name, is_renamed
from raftctl.client.submission import Submission
from raftctl.commands.submit.command_words import Word, list_first_command
from raftctl.commands.submit.named_files import describe_private, fill_words, is_supplied, iter_commands
from raftctl.errors import UsageError
from raftd.files.names import TASK_DIR
from raftd.files.trees import iter_files
from raftd.spec.file_names import name_for_index, without_index

MAX_DIRECTORY_MIB = 100
"""A larger directory needs ``--in``, because an argument such as ``train`` may only happen to be its name."""

_NAME_ONLY_PROGRAMS = ("echo", "mkdir", "rm", "rmdir")
"""They name a directory without needing its contents."""

_SCRATCH_OPTION = r"-([\w-]*[-_])?(log|logging|cache|te?mp|scratch)([-_]?dir)?(=|$)"
"""Matches an option such as ``--logdir``, whose directory is usually neither an input nor a result."""

_GENERATED_NAMES = frozenset(("__pycache__", ".gitignore", ".gitkeep", ".DS_Store"))
"""They are hidden or git-ignored, but so common that they must not keep a directory from being uploaded."""


def find_named_directories(
    options: GlobalOptions, submission: Submission, inputs: Collection[str]
) -> dict[str, Path]:
    """Return the directories to upload for a program that runs in a private directory, like `resolve_inputs`.

    A program that lists a missing directory often succeeds with no data. One that cannot be uploaded implicitly gets
    only a note if the program may just write there, and nothing that it writes would be lost.

    Raises:
        UsageError: the task would lack a directory if it reads it, and lose it if it writes it.
    """
    get_ignore = cache(lambda: GitIgnore(Path()))
    find_obstacle = cache(lambda name: _find_obstacle(name, get_ignore))
    found: dict[str, Path] = {}
    has_warned = False
    for index, name, is_scratch in _iter_missing(submission, set(map(without_index, inputs))):
        if not (obstacle := find_obstacle(name)):
            key = input_name(Path(name))
            found[key if index is None else name_for_index(index, key)] = Path(name)
            continue
        quoted = sanitize(shlex.quote(name))
        problem = f"the command names the directory {name}, which is not uploaded automatically: {obstacle}"
        if submission.outputs and not is_scratch:
            raise UsageError(
                sanitize(problem), f"--in {quoted} if the task reads it, or --out {quoted} if it writes it"
            )
        if not has_warned:
            notify(options, f"note: {sanitize(problem)}; if the task reads it: --in {quoted}")
            has_warned = True
    return found


def _iter_missing(submission: Submission, inputs: Collection[str]) -> Iterator[tuple[int | None, str, bool]]:
    """Yield the array index, the name, and whether it follows a scratch option, for each directory that is missing.

    Only the first command counts, as it may create what later ones name.
    """
    program, *words = command = list_first_command(submission.args) or [Word("")]
    if program.text in _NAME_ONLY_PROGRAMS or submission.inputs or TASK_DIR in inputs:
        return
    paths = [word._replace(text=word.text.partition("=")[2] or word.text).path for word in words]
    scratch_flags = [
        bool(re.match(_SCRATCH_OPTION, word.text if "=" in word.text else previous.text))
        for previous, word in zip(command, words, strict=False)
    ]
    # If some of a directory's files are inputs, the user has chosen them.
    skipped = {str(parent) for name in inputs for parent in Path(name, "file").parents} | {os.curdir}
    find_directory = cache(_find_directory)  # most words are the same for every index
    for index, _, outputs in iter_commands(submission):
        for text, is_scratch in zip(fill_words(paths, submission, index), scratch_flags, strict=True):
            name = find_directory(text)
            if not name or name in skipped or is_supplied(name, inputs):
                continue
            if index is None:
                skipped.add(name)
            if not any(_may_match_below(pattern, name) for pattern in outputs):
                yield index, name, is_scratch


def _find_obstacle(directory: str, get_ignore: Callable[[], GitIgnore]) -> str:
    """Return why a directory must not be uploaded implicitly, or "" if it may be."""
    if problem := describe_private(directory, get_ignore):
        return problem
    size_bytes = 0
    try:
        for name, path in iter_files(Path(directory), f"{directory}/"):
            if _GENERATED_NAMES.isdisjoint(name.split("/")) and describe_private(name, get_ignore):
                return f"{name} is hidden, git-ignored or outside this directory"
            if not os.access(path, os.R_OK):
                return f"{name} is unreadable"
            size_bytes += path.stat().st_size
            if size_bytes > MAX_DIRECTORY_MIB << 20:
                return f"it holds over {MAX_DIRECTORY_MIB} MiB"
    except OSError as error:
        return format_os_error(error)
    return ""


def _find_directory(text: str) -> str:
    """Return the name of the directory that a word stands for, or "". It needs more than files such as ``.gitkeep``."""
    name = os.path.normpath(text)
    return name if not is_renamed(name) and next(glob.iglob("*", root_dir=name), None) else ""


def _may_match_below(pattern: str, directory: str) -> bool:
    """Return whether an output pattern could match a directory or anything in it. A placeholder could be anything."""
    heads = Path(re.sub(r"\{[^{}]*\}", "**", pattern)).parts
    for head, part in zip(heads, Path(directory).parts, strict=False):
        if head == "**":
            return True
        if head != part and not fnmatchcase(part, head):
            return False
    return True
