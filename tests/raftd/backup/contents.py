"""Reads a backup record by record. Loading it into a `State` could hide duplicate task ids."""

import io
from dataclasses import dataclass
from pathlib import Path

from msgspec import msgpack

from raftd.base.digests import digest_of
from raftd.codec.snapshot import Slice
from raftd.scheduler.state.model import Task, TaskSpec
from raftd.scheduler.state.tables import SharedSpecTask, unpack
from raftd.wire.backup_archive import BLOBS, STATE, read_backup


@dataclass(frozen=True, slots=True)
class BackupContents:
    """A backup's task records in file order, and the digests of its intact blobs."""

    tasks: list[Task]
    blobs: set[str]


def read_contents(path: Path) -> BackupContents:
    """Read a backup. Raises if it cannot be decoded."""
    snapshot = bytearray()
    blobs = set()
    for part in read_backup(path):
        if part.section == STATE:
            snapshot += part.data()
        elif part.section == BLOBS and digest_of(part.data()) == part.name:
            blobs.add(part.name)
    return BackupContents(_read_tasks(io.BytesIO(snapshot)), blobs)


def _read_tasks(snapshot: io.BytesIO) -> list[Task]:
    def read_frame() -> bytes:
        length = int.from_bytes(snapshot.read(4))
        return snapshot.read(length)

    _format, *frames = iter(read_frame, b"")
    specs: dict[int, TaskSpec] = {}
    tasks = []
    for frame in frames:
        records = msgpack.decode(frame, type=Slice)
        specs.update(records.specs)
        tasks += [
            unpack(SharedSpecTask(specs[task.spec], task.request_id, task.data) if task.spec else task.data)
            for task in records.tasks
        ]
    return tasks
