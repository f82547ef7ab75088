"""Snapshot files, which are streamed to and from disk in bounded blocks.

``raftd.codec.snapshot`` defines the payload. The file format is::

    header   magic 8 | format u32 | cluster u64 | index u64 | term u64 | received u8 | voters, learners, outgoing u32
             | store ids u64 each | crc u32
    block    length u32 (nonzero) | crc u32 | bytes
    trailer  0 u32 | crc u32 | total size of the blocks u64

The CRCs are chained, so a block is valid only at its own position in its own file. The trailer detects truncation. A
snapshot is written to a temporary file, synced, and then *published* by a durable rename. An incomplete published file
is therefore corrupt, and a leftover temporary file is safe to delete.
"""

from __future__ import annotations

import struct
import threading
from contextlib import ExitStack, closing
from zlib import crc32

from raftd.base.filesystem import File, FileSystem, ReadableFile
from raftd.raft.types import Configuration, Snapshot
from raftd.storage.errors import (
    CorruptStore,
    SnapshotGone,
    StorageFailed,
    StorageFull,
    is_disk_full,
    storage_errors,
)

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
    """Writes one snapshot. Not thread-safe; every method may block.

    Attributes:
        size_bytes: the payload bytes written so far.
        received: whether the snapshot came from another node.
        finished: whether it is complete, synced and not aborted.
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
        """The snapshot's metadata, with the size written so far."""
        metadata = self._metadata
        return Snapshot(metadata.index, metadata.term, metadata.configuration, self.size_bytes)

    def write(self, data: bytes) -> None:
        """Append data. Call ``abort`` if this raises ``StorageFull`` or ``StorageFailed``."""
        for start in range(0, len(data), MAX_BLOCK_BYTES):
            chunk = data[start : start + MAX_BLOCK_BYTES]
            self._chain = crc32(chunk, self._chain)
            self._append(_BLOCK.pack(len(chunk), self._chain) + chunk)
            self.size_bytes += len(chunk)

    def finish(self) -> None:
        """Write the trailer and sync. Call ``abort`` if this raises ``StorageFull`` or ``StorageFailed``."""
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
        """Publish the snapshot (``SnapshotStore.publish``). Idempotent."""
        if self._published is None:
            self._published = self._store.publish(self)
        return self._published

    def mark_published(self, snapshot: Snapshot) -> None:
        """Record that the store has renamed the file."""
        self._published = snapshot

    def abort(self) -> None:
        """Delete the file unless it has been published. Idempotent. Raises ``StorageFailed``."""
        file, self._file = self._file, None
        self.finished = False
        with storage_errors(f"removing the snapshot {self.path}"):
            if file is not None:
                file.close()
            if self._published is None and self._fs.exists(self.path):
                self._fs.unlink(self.path)

    def _append(self, data: bytes) -> None:
        try:
            self._require_file().pwrite(data, self._offset)
        except OSError as error:
            raise self.wrap_error("writing", error) from error
        self._offset += len(data)

    def wrap_error(self, action: str, error: OSError) -> StorageFailed | StorageFull:
        """Convert an I/O error. The file is not in use yet, so a full disk is not fatal."""
        if is_disk_full(error):
            return StorageFull(self.path.rpartition("/")[0], f"the snapshot of entry {self._metadata.index}")
        return StorageFailed(f"{action} the snapshot {self.path}", error)

    def _require_file(self) -> File:
        if self._file is None:
            raise RuntimeError(f"the snapshot {self.path} is finished or aborted")
        return self._file


class SnapshotReader:
    """Reads one snapshot sequentially, even if its file is deleted in the meantime.

    Attributes:
        snapshot: the index, term and configuration. The size is unknown until the trailer is read.
        received: whether the snapshot came from another node.
    """

    def __init__(self, path: str, file: ReadableFile, cluster_id: int) -> None:
        self._path = path
        self._file = file
        self._buffer = b""
        self._size_bytes = 0
        self._at_eof = False
        header = self._read_exact(_HEADER.size, 0, "a header")
        magic, version, cluster, index, term, received, *counts = _HEADER.unpack(header)
        if magic != MAGIC or version != FORMAT_VERSION:
            raise CorruptStore(path, 0, f"unsupported snapshot format {version}")
        if sum(counts) > _MAX_STORES:
            raise CorruptStore(path, 0, "too many store ids in the header")
        store_ids = self._read_exact(8 * sum(counts), _HEADER.size, "a header")
        self._offset = _HEADER.size + len(store_ids)
        (crc,) = _CRC.unpack(self._read_exact(_CRC.size, self._offset, "a header"))
        self._offset += _CRC.size
        self._chain = crc32(header + store_ids)
        if crc != self._chain:
            raise CorruptStore(path, 0, "snapshot header checksum mismatch")
        if cluster != cluster_id:
            raise CorruptStore(path, 0, f"a snapshot of cluster {cluster:016x}, not {cluster_id:016x}")
        ids = struct.unpack(f"<{sum(counts)}Q", store_ids)
        voters, learners = ids[: counts[0]], ids[counts[0] : counts[0] + counts[1]]
        try:
            configuration = Configuration(voters, learners, ids[counts[0] + counts[1] :])
        except ValueError as error:
            raise CorruptStore(path, 0, f"invalid configuration: {error}") from error
        self.snapshot = Snapshot(index, term, configuration)
        self.received = bool(received)

    def read(self, max_bytes: int) -> bytes:
        """Read up to ``max_bytes``; return ``b""`` at EOF.

        Raises:
            CorruptStore: a checksum does not match, or the file is truncated.
            StorageFailed: an I/O error occurred.
        """
        if not self._buffer and not self._at_eof:
            self._buffer = self._next_block()
        chunk, self._buffer = self._buffer[:max_bytes], self._buffer[max_bytes:]
        return chunk

    def verify(self) -> Snapshot:
        """Read to EOF and return the metadata, including the size. Raises like ``read``."""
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
            raise CorruptStore(self._path, start, f"invalid block length {length}")
        block = self._read_exact(length, start + _BLOCK.size, "a block")
        self._chain = crc32(block, self._chain)
        if crc != self._chain:
            raise CorruptStore(self._path, start, "block checksum mismatch")
        self._offset = start + _BLOCK.size + length
        self._size_bytes += length
        return block

    def _check_trailer(self, start: int, crc: int) -> None:
        _, _, size = _TRAILER.unpack(self._read_exact(_TRAILER.size, start, "the trailer"))
        if crc != crc32(size.to_bytes(8, "little"), self._chain) or size != self._size_bytes:
            raise CorruptStore(self._path, start, "trailer checksum mismatch")
        if self._file.pread(1, start + _TRAILER.size):
            raise CorruptStore(self._path, start + _TRAILER.size, "data after the trailer")
        self._at_eof = True

    def _read_exact(self, length: int, offset: int, what: str) -> bytes:
        with storage_errors(f"reading the snapshot {self._path}"):
            data = self._file.pread(length, offset)
        if len(data) < length:
            raise CorruptStore(self._path, offset, f"the file ends within {what}")
        return data


class SnapshotStore:
    """A data directory's snapshots. Use ``open_snapshots`` to create one. Thread-safe."""

    def __init__(self, fs: FileSystem, directory: str, cluster_id: int) -> None:
        self.fs = fs
        self.cluster_id = cluster_id
        self._directory = directory
        self._lock = threading.Lock()
        self._newest: Snapshot | None = None
        self._newest_received = False
        self._temp_counter = 0

    @property
    def newest(self) -> Snapshot | None:
        """The most recently published snapshot, which is complete and durable."""
        return self._newest

    @property
    def newest_received(self) -> bool:
        """Whether the newest snapshot came from another node, in which case it may be ahead of the log."""
        return self._newest_received

    def path_for(self, snapshot: Snapshot) -> str:
        """Return the path of a snapshot's file."""
        return f"{self._directory}/{snapshot.index:016x}-{snapshot.term:016x}{SUFFIX}"

    def begin(self, index: int, term: int, configuration: Configuration, *, received: bool) -> SnapshotWriter:
        """Start writing a snapshot to a temporary file.

        Args:
            index, term: the last entry that the snapshot covers.
            configuration: the configuration as of that entry.
            received: whether the snapshot comes from another node.

        Raises ``StorageFull``, ``StorageFailed``. Neither is fatal here, because the log does not depend on the file.
        """
        with self._lock:
            self._temp_counter += 1
            path = f"{self._directory}/{self._temp_counter:08x}{TEMP_SUFFIX}"
        return SnapshotWriter(self, path, Snapshot(index, term, configuration), received)

    def publish(self, writer: SnapshotWriter) -> Snapshot:
        """Durably rename a finished snapshot into place, and delete the previous one.

        Raises:
            ValueError: a newer snapshot exists.
            StorageFull: there is no space for the rename. Nothing has changed, so it is safe to retry.
            StorageFailed: an I/O error occurred.
        """
        with self._lock:
            if not writer.finished:
                raise RuntimeError(f"the snapshot {writer.path} is not finished, or was aborted")
            snapshot, newest = writer.snapshot, self._newest
            if newest is not None and snapshot.index < newest.index:
                raise ValueError(f"snapshot {snapshot.index} is older than snapshot {newest.index}")
            try:
                self.fs.rename(writer.path, self.path_for(snapshot))
            except OSError as error:
                raise writer.wrap_error("naming", error) from error
            with storage_errors(f"publishing a snapshot in {self._directory}"):
                writer.mark_published(snapshot)
                self.fs.fsync_dir(self._directory)
                self._newest, self._newest_received = snapshot, writer.received
                if newest is not None and self.path_for(newest) != self.path_for(snapshot):
                    self.fs.unlink(self.path_for(newest))
            return snapshot

    def open(self, snapshot: Snapshot) -> SnapshotReader:
        """Open a snapshot for reading.

        Raises:
            SnapshotGone: it has been superseded.
            StorageFailed, CorruptStore: it is unreadable or corrupt.
        """
        with self._lock:
            if snapshot != self._newest:
                raise SnapshotGone(f"the snapshot up to entry {snapshot.index} was replaced by a newer one")
            return open_snapshot(self.fs, self.path_for(snapshot), self.cluster_id)

    def load(self) -> None:
        """Verify the newest snapshot, and delete older ones and temporary files.

        Raises ``CorruptStore``, ``OSError``.
        """
        names = self.fs.listdir(self._directory)
        published = sorted(name for name in names if name.endswith(SUFFIX))
        if published:
            self._verify(published[-1])
        for name in names:
            if name.endswith(TEMP_SUFFIX) or name in published[:-1]:
                self.fs.unlink(f"{self._directory}/{name}")
        # An earlier process may have crashed between the rename and the directory fsync. The snapshot must be durable
        # before the entries it covers are compacted.
        self.fs.fsync_dir(self._directory)

    def _verify(self, name: str) -> None:
        path = f"{self._directory}/{name}"
        with closing(open_snapshot(self.fs, path, self.cluster_id)) as reader:
            snapshot = reader.verify()
        if self.path_for(snapshot) != path:
            raise CorruptStore(path, 0, f"snapshot {snapshot.index} has the wrong file name")
        self._newest, self._newest_received = snapshot, reader.received


def open_snapshots(fs: FileSystem, directory: str, cluster_id: int) -> SnapshotStore:
    """Open a snapshot directory, creating it if necessary. Raises ``CorruptStore``, ``OSError``."""
    if not fs.exists(directory):
        fs.mkdir(directory)
        fs.fsync_dir(directory.rpartition("/")[0] or "/")
    store = SnapshotStore(fs, directory, cluster_id)
    store.load()
    return store


def open_snapshot(fs: FileSystem, path: str, cluster_id: int) -> SnapshotReader:
    """Open a snapshot file and verify its header and cluster id. Raises ``StorageFailed``, ``CorruptStore``."""
    with storage_errors(f"opening the snapshot {path}"):
        file = fs.open_read(path)
    with ExitStack() as cleanup:
        cleanup.callback(file.close)
        reader = SnapshotReader(path, file, cluster_id)
        cleanup.pop_all()
    return reader


def _encode_header(cluster_id: int, metadata: Snapshot, received: bool) -> bytes:
    configuration = metadata.configuration
    groups = (configuration.voters, configuration.learners, configuration.outgoing)
    header = _HEADER.pack(
        MAGIC, FORMAT_VERSION, cluster_id, metadata.index, metadata.term, received, *map(len, groups)
    )
    store_ids = [store for group in groups for store in group]
    return header + struct.pack(f"<{len(store_ids)}Q", *store_ids)
