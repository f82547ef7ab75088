"""Downloads a task's checkpoint from outside the task."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from tempfile import TemporaryFile

from raftctl.base.hints import prog
from raftctl.client.blobs.store import BlobStore
from raftctl.client.models import Checkpoint, Task
from raftctl.client.wire import reject_redacted
from raftd import errors
from raftd.base.durability import make_directories, sync_file_systems
from raftd.base.paths import list_names
from raftd.base.replacing import replacing

PICKLE_NAME = "checkpoint.pickle"


async def download_checkpoint(
    store: BlobStore, read_task: Callable[[], Awaitable[Task]], directory: Path
) -> Checkpoint:
    """See `AsyncClient.download_checkpoint`. `read_task` returns the task's current record."""
    from raftctl.client.checkpoints.archives import unpack  # lazy: tarfile is slow to import

    checkpoint = _require_checkpoint(await read_task())
    store.clean_directory(directory)
    if list_names(directory):
        raise errors.InvalidRequest(
            f"{directory} is not empty, so it could end up with parts of two checkpoints",
            "choose a new directory",
        )
    make_directories(directory)
    while True:
        try:
            if checkpoint.is_object:
                with replacing(directory / PICKLE_NAME, mode=0o600, durable=False) as file:  # synced below
                    await store.receive(checkpoint.blob, file, "the checkpoint")
            else:
                with TemporaryFile(dir=directory) as archive:
                    await store.receive(checkpoint.blob, archive, "the checkpoint")
                    await asyncio.to_thread(unpack, archive, directory)
            break
        except errors.BlobNotFound:
            # A stream that has begun survives the next save, but a new one finds nothing.
            previous, checkpoint = checkpoint, _require_checkpoint(await read_task())
            if checkpoint.blob == previous.blob:
                raise
    await asyncio.to_thread(sync_file_systems, [directory])
    return checkpoint


def _require_checkpoint(task: Task) -> Checkpoint:
    reject_redacted(task)
    if task.checkpoint is None:
        cause = "it has succeeded" if task.state == "succeeded" else "it has saved none"
        raise errors.NotFound(
            f"{task.task_id} has no checkpoint: {cause}", f"{prog()} task info {task.task_id}"
        )
    return task.checkpoint
