"""The tar archive of a checkpoint of files. Names are relative to the attempt's private directory, the *root*."""

from __future__ import annotations

import os
import stat
import tarfile  # noqa: F401  # a signal handler could interrupt the lazy import in `files`
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import BinaryIO

from raftctl.base.hints import prog
from raftd import errors
from raftd.base.paths import exists, is_dir, is_file, is_symlink, lexists
from raftd.spec.file_names import from_utf8
from raftd.tasks import files
from raftd.tasks.undeclared_files import FileState, file_state

_Scan = dict[str, FileState | None]
"""Each entry's state by name. A directory has none, since its entries show what has changed."""


def pack(paths: Sequence[str | os.PathLike[str]], root: Path, archive: BinaryIO) -> None:
    """Write these files and directories to an archive.

    Raises:
        InvalidArguments: there is no file, or a path cannot be restored as it is.
        Rejected: a file changed meanwhile.
        OSError: a path is missing or unreadable.
    """
    root = root.resolve()
    names = [_relative_name(path, root) for path in paths]
    for name in names:
        (root / name).lstat()
    before = _scan(names, root)
    try:
        links = _find_links(before, root)
        if not any(is_file(root / name) for name in before):
            raise errors.InvalidArguments(
                "no files to save", "name at least one file, or a directory with one"
            )
        files.pack({name: root / name for name in before}, archive, directory_times=True, links=links)
    except OSError:
        _reject_changes(before, _scan(names, root))  # a file that shrinks or disappears also causes an error
        raise
    _reject_changes(before, _scan(names, root))


def unpack(
    archive: BinaryIO,
    root: Path,
    replaced_inputs: Iterable[str] = (),
    before_write: Callable[[int], None] = lambda _: None,
) -> list[str]:
    """Extract an archive into a directory, overwriting existing files.

    Args:
        replaced_inputs: as in ``Checkpoint``. The files of these names stay.
        before_write: see ``files.unpack_to``.

    Returns:
        The names that were skipped for that reason.

    Raises:
        Rejected: the archive would overwrite a file in a replaced directory. It could be a fix, or the initial state.
        OSError: the archive is corrupt, or a write failed.
    """
    protected = [Path(from_utf8(name)) for name in replaced_inputs]
    skipped = []

    def resolve(name: str) -> Path | None:
        path = root / name
        if name.endswith("/") or not any(map(Path(name).is_relative_to, protected)) or not lexists(path):
            return path
        if Path(name) not in protected:
            raise errors.Rejected(
                f"{name} is both in the checkpoint and in a directory that a retry has replaced",
                f"remove it from that directory, then {prog()} retry ID --in DIR --resume; "
                f"to start over: {prog()} retry --fresh ID",
            )
        skipped.append(name)
        return None

    files.unpack_to(archive, resolve, "the checkpoint", before_write=before_write, any_links=True)
    return skipped


def _relative_name(path: str | os.PathLike[str], root: Path) -> str:
    """Return the name of a path, which may be absolute or relative to the current directory."""
    absolute = Path(os.path.abspath(path))
    # The root itself may be reached through a symlink.
    base = next((item for item in (*reversed(absolute.parents), absolute) if item.resolve() == root), None)
    if base is None:
        raise errors.InvalidArguments(
            f"cannot save {path}: it is outside the task's directory", "write it there, with a relative path"
        )
    if base == absolute:
        raise errors.InvalidArguments(
            f"cannot save {path or repr('')}: it is the task's whole directory, which also holds its inputs",
            "name the files and directories to save",
        )
    name = absolute.relative_to(base)
    if Path(path).name != ".." and Path(path).parent.resolve() != root / name.parent:
        raise errors.InvalidArguments(
            f"cannot save {path}: it is behind a symlink", "save the link together with its target"
        )
    return str(name)


def _scan(names: Iterable[str], root: Path) -> _Scan:
    """List these entries and everything below them, without following symlinks to directories."""
    entries: _Scan = {}
    pending = list(names)
    while pending:
        path = root / (name := pending.pop())
        try:
            if stat.S_ISDIR((status := path.lstat()).st_mode):
                pending += [f"{name}/{child}" for child in os.listdir(path)]
                entries[name] = None
            else:
                entries[name] = file_state(path.stat() if is_file(path) else status)
        except FileNotFoundError:
            raise _changed_error(name) from None
    return entries


def _find_links(entries: Mapping[str, object], root: Path) -> set[str]:
    """Return the symlinks that stay links. Raise for any other entry that is neither a file nor a directory."""
    links = set()
    for name in entries:
        path = root / name
        if is_symlink(path) and exists(path) and files.resolve_link(name, os.readlink(path)) in entries:
            links.add(name)
        elif is_symlink(path) and is_dir(path):
            raise errors.InvalidArguments(
                f"cannot save {name}: it links to a directory outside this checkpoint, or by an absolute path",
                "save the directory too, and link to it by a relative path",
            )
        elif kind := files.describe_special(path):
            raise errors.InvalidArguments(
                f"cannot save {name}: it is {kind}", "delete it, or move it elsewhere"
            )
    return links


def _reject_changes(before: _Scan, after: _Scan) -> None:
    if changed := before.items() ^ after.items():
        raise _changed_error(min(name for name, _ in changed))


def _changed_error(name: str) -> errors.Rejected:
    return errors.Rejected(
        f"{name} changed while it was being saved; the stored checkpoint is unchanged",
        "save only after all writes have finished, and omit live logs",
    )
