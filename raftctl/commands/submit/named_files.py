"""Finds the local files that a command names, but that its private directory would lack."""

import os
import shlex
from collections import ChainMap, defaultdict
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from fnmatch import filter as filter_names
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path
from typing import NamedTuple

from raftctl.base.git_ignore import GitIgnore
from raftctl.base.text import sanitize
from raftctl.cli.options import GlobalOptions
from raftctl.cli.output import notify
from raftctl.client.blobs.inputs import glob_paths, is_renamed
from raftctl.client.submission import Submission, get_array
from raftctl.commands.submit.command_words import Word, iter_all_words, split_command
from raftctl.errors import UsageError
from raftd.files.names import TASK_DIR, check_name, is_output
from raftd.spec.file_names import INDEX_SEPARATOR, from_utf8, name_for_index, without_index
from raftd.spec.placeholders import fill, has_placeholder

MAX_CHECKED_TASKS = 100_000
"""How many of an array's tasks are validated individually, which keeps a submission fast."""


class Command(NamedTuple):
    """Either the words and outputs that all tasks share, or those of one array index, with placeholders expanded."""

    array_index: int | None
    words: Sequence[Word]
    outputs: Sequence[str]


def iter_commands(submission: Submission) -> Iterator[Command]:
    """Yield the shared part of a command, and then the part of each array index."""
    words, array = split_command(submission.args), get_array(submission)
    templates = [word for word in words if array and has_placeholder(word.path, array)]
    yield Command(None, [word for word in words if word not in templates], submission.outputs)
    if array is not None and templates:
        for index in map(array.index_at, range(min(array.size, MAX_CHECKED_TASKS))):
            values = array.values_at(index)
            own_words = [
                word._replace(
                    text=from_utf8(fill(word.text, index, values)),
                    directory=from_utf8(fill(word.directory, index, values)),
                )
                for word in templates
            ]
            yield Command(index, own_words, [fill(pattern, index, values) for pattern in submission.outputs])


def find_named_files(
    options: GlobalOptions,
    submission: Submission,
    inputs: Mapping[str, Path],
    list_project: Callable[[], Container[str]],
) -> dict[str, Path]:
    """Return the further files to upload for a program that runs in a private directory, like `resolve_inputs`.

    Args:
        submission: its `inputs` are only the upstream ones.
        inputs: the files that ``--in`` names.
        list_project: returns the names in the project, if there is one.

    Raises:
        UsageError: a file must not be uploaded implicitly, or the task would lack its program.
    """
    upstream = [text.partition(":")[2] or "*" for text in submission.inputs]
    get_ignore = cache(lambda: GitIgnore(Path()))
    found: dict[str, Path] = {}
    has_warned = False
    all_words = [word.path for word in iter_all_words(submission.args)]
    supplied = set(map(without_index, inputs))
    for command, word, name in _iter_missing(submission, inputs, cache(list_project)):
        patterns = [os.path.normpath(pattern) for pattern in command.outputs if pattern]
        if (name in patterns and not word.is_input) or any(fnmatchcase(name, text) for text in upstream):
            continue
        quoted = sanitize(shlex.quote(name))
        hint = f"--in {quoted}"
        covering = [pattern for pattern in patterns if is_output(name, [pattern])]
        if covering and word.is_input:
            may_be_stale = False  # without the upload, its download would replace the contents
        elif covering and "/" not in name and not upstream and not describe_private(name, get_ignore):
            # Uploading from an output directory would create it, and break a rerun's `mkdir`.
            others = set(fill_words(all_words, submission, command.array_index)) - {word.path}
            may_be_stale = not any(_names_output(text, name, covering, supplied) for text in others)
        else:
            may_be_stale = bool(covering or upstream)
        if may_be_stale:
            if word.is_program:
                raise UsageError(
                    f"{word.text} is not an input file, and the task runs in a private directory", hint
                )
            if not word.is_glob and not (has_warned and command.array_index is not None):
                notify(
                    options,
                    f"note: the task directory will not contain {sanitize(name)}; to upload it: {hint}",
                )
                has_warned = True
        elif problem := describe_private(name, get_ignore):
            raise UsageError(
                f"the command names {sanitize(name)}, which is not uploaded automatically: {problem}",
                hint if covering else f"{hint} if the task reads it, or --out {quoted} if it writes it",
            )
        elif name not in found:
            found[
                check_name(name) if command.array_index is None else name_for_index(command.array_index, name)
            ] = Path(name)
    return found


def fill_words(texts: Sequence[str], submission: Submission, index: int | None) -> Sequence[str]:
    """Expand the placeholders for an array index, if there is one."""
    if index is None or (array := get_array(submission)) is None:
        return texts
    return [from_utf8(fill(text, index, array.values_at(index))) for text in texts]


def _names_output(text: str, name: str, patterns: Sequence[str], inputs: Container[str]) -> bool:
    """Return whether a word stands for a file other than `name` that the output patterns could be meant for."""
    other = os.path.normpath(text.partition("=")[2] or text)
    # Lenient: the word need not be a path.
    is_other_file = other != name and not os.path.isdir(other) and not is_supplied(other, inputs)
    return is_other_file and is_output(other, patterns)


def _iter_missing(
    submission: Submission, inputs: Mapping[str, Path], list_project: Callable[[], Container[str]]
) -> Iterator[tuple[Command, Word, str]]:
    """Yield the name of each local file that a word stands for, unless an input supplies it."""
    by_index = defaultdict[str, dict[str, Path]](dict)
    for name, path in inputs.items():
        by_index[name.removesuffix(without_index(name))][without_index(name)] = path
    all_names = set(map(without_index, inputs))
    # A shared upload would replace these.
    renamed = {without_index(name): path for name, path in inputs.items() if is_renamed(path)}
    shared, array = by_index.pop("", {}), get_array(submission)
    has_own_inputs = array is not None and len(by_index) == array.size

    def is_in_every_task(name: str) -> bool:
        return name in list_project() or (
            has_own_inputs and all(is_supplied(name, own) for own in by_index.values())
        )

    for command in iter_commands(submission):
        own = (
            renamed
            if command.array_index is None
            else by_index.get(f"{command.array_index}{INDEX_SEPARATOR}", {})
        )
        names = ChainMap(own, shared)
        for word in command.words:
            if files := list(_iter_literal_files(word)):
                missing = [
                    name for name in files if not is_supplied(name, names) and not is_in_every_task(name)
                ]
            elif word.is_glob:
                missing = _expand(
                    word.path, all_names if command.array_index is None else names, list_project
                )
            else:
                continue
            yield from ((command, word, name) for name in missing)


def _iter_literal_files(word: Word) -> Iterator[str]:
    if word.is_program and "/" not in word.text:
        return  # it is looked up on PATH, even if a local file has its name
    for text in filter(None, (word.text, word.text.partition("=")[2])):  # --config=a.yaml
        path = word._replace(text=text).path
        # Lenient: the word need not be a file.
        if text != "-" and os.path.isfile(path) and not is_renamed(path):
            yield os.path.normpath(path)


def _expand(pattern: str, inputs: Collection[str], list_project: Callable[[], Container[str]]) -> list[str]:
    """Return a glob's local files, unless it matches an input: the user has then chosen its files."""
    if is_renamed(pattern) or filter_names(inputs, os.path.normpath(pattern)):
        return []
    # Lenient: a word that only resembles a glob must not cause an error.
    names = [os.path.normpath(match) for match in glob_paths(pattern) if os.path.isfile(match)]
    return [] if any(is_supplied(name, inputs) or name in list_project() for name in names) else names


def is_supplied(name: str, inputs: Container[str]) -> bool:
    """Return whether a name is an input, or lies in an input directory."""
    return (
        name in inputs or TASK_DIR in inputs or any(f"{parent}/" in inputs for parent in Path(name).parents)
    )


def describe_private(name: str, get_ignore: Callable[[], GitIgnore]) -> str:
    """Return why a file may hold secrets, or "" if it is safe to upload."""
    real_name = os.path.relpath(os.path.realpath(name))
    if is_renamed(real_name):
        return "a symlink leads out of this directory"
    if any(part.startswith(".") for part in f"{name}/{real_name}".split("/")):
        return "it is hidden"
    return "git ignores it" if any(get_ignore().is_ignored(Path(path)) for path in (name, real_name)) else ""
