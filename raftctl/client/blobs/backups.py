"""Cluster backup downloads."""

from __future__ import annotations

import asyncio
import logging
from contextlib import aclosing
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from raftctl.base.failures import attach_filename
from raftctl.base.hints import prog
from raftctl.base.text import sanitize
from raftctl.client.blobs.progress import track
from raftctl.client.routing import diagnosis, probe, timeouts
from raftctl.client.routing.failover import Failover
from raftctl.client.routing.router import Router
from raftctl.client.routing.rpc_errors import describe_failures
from raftd import errors
from raftd.pb import admin_pb2 as admin

if TYPE_CHECKING:
    from raftd.wire.backup_archive import BackupReport

log = logging.getLogger(__name__)  # warnings go to stderr by default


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
        StorageError: likewise, and a node had a disk error or sent a corrupt backup.
        OSError: the file cannot be written.
    """
    # Imported lazily: it is slow to import, and every client loads this module.
    from raftd.wire.backup_archive import check_replaceable, create_backup

    prober = await probe.probe_all(router, timeouts.CLUSTER_PROBE_S)
    members = [info for info in prober.infos.values() if info.raft_role != "worker"]
    if not members:
        raise diagnosis.unreachable_error(router, prober.failures())
    if not force:
        check_replaceable(path, members[0].cluster_id, "another path, or force the overwrite", "force")
    with attach_filename(path), create_backup(path) as file:
        return await _receive(router, file, request, idle_timeout_s)


async def _receive(
    router: Router, file: BinaryIO, request: admin.BackupRequest, idle_timeout_s: float
) -> BackupReport:
    """Try each member once, until one sends a valid backup."""
    await probe.discover_members(router, timeouts.CLUSTER_PROBE_S)
    failover = Failover(router, rounds=1, prefer="follower")  # keep the load off the leader
    failures: dict[str, errors.RaftdError] = {}
    while True:
        try:
            return await _receive_from(router, await failover.next(), file, request, idle_timeout_s)
        except errors.RaftdError as error:
            if isinstance(error, errors.PermissionDenied) and not isinstance(error, errors.WrongIdentity):
                raise  # every member would deny the permission
            name = router.nodes.name_of(failover.address)
            failures[name] = error
        try:
            await failover.on_failure(failures[name])
        except errors.RaftdError as error:
            raise _combine_failures(failures, error) from None
        reason = sanitize(f"{name}: {failures[name].message}")
        log.warning("warning: backup failed on %s; trying another member", reason)


async def _receive_from(
    router: Router, address: str, file: BinaryIO, request: admin.BackupRequest, idle_timeout_s: float
) -> BackupReport:
    from raftd.wire.backup_archive import finish_backup  # slow to import

    file.seek(0)
    file.truncate()
    async with aclosing(
        router.download(address, lambda s: s.backups.Backup, request, idle_timeout_s)
    ) as frames:
        with track("downloading the backup", None, file.tell):
            async for frame in frames:
                file.write(frame.data)
    try:
        with track("verifying the backup"):
            return await asyncio.to_thread(finish_backup, file)
    except errors.StorageError as error:
        raise errors.StorageError(f"it sent corrupt data ({error.message})") from error


def _combine_failures(
    failures: dict[str, errors.RaftdError], fallback: errors.RaftdError
) -> errors.RaftdError:
    """Return an error that names each node, with the type and hint of a failure that waiting would not fix."""
    permanent = (error for error in failures.values() if not isinstance(error, errors.Unavailable))
    cause = max(permanent, key=lambda error: isinstance(error, errors.BlobNotFound), default=fallback)
    return type(cause)(
        f"backup failed {describe_failures(failures)}",
        cause.hint or f"{prog()} doctor",
        parameter=cause.parameter,
    )
