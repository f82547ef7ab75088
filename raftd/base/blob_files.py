"""Where a local cluster's nodes and clients find each other's blob files, so that they need not stream them.

No path crosses the network. Each side derives it from the cluster directory, a node name, and a digest or spool id.
See docs/internals/decisions.md#a-local-cluster-passes-large-blobs-as-files.
"""

from __future__ import annotations

import errno
import os
import re
import stat
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from raftd.base.config import NAME
from raftd.base.expendable import remove_or_warn

HEADROOM_BYTES = 64 * 1024 * 1024
"""Disk space reserved for the log, without which the node cannot make progress."""
SYNC_INTERVAL_BYTES = 16 * 1024 * 1024
"""Uploads are synced incrementally, because a single fsync of gigabytes would look like a stall for minutes."""
COPY_BYTES = 512 * 1024
"""How much of a file is copied at a time."""


@dataclass(slots=True)
class OwnedFile:
    """A complete file that nobody else needs, so that a node may rename it into its blob store.

    Attributes:
        file: keeps the contents available for a retry, whatever happens to the renamed file.
        digest: the expected digest. The first store sets it, so that a retry cannot store different contents.
    """

    path: Path
    file: BinaryIO
    size_bytes: int
    digest: str | None = None

    def __del__(self) -> None:
        # The file is opened in a thread. If the awaiting caller is cancelled, nobody else can close it.
        self.file.close()

    def discard(self) -> None:
        """Close the file, and delete it unless it has been renamed."""
        self.file.close()
        remove_or_warn(self.path)


def open_regular(path: Path | str, flags: int) -> int:
    """An ``opener`` for ``open`` that raises ``OSError`` for a symlink or special file."""
    fd = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            raise OSError(errno.EINVAL, "not a regular file", str(path))
    except OSError:
        os.close(fd)
        raise
    return fd


def open_replica(cluster_dir: Path, node: str, digest: str) -> BinaryIO:
    """Open a node's unverified file of a blob. Raises ``OSError``."""
    directory = _blobs_directory(cluster_dir, node)
    try:
        return open(directory / "pinned" / _check_component(digest), "rb", opener=open_regular)
    except FileNotFoundError:
        return open(directory / "cache" / digest, "rb", opener=open_regular)


def spool_name(spool_id: int) -> str:
    """Return the name of the temporary file that a node creates for a client to upload into."""
    return f"spool-{spool_id:016x}"


def spool_path(cluster_dir: Path, node: str, spool_id: int) -> Path:
    """Return the path of a node's spool file. Raises ``OSError`` for an invalid node name."""
    return _blobs_directory(cluster_dir, node) / "temp" / spool_name(spool_id)


def _blobs_directory(cluster_dir: Path, node: str) -> Path:
    return cluster_dir / _check_component(node) / "data" / "blobs"


def _check_component(name: str) -> str:
    if not re.fullmatch(NAME, name):
        raise OSError(errno.EINVAL, "not a node name or digest", name)
    return name
