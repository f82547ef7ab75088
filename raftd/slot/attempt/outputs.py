"""Takes outputs that are not stored out of ``work/``.

raftd then owns them: see ``raftd.executor.held_outputs`` and ``raftd.executor.kept_outputs``.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Self

from raftd.base.paths import is_dir, is_file, is_symlink, lexists
from raftd.base.tree_removal import remove_tree
from raftd.files.trees import archive_entries

MARKER_SUFFIX = ".storing"

_ENTRY_BYTES = 512  # an archive entry's header


class StoringMarker:
    """A file that tells raftd what to keep if the slot dies while it stores outputs.

    It holds NUL-terminated strings: the working directory, the output names once they are known, and an empty one.
    Write errors are ignored, because storing may still succeed.

    Args:
        name: that of the attempt's directory in ``kept/``.
    """

    def __init__(self, run_dir: Path, name: str, workdir: Path) -> None:
        self._path, self._workdir = run_dir / f"{name}{MARKER_SUFFIX}", workdir

    def __enter__(self) -> Self:
        self._append([os.path.relpath(self._workdir, self._path.parent)])
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(OSError):
            self._path.unlink()

    def set_outputs(self, names: Iterable[str]) -> None:
        """Limit what is kept to these outputs."""
        self._append([*names, ""])

    def _append(self, texts: Iterable[str]) -> None:
        with suppress(OSError), self._path.open("ab") as file:
            file.write(os.fsencode("".join(f"{text}\0" for text in texts)))


def read_marker(path: Path) -> tuple[Path, list[str] | None]:
    """Return a `StoringMarker`'s working directory, and its output names unless the list is incomplete."""
    workdir, *names = os.fsdecode(path.read_bytes()).split("\0")
    return (path.parent / workdir).resolve(), names[:-2] if names[-2:] == ["", ""] else None


def is_small(paths: Iterable[Path], limit_bytes: int) -> bool:
    """Return whether files and directories have at most this size. It visits only as many entries as could fit."""
    pending, free_bytes = list(map(os.fspath, paths)), limit_bytes
    try:
        while pending and free_bytes >= 0:
            if stat.S_ISDIR((status := os.stat(path := pending.pop())).st_mode):
                with os.scandir(path) as entries:
                    children = [entry.path for entry in islice(entries, free_bytes // _ENTRY_BYTES + 1)]
                pending += children
                free_bytes -= _ENTRY_BYTES * len(children)
            else:
                free_bytes -= status.st_size
    except OSError:  # the upload handles it
        return False
    return free_bytes >= 0


def link_outputs(outputs: Mapping[str, Path], destination: Path) -> None:
    """Hard-link outputs into a new directory, or copy those that cannot be linked. Raises ``OSError``."""
    try:
        destination.mkdir(0o700, parents=True)
        for name, path in outputs.items():
            for entry, source in archive_entries(path, name).items():
                if is_file(source):
                    _link_or_copy(source, destination / entry)
                elif is_dir(source):
                    (destination / entry).mkdir(parents=True, exist_ok=True)
    except OSError:
        remove_tree(destination)
        raise


def _link_or_copy(source: Path, target: Path) -> None:
    if not is_dir(target.parent):
        target.parent.mkdir(parents=True)
    try:
        os.link(source.resolve() if is_symlink(source) else source, target)
    except FileExistsError:  # two outputs overlap
        pass
    except OSError:
        import shutil  # lazy: slow, and rarely needed

        shutil.copy2(source, target)


def keep_outputs(workdir: Path, names: Collection[str] | None, destination: Path) -> None:
    """Delete everything but these outputs from a working directory, and move it. Raises ``OSError``.

    One rename needs no free space, preserves relative symlinks, and never moves a file that is outside the directory.

    Args:
        names: None to keep everything.
    """
    import shutil  # lazy: slow, and rarely needed

    if names is not None:
        with suppress(OSError, RecursionError):  # if they cannot be listed, keep everything
            _prune(workdir.resolve(), names)
    workdir.chmod(0o700)
    with suppress(OSError):  # raftd may have kept the program's stdout first
        for path in destination.glob("stdout*"):
            if not lexists(workdir / path.name):
                path.rename(workdir / path.name)
        destination.rmdir()
    os.utime(workdir)  # the start of the retention period
    destination.parent.mkdir(0o700, exist_ok=True)
    shutil.move(workdir, destination)


def _prune(workdir: Path, outputs: Collection[str]) -> None:
    """Delete the files and directories that no output consists of. Symlinks stay, since they may lead to one."""
    needed = {entry.resolve() for name in outputs for entry in archive_entries(workdir / name, name).values()}
    for parent, directories, names in os.walk(workdir, topdown=False):
        for remove, entries in ((os.unlink, names), (os.rmdir, directories)):
            for path in (Path(parent, name) for name in entries):
                if path not in needed and not is_symlink(path):
                    with suppress(OSError):  # a directory that contains an output, or a read-only one
                        remove(path)
