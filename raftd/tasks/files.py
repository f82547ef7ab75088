"""Task input and output files: naming rules, directory archives and output patterns.

``TaskSpec.files`` maps names to blob digests::

    data.csv       a file, relative to the task's working directory
    data/          a directory, stored as a tar archive
    ./             an archive that is extracted into the working directory itself
    project:/      the same for a Python project, whose locked dependencies the node installs
    7//data.csv    data.csv, only for index 7 of a job array
    -              stdin, if it is too large to store inline
    blob:DIGEST    not a file: pins a blob that a task argument refers to

``raftctl`` also loads this module, so ``tarfile`` and ``shutil`` are imported lazily.
"""

from __future__ import annotations

import errno
import fnmatch
import glob
import os
import re
import stat
import time
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import cached_property, partial
from itertools import dropwhile
from pathlib import Path
from types import MappingProxyType
from typing import IO, TYPE_CHECKING, BinaryIO, TypeAlias

from raftd.base.digests import digest_of_file
from raftd.base.paths import exists, is_dir, is_file, is_symlink, lexists, list_names
from raftd.base.replacing import make_temp_path, replacing
from raftd.errors import InvalidArguments
from raftd.spec.file_layout import ArchiveSearch, FileLayout, FileStat, clamp_time_ns
from raftd.spec.file_names import PINNED_PREFIX, PROJECT, STDIN, input_files, without_index
from raftd.spec.limits import MAX_FILE_NAME_CHARS, MAX_FILES
from raftd.tasks.archive_search import find_matches
from raftd.tasks.failure import AttemptFailed, reading_input
from raftd.tasks.staging import SpaceClaim, clone, copy_stream, has_space
from raftd.tasks.undeclared_files import Baseline, FileState, file_state, find_undeclared, scan_directory

if TYPE_CHECKING:
    import tarfile

TASK_DIR = "./"

Installer: TypeAlias = Callable[["tarfile.TarInfo", Path, Path], object]
"""Renames an entry's complete temporary file, its second argument, to its destination."""

INPUT_DIGEST_HEADER = "RAFTD.input_digest"
"""The PAX header of an output archive's entry that holds what ``AttemptStats.input_digests`` does for other files."""

_COPY_BYTES = 1024 * 1024
_INPUT_MODE = 0o700
_EXECUTABLE_MAGIC = (b"#!", b"\x7fELF", b"\xcf\xfa\xed\xfe")  # shebang, ELF, Mach-O
_MAX_VISITS_PER_LINK = 100
"""How often a walk may reach each directory symlink, on average. Ten mutually linked directories have 10! paths."""
_MAX_NAMES_IN_ERROR = 5
_ARCHIVE_THRESHOLD = 100
"""When more output files than this match, they are stored as one archive instead of one blob each."""


def check_name(name: str) -> str:
    """Validate and return a file or directory name, which must be relative and must not contain ``..``.

    Raises:
        InvalidArguments: the name is invalid.
    """
    parts = name.removesuffix("/").split("/")
    reason = ""
    if "\0" in name or "" in parts or "." in parts or ".." in parts:
        reason = "expected a relative path without . or .."
    elif name == STDIN or name.startswith(PINNED_PREFIX):
        reason = "reserved by raftd"
    elif len(name) > MAX_FILE_NAME_CHARS:
        reason = f"longer than {MAX_FILE_NAME_CHARS} characters"
    elif name != name.encode("utf-8", "replace").decode():
        reason = "not valid UTF-8"
    if reason and name != TASK_DIR:
        raise InvalidArguments(
            f"invalid task file name {name[:80]!r}: {reason}", "pass a directory that contains the file"
        )
    return name


def check_pattern(pattern: str) -> str:
    """Validate and return an output pattern, which must be relative and must not contain ``..``.

    Raises:
        InvalidArguments: the pattern is invalid.
    """
    if not pattern or os.path.isabs(pattern) or ".." in pattern.split("/") or "\0" in pattern:
        raise InvalidArguments(
            f"invalid output pattern {pattern[:80]!r}: must be inside the task directory",
            "a relative name or pattern without .., such as 'frame_*.png'",
        )
    return pattern


def is_output(name: str, patterns: Sequence[str]) -> bool:
    """Return whether an output pattern matches the file or one of its parent directories."""
    return any(_matches_prefix(Path(name).parts, Path(pattern).parts) for pattern in patterns)


def _matches_prefix(parts: Sequence[str], pattern: Sequence[str]) -> bool:
    if not pattern or not parts:
        return not pattern
    part, head = parts[0], pattern[0]
    # As in glob, hidden files match only patterns with a leading dot.
    is_match = part == head or (fnmatchcase(part, head) and (head[0] == "." or part[0] != "."))
    if head == "**":
        is_skipped = len(pattern) > 1 and _matches_prefix(parts, pattern[1:])
        return is_skipped or (is_match and (len(pattern) == 1 or _matches_prefix(parts[1:], pattern)))
    return is_match and _matches_prefix(parts[1:], pattern[1:])


def check_files(files: Mapping[str, str], outputs: Sequence[str]) -> None:
    """Validate a task's file names and output patterns. Raises ``InvalidArguments``."""
    for name in input_files(files):
        check_name(without_index(name))
    for pattern in outputs:
        check_pattern(pattern)


# --- directory archives -----------------------------------------------------------------------------------------------


def list_files(directory: Path, name: str = TASK_DIR) -> dict[str, Path]:
    """List a tree's files and empty directories by name.

    Symlinks are followed unless they form a cycle. Sockets, pipes and devices are skipped. See ``_walk`` for errors.

    Args:
        name: the directory's own name, with a trailing slash. It prefixes all returned names.
    """
    return dict(iter_files(directory, name))


def iter_files(
    directory: Path, name: str = TASK_DIR, skip: Callable[[Path], bool] | None = None
) -> Iterator[tuple[str, Path]]:
    """Yield the items of ``list_files``, pruning the paths for which `skip` is true."""
    for parent, entries, _ in _walk(directory, name, skip):
        if not entries and parent != directory:
            yield str(name / parent.relative_to(directory)), parent
        yield from ((entry, path) for entry, path in entries.items() if is_file(path))


def list_special_files(directory: Path, name: str = TASK_DIR) -> dict[str, str]:
    """Map each entry that ``list_files`` skips to a description such as "a named pipe"."""
    special: dict[str, str] = {}
    for _, entries, cycles in _walk(directory, name):
        special |= {entry: kind for entry, path in entries.items() if (kind := describe_special(path))}
        special |= dict.fromkeys(cycles, "a symlink loop")
    return special


def reject_special_file(path: Path) -> None:
    """Raise ``InvalidArguments`` for a special file, since reading it might never finish."""
    if kind := describe_special(path):
        raise InvalidArguments(
            f"{path} is {kind}; only files and directories can be uploaded",
            "copy its content to a regular file",
        )


def describe_special(path: Path) -> str:
    """Return a description such as "a named pipe", or "" for a regular file or directory."""
    if not exists(path):
        return "a broken symlink" if is_symlink(path) else ""
    mode = path.stat().st_mode
    if stat.S_ISREG(mode) or stat.S_ISDIR(mode):
        return ""
    return "a named pipe" if stat.S_ISFIFO(mode) else "a socket" if stat.S_ISSOCK(mode) else "a device"


def archive_entries(path: Path, name: str) -> dict[str, Path]:
    """Return a path and everything under it by name, as input for ``pack``.

    Raises:
        OSError: a directory is unreadable.
    """
    members = {} if name == TASK_DIR else {name.removesuffix("/"): path}
    for _, entries, _ in _walk(path, name):
        members |= entries
    return {entry: path for entry, path in members.items() if not describe_special(path)}


def _walk(
    root: Path, name: str, skip: Callable[[Path], bool] | None = None
) -> Iterator[tuple[Path, dict[str, Path], list[str]]]:
    """Yield ``(directory, entries by name, names skipped as cycles)`` for each directory in a tree.

    Like ``find -L``, follow symlinks except to an ancestor on the current path. The real parents of those ancestors
    count too, so that a link to ``..`` does not pull in the enclosing tree.

    Raises:
        OSError: a directory is unreadable, or symlinks multiply the tree beyond `_MAX_VISITS_PER_LINK`.
    """
    pending = [(root, "" if name == TASK_DIR else name, _ancestry(root))] if is_dir(root) else []
    links, link_visits = set(), 0
    while pending:
        directory, prefix, ancestors = pending.pop()
        entries, cycles = {}, []
        for entry in list(os.scandir(directory)):
            path, entry_name = directory / entry.name, prefix + entry.name
            if skip and skip(path):
                continue
            if is_dir(path):
                if is_symlink(path):
                    links.add((_file_id(directory), entry.name))
                    link_visits += 1
                if (file_id := _file_id(path)) in ancestors:
                    cycles.append(entry_name)
                    continue
                lineage = _ancestry(path) if is_symlink(path) else {file_id}
                pending.append((path, f"{entry_name}/", ancestors | lineage))
            entries[entry_name] = path
        if link_visits > _MAX_VISITS_PER_LINK * len(links):
            message = "symlinks lead to the same directories too often; remove them, or use a tar archive"
            raise OSError(errno.ELOOP, message, str(root))
        yield directory, entries, cycles


def _file_id(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_dev, status.st_ino


def _ancestry(directory: Path) -> set[tuple[int, int]]:
    """Return the identities of a directory and of its accessible real parents."""
    # Lenient: parent directories need not be accessible.
    return {_file_id(path) for path in (directory, *directory.resolve().parents) if os.path.exists(path)}


def expand_pattern(pattern: str, root: Path) -> list[str]:
    """Return the sorted matches of a recursive glob pattern. See ``_walk`` for errors.

    ``glob`` itself would follow symlink cycles for ``**``, and ignore unreadable directories.
    """
    recursive = re.fullmatch(r"(?s)(|.*?/)\*\*(?:/+(.*))?", pattern)
    if recursive is None:
        return sorted(_glob(pattern, root))
    head, tail = recursive.groups()
    matches: set[str] = set()
    for base in _glob(head, root) if head else [""]:
        tree = _walk(root / base, TASK_DIR, lambda path: path.name.startswith("."))
        subtree = {base + name: path for _, entries, _ in tree for name, path in entries.items()}
        if tail is None:
            matches.update([base], subtree)
            continue
        for directory in (base, *(f"{name}/" for name, path in subtree.items() if is_dir(path))):
            matches.update(expand_pattern(glob.escape(directory) + tail, root))
    return sorted(matches - {""})


def _glob(pattern: str, root: Path) -> Iterator[str]:
    """Like ``glob.glob``, but raise I/O errors. As in a shell, skip forbidden directories such as ``lost+found``."""
    head, tail = os.path.split(pattern)
    for parent in _glob(head, root) if glob.has_magic(head) else [head]:
        with suppress(PermissionError):
            if glob.has_magic(tail):
                for name in fnmatch.filter(list_names(root / parent), tail):
                    if tail.startswith(".") or not name.startswith("."):
                        yield os.path.join(parent, name)
            elif pattern and lexists(os.path.join(root, parent, tail)):
                yield os.path.join(parent, tail)


def _blocked_bits(directory_mode: int) -> int:
    """Return the rwx bits of each class (group, other) that has no search permission on a directory."""
    return (~directory_mode & 0o011) * 0o7


def _effective_mode(path: Path, name: str, packed: Container[str] = ()) -> int:
    """Return a file's mode, restricted by any private directory in its name that is not packed with it."""
    mode = path.stat().st_mode & 0o1777
    for parent, directory in zip(Path(name).parents[:-1], path.parents, strict=False):
        if str(parent) in packed or parent.name != directory.name:
            break
        mode &= ~_blocked_bits(directory.stat().st_mode)
    return mode


def resolve_link(name: str, target: str) -> str:
    """Resolve a symlink to an archive entry name, or return "" if that would depend on other links.

    The target must be relative, and may have ``..`` only at its start.
    """
    if os.path.isabs(target) or ".." in dropwhile("..".__eq__, Path(target).parts):
        return ""
    return os.path.normpath(Path(name).parent / target)


def _link_target(name: str, target: str) -> str:
    """Like ``resolve_link``, but allow no ``..`` at all."""
    return "" if ".." in target.split("/") else resolve_link(name, target)


def _links_to_file(name: str, files: Mapping[str, Path]) -> bool:
    target = files.get(_link_target(name, os.readlink(files[name]))) if is_symlink(files[name]) else None
    return target is not None and stat.S_ISREG(target.lstat().st_mode)


def pack(
    files: Mapping[str, Path],
    archive: Path | BinaryIO,
    root: str = TASK_DIR,
    *,
    directory_times: bool = False,
    links: Container[str] | None = None,
    edit: Callable[[str, tarfile.TarInfo], None] | None = None,
) -> None:
    """Create a reproducible tar archive: the same contents, modes and mtimes yield the same bytes.

    A symlink is preserved if its target is relative, contains no ``..`` and is a regular file in the archive.

    Args:
        files: source paths by name.
        archive: the file to create, or an open one. Closing that from another thread aborts the call.
        root: the directory that entry names are relative to. Its own entry is ``.``.
        directory_times: whether to record directory mtimes. Inputs omit them, since an editor's temporary file would
            change the digest and force another upload.
        links: the symlinks to preserve instead. Only checkpoints set this.
        edit: receives the name and header of each regular file, and may change the header.

    Raises:
        OSError: reading a file or writing the archive failed.
    """
    import tarfile

    created, opened = (archive, None) if isinstance(archive, Path) else (None, archive)
    with tarfile.open(created, "x:", opened, format=tarfile.PAX_FORMAT) as tar:
        tar.copybufsize = _COPY_BYTES  # type: ignore[attr-defined]  # missing from the stubs
        for name, path in sorted(files.items()):
            member = tarfile.TarInfo("." if f"{name}/" == root else name.removeprefix(root))
            member.mode = _effective_mode(path, name, files)
            if _links_to_file(name, files) if links is None else name in links:
                member.type, member.linkname = tarfile.SYMTYPE, os.readlink(path)
            elif is_dir(path):
                member.type = tarfile.DIRTYPE
            if directory_times or not member.isdir():
                time_ns = path.stat(follow_symlinks=not member.issym()).st_mtime_ns
                seconds, rest_ns = divmod(abs(time_ns), 10**9)  # make compares sub-second mtimes
                member.pax_headers = {"mtime": f"{'-' if time_ns < 0 else ''}{seconds}.{rest_ns:09}"}
            if member.isreg():
                if edit is not None:
                    edit(name, member)
                with path.open("rb") as file:
                    member.size = os.fstat(file.fileno()).st_size
                    tar.addfile(member, file)
            else:
                tar.addfile(member)
            tar.members.clear()  # type: ignore[attr-defined]  # keeps memory use constant


def _ignore_size(_: int) -> None:
    pass


def unpack(
    archive: Path,
    directory: Path,
    before_write: Callable[[int], None] = _ignore_size,
    *,
    exact_modes: bool = False,
) -> None:
    """Extract an archive into a directory, creating it if necessary. New files are not atomic; see ``unpack_to``."""
    with archive.open("rb") as file:
        unpack_to(
            file,
            directory.joinpath,
            archive.name,
            in_place=True,
            before_write=before_write,
            exact_modes=exact_modes,
        )
    directory.mkdir(parents=True, exist_ok=True)


def unpack_to(
    archive: BinaryIO,
    resolve: Callable[[str], Path | None],
    title: str,
    *,
    in_place: bool = False,
    before_write: Callable[[int], None] = _ignore_size,
    any_links: bool = False,
    exact_modes: bool = False,
    install: Installer | None = None,
) -> None:
    """Extract an archive, overwriting existing files.

    Files and new directories keep their mtimes, and their modes as far as ``replacing`` allows. Each file is written
    atomically, and symlinks are created last. The extracted size never exceeds the archive size.

    Args:
        resolve: maps an entry name to its destination, or to None to skip it. Directory names end in ``/``, and the
            root's name is empty. It may raise.
        title: the archive's name in error messages.
        in_place: write new files under their final names, which is faster. Nobody may read them meanwhile.
        before_write: called with the size of each write, and with 1 for a directory.
        any_links: accept a symlink to any entry, as in a checkpoint, even if `resolve` skips its target.
        exact_modes: ignore the umask.
        install: replaces the final rename of each file and symlink.

    Raises:
        OSError: the archive is corrupt or has an entry that ``pack`` would not produce, or a write failed.
    """
    import tarfile

    remaining_bytes = archive.seek(0, os.SEEK_END)
    archive.seek(0)
    extractor = _Extractor(
        resolve, title, before_write, install, in_place=in_place, any_links=any_links, exact_modes=exact_modes
    )
    try:
        with tarfile.open(fileobj=archive, mode="r:") as tar:
            end = 0
            while (member := tar.next()) is not None:
                end = tar.offset
                tar.members.clear()  # type: ignore[attr-defined]  # as in `pack`
                # A sparse file can claim any size, and a negative size sends tarfile into an infinite loop.
                fits = 0 <= member.size <= remaining_bytes
                remaining_bytes -= member.size
                is_relative = {"", ".", ".."}.isdisjoint(member.name.split("/"))
                is_root = member.isdir() and member.name == "."
                if not (fits and (is_relative or is_root)):
                    raise extractor.entry_error(member)
                extractor.add(tar, member)
            # tarfile silently stops at a corrupt or missing header, so verify the end-of-archive marker.
            archive.seek(end)
            if archive.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):
                raise tarfile.ReadError(f"no valid header at byte {end}")
            extractor.finish(tar)
    except (tarfile.TarError, ValueError, OverflowError, MemoryError, RecursionError) as error:
        # tarfile validates neither numeric header fields nor the number of headers per entry.
        raise OSError(f"{title} is not a valid archive: {error!r}") from error


class _Extractor:
    """Extracts one archive's entries. See ``unpack_to`` for the arguments."""

    def __init__(
        self,
        resolve: Callable[[str], Path | None],
        title: str,
        before_write: Callable[[int], None],
        install: Installer | None,
        *,
        in_place: bool,
        any_links: bool,
        exact_modes: bool,
    ) -> None:
        self._before_write, self._exact_modes = before_write, exact_modes
        self._install = install or (lambda _, temp_path, path: temp_path.replace(path))
        self._any_links = any_links
        self._link_target = resolve_link if any_links else _link_target
        self._resolve, self._title, self._in_place = resolve, title, in_place
        self._selected: dict[str, bool] = {}  # regular file name -> whether it has a destination
        self._masks: dict[str, int] = {}  # directory name -> mode bits to clear on its entries
        self._links: list[tarfile.TarInfo] = []
        self._times_ns: dict[Path, int] = {}

    def entry_error(self, member: tarfile.TarInfo) -> OSError:
        """Return the error for an entry that ``pack`` would not produce."""
        return OSError(f"{self._title} has a forbidden entry: {member.name[:80]!r}")

    def add(self, tar: tarfile.TarFile, member: tarfile.TarInfo) -> None:
        """Extract a file or directory. Symlinks are deferred to ``finish``."""
        mode = member.mode & 0o1777 & ~self._masks.get(os.path.dirname(member.name) or ".", 0)
        if member.issym() and self._link_target(member.name, member.linkname):
            self._links.append(member)
        elif member.isdir():
            self._masks[member.name] = _blocked_bits(mode)
            if path := self._resolve(f"{member.name}/".removeprefix(TASK_DIR)):
                if (is_new := not is_dir(path)) and (time_ns := _mtime_ns(member)):
                    self._times_ns[path] = time_ns
                self._before_write(1)
                # An existing directory may belong to another user, so restrict the new files instead of changing it.
                path.mkdir(mode | 0o700, parents=True, exist_ok=True)
                if is_new and self._exact_modes:
                    path.chmod(mode | 0o700)
                self._masks[member.name] &= ~_blocked_bits(path.stat().st_mode)
        elif member.isreg() and (source := tar.extractfile(member)):
            if path := self._resolve(member.name):
                self._write_file(member, source, path, mode)
            self._selected[member.name] = path is not None
        else:
            raise self.entry_error(member)

    def _write_file(self, member: tarfile.TarInfo, source: IO[bytes], path: Path, mode: int) -> None:
        time_ns = _mtime_ns(member)
        if not (self._in_place and _create_file(path, source, mode, time_ns, self._before_write)):
            path.parent.mkdir(parents=True, exist_ok=True)
            install = partial(self._install, member)
            # Task directories do not outlive a reboot, and a download syncs all its files together.
            with (
                source,
                replacing(path, mode=mode, modified_ns=time_ns, durable=False, install=install) as file,
            ):
                copy_stream(source, file, self._before_write)
        if self._exact_modes:
            path.chmod(mode & 0o777)

    def _write_link(self, link: tarfile.TarInfo, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        (temp_path := make_temp_path(path)).symlink_to(link.linkname)
        try:
            os.utime(temp_path, ns=(_mtime_ns(link),) * 2, follow_symlinks=False)
            self._install(link, temp_path, path)
        finally:
            temp_path.unlink(missing_ok=True)

    def finish(self, tar: tarfile.TarFile) -> None:
        """Create the symlinks, then set directory mtimes, which every new entry would have reset."""
        names = {link.name for link in self._links}
        # If its target was skipped, a link could point to one of the user's own files.
        targets = self._selected
        if self._any_links:
            targets = dict.fromkeys((*self._selected, *self._masks, *names), True)
        for link in self._links:
            target = self._link_target(link.name, link.linkname)
            # Below another link, its ``..`` could lead out of the destination.
            is_nested = not names.isdisjoint(map(str, Path(link.name).parents))
            if target not in targets or link.name in self._selected or is_nested:
                raise self.entry_error(link)
            if targets[target] and (path := self._resolve(link.name)):
                self._write_link(link, path)
        for path, time_ns in self._times_ns.items():
            os.utime(path, ns=(time_ns, time_ns), follow_symlinks=False)


def _create_file(
    path: Path, source: IO[bytes], mode: int, modified_ns: int, before_write: Callable[[int], None]
) -> bool:
    """Write a new file in place. Return False if its name exists, even as a symlink, or its directory does not."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode & 0o777)
    except (FileExistsError, FileNotFoundError):
        return False
    try:
        with open(descriptor, "wb") as file:
            copy_stream(source, file, before_write)
        os.utime(path, ns=(modified_ns, modified_ns))
    except BaseException as error:
        path.unlink()
        if isinstance(error, OSError):
            error.filename = str(path)  # identifies the full disk
        raise
    return True


def _mtime_ns(member: tarfile.TarInfo) -> int:
    """Return an entry's exact mtime. ``member.mtime`` is a float and loses precision."""
    seconds, _, fraction = member.pax_headers.get("mtime", str(member.mtime)).partition(".")
    return int(f"{seconds}{fraction[:9]:0<9}")


# --- on the node ------------------------------------------------------------------------------------------------------


def find_outputs(
    patterns: Sequence[str], directory: Path, baseline: Baseline = MappingProxyType({})
) -> dict[str, Path]:
    """Return the files and directories that match the output patterns, by name. Directory names end in ``/``.

    Args:
        patterns: ``TaskSpec.outputs``. One that has expanded to nothing names no file.
        directory: the task's working directory.
        baseline: the result of ``scan_baseline``. Unmodified files are omitted, and a pre-existing directory
            contributes only its new or modified files.

    Raises:
        AttemptFailed: a pattern matches no new or modified file.
        InvalidArguments: a pattern is not relative.
    """
    outputs: dict[str, Path] = {}
    for pattern in map(check_pattern, filter(None, patterns)):
        matches = _find_matches(pattern, directory)
        if not matches:
            raise AttemptFailed(f"no output file matches {pattern!r}; {_describe_contents(directory)}")
        files: dict[str, Path] = {}
        for name, path in matches.items():
            files |= list_files(path, name) if str(path) in baseline and is_dir(path) else {name: path}
        changed = {
            name: path for name, path in files.items() if baseline.get(str(path)) != file_state(path.stat())
        }
        if not changed:
            raise AttemptFailed(f"the task did not create or modify any file matching {pattern!r}")
        outputs |= changed
    return outputs


def list_outputs(patterns: Sequence[str], directory: Path, baseline: Baseline) -> dict[str, Path]:
    """Like ``find_outputs`` for a task that may not have written them all. Without patterns, list undeclared files."""
    if not patterns:
        return find_undeclared(directory, baseline)
    outputs: dict[str, Path] = {}
    for pattern in patterns:
        with suppress(AttemptFailed):
            outputs |= find_outputs([pattern], directory, baseline)
    return outputs


def scan_baseline(patterns: Sequence[str], directory: Path) -> dict[str, FileState]:
    """Recursively record the state of everything that could become an output, before the task starts."""
    if not patterns:
        return scan_directory(directory)
    states: dict[str, FileState] = {}
    for pattern in filter(None, patterns):
        for path in _find_matches(pattern, directory).values():
            for entry in (path, *list_files(path).values()):
                states[str(entry)] = file_state(entry.stat())
    return states


def _find_matches(pattern: str, directory: Path) -> dict[str, Path]:
    exact = lexists(directory / pattern)  # a literal name may contain [ or *
    names = [pattern] if exact else expand_pattern(pattern, directory)
    matches = {}
    for name in sorted(map(os.path.normpath, names)):
        path = directory / name
        if is_file(path):
            matches[name] = path
        elif is_dir(path) and "**" not in pattern:  # "**" already matches the files inside
            matches[f"{name}/"] = path
    return matches


def _needs_archive(names: Collection[str], *, is_declared: bool) -> bool:
    """Return whether outputs are stored as one archive. Only that can hold an undeclared file with an invalid name."""
    try:
        for name in () if is_declared else names:
            check_name(name)
    except InvalidArguments:
        return True
    return len(names) > _ARCHIVE_THRESHOLD


def _hash_entries(archive: Path, prefix: str, names: Container[str]) -> Iterator[tuple[str, str]]:
    """Yield (name, digest) for these files of an input archive. `prefix` is the directory that it was extracted to."""
    import tarfile

    with tarfile.open(archive, "r:") as tar:
        for member in tar:
            if prefix + member.name in names and (file := tar.extractfile(member)):
                yield prefix + member.name, digest_of_file(file)


def is_program(path: Path) -> bool:
    """Return whether a regular file is a script or holds machine code."""
    with path.open("rb") as file:
        return file.read(4).startswith(_EXECUTABLE_MAGIC)


def _describe_contents(directory: Path) -> str:
    names = sorted(os.listdir(directory))
    if not names:
        return "the task directory is empty"
    suffix = f" and {len(names) - _MAX_NAMES_IN_ERROR} more" if len(names) > _MAX_NAMES_IN_ERROR else ""
    return f"the task directory contains {', '.join(names[:_MAX_NAMES_IN_ERROR])}{suffix}"


def _copy_input(
    source: Path, target: Path, before_write: Callable[[int], None], original: FileStat | None
) -> None:
    """Copy an input file. A hard link would let the task modify the blob."""
    target.unlink(missing_ok=True)  # an archive may have put a link or read-only file here
    with source.open("rb") as reader, target.open("wb") as writer:
        if not clone(reader, writer):
            copy_stream(reader, writer, before_write)
    # Truncate to whole seconds, so that even a write within the same clock tick changes the mtime.
    original = original or FileStat(modified_ns=int(time.time()) * 10**9)
    target.chmod(original.mode | _INPUT_MODE)
    os.utime(target, ns=(original.modified_ns, original.modified_ns))


def _make_public_dirs(root: Path, name: str) -> None:
    """Create a directory and its parents regardless of the node's umask, which would make their outputs private."""
    for part in Path(name).parts:
        if not is_dir(root := root / part):
            root.mkdir()
            root.chmod(0o755)


class TaskFiles(Mapping[str, Path]):
    """A mapping of a task's input files by name, which also collects its output files.

    ::

        table = ctx.files["data.csv"].read_text()   # a file passed with --in
        ctx.files.add("plot.png")                   # raftctl result ID --into DIR writes it to DIR

    Input directories are extracted on first access. Treat inputs as read-only: other tasks may share them.

    Args:
        files: ``TaskSpec.files``.
        fetch, store, workdir: the task context's ``input``, ``blobs.put`` and ``workdir``.
        _on_claimed: called with the size of each ``SpaceClaim``, before anything is written.
        _layout: None for a task of ``Edition.V1``.
    """

    def __init__(
        self,
        files: Mapping[str, str],
        fetch: Callable[[str], Path],
        store: Callable[[Path], str],
        workdir: Callable[[], Path],
        _on_claimed: Callable[[int], None] = _ignore_size,
        _layout: FileLayout | None = None,
    ) -> None:
        self._on_claimed = _on_claimed
        self._layout, self._keeps_modes = _layout or FileLayout(), _layout is not None
        self._stats = {name: FileStat.unpack(data) for name, data in self._layout.stats.items()}
        self._fetch, self._put, self._workdir = fetch, store, workdir
        self._inputs = {name.removesuffix("/"): (name, digest) for name, digest in input_files(files).items()}
        self._unpacked: dict[str, Path] = {}
        self._outputs: dict[str, tuple[str, int, int, int]] = {}
        """The digest, size, mode and mtime of each output file added so far."""
        self._baseline: dict[str, FileState] = {}
        self._baseline_digests: dict[str, str] = {}
        """The contents of the baseline's files that came in an archive, by name."""

    def __getitem__(self, name: str) -> Path:
        """Return the local path of an input file or directory."""
        if name.removesuffix("/") not in self._inputs:
            return self._matches[name]
        full_name, digest = self._inputs[name.removesuffix("/")]
        if not full_name.endswith("/"):
            return self._fetch(digest)
        if digest not in self._unpacked:
            directory = self._workdir() / ".inputs" / digest
            with reading_input(), SpaceClaim(self._workdir()) as claim:
                claim.add(archive := self._fetch(digest), is_archive=True)
                claim.acquire()
                self._on_claimed(claim.size_bytes)
                unpack(archive, directory, claim.before_write)
            self._unpacked[digest] = directory
        return self._unpacked[digest]

    def __iter__(self) -> Iterator[str]:
        return iter([*self._inputs, *self._matches])

    def __len__(self) -> int:
        return len(self._inputs) + len(self._matches)

    def __bool__(self) -> bool:
        return bool(self._inputs or self._layout.searches)  # without searching

    @cached_property
    def _matches(self) -> dict[str, Path]:
        """The files that upstream patterns match inside archives, for a task whose inputs are not copied."""
        if not self._layout.searches:
            return {}
        directory = self._workdir() / ".inputs" / "matches"
        directory.mkdir(parents=True, exist_ok=True)
        with reading_input():
            return {name: directory / name for name in self._extract_matches(directory) if name[-1] != "/"}

    def _extract_matches(self, directory: Path) -> list[str]:
        """Extract what upstream patterns match inside archives, and return the names. See ``find_matches``."""
        matches = find_matches(self._layout.searches, self._list_entries, self._inputs)
        for search, names in matches.items():
            targets = {entry: directory / name for entry, name in names.items()}
            with SpaceClaim(directory) as claim, (archive := self._fetch(search.digest)).open("rb") as file:
                claim.add(archive, is_archive=True)
                claim.acquire()
                self._on_claimed(claim.size_bytes)
                unpack_to(
                    file,
                    targets.get,
                    search.name,
                    in_place=True,
                    before_write=claim.before_write,
                    exact_modes=True,
                )
            if link := next((name for name in names.values() if not lexists(directory / name)), None):
                raise AttemptFailed(f"{search.selector} matches the symlink {link!r}, but not its target")
        return [name for names in matches.values() for name in names.values()]

    def _list_entries(self, search: ArchiveSearch) -> list[str]:
        entries: list[str] = []
        with self._fetch(search.digest).open("rb") as file:
            unpack_to(file, entries.append, search.name, any_links=True)
        return entries

    def _write_to(self, directory: Path) -> None:
        """Copy the inputs into a directory. Individual files are made executable, since they may be programs.

        Where inputs overlap, the innermost wins. The project counts as the outermost.

        Raises:
            InvalidArguments: a file name is invalid.
            NoDiskSpace: the inputs do not fit.
            OSError: a blob does not exist.
            AttemptFailed: see ``find_matches``.
        """
        digests = self._sort_inputs()
        names = list(digests)
        targets = {name: directory / check_name(TASK_DIR if name == PROJECT else name) for name in names}
        directory.mkdir(parents=True, exist_ok=True)
        sources = {}
        with SpaceClaim(directory) as claim:
            for name in names:
                sources[name] = self._fetch(digests[name])
                claim.add(sources[name], is_archive=name.endswith("/"))
            claim.acquire()
            self._on_claimed(claim.size_bytes)
            for name in names:
                # A download onto a full disk can evict even a held blob.
                source = sources[name] if exists(sources[name]) else self._fetch(digests[name])
                if self._keeps_modes and name != PROJECT:
                    _make_public_dirs(directory, os.path.dirname(name.removesuffix("/")))
                if name.endswith("/"):
                    unpack(source, targets[name], claim.before_write, exact_modes=self._keeps_modes)
                else:
                    targets[name].parent.mkdir(parents=True, exist_ok=True)
                    _copy_input(source, targets[name], claim.before_write, self._stats.get(name))
        self._extract_matches(directory)

    def _sort_inputs(self) -> dict[str, str]:
        """Return the inputs' digests by name, outermost first."""
        items = self._inputs.values()
        return dict(sorted(items, key=lambda item: (item[0] != PROJECT, item[0] != TASK_DIR, item[0])))

    def add(self, path: str | os.PathLike[str], name: str = "") -> None:
        """Add a file or directory to the outputs, which the submitter receives if the task succeeds.

        Args:
            path: the source. It is stored before this method returns, so later changes have no effect.
            name: the output name. Defaults to the last path component.

        Raises:
            InvalidArguments: the name is invalid, the path is a special file, or there are too many outputs.
            OSError: the file cannot be read or stored.
        """
        source = Path(path)
        reject_special_file(source)
        name = check_name(name or source.name or TASK_DIR)
        if len(self._outputs) >= MAX_FILES and name not in self._outputs:
            raise InvalidArguments(
                f"the task has more than {MAX_FILES} output files",
                "return a directory that contains them",
            )
        if is_dir(source):
            name = f"{name.removesuffix('/')}/"
            self._store_archive(archive_entries(source, name), name)
        else:
            self._store(source, name.removesuffix("/"))

    def _record_baseline(self, patterns: Sequence[str], directory: Path) -> None:
        """Create the output directories, and record the baseline, so that ``_find_outputs`` skips unmodified files."""
        for name in self._layout.output_dirs:
            _make_public_dirs(directory, check_pattern(name))
        self._baseline = scan_baseline(patterns, directory)
        for path in filter(is_file, map(Path, self._baseline)) if self._keeps_modes and patterns else ():
            if (name := str(path.relative_to(directory))) not in self._inputs:
                with path.open("rb") as file:
                    self._baseline_digests[name] = digest_of_file(file)

    @property
    def _input_digests(self) -> tuple[tuple[str, str], ...]:
        """See ``AttemptStats.input_digests``."""
        return tuple(sorted(item for item in self._baseline_digests.items() if item[0] in self._outputs))

    def _find_outputs(self, patterns: Sequence[str], directory: Path) -> dict[str, Path]:
        """Return the outputs of a task that has succeeded. See ``find_outputs`` for errors."""
        find = find_outputs if patterns else list_outputs
        return find(patterns, directory, self._baseline)

    def _add_all(
        self,
        outputs: Mapping[str, Path],
        *,
        is_declared: bool = True,
        announce: Callable[[Iterable[Path]], object] = id,
    ) -> None:
        """Add the result of ``_find_outputs``. See ``add`` for errors.

        Args:
            announce: receives the paths first, if they will be stored separately.
        """
        if not is_declared:
            self._hash_originals(outputs)
        if _needs_archive(outputs, is_declared=is_declared):
            self._store_as_one(outputs)
            return
        announce(outputs.values())
        for name, path in outputs.items():
            self.add(path, name)

    def _hash_originals(self, outputs: Mapping[str, Path]) -> None:
        """Fill ``_baseline_digests`` for undeclared files. Hashing beforehand would read every input of every task."""
        edited = {name for name, path in outputs.items() if str(path) in self._baseline} - self._inputs.keys()
        for source, digest in self._sort_inputs().items():
            prefix = "" if source in (PROJECT, TASK_DIR) else source
            if source.endswith("/") and any(name.startswith(prefix) for name in edited):
                self._baseline_digests.update(_hash_entries(self._fetch(digest), prefix, edited))

    def _store_as_one(self, outputs: Mapping[str, Path]) -> None:
        files: dict[str, Path] = {}
        for name, path in outputs.items():
            files |= archive_entries(path, name)
        self._store_archive(files, TASK_DIR)

    def _add_partial(self, patterns: Sequence[str], directory: Path) -> Iterator[str]:
        """Replace the outputs with those matching files that can be stored. Yield each one's error, or "" once stored.

        Files come before directories, and small before large, because the caller's time is limited.
        """
        self._outputs = {}
        outputs = list_outputs(patterns, directory, self._baseline)
        if _needs_archive(outputs, is_declared=bool(patterns)):
            self._store_as_one(outputs)
            return
        for name in sorted(outputs, key=lambda name: (name.endswith("/"), outputs[name].stat().st_size)):
            try:
                self.add(outputs[name], name)
            except (OSError, InvalidArguments) as error:
                yield str(error)
            else:
                yield ""

    def _store_archive(self, files: Mapping[str, Path], name: str) -> None:
        archive = make_temp_path(self._workdir() / "outputs.tar")
        # Packing until the disk is full would take a log's headroom, and evict kept outputs.
        size_bytes = sum(path.stat().st_size for path in files.values() if stat.S_ISREG(path.lstat().st_mode))
        if not has_space(archive.parent, size_bytes):
            raise OSError(errno.ENOSPC, f"no space to pack {size_bytes} bytes", name)

        def edit(entry: str, member: tarfile.TarInfo) -> None:
            member.mode = self._restore_mode(entry, files[entry], member.mode)
            if digest := self._baseline_digests.get(entry):
                member.pax_headers = {**member.pax_headers, INPUT_DIGEST_HEADER: digest}

        try:
            pack(files, archive, name, directory_times=True, edit=edit if self._keeps_modes else None)
            self._store(archive, name)
        finally:
            archive.unlink(missing_ok=True)

    def _store(self, source: Path, name: str) -> None:
        status = source.stat()
        mode = self._restore_mode(name, source, _effective_mode(source, name) & 0o777)
        time_ns = clamp_time_ns(status.st_mtime_ns)
        try:
            self._outputs[name] = (self._put(source), status.st_size, mode, time_ns)
        except OSError as error:  # name the output, not a path that is about to disappear
            raise OSError(f"{name}: {error.__cause__ or error}") from error

    def _restore_mode(self, name: str, path: Path, mode: int) -> int:
        """Remove the bits that ``_copy_input`` added from the mode of an output, which may be an input or a copy."""
        if (original := self._stats.get(name)) and mode == original.mode | _INPUT_MODE:
            return original.mode
        has_input_mode = (mode & 0o711 if self._keeps_modes else mode) == _INPUT_MODE
        if has_input_mode and self._has_added_execute_bit:
            return mode if is_program(path) else mode & ~stat.S_IXUSR
        return mode

    @cached_property
    def _has_added_execute_bit(self) -> bool:
        files = (name for name, _ in self._inputs.values() if not name.endswith("/"))
        return any(not self._stats.get(name, FileStat()).mode & stat.S_IXUSR for name in files)
