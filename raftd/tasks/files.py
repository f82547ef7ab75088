"""The files that a task reads and returns: their names, archives of directories, and patterns for output files.

The record of a task maps names to digests of blobs:

::

    data.csv       a file. Its name is relative to the directory in which the task runs
    data/          a directory. The blob is a tar archive of what it contains
    ./             the same, for files that belong directly into the task's directory
    project:/      the same, for a Python project: the node installs the packages that its lock file names
    7//data.csv    in an array: the file data.csv of the task with index 7. The other tasks do not get it
    -              the standard input, if it is too large for the record
    blob:DIGEST    no file: an argument of the task names this blob, which the cluster must keep

``raftctl`` uses this module, too, so it must be quick to import: ``tarfile`` and ``shutil`` are imported when needed.
"""

from __future__ import annotations

import glob
import os
import stat
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, BinaryIO, TypeAlias

from raftd.base.replacing import replacing
from raftd.errors import InvalidArguments
from raftd.scheduler.state.file_names import PROJECT, STDIN, without_index
from raftd.scheduler.state.model import MAX_FILE_NAME_CHARS, MAX_FILES
from raftd.tasks.failure import TaskFailed

if TYPE_CHECKING:
    import tarfile

HERE = "./"
KEPT = "blob:"

FileState: TypeAlias = tuple[int, int, int, int]
"""The inode, the size and the times of a file. If a task writes the file, some of them change."""

_COPY_BYTES = 1024 * 1024
_INPUT_MODE = 0o700
_PROGRAM_STARTS = (b"#!", b"\x7fELF", b"\xcf\xfa\xed\xfe")  # a script, Linux, macOS
_SHOWN = 5
_LISTED = 100
"""If more files match the patterns for output files, they are stored as one archive, and not as one blob each."""


def check_name(name: str) -> str:
    """Return the name of a file or directory if it is valid: relative, and without ``..``.

    Raises:
        InvalidArguments: the name is not valid.
    """
    parts = name.removesuffix("/").split("/")
    why = ""
    if "\0" in name or "" in parts or "." in parts or ".." in parts:
        why = "it must be a relative path, without . and .."
    elif name == STDIN or name.startswith(KEPT):
        why = "raftd uses this name itself"
    elif len(name) > MAX_FILE_NAME_CHARS:
        why = f"it has more than {MAX_FILE_NAME_CHARS} characters"
    elif name != name.encode("utf-8", "replace").decode():
        why = "it is not UTF-8 text"
    if why and name != HERE:
        raise InvalidArguments(
            f"{name[:80]!r} cannot be the name of a task's file: {why}",
            try_="put the file into a directory, and pass that directory instead of the file",
        )
    return name


def check_pattern(pattern: str) -> str:
    """Return a pattern for output files if it is valid: relative, and without ``..``.

    Raises:
        InvalidArguments: the pattern is not valid.
    """
    if not pattern or os.path.isabs(pattern) or ".." in pattern.split("/") or "\0" in pattern:
        raise InvalidArguments(
            f"{pattern[:80]!r} cannot name output files: only files in the task's directory can be returned",
            try_="give a relative name or pattern without .., for example 'frame_*.png'",
        )
    return pattern


def is_output(name: str, patterns: Sequence[str]) -> bool:
    """Return whether a pattern for output files matches a file, or a directory that contains it."""
    return any(_begins_with(Path(name).parts, Path(pattern).parts) for pattern in patterns)


def _begins_with(parts: Sequence[str], pattern: Sequence[str]) -> bool:
    if not pattern or not parts:
        return not pattern
    part, wanted = parts[0], pattern[0]
    # As in glob, only a pattern that begins with a dot matches a hidden file.
    fits = part == wanted or (fnmatchcase(part, wanted) and (wanted[0] == "." or part[0] != "."))
    if wanted == "**":
        is_skipped = len(pattern) > 1 and _begins_with(parts, pattern[1:])
        return is_skipped or (fits and (len(pattern) == 1 or _begins_with(parts[1:], pattern)))
    return fits and _begins_with(parts[1:], pattern[1:])


def inputs_of(files: Mapping[str, str]) -> dict[str, str]:
    """Return the input files and directories among ``TaskSpec.files``: no standard input, and no ``blob:`` names."""
    return {name: digest for name, digest in files.items() if name != STDIN and not name.startswith(KEPT)}


def check_files(files: Mapping[str, str], outputs: Sequence[str]) -> None:
    """Check the names in the record of a task. Raises ``InvalidArguments``."""
    for name in inputs_of(files):
        check_name(without_index(name))
    for pattern in outputs:
        check_pattern(pattern)


# --- archives of directories ------------------------------------------------------------------------------------------


def files_below(directory: Path, name: str = HERE) -> dict[str, Path]:
    """Return the files in a directory and its subdirectories, by name, and the empty directories.

    Links are followed, except those to a directory that contains them. Sockets, pipes and devices are left out.

    Args:
        name: the name of the directory itself, with a slash at the end. The names of the files begin with it.
    """
    return dict(each_file_below(directory, name))


def each_file_below(directory: Path, name: str = HERE) -> Iterator[tuple[str, Path]]:
    """Yield the same as ``files_below`` returns, as pairs of name and path."""
    return (
        (one, path) for one, path in _each_below(directory, name) if os.path.isfile(path) or path.is_dir()
    )


def special_below(directory: Path, name: str = HERE) -> dict[str, str]:
    """Return what ``files_below`` leaves out: descriptions such as "a named pipe", by name."""
    return {one: what for one, path in _each_below(directory, name) if (what := _describe_special(path))}


def check_special(path: Path) -> None:
    """Refuse what is neither a file nor a directory. Reading it might never end. Raises ``InvalidArguments``."""
    if what := _describe_special(path):
        raise InvalidArguments(
            f"{path} is {what}, and only files and directories can be sent",
            try_="write its content to a file, and send that file",
        )


def _describe_special(path: Path) -> str:
    """Return what there is if it is neither a file nor a directory, such as "a named pipe"; otherwise nothing."""
    try:
        mode = path.stat().st_mode
    except OSError:
        return "a link to nothing" if path.is_symlink() else ""
    if stat.S_ISREG(mode) or stat.S_ISDIR(mode):
        return ""
    return "a named pipe" if stat.S_ISFIFO(mode) else "a socket" if stat.S_ISSOCK(mode) else "a device"


def _each_below(directory: Path, name: str) -> Iterator[tuple[str, Path]]:
    prefix = "" if name == HERE else name
    for root, directories, files in os.walk(directory, followlinks=True):
        here = os.path.join(os.path.realpath(root), "")
        directories[:] = [
            one
            for one in directories
            if not here.startswith(os.path.join(os.path.realpath(os.path.join(root, one)), ""))
        ]
        below = Path(root).relative_to(directory)
        if not directories and not files and root != str(directory):
            yield f"{prefix}{below}", Path(root)
        for one in files:
            yield f"{prefix}{below / one}", Path(root, one)


def pack(files: Mapping[str, Path], archive: Path) -> None:
    """Write files and empty directories to a new tar archive. Equal files give equal archives, on every machine.

    Args:
        files: their paths, by their names in the archive.
        archive: the path of the archive.

    Raises:
        OSError: a file cannot be read, or the archive cannot be written.
    """
    import tarfile

    with tarfile.open(archive, "x:", dereference=True, format=tarfile.PAX_FORMAT) as tar:
        tar.copybufsize = _COPY_BYTES  # type: ignore[attr-defined]  # an attribute that the type stubs lack
        for name, path in sorted(files.items()):
            member = tar.gettarinfo(path, arcname=name)
            member.uid = member.gid = 0
            member.uname = member.gname = ""
            member.mtime = int(member.mtime)
            member.mode = 0o755 if member.mode & 0o100 else 0o644
            if member.isreg():
                with path.open("rb") as file:
                    member.size = os.fstat(file.fileno()).st_size
                    tar.addfile(member, file)
            else:
                tar.addfile(member)
            tar.members.clear()  # type: ignore[attr-defined]  # as above; otherwise memory grows with each file


def unpack(archive: Path, directory: Path) -> None:
    """Write the files of an archive to a directory, which is created if necessary. See ``unpack_to``."""
    directory.mkdir(parents=True, exist_ok=True)
    with archive.open("rb") as file:
        unpack_to(file, directory.joinpath, archive.name)


def unpack_to(
    archive: BinaryIO,
    path_of: Callable[[str], Path | None],
    title: str,
    keeps: Callable[[Path, str], bool] | None = None,
) -> None:
    """Write the files and directories of an archive. Existing files with the same names are replaced.

    Files and new empty directories get the modification times that they had when they were packed. A file
    appears only when it is complete. Together, the files are never larger than the archive.

    Args:
        path_of: returns the path for the name of an entry, or None to leave it out. The name of a directory ends with
            ``/``. It can raise an exception.
        title: what errors call the archive.
        keeps: gets the path of a file or link, and the digest of its bytes or target. Returns whether to leave it out.

    Raises:
        OSError: the archive is invalid, or has an entry that ``pack`` does not write; or a file cannot be written.
    """
    import tarfile

    left_bytes = archive.seek(0, os.SEEK_END)
    archive.seek(0)
    try:
        with tarfile.open(fileobj=archive, mode="r:") as tar:
            while (member := tar.next()) is not None:
                tar.members.clear()  # type: ignore[attr-defined]  # as in `pack`
                # A sparse file can claim any size. After a negative size, tarfile reads the same entry for ever.
                fits = 0 <= member.size <= left_bytes
                left_bytes -= member.size
                is_relative = {"", ".", ".."}.isdisjoint(member.name.split("/"))
                if not (fits and is_relative and (member.isreg() or member.isdir())):
                    raise OSError(f"{title} has an entry that is not allowed: {member.name[:80]!r}")
                if target := path_of(f"{member.name}/" if member.isdir() else member.name):
                    if keeps and not member.isdir() and keeps(target, _digest_of_entry(tar, member)):
                        continue
                    _extract(tar, member, target)
    except (tarfile.TarError, ValueError, OverflowError, MemoryError, RecursionError) as error:
        # tarfile does not check the numbers in headers, or how many headers an entry has.
        raise OSError(f"{title} is not a valid archive: {error!r}") from error


def _extract(tar: tarfile.TarFile, member: tarfile.TarInfo, target: Path) -> None:
    import shutil

    if member.isdir():
        if not target.is_dir():  # an existing directory may belong to another user, and keeps its time
            target.mkdir(parents=True, exist_ok=True)
            os.utime(target, (member.mtime, member.mtime))
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    source = tar.extractfile(member)
    assert source is not None, "a regular file"
    with source, replacing(target, executable=bool(member.mode & 0o100)) as file:
        shutil.copyfileobj(source, file, _COPY_BYTES)
    os.utime(target, (member.mtime, member.mtime))


def _digest_of_entry(tar: tarfile.TarFile, member: tarfile.TarInfo) -> str:
    from raftd.base.digests import digest_of, digest_of_file  # late: slots do not need it

    source = tar.extractfile(member) if member.isreg() else None
    return digest_of_file(source) if source else digest_of(os.fsencode(member.linkname))


# --- on the node ------------------------------------------------------------------------------------------------------


def find_outputs(
    patterns: Sequence[str], directory: Path, old: Mapping[Path, FileState] = MappingProxyType({})
) -> dict[str, Path]:
    """Return the files and directories that match the patterns, by name. The names of directories end with ``/``.

    Args:
        patterns: as in ``TaskSpec.outputs``.
        directory: the directory of the task.
        old: the result of ``find_old`` before the task began. Files that the task has not changed are left out. Of a
            directory that is not new, the changed files are returned.

    Raises:
        TaskFailed: a pattern matches nothing.
        InvalidArguments: a pattern is not relative.
    """
    found: dict[str, Path] = {}
    for pattern in map(check_pattern, patterns):
        matches = _matches(pattern, directory)
        if not matches:
            raise TaskFailed(f"no output file matches {pattern!r}; {_content_of(directory)}")
        files: dict[str, Path] = {}
        for name, path in matches.items():
            files |= files_below(path, name) if path in old and path.is_dir() else {name: path}
        changed = {name: path for name, path in files.items() if old.get(path) != _state_of(path)}
        if not changed:
            raise TaskFailed(f"the task has not written or changed a file that matches {pattern!r}")
        found |= changed
    return found


def find_old(patterns: Sequence[str], directory: Path) -> dict[Path, FileState]:
    """Return the files and directories that match the patterns before a task begins, and what is in the directories."""
    found: dict[Path, FileState] = {}
    for pattern in patterns:
        for path in _matches(pattern, directory).values():
            for one in (path, *files_below(path).values()):
                found[one] = _state_of(one)
    return found


def _matches(pattern: str, directory: Path) -> dict[str, Path]:
    exact = os.path.lexists(directory / pattern)  # this may be a name that contains [ or *
    names = [pattern] if exact else glob.glob(pattern, root_dir=directory, recursive=True)
    matches = {}
    for name in sorted(map(os.path.normpath, names)):
        path = directory / name
        if path.is_file():
            matches[name] = path
        elif path.is_dir() and "**" not in pattern:  # "**" also matches each file in the directory
            matches[f"{name}/"] = path
    return matches


def _state_of(path: Path) -> FileState:
    found = path.stat()
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


def _content_of(directory: Path) -> str:
    names = sorted(os.listdir(directory))
    if not names:
        return "the directory of the task is empty"
    more = f" and {len(names) - _SHOWN} more" if len(names) > _SHOWN else ""
    return f"the directory of the task contains {', '.join(names[:_SHOWN])}{more}"


class TaskFiles(Mapping[str, Path]):
    """The input files of a task, by name, and the output files that it returns.

    ::

        table = ctx.files["data.csv"].read_text()   # a file given with --in
        ctx.files.add("plot.png")                   # raftctl result ID --into DIR writes it to DIR

    The path of an input directory is a directory. Do not change input files: other tasks may read the same ones.

    Args:
        files: the files in the record of the task.
        fetch, store, workdir: ``input``, ``blobs.put`` and ``workdir`` of the task's context.
    """

    def __init__(
        self,
        files: Mapping[str, str],
        fetch: Callable[[str], Path],
        store: Callable[[Path], str],
        workdir: Callable[[], Path],
    ) -> None:
        self._fetch, self._put, self._workdir = fetch, store, workdir
        self._inputs = {name.removesuffix("/"): (name, digest) for name, digest in inputs_of(files).items()}
        self._unpacked: dict[str, Path] = {}
        self.outputs: dict[str, tuple[str, int, bool]] = {}
        """The digest and the size of each output file so far, and whether it is executable."""
        self._old: dict[Path, FileState] = {}

    def __getitem__(self, name: str) -> Path:
        """Return the path of an input file or directory on this node."""
        full_name, digest = self._inputs[name.removesuffix("/")]
        if not full_name.endswith("/"):
            return self._fetch(digest)
        if digest not in self._unpacked:
            directory = self._workdir() / ".inputs" / digest
            unpack(self._fetch(digest), directory)
            self._unpacked[digest] = directory
        return self._unpacked[digest]

    def __iter__(self) -> Iterator[str]:
        return iter(self._inputs)

    def __len__(self) -> int:
        return len(self._inputs)

    def write_to(self, directory: Path) -> None:
        """Write copies of the input files to a directory. They are executable, because they may be programs.

        Raises:
            InvalidArguments: the name of a file is invalid.
            OSError: no node has a file, or there is no space for the copies.
        """
        import shutil

        for name, digest in self._inputs.values():
            target = directory / check_name(HERE if name == PROJECT else name)
            source = self._fetch(digest)
            if name.endswith("/"):
                unpack(source, target)
            else:
                target.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(source, target)
                target.chmod(_INPUT_MODE)
                # Without a fraction, so that the time changes if the task writes the file within the same clock tick.
                os.utime(target, (int(time.time()), int(time.time())))

    def add(self, path: str | os.PathLike[str], name: str = "") -> None:
        """Add a file or a directory to the output files. The submitter gets them if the task succeeds.

        Args:
            path: where it is. It is stored before this method returns, so later changes have no effect.
            name: its name among the output files; by default the last part of the path.

        Raises:
            InvalidArguments: the name is invalid, it is not a file or directory, or the task has too many output files.
            OSError: the file cannot be read or stored.
        """
        source = Path(path)
        check_special(source)
        name = check_name(name or source.name or HERE)
        if len(self.outputs) >= MAX_FILES and name not in self.outputs:
            raise InvalidArguments(
                f"the task has more than {MAX_FILES} output files",
                try_="put them into a directory, and return the directory",
            )
        if source.is_dir():
            name = f"{name.removesuffix('/')}/"
            self._store_archive(files_below(source), name)
        else:
            self._store(source, name.removesuffix("/"))

    def note_old(self, patterns: Sequence[str], directory: Path) -> None:
        """Note which files match the patterns before the task begins, so that ``add_matching`` adds only its own."""
        self._old = find_old(patterns, directory)

    def add_matching(self, patterns: Sequence[str], directory: Path) -> None:
        """Add the files that match the patterns, and that the task has written or changed.

        Raises like ``find_outputs`` and ``add``.
        """
        found = find_outputs(patterns, directory, self._old)
        if len(found) <= _LISTED:
            for name, path in found.items():
                self.add(path, name)
            return
        files: dict[str, Path] = {}
        for name, path in found.items():
            # A file and an empty directory have nothing below them, and are entries themselves.
            files |= files_below(path, name) or {name.removesuffix("/"): path}
        self._store_archive(files, HERE)

    def _store_archive(self, files: Mapping[str, Path], name: str) -> None:
        archive = self._workdir() / f".{len(self.outputs)}.tar"
        try:
            pack(files, archive)
            self._store(archive, name)
        finally:
            archive.unlink(missing_ok=True)

    def _store(self, source: Path, name: str) -> None:
        found = source.stat()
        is_executable = bool(found.st_mode & stat.S_IXUSR)
        if stat.S_IMODE(found.st_mode) == _INPUT_MODE:  # maybe only because it is an input file, or a copy
            with source.open("rb") as file:
                is_executable = file.read(4).startswith(_PROGRAM_STARTS)
        self.outputs[name] = (self._put(source), found.st_size, is_executable)
