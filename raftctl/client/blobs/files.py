"""Stores the input files of tasks in the cluster, and downloads the output files of tasks."""

from __future__ import annotations

import asyncio
import glob
import os
import subprocess
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile, gettempdir

from raftctl.base.arguments import validate_methods
from raftctl.client import errors, wire
from raftctl.client.blobs.destination import Destination
from raftctl.client.blobs.store import BlobStore
from raftctl.client.models import ArrayRange, BlobRef, Task
from raftctl.errors import attach_filename
from raftd.base.replacing import replacing
from raftd.scheduler.state.file_names import (
    INLINE_BYTES,
    PROJECT,
    STDIN,
    files_for,
    name_for_index,
    without_index,
)
from raftd.scheduler.state.model import MAX_FILES
from raftd.scheduler.state.placeholders import fill, has_placeholder
from raftd.tasks.files import (
    TASK_DIR,
    archive_entries,
    check_name,
    check_pattern,
    input_files,
    iter_files,
    list_special_files,
    pack,
    reject_special_file,
    unpack_to,
)

__all__ = [
    "INLINE_BYTES",
    "PROJECT",
    "STDIN",
    "FileTransfers",
    "check_pattern",
    "files_for",
    "glob_paths",
    "input_files",
    "list_special_files",
    "resolve_inputs",
]

_EXCLUDED_DIRS = {".git", ".venv", "__pycache__"}


@validate_methods()
class FileTransfers(BlobStore):
    """The methods of `AsyncClient` for the files of tasks."""

    async def upload_files(
        self, *paths: str | os.PathLike[str], array: ArrayRange | range | None = None
    ) -> dict[str, str]:
        """Store files and directories for a task that reads them. Return the value for `Submission.files`.

        A program finds copies of the files in its working directory. A file below the current directory keeps its path,
        such as ``data/a.csv``. Any other file only keeps its name: ``/tmp/b.csv`` becomes ``b.csv``.

        The cluster keeps the files at least until this client has submitted a task with them, or is closed.

        Args:
            paths: files, directories with all that they contain, and patterns such as ``*.csv``.
            array: the `Submission.array` of the task. ``{}`` in a path then stands for the array index, and each task
                gets only its own file.

        Raises:
            InvalidRequest: two files have the same name, or there are too many.
            OSError: a file does not exist or cannot be read.
        """
        array = ArrayRange.of(array) if isinstance(array, range) else array
        files = await asyncio.to_thread(resolve_inputs, paths, array)
        return {name: (await self._upload(without_index(name), path)).digest for name, path in files.items()}

    async def upload_project(self, directory: str | os.PathLike[str]) -> dict[str, str]:
        """Store a Python project for programs that run in it. Return the value for `Submission.files`.

        The program runs in a copy of the project, with the packages that ``uv.lock`` or ``requirements.txt`` names. A
        node installs them once, with uv, and keeps them for later tasks.

        Args:
            directory: if it belongs to a git repository, the files that git ignores are left out; otherwise only
                ``.venv`` and ``__pycache__`` are.

        Raises:
            InvalidRequest: the project has no lock file.
        """
        files = await asyncio.to_thread(list_project_files, Path(directory))
        if not files.keys() & {"uv.lock", "requirements.txt"}:
            raise errors.InvalidRequest(
                f"{directory} has neither uv.lock nor requirements.txt, which name the packages of a project",
                "uv lock, or pip freeze > requirements.txt",
            )
        return {PROJECT: (await self._upload_archive(files)).digest}

    async def _upload(self, name: str, path: Path) -> BlobRef:
        if not name.endswith("/"):
            _reject_join_files([path])
            return await self._upload_file(path)
        return await self._upload_archive(await asyncio.to_thread(archive_entries, path, name), name)

    async def _upload_archive(self, files: Mapping[str, Path], root: str = TASK_DIR) -> BlobRef:
        await asyncio.to_thread(_reject_join_files, files.values())
        with TemporaryDirectory(prefix="raftctl-") as directory:
            archive = Path(directory, "archive.tar")
            await asyncio.to_thread(pack, files, archive, root)
            return await self._upload_file(archive)

    async def _upload_file(self, path: Path) -> BlobRef:
        ref = await self.blob_put_file(path)
        self._uploads.keep_until_submitted(ref)
        return ref

    async def download_files(
        self,
        task: Task,
        directory: str | os.PathLike[str] | Destination,
        *,
        check: Callable[[str], None] | None = None,
    ) -> list[Path]:
        """Write the output files of a task to a directory, and return their paths. Existing files are replaced.

        Args:
            task: a task that has succeeded, as `task` and `wait` return it.
            directory: created if it does not exist. A file appears there only when it is complete. Do not build this
                path from `Task.values`: the submitter of the task has chosen them.
            check: called with the name of each file before it is written. It can raise an exception.

        Raises:
            PathRefused: the name of a file is absolute, contains ``..``, or passes through a link in `directory`.
            BlobNotFound: no node has a file any more.
            BlobDamaged: a file does not have the size and the digest that `task` names.
            NotInBackup: the cluster was made from a backup without the files.
            OSError: a file cannot be written.
        """
        wire.reject_hidden(task)
        destination = (
            directory if isinstance(directory, Destination) else Destination(task.task_id, Path(directory))
        )

        def prepare(name: str) -> Path | None:
            if (path := destination.resolve_path(name)) and not name.endswith("/"):
                if check is not None:
                    check(name)
                self._clean_directory(path.parent)
            return path

        targets = {name: path for name in sorted(task.output_files) if (path := prepare(name))}
        keep_local = destination.keep_if_edited if destination.preserve_edits else None
        # Archives come first, so that none replaces a file whose digest is in the record.
        for name in sorted(targets, key=lambda name: not name.endswith("/")):
            with task_error_context(task.task_id):
                await self._download(task, name, targets[name], prepare, keep_local)
        return list(targets.values())

    async def _download(
        self,
        task: Task,
        name: str,
        target: Path,
        prepare: Callable[[str], Path | None],
        keep_local: Callable[[Path, str], bool] | None,
    ) -> None:
        ref = task.output_files[name]
        if keep_local and not name.endswith("/") and await asyncio.to_thread(keep_local, target, ref.digest):
            return
        await self.blob_stat(ref.digest)  # its error says why a blob is gone
        await asyncio.to_thread(os.makedirs, target if name == TASK_DIR else target.parent, exist_ok=True)
        if not name.endswith("/"):
            with replacing(target, mode=ref.mode, modified_ns=ref.modified_ns) as file:
                await self._receive(ref, file)
            return
        with TemporaryFile() as archive:  # it has no name, so nothing is left if this process is killed
            with attach_filename(Path(gettempdir())):
                await self._receive(ref, archive)
                archive.flush()
            prefix, label = name.removeprefix(TASK_DIR), f"the directory {name!r} of {task.task_id}"
            await asyncio.to_thread(
                unpack_to, archive, lambda entry: prepare(prefix + entry), label, keep_local
            )


@contextmanager
def task_error_context(task_id: str) -> Iterator[None]:
    """Name the task in the error if the cluster was made from a backup without its results."""
    try:
        yield
    except errors.NotInBackup:
        raise errors.NotInBackup(
            f"the result of {task_id} is not in the backup from which this cluster was made",
            "submit the task again, or get the result from the old cluster",
        ) from None


def _reject_join_files(paths: Iterable[Path]) -> None:
    """Refuse to send a join file along. `cluster prepare` and `cluster invite` write them to the current directory."""
    for path in paths:
        if path.suffix == ".join" and path.is_file():
            with path.open("rb") as file:
                if b"\njoin_file = " in file.read(4096):
                    raise errors.InvalidRequest(
                        f"{path} is a join file with secrets, and viewers and workers can read the files of tasks",
                        "move it to a directory that is not sent",
                    )


def list_project_files(directory: Path) -> dict[str, Path]:
    """Return the files of a project by name, without those that git ignores."""
    argv = ("git", "-C", str(directory), "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    try:
        stdout = subprocess.run(argv, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):  # there is no git, or no repository
        return dict(iter_files(directory, skip=lambda path: path.name in _EXCLUDED_DIRS))
    names = filter(None, os.fsdecode(stdout).split("\0"))
    return {name: directory / name for name in names if (directory / name).is_file()}


def resolve_inputs(
    paths: Iterable[str | os.PathLike[str]], array: ArrayRange | None = None
) -> dict[str, Path]:
    """Return the input files by the names under which the task finds them. The names of directories end with ``/``.

    For a task array, a path can contain ``{}``, which stands for the index of a task. Only this task gets the file, and
    `name_for_index` returns the file's name in the result.

    Raises:
        InvalidRequest: two files have the same name, there are too many, or one is for example a named pipe.
        FileNotFoundError: there is no such file.
    """
    inputs: dict[str, Path] = {}
    for index, pattern in _expand_paths(paths, array):
        for path in _expand_glob(pattern):
            reject_special_file(path)
            name = _input_name(path) if index is None else name_for_index(index, _input_name(path))
            existing = inputs.setdefault(name, path)
            if not existing.samefile(path):
                raise errors.InvalidRequest(
                    f"two input files would have the name {name}: {existing} and {path}",
                    "put them into one directory, and send the directory",
                )
    if len(inputs) > MAX_FILES:
        raise errors.InvalidRequest(
            f"{len(inputs)} input files are too many: the limit is {MAX_FILES}",
            "send their directory instead",
        )
    return inputs


def _expand_paths(
    paths: Iterable[str | os.PathLike[str]], array: ArrayRange | None
) -> Iterator[tuple[int | None, str]]:
    """Yield (None, path) for each path. In an array, yield (index, path) for each index if the paths differ."""
    for path_like in paths:
        path = os.fspath(path_like)
        if array is None or not has_placeholder(path, array):
            yield None, path
        else:
            yield from ((index, fill(path, index, array.values_at(index))) for index in array.indexes)


def glob_paths(pattern: str) -> list[str]:
    """Return the sorted local paths that match a glob pattern, which may contain ``**``."""
    # Not at the top: tasks on 0.4.0 nodes import this module together with a raftd that lacks the function.
    from raftd.tasks.files import expand_pattern

    return expand_pattern(pattern, Path())


def _expand_glob(text: str) -> Iterator[Path]:
    """Yield the paths that match a pattern such as ``*.csv``. If the text is not a pattern, yield it as a path."""
    if os.path.exists(text) or not glob.has_magic(text):
        yield Path(text)
        return
    names = glob_paths(text)
    if not names:
        raise FileNotFoundError(2, "no file matches this pattern", text)
    yield from map(Path, names)


def _input_name(path: Path) -> str:
    name = os.path.normpath(path)
    if os.path.isabs(name) or name.startswith(".."):
        name = Path(name).resolve().name or "root"
    if not path.is_dir():
        return check_name(name)
    return TASK_DIR if name == "." else check_name(f"{name}/")
