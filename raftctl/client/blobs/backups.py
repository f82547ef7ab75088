"""Receives a backup of the cluster, and writes it to a file."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from grpc import aio

from raftctl.client import errors
from raftctl.client.nodes import NodeInfo
from raftctl.client.routing import diagnosis, survey
from raftctl.client.routing.failures import more_useful
from raftctl.client.routing.router import Router
from raftctl.errors import naming_file
from raftd.pb import admin_pb2 as admin

if TYPE_CHECKING:
    from raftd.backup.archive import Checked

SILENCE_S = 60.0
"""How long a node may send nothing. It sends an empty piece every few seconds while it prepares the next one."""


async def write_backup(
    router: Router, path: Path, request: admin.BackupRequest, silence_s: float, *, force: bool
) -> Checked:
    """Write a backup to a file, which appears only when it is complete, checked and durable.

    Args:
        path: the file.
        silence_s: try another node if one sends nothing for this many seconds.
        force: whether to replace a file that is not a backup of this cluster.

    Raises:
        Rejected: the file exists, and may not be replaced.
        BlobNotFound: no node can send some of the inputs or results.
        Unavailable: no node has sent the whole backup.
        OSError: the file cannot be written.
    """
    # Not at the top: it is slow to import, and every client imports this module.
    from raftd.backup.archive import check_replaceable, complete, create_backup

    infos, _ = await survey.node_infos(router, survey.NODE_ANSWERS_S)
    members = [info for info in infos.values() if info.role != "worker"]
    if not members:
        raise diagnosis.no_node_answers(router)
    if not force:
        check_replaceable(
            path, members[0].cluster_id, "name another file, or add --force (in Python: force=True)"
        )
    with naming_file(path), create_backup(path) as file:
        await _receive(router, members, file, request, silence_s)
        return await asyncio.to_thread(complete, file)


async def _receive(
    router: Router, members: list[NodeInfo], file: BinaryIO, request: admin.BackupRequest, silence_s: float
) -> None:
    failure: errors.RaftdError | None = None
    # The leader has the most to do, so ask it last.
    for info in sorted(members, key=lambda info: (info.role == "leader", info.name)):
        file.seek(0)
        file.truncate()
        try:
            await _receive_from(router, info.address, file, request, silence_s)
            return
        except errors.Unavailable as error:
            failure = more_useful(failure, error)
    assert failure is not None, "there is at least one member"
    raise failure


async def _receive_from(
    router: Router, address: str, file: BinaryIO, request: admin.BackupRequest, silence_s: float
) -> None:
    call = router.stubs(address).backups.Backup(request, metadata=router.metadata)
    loop = asyncio.get_running_loop()
    try:
        with router.calling(address):
            async with asyncio.timeout(silence_s) as limit:
                async for response in call:
                    file.write(response.data)
                    limit.reschedule(loop.time() + silence_s)
    except TimeoutError:
        raise errors.NodeUnreachable(
            f"{router.nodes.name_of(address)} sent nothing for {silence_s:g} s", "raftctl doctor"
        ) from None
    except aio.AioRpcError as error:
        raise router._note_failure(address, error) from error
    finally:
        call.cancel()
