"""In-memory snapshot storage and transport for test clusters."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field

from raftd.errors import StorageError, Unavailable
from raftd.node.snapshots import IncomingSnapshot
from raftd.raft.messages import InstallSnapshot
from raftd.raft.types import Configuration, Snapshot


class BytesReader:
    """Reads an in-memory snapshot."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._position = 0

    def read(self, max_bytes: int) -> bytes:
        chunk = self._data[self._position : self._position + max_bytes]
        self._position += len(chunk)
        return chunk

    def close(self) -> None:
        pass


class MemoryFile:
    """An in-memory snapshot file."""

    def __init__(self, files: MemorySnapshotStore, metadata: tuple[int, int, Configuration]) -> None:
        self._files = files
        self.metadata = metadata
        self.data = b""
        self.finished = self.aborted = False

    def write(self, data: bytes) -> None:
        if self._files.full:
            raise StorageError("no space left on the device")
        self.data += data

    def finish(self) -> None:
        self.finished = True

    def publish(self) -> Snapshot:
        return self._files.publish(self)

    def abort(self) -> None:
        self.aborted = True

    def open(self) -> BytesReader:
        assert self.finished
        return BytesReader(self.data)


@dataclass
class MemorySnapshotStore:
    """An in-memory ``SnapshotStore`` that survives node restarts.

    Attributes:
        full: whether writes fail.
        created: every file created so far.
    """

    newest: Snapshot | None = None
    full: bool = False
    created: list[MemoryFile] = field(default_factory=list)
    published: dict[Snapshot, bytes] = field(default_factory=dict)

    def begin(self, index: int, term: int, configuration: Configuration, *, received: bool) -> MemoryFile:
        file = MemoryFile(self, (index, term, configuration))
        self.created.append(file)
        return file

    def publish(self, file: MemoryFile, /) -> Snapshot:
        assert file.finished
        assert not file.aborted
        snapshot = Snapshot(*file.metadata, size_bytes=len(file.data))
        if self.newest is not None and snapshot.index < self.newest.index:
            raise ValueError("a newer snapshot exists")
        self.published = {snapshot: file.data}
        self.newest = snapshot
        return snapshot

    def open(self, snapshot: Snapshot) -> BytesReader:
        if snapshot not in self.published:
            raise StorageError("that snapshot was deleted")
        return BytesReader(self.published[snapshot])


class MemorySnapshotTransport:
    """A ``raftd.node.snapshots.SnapshotTransport`` that delivers directly to the receiving member.

    Attributes:
        break_after: the number of chunks after which a stream breaks, or None.
        sent: the announcement of each started stream.
        gate: streams complete only while this is set.
    """

    def __init__(
        self, find_receiver: Callable[[int, int], Callable[[InstallSnapshot], IncomingSnapshot] | None]
    ) -> None:
        self._find_receiver = find_receiver
        self.break_after: int | None = None
        self.sent: list[InstallSnapshot] = []
        self.gate = asyncio.Event()
        self.gate.set()

    async def send(self, announcement: InstallSnapshot, chunks: AsyncIterator[bytes]) -> None:
        self.sent.append(announcement)
        begin = self._find_receiver(announcement.sender, announcement.receiver)
        if begin is None:
            raise Unavailable("that member cannot be reached")
        incoming = begin(announcement)
        try:
            count = 0
            async for chunk in chunks:
                if self.break_after is not None and count >= self.break_after:
                    raise Unavailable("the stream broke")
                await incoming.write(chunk)
                count += 1
            await self.gate.wait()
            await incoming.finish()
        finally:
            await incoming.abort()
