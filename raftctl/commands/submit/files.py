"""Stores the input files of a task in the cluster."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import stat
import sys
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from fnmatch import fnmatchcase
from itertools import chain, islice
from pathlib import Path
from threading import Timer
from typing import IO, TYPE_CHECKING

from msgspec.structs import replace

from raftctl.base.text import printable
from raftctl.cli import output
from raftctl.cli.ids import with_ids
from raftctl.cli.input_files import FREE_BYTES, MAX_STREAM_BYTES, beginning, pieces
from raftctl.cli.options import Invocation
from raftctl.cli.running import only_timeout_s, run
from raftctl.client.blobs.files import (
    INLINE_BYTES,
    PROJECT,
    STDIN,
    check_pattern,
    input_names,
    special_below,
)
from raftctl.errors import UsageError, naming_file

if TYPE_CHECKING:
    from raftctl.client.models import ArrayRange, Submission

_RETURNED = r"(?as)(last|[tj]\d+|t\d+-t?\d+)(:.+)?"
_READING_S = 2.0
_SHOWN = 5


def with_files(
    asked: Invocation,
    submission: Submission,
    inputs: Sequence[str],
    stdin: str | None,
    project: str | None,
) -> Submission:
    """Store the input files of a task in the cluster, and return the submission with their digests.

    Args:
        inputs: files, directories and patterns, and files of earlier tasks such as ``t17:model.bin``.
        stdin: the file with the standard input of the task; ``-`` reads the standard input of this command.
        project: the directory of a Python project.

    Raises:
        UsageError: a file does not exist, or the task runs a local program that is not among its input files.
        InvalidRequest: the task cannot run in the directory that the user has chosen.
    """
    if inputs and os.path.exists(submission.kind) and "shell" in submission.args:
        raise UsageError(
            f"{submission.kind} is a file, not a kind of task; --in takes one file, or a pattern in quotes",
            "--in '*.csv', with quotes",
        )
    for pattern in submission.outputs:
        check_pattern(pattern)
    if project is not None and submission.kind != "shell":
        raise UsageError(f"--project is for programs, not for {submission.kind} tasks", "leave out --project")
    inputs, returned = split_inputs(inputs)
    submission = replace(submission, inputs=tuple(with_ids(asked, returned)))
    names = input_names(inputs, submission.array)
    if submission.kind == "shell":
        patterns = [text.partition(":")[2] or "*" for text in returned]
        _check_directory(asked, submission, [*names, *patterns], project)
    _name_unsent(asked, names)
    with _standard_input(asked, stdin) as (payload, file):
        submission = replace(submission, payload=payload)
        if inputs or file is not None or project is not None:
            files = run(_upload(asked, inputs, submission.array, file, project))
            submission = replace(submission, files=files)
    return submission


def split_inputs(inputs: Iterable[str]) -> tuple[list[str], list[str]]:
    """Separate local files from files of earlier tasks, such as ``t17:model.bin`` and ``last:*.csv``.

    If there is a local file with this name, it is a local file.
    """
    local: list[str] = []
    returned: list[str] = []
    for text in inputs:
        is_local = os.path.lexists(text) or not re.fullmatch(_RETURNED, text)
        (local if is_local else returned).append(text)
    return local, returned


async def _upload(
    asked: Invocation,
    inputs: Sequence[str],
    array: ArrayRange | None,
    stdin: Path | None,
    project: str | None,
) -> dict[str, str]:
    from raftctl.cli.running import connect

    async with connect(asked) as client:
        files = {}
        if stdin is not None:
            files[STDIN] = (await client.blob_put_file(stdin)).digest
        if project is not None:
            files |= await client.upload_project(project)
        return files | await client.upload_files(*inputs, array=array)


@contextmanager
def _standard_input(asked: Invocation, name: str | None) -> Iterator[tuple[bytes, Path | None]]:
    """Yield the standard input of a task: as bytes, or as a file if it is larger than `INLINE_BYTES`."""
    if name is None:
        yield b"", None
        return
    path = Path(name)
    if name != "-" and path.is_file():
        with naming_file(path):
            is_small = path.stat().st_size <= INLINE_BYTES
            payload = path.read_bytes() if is_small else b""
        yield payload, None if is_small else path
        return
    with ExitStack() as cleanup:
        opened = nullcontext(sys.stdin.buffer) if name == "-" else path.open("rb")
        with naming_file(path), opened as stream, _saying_what_is_read(asked, name):
            source = pieces(stream, only_timeout_s(asked))
            payload, copy = beginning(source, INLINE_BYTES), None
            if len(payload) > INLINE_BYTES:
                kept = cleanup.enter_context(tempfile.NamedTemporaryFile(prefix="raftctl-"))
                is_device = stat.S_ISCHR(os.fstat(stream.fileno()).st_mode)
                _copy(chain([payload], source), kept, name, is_device=is_device)
                kept.flush()
                payload, copy = b"", Path(kept.name)
        yield payload, copy


@contextmanager
def _saying_what_is_read(asked: Invocation, name: str) -> Iterator[None]:
    """If a stream has not ended after a while, say what raftctl waits for: the program may not even read it."""
    what = "standard input" if name == "-" else printable(name)
    text = f"waiting for the end of {what}; if the program needs none: </dev/null"
    timer = Timer(_READING_S, output.say, (asked, text))
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _copy(source: Iterable[bytes], target: IO[bytes], name: str, *, is_device: bool) -> None:
    """Copy a stream. One without an end, such as ``/dev/zero`` or the output of ``yes``, must not fill the disk.

    Raises:
        UsageError: it is a device and has more than MAX_STREAM_BYTES, or the disk is nearly full.
    """
    for data in source:
        target.write(data)
        if is_device and target.tell() > MAX_STREAM_BYTES:
            raise UsageError(f"{name} has more than {MAX_STREAM_BYTES >> 20} MiB", "write it to a file first")
        if shutil.disk_usage(target.name).free < FREE_BYTES:
            what = "standard input" if name == "-" else printable(name)
            raise UsageError(
                f"the disk is nearly full after {target.tell() >> 20} MiB of {what}",
                "set TMPDIR to a directory on a larger disk",
            )


def _check_directory(
    asked: Invocation, submission: Submission, inputs: Collection[str], project: str | None
) -> None:
    """Check that a program will find its files in the directory in which it will run. Raises like `with_files`.

    Args:
        inputs: the names of the input files, and patterns for those of earlier tasks.
    """
    from raftctl.client.program.surroundings import ProgramSurroundings
    from raftctl.discovery.find import find_endpoints

    endpoints = find_endpoints(asked.cluster, asked.address)
    surroundings = ProgramSurroundings(endpoints.state, endpoints.cluster)
    names = inputs if project is None else [*inputs, PROJECT]
    directory = surroundings.directory_of(replace(submission, files=dict.fromkeys(names, "")))
    if not directory and project is None:
        _check_program(asked, submission.args, inputs)


def _name_unsent(asked: Invocation, inputs: Mapping[str, Path]) -> None:
    """Name the pipes, sockets, devices and broken links in the input directories, because they cannot be sent."""
    for path in inputs.values():
        unsent = special_below(path) if path.is_dir() else {}
        for name, what in islice(unsent.items(), _SHOWN):
            output.say(asked, f"note: {printable(str(path / name))} is not sent, because it is {what}")
        if len(unsent) > _SHOWN:
            output.say(asked, f"note: {len(unsent) - _SHOWN} more of these are in {printable(str(path))}")


def _check_program(asked: Invocation, args: Sequence[str], files: Collection[str]) -> None:
    """Check that the input files of a task contain its program and the files that are arguments of the program.

    If the program is missing, raise UsageError. If another file is missing, print a note.

    Args:
        args: the program and its arguments.
        files: the names of the input files, and patterns for those of earlier tasks.
    """
    for position, word in enumerate(args):
        name = os.path.normpath(word)
        if os.path.isabs(name) or name.startswith("..") or not os.path.isfile(name):
            continue
        if name in files or any(
            one == "./" or fnmatchcase(name, one) or (one.endswith("/") and name.startswith(one))
            for one in files
        ):
            continue
        if position == 0 and "/" not in word:
            continue  # a program such as `python`: it comes from PATH, even if a file here has the same name
        more = f"--in {shlex.quote(name)}"
        if position == 0:
            raise UsageError(
                f"{word} is not among the input files, and the task runs in its own directory", more
            )
        output.say(
            asked, f"note: the task runs in its own directory, without {printable(name)}; to send it: {more}"
        )
