"""Reads and writes the blob files of a local cluster's nodes (``raftd.base.blob_files``).

After any failure, `transfer` uses the stream, which reports the error if it persists.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

from raftd.base import blob_files
from raftd.base.blob_files import COPY_BYTES, HEADROOM_BYTES, SYNC_INTERVAL_BYTES
from raftd.base.durability import sync_fd

log = logging.getLogger(__name__)


def read_replica(cluster_dir: Path, node: str, digest: str) -> Iterator[bytes]:
    """Yield as much of a node's file as is readable. The caller must verify the digest."""
    try:
        with blob_files.open_replica(cluster_dir, node, digest) as file:
            while data := file.read(COPY_BYTES):
                yield data
    except OSError as error:
        log.debug("cannot read the file of blob %s on %s: %s", digest[:12], node, error)


async def write_spool(
    cluster_dir: Path,
    node: str,
    spool_id: int,
    source: BinaryIO,
    *,
    size_bytes: int,
    on_progress: Callable[[], None],
) -> bool:
    """Copy `source` into a spool file, if the node has created one. Return whether that succeeded."""
    try:
        path = blob_files.spool_path(cluster_dir, node, spool_id)
        with _open_spool(path) as spool:
            synced_bytes = 0
            while data := source.read(COPY_BYTES):
                if source.tell() > size_bytes:
                    raise OSError(errno.EFBIG, "the source has grown since it was hashed")
                # The node has checked the whole size, but concurrent uploads may have used up the space.
                if shutil.disk_usage(path).free < len(data) + HEADROOM_BYTES:
                    raise OSError(errno.ENOSPC, "the remaining space is reserved for the log")
                spool.write(data)
                spool.flush()  # a forked child would write its copy of the buffer into the replica
                if spool.tell() - synced_bytes >= SYNC_INTERVAL_BYTES:
                    await asyncio.to_thread(sync_fd, spool.fileno())
                    synced_bytes = spool.tell()
                on_progress()
                await asyncio.sleep(0)
    except (OSError, RuntimeError) as error:  # RuntimeError: an exiting interpreter has no thread pool
        log.debug("cannot spool a blob for %s: %s", node, error)
        return False
    return True


def _open_spool(path: Path) -> BinaryIO:
    """Open a spool file without creating it: only the node does that, because it also removes it."""
    return open(path, "r+b", opener=blob_files.open_regular)
