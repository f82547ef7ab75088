"""The directories of slots and attempts: what they contain, and when it is removed.

``<data>/work`` has one directory for each slot process. It contains:

- ``TOKEN``: the working directory of a program. If the program leaves it empty, the next one uses it, too
- ``TOKEN.result``: a result on its way to the result store
- ``python-N``: the directory of an interpreter, with the working directories of its attempts (``TOKEN``), bytes on
  their way to the blob store (``TOKEN.blob``), and the report of the last attempt, if the task has closed all sockets
  (``ended``). ``*.shm`` are the notes of ``shared_memory``

A slot removes these itself. raftd does it for a slot that was killed.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from raftd.slot import shared_memory


def make_run_dir(work: Path, supervisor_pid: int, serial: int) -> Path:
    """Create the directory of a slot process. Its name has a random part, because containers reuse process ids."""
    run_dir = work / f"{supervisor_pid}-{serial}-{os.urandom(4).hex()}"
    run_dir.mkdir(0o700, parents=True)
    return run_dir


def visible_files(directory: Path) -> Iterator[str]:
    """Yield the paths of the files below a directory, except hidden ones and Python's caches."""
    for parent, directories, files in os.walk(directory):
        directories[:] = [name for name in directories if not name.startswith((".", "__pycache__"))]
        yield from (os.path.join(parent, name) for name in files if not name.startswith("."))


def remove_tree(path: Path) -> None:
    """Remove a directory with its read-only parts, such as Go's module cache. Files of other users may stay."""
    import shutil  # slow to import, and few attempts need it

    shutil.rmtree(path, ignore_errors=True)
    if path.is_symlink():
        path.unlink()
    elif path.exists():
        _make_writable(str(path))
        for parent, names, _ in os.walk(path):
            for name in names:  # change them now, because os.walk reads them after this loop
                _make_writable(os.path.join(parent, name))
        shutil.rmtree(path, ignore_errors=True)


def _make_writable(directory: str) -> None:
    if os.path.islink(directory):
        return
    try:
        os.chmod(directory, 0o700)
    except OSError:  # the directory belongs to another user and cannot be changed
        return


def remove_trees(paths: Iterable[Path]) -> None:
    """Remove the directories of slot processes that have ended."""
    for path in paths:
        shared_memory.remove_leaked(path.glob("python-*"))
        remove_tree(path)


def remove_slot_files(run_dir: Path, token: str) -> None:
    """Remove the files of a slot process that has died, and of its last attempt.

    Results of earlier attempts may not be stored yet. They stay, and so does the directory.

    Args:
        run_dir: the directory of the slot process.
        token: the attempt that died with it; empty if there was none.
    """
    try:
        shared_memory.remove_leaked(run_dir.glob("python-*"))
        for entry in run_dir.iterdir():
            if entry.is_dir() and not entry.is_symlink():
                remove_tree(entry)
        if token:
            for suffix in (".blob", ".result"):
                (run_dir / f"{token}{suffix}").unlink(missing_ok=True)
        if not any(run_dir.iterdir()):
            run_dir.rmdir()
    except OSError as error:
        import logging  # not at the top: slots load this module, and never use logging

        logging.getLogger(__name__).warning(
            "failed to remove %s, will retry at the next startup: %s", run_dir, error
        )


class WorkDir:
    """The working directory of the running attempt.

    An attempt that leaves it empty passes it on to the next one: for a short task, creating and removing a directory
    takes several times as long as everything else.

    Args:
        parent: the directory in which working directories are created.
        made: an existing directory for the first attempt; None: create one.
        keep: whether later attempts use ``existing``, too, and see what earlier ones have changed in it.
    """

    def __init__(self, parent: Path, existing: Path | None = None, *, keep: bool = False) -> None:
        self._parent = parent
        self._keep = keep
        self._path = existing
        self._fingerprint: tuple[int, ...] = ()
        self._used = existing is not None

    def use(self, name: str) -> Path:
        """Return the directory. If there is none yet, create one with this name."""
        if self._path is None:
            path = self._parent / name
            path.mkdir(0o700, exist_ok=True)  # several threads of a task may get here
            self._path, self._fingerprint = path, _fingerprint(path)
        self._used = True
        return self._path

    def clean(self) -> None:
        """Remove the directory if the attempt has changed it."""
        if self._path is not None and self._used and not self._keep:
            self._used = False
            if not self._is_unchanged(self._path):
                remove_tree(self._path)
                self._path = None

    def _is_unchanged(self, path: Path) -> bool:
        try:
            return not os.listdir(path) and _fingerprint(path) == self._fingerprint
        except OSError:
            return False


def _fingerprint(path: Path) -> tuple[int, ...]:
    status = os.lstat(path)
    return status.st_dev, status.st_ino, status.st_mode, status.st_uid, status.st_gid
