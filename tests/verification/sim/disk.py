"""Simulated ``FileSystem`` for ``raftd.storage``, with crashes, torn writes, I/O errors and corruption.

The disk keeps two images: a running process reads the *volatile* one, and the *durable* one is guaranteed to survive a
crash. Writes are pending, in 512-byte sectors, until the file is synced; directory operations are pending until the
directory is synced. In a crash, each pending sector survives independently, so writes can be reordered. Only a prefix
of a directory's pending operations survives, as in a journaling file system.
"""

from __future__ import annotations

import errno
import itertools
import math
import os
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from zlib import crc32

from raftd.base.filesystem import Inode as FileInode
from raftd.base.filesystem import LockHeld

SECTOR = 512

Choose = Callable[[int], bool]
"""Decides whether an unsynced sector survives a crash. Called with 0, 1, 2, ... for successive sectors."""


class SimulatedCrash(BaseException):
    """An injected crash. Not an ``Exception``, so that the code under test does not catch it."""


@dataclass(slots=True)
class Inode:
    """A file's volatile and durable contents."""

    volatile: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    pending: dict[int, bytes] = field(default_factory=dict)
    """Sector number -> unsynced contents."""
    number: int = 0


@dataclass(slots=True)
class Directory:
    """Maps names to inodes or subdirectories. ``pending`` lists the unsynced changes, oldest first."""

    volatile: dict[str, Inode | Directory] = field(default_factory=dict)
    durable: dict[str, Inode | Directory] = field(default_factory=dict)
    pending: list[tuple[tuple[str, Inode | Directory | None], ...]] = field(default_factory=list)
    """Each change maps names to new targets, or to None for a removal. A rename changes two names atomically."""


class SimulatedFile:
    """A writable file on a ``SimulatedDisk``."""

    def __init__(self, disk: SimulatedDisk, path: str, inode: Inode) -> None:
        self._disk = disk
        self._path = path
        self._inode = inode

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        self._disk._step("write", self._path)
        self._disk._allocate_space(max(0, offset + len(data) - len(self._inode.volatile)))
        self._disk._write(self._inode, bytes(data), offset)

    def sync(self) -> None:
        try:
            self._disk._step("sync", self._path)
        except OSError:
            # Like Linux after a failed fsync: the unwritten pages are marked clean, and the next fsync succeeds.
            self._inode.pending.clear()
            raise
        inode = self._inode
        inode.durable[:] = inode.volatile
        inode.pending.clear()

    def close(self) -> None:
        pass


class SimulatedReadableFile:
    """A read-only file on a ``SimulatedDisk``. It stays readable after being unlinked."""

    def __init__(self, disk: SimulatedDisk, inode: Inode) -> None:
        self._disk = disk
        self._inode = inode

    def pread(self, length: int, offset: int) -> bytes:
        if self._disk.is_unreadable(offset):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return bytes(self._inode.volatile[offset : offset + length])

    def close(self) -> None:
        pass


class SimulatedLock:
    """A file lock on a ``SimulatedDisk``, released by a crash."""

    def __init__(self, disk: SimulatedDisk, path: str) -> None:
        self._disk = disk
        self._path = path

    def release(self) -> None:
        self._disk.locks.discard(self._path)


class SimulatedDisk:
    """One machine's disk.

    Attributes:
        step_count: steps requested so far. A step is a write, a sync or a directory operation.
        crash_at: crash before this zero-based step; None for never.
        fail_at: step -> errno to fail with.
        fail_on: called for every step with (operation, path); returns the errno to fail with, or 0.
        is_unreadable: called for every ``pread`` with its offset; returns whether it fails.
        trace: every step, for error messages.
        free_bytes: free space; None for no limit. Unlinking a file frees its space immediately.
    """

    def __init__(self) -> None:
        self.root = Directory()
        self.step_count = 0
        self.crash_at: int | None = None
        self.fail_at: dict[int, int] = {}
        self.fail_on: Callable[[str, str], int] | None = None
        self.is_unreadable: Callable[[int], bool] = lambda _: False
        self.trace: list[tuple[str, str]] = []
        self.free_bytes: int | None = None
        self.locks: set[str] = set()

    # Methods of ``FileSystem``.

    def create(self, path: str) -> SimulatedFile:
        directory, name = self._parent(path)
        if name in directory.volatile:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        self._step("create", path)
        inode = Inode(number=self.step_count)
        self._change(directory, (name, inode))
        return SimulatedFile(self, path, inode)

    def open(self, path: str) -> SimulatedFile:
        return SimulatedFile(self, path, self._inode(path))

    def open_read(self, path: str) -> SimulatedReadableFile:
        return SimulatedReadableFile(self, self._inode(path))

    def read(self, path: str) -> bytes:
        return bytes(self._inode(path).volatile)

    def exists(self, path: str) -> bool:
        try:
            directory, name = self._parent(path)
        except FileNotFoundError:
            return False
        return name in directory.volatile or name == ""

    def listdir(self, path: str) -> list[str]:
        return sorted(self._directory(path).volatile)

    def mkdir(self, path: str) -> None:
        directory, name = self._parent(path)
        if name in directory.volatile:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        self._step("mkdir", path)
        self._change(directory, (name, Directory()))

    def rename(self, source: str, target: str) -> None:
        directory, name = self._parent(source)
        target_directory, new_name = self._parent(target)
        assert directory is target_directory, "only renames within a directory are modelled"
        inode = self._inode(source)
        self._step("rename", target)
        self._release_space(directory.volatile.get(new_name))
        self._change(directory, (name, None), (new_name, inode))

    def unlink(self, path: str) -> None:
        directory, name = self._parent(path)
        inode = self._inode(path)
        self._step("unlink", path)
        self._release_space(inode)
        self._change(directory, (name, None))

    def inode(self, path: str) -> FileInode:
        """Return the inode number: assigned at creation for a file, derived from the path for a directory."""
        directory, name = self._parent(path)
        node = directory.volatile.get(name)
        return FileInode(node.number if isinstance(node, Inode) else crc32(path.encode()), 0)

    def fsync_dir(self, path: str) -> None:
        directory = self._directory(path)
        self._step("fsync_dir", path)
        directory.durable = dict(directory.volatile)
        directory.pending.clear()

    def available_bytes(self, path: str) -> int:
        self._directory(path)
        return sys.maxsize if self.free_bytes is None else self.free_bytes

    def lock(self, path: str) -> SimulatedLock:
        if not self.exists(path):
            directory, name = self._parent(path)
            self._change(directory, (name, Inode()))
        if path in self.locks:
            raise LockHeld(0)
        self.locks.add(path)
        return SimulatedLock(self, path)

    # Test-only operations: fault injection and immediately durable changes.

    def power_off(self, choose: Choose = lambda _: False, names: Callable[[int], int] = lambda _: 0) -> None:
        """Simulate a power failure and a reboot.

        Args:
            choose: decides which unsynced sectors survive.
            names: called with each directory's number of unsynced operations (create, rename, unlink); returns how many
                survive.
        """
        before = self._used_bytes()
        self._apply_crash(self.root, choose, names, itertools.count())
        if self.free_bytes is not None:
            # The crash may have rolled back file creations or removals.
            self.free_bytes = max(0, self.free_bytes + before - self._used_bytes())
        self._restart()

    def kill_process(self) -> None:
        """Kill only the process. Its writes stay readable, but a later power failure can still lose unsynced ones."""
        self._restart()

    def pending_sectors(self, path: str = "") -> int:
        """Return the number of unsynced sectors under a path, by default on the whole disk."""
        return sum(len(inode.pending) for inode in self._inodes(self._directory(path)))

    def flip_bit(self, path: str, bit: int) -> None:
        """Durably flip one bit of a file."""
        inode = self._inode(path)
        for image in (inode.volatile, inode.durable):
            image[bit // 8] ^= 1 << (bit % 8)

    def overwrite(self, path: str, data: bytes, offset: int) -> None:
        """Durably overwrite bytes, like a misdirected write or a lost sector."""
        inode = self._inode(path)
        for image in (inode.volatile, inode.durable):
            image[offset : offset + len(data)] = data

    def put(self, path: str, data: bytes) -> None:
        """Create a durable file with these contents."""
        directory, name = self._parent(path)
        inode = Inode(bytearray(data), bytearray(data))
        directory.volatile[name] = inode
        directory.durable[name] = inode

    def remove(self, path: str) -> None:
        """Remove a file durably."""
        directory, name = self._parent(path)
        del directory.volatile[name]
        directory.durable.pop(name, None)

    # Implementation.

    def _step(self, operation: str, path: str) -> None:
        step = self.step_count
        if self.crash_at is not None and step >= self.crash_at:
            raise SimulatedCrash(f"stopped before step {step}: {operation} {path}")
        self.step_count += 1
        self.trace.append((operation, path))
        code = self.fail_at.get(step, 0) or (self.fail_on(operation, path) if self.fail_on else 0)
        if code:
            raise OSError(code, os.strerror(code), path)

    def _allocate_space(self, length: int) -> None:
        if self.free_bytes is None:
            return
        if length > self.free_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self.free_bytes -= length

    def _release_space(self, node: Inode | Directory | None) -> None:
        if self.free_bytes is not None and isinstance(node, Inode):
            self.free_bytes += len(node.volatile)

    def _used_bytes(self) -> int:
        return sum(len(inode.volatile) for inode in self._inodes(self.root))

    @staticmethod
    def _write(inode: Inode, data: bytes, offset: int) -> None:
        end = offset + len(data)
        if len(inode.volatile) < end:
            inode.volatile.extend(bytes(end - len(inode.volatile)))
        inode.volatile[offset:end] = data
        for sector in range(offset // SECTOR, math.ceil(end / SECTOR)):
            inode.pending[sector] = bytes(inode.volatile[sector * SECTOR : (sector + 1) * SECTOR])

    @staticmethod
    def _change(directory: Directory, *names: tuple[str, Inode | Directory | None]) -> None:
        directory.pending.append(names)
        _apply(directory.volatile, names)

    def _apply_crash(
        self, directory: Directory, choose: Choose, names: Callable[[int], int], counter: Iterator[int]
    ) -> None:
        for change in directory.pending[: names(len(directory.pending))]:
            _apply(directory.durable, change)
        directory.pending.clear()
        directory.volatile = dict(directory.durable)
        for _, node in sorted(directory.volatile.items()):
            if isinstance(node, Directory):
                self._apply_crash(node, choose, names, counter)
                continue
            for sector, content in sorted(node.pending.items()):
                if choose(next(counter)):
                    start = sector * SECTOR
                    if len(node.durable) < start:
                        node.durable.extend(bytes(start - len(node.durable)))
                    node.durable[start : start + len(content)] = content
            node.pending.clear()
            node.volatile[:] = node.durable

    def _restart(self) -> None:
        self.locks.clear()
        self.crash_at = None
        self.fail_at = {}
        self.fail_on = None

    def _inodes(self, directory: Directory) -> list[Inode]:
        inodes: list[Inode] = []
        for node in directory.volatile.values():
            inodes.extend(self._inodes(node) if isinstance(node, Directory) else [node])
        return inodes

    def _parent(self, path: str) -> tuple[Directory, str]:
        parent, _, name = path.rpartition("/")
        return self._directory(parent), name

    def _directory(self, path: str) -> Directory:
        node: Inode | Directory = self.root
        for name in filter(None, path.split("/")):
            if not isinstance(node, Directory) or name not in node.volatile:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            node = node.volatile[name]
        if not isinstance(node, Directory):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        return node

    def _inode(self, path: str) -> Inode:
        directory, name = self._parent(path)
        node = directory.volatile.get(name)
        if not isinstance(node, Inode):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return node


def _apply(
    names: dict[str, Inode | Directory], change: tuple[tuple[str, Inode | Directory | None], ...]
) -> None:
    for name, node in change:
        if node is None:
            names.pop(name, None)
        else:
            names[name] = node
