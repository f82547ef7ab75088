"""Snapshots on disk: one file each, written and read in pieces of limited size.

``raftd.codec.snapshot`` defines the content. The file format is::

    header   magic 8 | format u32 | cluster u64 | index u64 | term u64 | received u8 | voters, learners, outgoing u32
             | store ids u64 each | crc u32
    block    length u32 (not 0) | crc u32 | bytes
    end      0 u32 | crc u32 | size of all blocks u64

Each checksum (crc) covers its own part and the previous checksum, so a block is valid only at its place in its file.
The end shows that the file is complete. A file is renamed from its temporary name only when it is complete and synced,
and its directory is synced afterwards. So an incomplete file with a final name is damage, and a file with a temporary
name can be removed.
"""

from __future__ import annotations

import struct
import threading
from contextlib import ExitStack
from zlib import crc32

from raftd.base.filesystem import File, FileSystem, ReadableFile
from raftd.raft.types import Configuration, Snapshot
from raftd.storage.errors import CorruptStore, SnapshotGone, StorageFailed, StorageFull, is_disk_full

MAGIC = b"RAFTSNAP"
FORMAT_VERSION = 1
SUFFIX = ".snapshot"
TEMP_SUFFIX = ".tmp"
MAX_BLOCK_BYTES = 1 << 20

_HEADER = struct.Struct("<8sIQQQBIII")
_BLOCK = struct.Struct("<II")
_TRAILER = struct.Struct("<IIQ")
_CRC = struct.Struct("<I")
_MAX_STORES = 1 << 16


class SnapshotWriter:
    """Writes one snapshot. Only one thread at a time may use it; every call may block.

    Attributes:
        size_bytes: the bytes written so far.
        received: whether the snapshot came from another node.
        finished: whether it is complete and synced, and was not removed.
    """

    def __init__(self, store: SnapshotStore, path: str, metadata: Snapshot, received: bool) -> None:
        self._store = store
        self._fs = store.fs
        self.path = path
        self._metadata = metadata
        self.received = received
        self.size_bytes = 0
        self.finished = False
        self._published: Snapshot | None = None
        self._file: File | None = None
        try:
            self._file = self._fs.create(path)
            header = _encode_header(store.cluster_id, metadata, received)
            self._chain = crc32(header)
            self._offset = len(header) + _CRC.size
            self._file.pwrite(header + _CRC.pack(self._chain), 0)
        except OSError as error:
            self.abort()
            raise self.wrap_error("creating", error) from error

    @property
    def snapshot(self) -> Snapshot:
        """The snapshot, with the size that was written so far."""
        metadata = self._metadata
        return Snapshot(metadata.index, metadata.term, metadata.configuration, self.size_bytes)

    def write(self, data: bytes) -> None:
        """Append bytes. Raises ``StorageFull`` and ``StorageFailed``; then call ``abort``."""
        for start in range(0, len(data), MAX_BLOCK_BYTES):
            chunk = data[start : start + MAX_BLOCK_BYTES]
            self._chain = crc32(chunk, self._chain)
            self._append(_BLOCK.pack(len(chunk), self._chain) + chunk)
            self.size_bytes += len(chunk)

    def finish(self) -> None:
        """Mark the file as complete and sync it. Raises ``StorageFull`` and ``StorageFailed``; then call ``abort``."""
        size = self.size_bytes
        self._append(_TRAILER.pack(0, crc32(size.to_bytes(8, "little"), self._chain), size))
        file = self._require_file()
        try:
            file.sync()
            file.close()
        except OSError as error:
            raise self.wrap_error("syncing", error) from error
        self._file = None
        self.finished = True

    def open(self) -> SnapshotReader:
        """Open the finished snapshot for reading. Raises ``StorageFailed`` and ``CorruptStore``."""
        path = self.path if self._published is None else self._store.path_for(self._published)
        return open_snapshot(self._fs, path, self._store.cluster_id)

    def publish(self) -> Snapshot:
        """Give the file its final name (``SnapshotStore.publish``). Idempotent."""
        if self._published is None:
            self._published = self._store.publish(self)
        return self._published

    def mark_published(self, snapshot: Snapshot) -> None:
        """Remember that the store has renamed the file."""
        self._published = snapshot

    def abort(self) -> None:
        """Remove the file, unless it has its final name. Idempotent. Raises ``StorageFailed``."""
        file, self._file = self._file, None
        self.finished = False
        try:
            if file is not None:
                file.close()
            if self._published is None and self._fs.exists(self.path):
                self._fs.unlink(self.path)
        except OSError as error:
            raise StorageFailed(f"removing the snapshot {self.path}", error) from error

    def _append(self, data: bytes) -> None:
        try:
            self._require_file().pwrite(data, self._offset)
        except OSError as error:
            raise self.wrap_error("writing", error) from error
        self._offset += len(data)

    def wrap_error(self, action: str, error: OSError) -> StorageFailed | StorageFull:
        """Return the error to raise for a disk failure. The file is not in use yet, so a full disk is not fatal."""
        if is_disk_full(error):
            return StorageFull(self.path.rpartition("/")[0], f"the snapshot of entry {self._metadata.index}")
        return StorageFailed(f"{action} the snapshot {self.path}", error)

    def _require_file(self) -> File:
        if self._file is None:
            raise RuntimeError(f"the snapshot {self.path} is finished or aborted")
        return self._file


class SnapshotReader:
    """An open snapshot, read once from beginning to end. It can still be read after its file was removed.

    Attributes:
        snapshot: its index, term and configuration; the size is known only at the end.
        received: whether it came from another node.
    """

    def __init__(self, path: str, file: ReadableFile, cluster_id: int) -> None:
        self._path = path
        self._file = file
        self._buffer = b""
        self._size_bytes = 0
        self._at_eof = False
        fixed = self._read_exact(_HEADER.size, 0, "a header")
        magic, version, cluster, index, term, received, *counts = _HEADER.unpack(fixed)
        if magic != MAGIC or version != FORMAT_VERSION:
            raise CorruptStore(path, 0, f"a snapshot of format {version}, which this build does not know")
        if sum(counts) > _MAX_STORES:
            raise CorruptStore(path, 0, "a header with too many store ids")
        stores = self._read_exact(8 * sum(counts), _HEADER.size, "a header")
        self._offset = _HEADER.size + len(stores)
        (crc,) = _CRC.unpack(self._read_exact(_CRC.size, self._offset, "a header"))
        self._offset += _CRC.size
        self._chain = crc32(fixed + stores)
        if crc != self._chain:
            raise CorruptStore(path, 0, "a snapshot header with a wrong checksum")
        if cluster != cluster_id:
            raise CorruptStore(path, 0, f"a snapshot of cluster {cluster:016x}, not {cluster_id:016x}")
        ids = struct.unpack(f"<{sum(counts)}Q", stores)
        voters, learners = ids[: counts[0]], ids[counts[0] : counts[0] + counts[1]]
        try:
            configuration = Configuration(voters, learners, ids[counts[0] + counts[1] :])
        except ValueError as error:
            raise CorruptStore(path, 0, f"an invalid configuration: {error}") from error
        self.snapshot = Snapshot(index, term, configuration)
        self.received = bool(received)

    def read(self, max_bytes: int) -> bytes:
        """Return the next bytes, at most ``max_bytes``; empty at the end.

        Raises:
            CorruptStore: a checksum is wrong, or the file is not complete.
            StorageFailed: the disk failed.
        """
        if not self._buffer and not self._at_eof:
            self._buffer = self._next_block()
        chunk, self._buffer = self._buffer[:max_bytes], self._buffer[max_bytes:]
        return chunk

    def verify(self) -> Snapshot:
        """Read the whole file, and return the snapshot with its size. Raises like ``read``."""
        while self.read(MAX_BLOCK_BYTES):
            pass
        metadata = self.snapshot
        return Snapshot(metadata.index, metadata.term, metadata.configuration, self._size_bytes)

    def close(self) -> None:
        """Close the file."""
        self._file.close()

    def _next_block(self) -> bytes:
        start = self._offset
        length, crc = _BLOCK.unpack(self._read_exact(_BLOCK.size, start, "a block"))
        if not length:
            self._check_trailer(start, crc)
            return b""
        if length > MAX_BLOCK_BYTES:
            raise CorruptStore(self._path, start, f"a block with an invalid length of {length} bytes")
        block = self._read_exact(length, start + _BLOCK.size, "a block")
        self._chain = crc32(block, self._chain)
        if crc != self._chain:
            raise CorruptStore(self._path, start, "a block with a wrong checksum")
        self._offset = start + _BLOCK.size + length
        self._size_bytes += length
        return block

    def _check_trailer(self, start: int, crc: int) -> None:
        _, _, size = _TRAILER.unpack(self._read_exact(_TRAILER.size, start, "an end"))
        if crc != crc32(size.to_bytes(8, "little"), self._chain) or size != self._size_bytes:
            raise CorruptStore(self._path, start, "an end with a wrong checksum")
        if self._file.pread(1, start + _TRAILER.size):
            raise CorruptStore(self._path, start + _TRAILER.size, "data after the end of a snapshot")
        self._at_eof = True

    def _read_exact(self, length: int, offset: int, what: str) -> bytes:
        try:
            data = self._file.pread(length, offset)
        except OSError as error:
            raise StorageFailed(f"reading the snapshot {self._path}", error) from error
        if len(data) < length:
            raise CorruptStore(self._path, offset, f"the file ends within {what}")
        return data


class SnapshotStore:
    """The snapshots of one data directory, created by ``open_snapshots``. Any thread may use it.

    Attributes:
        fs: the file system.
        cluster_id: the cluster of the store.
    """

    def __init__(self, fs: FileSystem, directory: str, cluster_id: int) -> None:
        self.fs = fs
        self.cluster_id = cluster_id
        self._directory = directory
        self._lock = threading.Lock()
        self._newest: Snapshot | None = None
        self._newest_received = False
        self._count = 0

    @property
    def newest(self) -> Snapshot | None:
        """The current snapshot: complete, durable, with its final name."""
        return self._newest

    @property
    def newest_received(self) -> bool:
        """Whether the current snapshot came from another node.

        If so, it may cover entries after the last one in the log.
        """
        return self._newest_received

    def path_for(self, snapshot: Snapshot) -> str:
        """Return the path of a snapshot's file."""
        return f"{self._directory}/{snapshot.index:016x}-{snapshot.term:016x}{SUFFIX}"

    def begin(self, index: int, term: int, configuration: Configuration, *, received: bool) -> SnapshotWriter:
        """Create a file with a temporary name.

        Args:
            index: the last entry that the snapshot covers.
            term: the term of that entry.
            configuration: the configuration after that entry.
            received: whether the snapshot comes from another node.

        Raises ``StorageFull`` and ``StorageFailed``. Neither is fatal here, because the log does not need the file.
        """
        with self._lock:
            self._count += 1
            path = f"{self._directory}/{self._count:08x}{TEMP_SUFFIX}"
        return SnapshotWriter(self, path, Snapshot(index, term, configuration), received)

    def publish(self, writer: SnapshotWriter) -> Snapshot:
        """Rename a finished file to its final name, durably, and remove the previous snapshot.

        Raises:
            ValueError: there is a newer snapshot.
            StorageFull: the disk has no room for the new name. Nothing has changed, and the call can be repeated.
            StorageFailed: the disk failed.
        """
        with self._lock:
            if not writer.finished:
                raise RuntimeError(f"the snapshot {writer.path} is not finished, or was aborted")
            snapshot, newest = writer.snapshot, self._newest
            if newest is not None and snapshot.index < newest.index:
                raise ValueError(
                    f"a snapshot up to entry {snapshot.index}, but there is one up to {newest.index}"
                )
            try:
                self.fs.rename(writer.path, self.path_for(snapshot))
            except OSError as error:
                raise writer.wrap_error("naming", error) from error
            try:
                writer.mark_published(snapshot)
                self.fs.fsync_dir(self._directory)
                self._newest, self._newest_received = snapshot, writer.received
                if newest is not None and self.path_for(newest) != self.path_for(snapshot):
                    self.fs.unlink(self.path_for(newest))
            except OSError as error:
                raise StorageFailed(f"publishing a snapshot in {self._directory}", error) from error
            return snapshot

    def open(self, snapshot: Snapshot) -> SnapshotReader:
        """Open the given snapshot for reading.

        Raises:
            SnapshotGone: there is a newer one.
            StorageFailed, CorruptStore: it cannot be read.
        """
        with self._lock:
            if snapshot != self._newest:
                raise SnapshotGone(f"the snapshot up to entry {snapshot.index} was replaced by a newer one")
            return open_snapshot(self.fs, self.path_for(snapshot), self.cluster_id)

    def load(self) -> None:
        """Read the directory: verify the newest snapshot, and remove unfinished files and older snapshots.

        Raises ``CorruptStore``; ``OSError`` if the disk fails.
        """
        names = self.fs.listdir(self._directory)
        published = sorted(name for name in names if name.endswith(SUFFIX))
        if published:
            self._verify(published[-1])
        for name in names:
            if name.endswith(TEMP_SUFFIX) or name in published[:-1]:
                self.fs.unlink(f"{self._directory}/{name}")
        # An earlier process may have renamed the newest snapshot and ended before it synced the directory. Sync it now,
        # before log entries are deleted because this snapshot contains them.
        self.fs.fsync_dir(self._directory)

    def _verify(self, name: str) -> None:
        path = f"{self._directory}/{name}"
        reader = open_snapshot(self.fs, path, self.cluster_id)
        try:
            snapshot = reader.verify()
        finally:
            reader.close()
        if self.path_for(snapshot) != path:
            raise CorruptStore(
                path, 0, f"the snapshot up to entry {snapshot.index} has the name of another one"
            )
        self._newest, self._newest_received = snapshot, reader.received


def open_snapshots(fs: FileSystem, directory: str, cluster_id: int) -> SnapshotStore:
    """Open the snapshots in a directory; create the directory if necessary.

    Raises ``CorruptStore``; ``OSError`` if the disk fails.
    """
    if not fs.exists(directory):
        fs.mkdir(directory)
        fs.fsync_dir(directory.rpartition("/")[0] or "/")
    store = SnapshotStore(fs, directory, cluster_id)
    store.load()
    return store


def open_snapshot(fs: FileSystem, path: str, cluster_id: int) -> SnapshotReader:
    """Open a snapshot of this cluster. Raises ``StorageFailed``, ``CorruptStore``."""
    try:
        file = fs.open_read(path)
    except OSError as error:
        raise StorageFailed(f"opening the snapshot {path}", error) from error
    with ExitStack() as cleanup:
        cleanup.callback(file.close)
        reader = SnapshotReader(path, file, cluster_id)
        cleanup.pop_all()
    return reader


def _encode_header(cluster_id: int, metadata: Snapshot, received: bool) -> bytes:
    configuration = metadata.configuration
    groups = (configuration.voters, configuration.learners, configuration.outgoing)
    fixed = _HEADER.pack(
        MAGIC, FORMAT_VERSION, cluster_id, metadata.index, metadata.term, received, *map(len, groups)
    )
    stores = [store for group in groups for store in group]
    return fixed + struct.pack(f"<{len(stores)}Q", *stores)
