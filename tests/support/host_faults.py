"""Host-level faults: file descriptor exhaustion and rolled-back data directories."""

import os
import resource
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftd.base.filesystem import RealFileSystem
from raftd.storage.identity import read_identity, read_incarnation, write_incarnation


@contextmanager
def exhausted_descriptors() -> Iterator[None]:
    """Exhaust this process's file descriptors during the block."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    lowest_free = os.dup(0)
    os.close(lowest_free)
    resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def roll_back_directory(saved: Path, data: Path) -> None:
    """Restore a data directory from an old copy, as from a file system snapshot.

    The node cannot detect the copy by its inodes.
    """
    for path in data.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        elif path.name != "identity.json":
            path.unlink()
    shutil.copytree(saved, data, dirs_exist_ok=True, ignore=shutil.ignore_patterns("identity.json"))
    fs = RealFileSystem()
    store_id = read_identity(fs, str(data)).store_id
    write_incarnation(fs, str(data), store_id, read_incarnation(fs, str(data), store_id))
