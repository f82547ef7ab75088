"""A fake for the sync system calls that records what would survive a power failure."""

import os
from pathlib import Path

import pytest

from raftd.base import durability


class SyncRecorder:
    """Tracks the synced state of the tree under `root`. Whatever exists at the start counts as synced.

    Attributes:
        calls: for each sync in the tree, the system call and the paths that existed at that moment.
        errno: if set, syncs in the tree fail with it.
    """

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._root = root
        self._synced = {path.lstat().st_ino: _read_state(path) for path in self._list_tree()}
        self.calls: list[tuple[str, list[Path]]] = []
        self.errno = 0
        monkeypatch.setattr(os, "fsync", lambda fd: self._sync("fsync", fd))
        monkeypatch.setattr(durability, "_syncfs", lambda fd: self._sync("syncfs", fd))

    @property
    def names(self) -> list[str]:
        """The system calls so far."""
        return [name for name, _ in self.calls]

    def unsynced(self) -> list[Path]:
        """Return the files and directories whose contents have changed since their last sync."""
        states = {path: _read_state(path) for path in self._list_tree()}
        return [path for path, state in states.items() if self._synced.get(path.lstat().st_ino, b"") != state]

    def _list_tree(self) -> list[Path]:
        return [self._root, *self._root.rglob("*")]

    def _sync(self, name: str, fd: int) -> None:
        tree = self._list_tree()
        if targets := [path for path in tree if os.path.samestat(path.lstat(), os.fstat(fd))]:
            if self.errno:
                raise OSError(self.errno, os.strerror(self.errno))
            self.calls.append((name, tree))
            for path in tree if name == "syncfs" else targets:
                self._synced[path.lstat().st_ino] = _read_state(path)


def _read_state(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except IsADirectoryError:
        return "".join(sorted(f"{child.name}={child.lstat().st_ino}/" for child in path.iterdir())).encode()
