"""The write-ahead log: appends entries and hard states as checksummed records to preallocated segments.

``segment`` defines the format; ``replay`` reads the log at startup and detects corruption.

Invariants:

- One ``append`` is one record, one write and one fsync. Records never span segments; an oversized record gets a larger
  segment.
- Every append is followed by an fsync, so at most one record is in flight and only that one can be torn. An update to
  the commit index alone is deferred until the next record, or until the log is idle.
- A full segment is rolled over in three steps: publish the preallocated segment, append a final record (the *seal*) to
  the old one, and write the new segment's first record. ``replay`` describes what a crash in between leaves behind.
- Every segment's first record contains the hard state, so that it survives compaction.
- Installing a snapshot starts a new segment, whose first record holds the snapshot's index and term, the hard state and
  any subsequent entries. All older segments become obsolete.
- Compaction deletes whole segments, oldest first, each durably before the next. It never deletes the active segment.
- The end mark (``EndMark``) is advanced past a record before anything in it is acknowledged. If the log is shorter at
  startup, the disk has lost writes and the node does not start.
- ``StorageFull`` appends nothing and is safe to retry. After any other failure (``StorageFailed``), nothing is
  written or synced again.

Segments describe themselves, so there is no manifest that could contradict them.
"""

from __future__ import annotations

import errno
import struct
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from zlib import crc32

from raftd.base.filesystem import File, FileSystem
from raftd.raft.types import Entry, HardState, LostEntries, Snapshot
from raftd.storage.errors import StorageFailed, StorageFull, is_disk_full, storage_errors
from raftd.storage.replay import LogScan, RecoveredLog, scan_log
from raftd.storage.segment import (
    SECTOR_BYTES,
    TEMP_NAME,
    Base,
    RecordKind,
    SegmentAllocator,
    SegmentHeader,
    encode_header,
    encode_items,
    encode_record,
    encode_seal,
    sectors_for,
    segment_name,
)

DEFAULT_SEGMENT_BYTES = 16 * 1024 * 1024
MIN_SEGMENT_BYTES = 4 * SECTOR_BYTES


_MARK = struct.Struct("<8sQQQ")
_MAGIC = b"RAFTDEND"
MARK_BYTES = _MARK.size + 4


@dataclass(frozen=True, slots=True, order=True)
class LogEnd:
    """A log's end position.

    Attributes:
        sequence: the last segment's sequence number.
        offset: the byte offset of the next record in that segment.
        last_index: the last entry's index; only for error messages.
    """

    sequence: int
    offset: int
    last_index: int = field(compare=False)


def read_mark(fs: FileSystem, path: str | None) -> LogEnd | None:
    """Return the log's end at the last acknowledgement, or None if there is no valid mark. Raises ``OSError``."""
    data = fs.read(path) if path is not None and fs.exists(path) else b""
    fields, checksum = data[: _MARK.size], data[_MARK.size : MARK_BYTES]
    if len(data) < MARK_BYTES or crc32(fields).to_bytes(4, "little") != checksum:
        return None
    magic, sequence, offset, last_index = _MARK.unpack(fields)
    return LogEnd(sequence, offset, last_index) if magic == _MAGIC else None


class EndMark:
    """A high-water mark of the acknowledged log, kept in a separate file to detect lost writes.

    A disk that loses synced writes leaves a valid but shorter log. A node that carried on with it would have lost votes
    and entries, and could help elect a leader that is missing committed entries. The node therefore updates the mark
    before every acknowledgement, and ``open_log`` checks the log against it.

    - The mark is written after the log's fsync and is not synced itself, so it costs only microseconds. It survives a
      process crash. After a power failure it may be stale or missing, so a small loss can go undetected, but it is
      never ahead of the log.
    - The mark is a file position, which is monotonic. The last index is not: a new leader can truncate uncommitted
      entries.
    - A leader acknowledges its own entries only on commit, so they do not advance the mark until then. An incomplete
      final record that holds only such entries is discarded like any torn write.

    Args:
        path: the mark file; None disables the mark.

    Every method may raise ``OSError``.
    """

    def __init__(self, fs: FileSystem, path: str | None) -> None:
        self._file: File | None = None
        self._is_allocated = True
        if path is not None:
            # A power failure can leave an empty file.
            exists = fs.exists(path)
            self._is_allocated = exists and len(fs.read(path)) >= MARK_BYTES
            self._file = fs.open(path) if exists else fs.create(path)
        self._uncommitted: deque[tuple[int, LogEnd]] = deque()
        """(First index, end position) of each unacknowledged record, oldest first."""

    def allocate(self) -> None:
        """Preallocate the file, so that a full disk fails now rather than during an acknowledgement."""
        if self._file is not None and not self._is_allocated:
            self._file.pwrite(bytes(MARK_BYTES), 0)
            self._is_allocated = True

    def on_write(self, first_index: int, end: LogEnd) -> None:
        """Track a new record whose entries start at ``first_index``."""
        self._uncommitted.append((first_index, end))

    def on_commit(self, index: int) -> None:
        """Advance the mark past the record that contains this committed entry."""
        end = None
        while self._uncommitted and self._uncommitted[0][0] <= index:
            _, end = self._uncommitted.popleft()
        if end is not None:
            self._write(end)

    def on_acknowledge(self, end: LogEnd) -> None:
        """Advance the mark to the end of the log. Call this just before acknowledging the whole log."""
        self._uncommitted.clear()
        self._write(end)

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()

    def _write(self, end: LogEnd) -> None:
        if self._file is not None:
            fields = _MARK.pack(_MAGIC, end.sequence, end.offset, end.last_index)
            self._file.pwrite(fields + crc32(fields).to_bytes(4, "little"), 0)


def create_log(
    fs: FileSystem,
    directory: str,
    *,
    cluster_id: int,
    store_id: int,
    hard_state: HardState,
    entries: Sequence[Entry],
    segment_bytes: int = DEFAULT_SEGMENT_BYTES,
) -> None:
    """Create the first segment and its first record in an existing, empty directory.

    A crash leaves either the complete log or just a temporary file. Raises ``StorageFailed``.
    """
    body, count = encode_items(hard_state, entries)
    size = _size_for(body, segment_bytes)
    header = SegmentHeader(cluster_id, store_id, 1, 1, size, 0, 0)
    _, chain = encode_header(header)
    record, _ = encode_record(RecordKind.ITEMS, body, count, number=1, offset=SECTOR_BYTES, chain=chain)
    allocator = SegmentAllocator(fs, directory)
    with storage_errors(f"creating the log in {directory}"):
        allocator.finalize(header, record)
        file, _ = allocator.publish()
        file.close()


class Wal:
    """An open write-ahead log. Use ``open_log`` to create one. Not thread-safe; every method may block."""

    def __init__(
        self, fs: FileSystem, directory: str, scan: LogScan, file: File, segment_bytes: int, mark: EndMark
    ) -> None:
        tail, recovered = scan.tail, scan.recovered
        self._fs = fs
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._header = tail.header
        self._file = file
        self._offset = tail.offset
        self._record_no = tail.number
        self._chain = tail.chain
        self._base_index = recovered.base_index
        self._last_index = recovered.last_index
        self._last_term = recovered.term(recovered.last_index) or 0
        self._hard_state = recovered.hard_state
        self._segments = scan.segments
        """(Path, first index) of each segment, oldest first. The last one is active."""
        self._allocator = SegmentAllocator(fs, directory)
        self._compact_index = 0
        """The highest index passed to ``compact``, which may have to leave some segments to a later call."""
        self._deferred: HardState | None = None
        self._mark = mark
        self._failure: StorageFailed | None = None
        self.bytes_written = 0

    @property
    def needs_flush(self) -> bool:
        """Whether a deferred commit index is waiting for ``flush`` or the next record."""
        return self._deferred is not None

    @property
    def segment_sequence(self) -> int:
        """The active segment's sequence number."""
        return self._header.sequence

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], *, sync: bool) -> None:
        """Durably append a hard state and entries as one record.

        Args:
            hard_state: the new hard state; None if unchanged.
            entries: the entries to append. An entry at an existing index truncates the log from that index.
            sync: False defers the write, if only the commit index has changed and nothing is waiting for it.

        Raises:
            StorageFull: nothing was written; it is safe to retry.
            StorageFailed: the process must exit without acknowledging the write.
        """
        self._raise_if_failed()
        hard_state = hard_state if hard_state is not None else self._deferred
        if not entries and not sync:
            self._deferred = hard_state
            if hard_state is not None:
                self._advance_mark(hard_state.commit)
            return
        if not entries and hard_state is None:
            return
        self._check_order(self._base_index, self._last_index, entries)
        self._append(hard_state, entries, None)

    def install(self, snapshot: Snapshot, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Durably replace the whole log with a snapshot.

        If there is no space for a new segment, the segments that the snapshot covers are deleted first. After a crash
        at that point, the next startup completes the installation.

        Args:
            snapshot: a published snapshot.
            hard_state: the new hard state; None if unchanged.
            entries: the entries after the snapshot.

        Raises like ``append``.
        """
        self._raise_if_failed()
        self._check_order(snapshot.index, snapshot.index, entries)
        hard_state = hard_state if hard_state is not None else self._deferred
        commit = (hard_state or self._hard_state).commit
        if commit > snapshot.index + len(entries):
            raise ValueError(f"commit is {commit}, but the log would end at {snapshot.index + len(entries)}")
        base = (snapshot.index, snapshot.term)
        try:
            self._append(hard_state, entries, base)
        except StorageFull:
            segment_count = len(self._segments)
            self.compact(snapshot.index)
            if len(self._segments) == segment_count:
                raise
            self._append(hard_state, entries, base)
        self.remove_segments(len(self._segments) - 1)

    def allocate_mark(self) -> None:
        """Preallocate the ``EndMark`` file. Raises ``StorageFailed``.

        Call this after compaction, which may free the necessary space.
        """
        try:
            self._mark.allocate()
        except OSError as error:
            raise self._fail("allocating the end mark of the log", error) from error

    def acknowledge(self) -> None:
        """Advance the end mark, before everything written so far is acknowledged. Raises ``StorageFailed``."""
        self._raise_if_failed()
        try:
            self._mark.on_acknowledge(self._end())
        except OSError as error:
            raise self._fail("updating the end mark of the log", error) from error

    def _advance_mark(self, index: int) -> None:
        try:
            self._mark.on_commit(index)
        except OSError as error:
            raise self._fail("updating the end mark of the log", error) from error

    def _end(self) -> LogEnd:
        return LogEnd(self._header.sequence, self._offset, self._last_index)

    def compact(self, index: int) -> None:
        """Delete the segments that have no entries above ``index``, including any that earlier calls had to keep.

        A durable snapshot must cover ``index``. Raises ``StorageFailed``.
        """
        self._raise_if_failed()
        self._compact_index = max(self._compact_index, index)
        if self._offset == SECTOR_BYTES:
            # The active segment is empty and its predecessor may be too, so an older segment may hold the only copy of
            # the hard state.
            return
        # Keep segments that extend past the last index, as they can after a truncation. For example, the first segment
        # ends with entry 100, so the second is named for entry 101. If a new leader then overwrites entry 98, deleting
        # the first segment would leave a log that starts at 101 but ends at 98.
        index = min(self._compact_index, self._last_index)
        count = 0
        while count < len(self._segments) - 1 and self._segments[count + 1][1] - 1 <= index:
            count += 1
        self.remove_segments(count)
        if count:
            self._base_index = max(self._base_index, self._segments[0][1] - 1)

    def preallocate(self) -> None:
        """Preallocate the whole next segment. Raises ``StorageFull`` and ``StorageFailed``."""
        self._raise_if_failed()
        with self._allocation_errors("preallocating the next log segment"):
            self._allocator.prepare(self._segment_bytes)

    def flush(self) -> None:
        """Write the deferred commit index, if any. Raises ``StorageFull``, ``StorageFailed``."""
        if self._deferred is not None:
            self.append(None, (), sync=True)

    def preallocate_step(self) -> bool:
        """Perform one step of preallocating the next segment. Return whether there was any work to do.

        The storage thread calls this when idle. The file is created right after a rollover, and zero-filled at a pace
        that completes it when the active segment is half full. Raises ``StorageFull``, ``StorageFailed``.
        """
        self._raise_if_failed()
        if not self._allocator.is_open:
            with self._allocation_errors("creating the next log segment"):
                self._allocator.open()
            return True
        target = min(self._segment_bytes, 2 * self._offset * self._segment_bytes // self._header.size_bytes)
        if self._allocator.zeroed_bytes >= target or 4 * self._offset < self._header.size_bytes:
            return False
        with self._allocation_errors("preallocating the next log segment"):
            self._allocator.zero_fill_step(self._segment_bytes)
        return True

    def close(self) -> None:
        """Flush, unless an earlier write failed, and close the files. Raises ``StorageFailed``."""
        try:
            if self._failure is None:
                self.flush()
        finally:
            self._allocator.close()
            self._file.close()
            self._mark.close()

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            raise self._failure

    @staticmethod
    def _check_order(base_index: int, last_index: int, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if entry.index <= base_index:
                raise ValueError(f"entry {entry.index} in a log that begins after entry {base_index}")
            if entry.index > last_index + 1:
                raise ValueError(f"entry {entry.index} cannot follow entry {last_index}")
            last_index = entry.index

    def _append(self, hard_state: HardState | None, entries: Sequence[Entry], base: Base | None) -> None:
        try:
            self._write(hard_state, entries, base)
        except OSError as error:
            raise self._fail("writing the log", error) from error
        if base is not None:
            self._base_index = base[0]
            self._last_index, self._last_term = base
        if entries:
            self._last_index, self._last_term = entries[-1].index, entries[-1].term
            self._mark.on_write(entries[0].index, self._end())
        if hard_state is not None:
            self._hard_state = hard_state
        self._deferred = None
        self._advance_mark(self._hard_state.commit)

    def _write(self, hard_state: HardState | None, entries: Sequence[Entry], base: Base | None) -> None:
        has_records = self._offset > SECTOR_BYTES
        body, count = encode_items(self._hard_state_to_write(hard_state, has_records), entries, base)
        record_bytes = sectors_for(len(body)) * SECTOR_BYTES
        if (
            has_records and base is not None
        ) or self._offset + record_bytes + SECTOR_BYTES > self._header.size_bytes:
            body, count = encode_items(self._hard_state_to_write(hard_state, False), entries, base)
            self._roll(_size_for(body, self._segment_bytes))
        record, chain = encode_record(
            RecordKind.ITEMS, body, count, number=self._record_no, offset=self._offset, chain=self._chain
        )
        self._file.pwrite(record, self._offset)
        self._file.sync()
        self._offset += len(record)
        self._record_no += 1
        self._chain = chain
        self.bytes_written += len(record)
        path, _ = self._segments[-1]
        if not self._fs.exists(path):  # writes to a deleted file succeed, but do not survive a restart
            raise FileNotFoundError(errno.ENOENT, "the file was deleted", path)

    def _hard_state_to_write(self, update: HardState | None, has_records: bool) -> HardState | None:
        """Return the hard state for the next record, if any. A segment's first record always has one."""
        return self._hard_state if update is None and not has_records else update

    def _roll(self, size: int) -> None:
        """Seal the active segment and roll over to the next."""
        seal, seal_chain = encode_seal(number=self._record_no, offset=self._offset, chain=self._chain)
        old_header = self._header
        header = SegmentHeader(
            old_header.cluster_id,
            old_header.store_id,
            old_header.sequence + 1,
            self._last_index + 1,
            size,
            seal_chain,
            self._last_term,
        )
        with self._allocation_errors("creating the next log segment"):
            self._allocator.finalize(header)
        file, chain = self._allocator.publish()
        self._file.pwrite(seal, self._offset)
        self._file.sync()
        self._file.close()
        self._allocator = SegmentAllocator(self._fs, self._directory)
        self._header, self._file, self._offset, self._record_no, self._chain = (
            header,
            file,
            SECTOR_BYTES,
            1,
            chain,
        )
        name = segment_name(header.sequence, header.first_index)
        self._segments.append((f"{self._directory}/{name}", header.first_index))
        self.bytes_written += len(seal) + SECTOR_BYTES

    def remove_segments(self, count: int) -> None:
        """Delete the ``count`` oldest segments, which a snapshot has superseded. Raises ``StorageFailed``."""
        try:
            for path, _ in self._segments[:count]:
                self._fs.unlink(path)
                # Sync after each file, so that a crash cannot leave a gap.
                self._fs.fsync_dir(self._directory)
        except OSError as error:
            raise self._fail("removing an old log segment", error) from error
        del self._segments[:count]

    @contextmanager
    def _allocation_errors(self, action: str) -> Iterator[None]:
        """Convert preallocation errors. A full disk is not fatal, because the segment is not part of the log yet."""
        try:
            yield
        except OSError as error:
            if not is_disk_full(error):
                raise self._fail(action, error) from error
            try:
                self._allocator.discard()
            except OSError as failure:
                raise self._fail("removing a preallocated segment", failure) from error
            raise StorageFull(self._directory) from error

    def _fail(self, action: str, error: OSError) -> StorageFailed:
        self._failure = StorageFailed(f"{action} in {self._directory}", error)
        return self._failure


def open_log(
    fs: FileSystem,
    directory: str,
    *,
    cluster_id: int,
    store_id: int,
    segment_bytes: int = DEFAULT_SEGMENT_BYTES,
    mark_path: str | None = None,
) -> tuple[Wal, RecoveredLog]:
    """Replay the log, perform crash recovery and open it for appending.

    Args:
        directory: the segment directory.
        cluster_id, store_id: the expected owner.
        segment_bytes: the size of new segments.
        mark_path: the ``EndMark`` file; None disables the mark.

    Raises ``CorruptStore``, ``LostEntries``, ``StorageFailed``.
    """
    if segment_bytes < MIN_SEGMENT_BYTES or segment_bytes % SECTOR_BYTES:
        raise ValueError(
            f"segment_bytes is {segment_bytes}, but must be a multiple of 512 and at least {MIN_SEGMENT_BYTES}"
        )
    with storage_errors(f"opening the log in {directory}"):
        if TEMP_NAME in fs.listdir(directory):
            fs.unlink(f"{directory}/{TEMP_NAME}")
        fs.fsync_dir(directory)
        scan = scan_log(fs, directory, cluster_id=cluster_id, store_id=store_id)
        check_end_mark(directory, scan, read_mark(fs, mark_path))
        file = _repair_tail(fs, scan)
        mark = EndMark(fs, mark_path)
    wal = Wal(fs, directory, scan, file, segment_bytes, mark)
    wal.remove_segments(scan.obsolete_count)
    return wal, scan.recovered


def check_end_mark(directory: str, scan: LogScan, mark: LogEnd | None) -> None:
    """Raise ``LostEntries`` if the log ends before its end mark."""
    tail, last_index = scan.tail, scan.recovered.last_index
    if mark is not None and LogEnd(tail.header.sequence, tail.offset, last_index) < mark:
        raise LostEntries(
            f"the log in {directory} lost acknowledged entries or votes: it ended at entry "
            f"{mark.last_index}, and now ends at entry {last_index}"
        )


def _repair_tail(fs: FileSystem, scan: LogScan) -> File:
    """Complete an interrupted rollover, zero out a torn record, and rewrite the last complete one.

    If the process was killed before an fsync, or the fsync failed, the last complete record may exist only in the page
    cache. Earlier records are durable, because each is synced before the next is written.
    """
    if (previous := scan.previous) is not None:
        seal, _ = encode_seal(number=previous.number, offset=previous.offset, chain=previous.chain)
        sealed = fs.open(previous.file)
        sealed.pwrite(seal, previous.offset)
        sealed.sync()
        sealed.close()
    tail = scan.tail
    file = fs.open(tail.file)
    torn = scan.recovered.torn_tail
    if torn is not None:
        file.pwrite(bytes(torn.end - torn.offset), torn.offset)
    file.pwrite(tail.last_record, tail.offset - len(tail.last_record))
    file.sync()
    return file


def _size_for(body: bytes, segment_bytes: int) -> int:
    """Return the size of a new segment, enlarged if necessary to fit its header, a record with this body and a seal."""
    return max(segment_bytes, (sectors_for(len(body)) + 2) * SECTOR_BYTES)
