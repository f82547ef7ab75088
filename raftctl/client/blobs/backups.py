"""Cluster backup downloads."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from raftctl.client import errors
from raftctl.client.routing import diagnosis, probe, timeouts
from raftctl.client.routing.failover import Failover
from raftctl.client.routing.router import Router
from raftctl.errors import attach_filename
from raftd.pb import admin_pb2 as admin

if TYPE_CHECKING:
    from raftd.backup.archive import BackupReport

IDLE_TIMEOUT_S = 60.0
"""The maximum gap between frames. A node sends empty keepalive frames every few seconds while it prepares data."""


async def write_backup(
    router: Router, path: Path, request: admin.BackupRequest, idle_timeout_s: float, *, force: bool
) -> BackupReport:
    """Download a backup. The file appears atomically, once it is complete, verified and durable.

    Args:
        idle_timeout_s: fail over to another node after this many seconds without a frame.
        force: overwrite `path` even if it is not a backup of this cluster.

    Raises:
        Rejected: the file exists and may not be overwritten.
        BlobNotFound: some inputs or results are not available on any node.
        Unavailable: no node sent a complete backup.
        StorageError: the received backup is corrupt.
        OSError: the file cannot be written.
    """
    # Imported lazily: it is slow to import, and every client loads this module.
    from raftd.backup.archive import check_replaceable, create_backup, finish_backup

    infos = (await probe.probe_all(router, timeouts.CLUSTER_PROBE_S)).infos
    members = [info for info in infos.values() if info.role != "worker"]
    if not members:
        raise diagnosis.unreachable_error(router)
    if not force:
        check_replaceable(path, members[0].cluster_id, "another path, or --force (Python: force=True)")
    with attach_filename(path), create_backup(path) as file:
        await _receive(router, file, request, idle_timeout_s)
        return await asyncio.to_thread(finish_backup, file)


async def _receive(
    router: Router, file: BinaryIO, request: admin.BackupRequest, idle_timeout_s: float
) -> None:
    failover = Failover(router, rounds=1, prefer="follower")  # keep the load off the leader
    while True:
        file.seek(0)
        file.truncate()
        try:
            frames = router.download(
                await failover.next(), lambda s: s.backups.Backup, request, idle_timeout_s
            )
            async with aclosing(frames):
                async for frame in frames:
                    file.write(frame.data)
            return
        except errors.Unavailable as error:
            await failover.on_failure(error)
