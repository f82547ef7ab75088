"""The write-ahead log: appends entries and hard states as checksummed records to preallocated segments.

``segment`` defines the bytes; ``recovery`` reads the log after a start and decides what is damage.

Rules:

- One ``append`` is one record, one write, one fsync. A record never spans segments; a segment is made larger if a
  record needs it.
- Every write is followed by an fsync. So at most one record is being written at any time, and a crash can leave only
  that one incomplete. If only the commit index has changed, it is not written at once, but with the next record or when
  the log is idle.
- When a segment is full, the log changes to the next one in three steps. First, the prepared file of the next segment
  gets its final name. Then the old segment gets a last record, the *seal*. Then the next segment gets its first record.
  ``recovery`` describes what a crash between these steps leaves.
- The first record of every segment contains the hard state (term, vote and commit index), so that a compacted log still
  has one.
- If a snapshot replaces the log, a new segment begins. Its first record contains the index and term of the snapshot,
  the hard state, and the entries after the snapshot. All older segments are then obsolete.
- Compaction removes whole segments, oldest first. Each removal is durable before the next one begins. The current
  segment is never removed.
- Before this node acknowledges anything in a record, it notes in a small file that the log contains this record
  (``EndMark``). If the log ends earlier at the next start, the disk has lost data, and the start is refused.
- If there is no room for the next segment, the log is unchanged and the call can be repeated (``StorageFull``). After
  any other failure nothing is written or synced again (``StorageFailed``).
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from zlib import crc32

from raftd.base.filesystem import File, FileSystem
from raftd.raft.types import Entry, HardState, LostEntries, Snapshot
from raftd.storage.errors import StorageFailed, StorageFull, is_disk_full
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
    round_up_to_sector,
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
    """The end of a log.

    Attributes:
        sequence: the number of its last segment.
        offset: the position of the next record in that segment, in bytes.
        last_index: the index of its last entry; used only in error messages.
    """

    sequence: int
    offset: int
    last_index: int = field(compare=False)


def read_mark(fs: FileSystem, path: str | None) -> LogEnd | None:
    """Return where the log ended when this node last acknowledged entries or a vote; None if that is not recorded.

    Raises ``OSError``.
    """
    data = fs.read(path) if path is not None and fs.exists(path) else b""
    fields, checksum = data[: _MARK.size], data[_MARK.size : MARK_BYTES]
    if len(data) < MARK_BYTES or crc32(fields).to_bytes(4, "little") != checksum:
        return None
    magic, sequence, offset, last_index = _MARK.unpack(fields)
    return LogEnd(sequence, offset, last_index) if magic == _MAGIC else None


class EndMark:
    """A small file beside the log that notes how much of the log this node has acknowledged.

    A disk can lose writes that it had confirmed. The log then simply looks shorter. If the node continued with such a
    log, it would have forgotten votes and entries, and could help to elect a leader that lacks committed entries. So
    the node writes the end of its log to this file (the *mark*) before it acknowledges anything, and ``open_log``
    compares the two.

    - The mark is written after the fsync of the log. It is not synced itself, so it costs only some microseconds. It
      survives a crash of the process. After a power failure the mark may be older or missing, and then a smaller loss
      may go unnoticed. The mark never points to a position that the log had not reached.
    - The mark is a position in the segment files, because that position only grows. The last index can decrease: a new
      leader can replace uncommitted entries by fewer entries.
    - A leader acknowledges its own entries only when they are committed. Until then they do not move the mark. So if
      the last record contains only such entries and is incomplete after a crash, it is removed like any unfinished
      write.

    Args:
        fs: the file system.
        path: the path of this file; None for a log without a mark.

    Every method may raise ``OSError``.
    """

    def __init__(self, fs: FileSystem, path: str | None) -> None:
        self._file: File | None = None
        self._is_allocated = True
        if path is not None:
            # After a power failure, the file may exist and be empty.
            exists = fs.exists(path)
            self._is_allocated = exists and len(fs.read(path)) >= MARK_BYTES
            self._file = fs.open(path) if exists else fs.create(path)
        self._uncommitted: deque[tuple[int, LogEnd]] = deque()
        """(First index, end) of the records whose entries this node has not acknowledged yet, oldest first."""

    def allocate(self) -> None:
        """Write zeros to the file, so that a full disk is noticed now, and not when an acknowledgement must be sent."""
        if self._file is not None and not self._is_allocated:
            self._file.pwrite(bytes(MARK_BYTES), 0)
            self._is_allocated = True

    def on_write(self, first_index: int, end: LogEnd) -> None:
        """Remember a record that contains entries from ``first_index`` on."""
        self._uncommitted.append((first_index, end))

    def on_commit(self, index: int) -> None:
        """Move the mark to the end of the record with this entry, because the entry is committed."""
        end = None
        while self._uncommitted and self._uncommitted[0][0] <= index:
            _, end = self._uncommitted.popleft()
        if end is not None:
            self._write(end)

    def on_acknowledge(self, end: LogEnd) -> None:
        """Move the mark to the end of the log. Call this just before this node acknowledges everything in the log."""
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
    """Create the first segment, with its first record, in an existing empty directory.

    Raises ``StorageFailed``. A crash leaves either only a temporary file or the complete log.
    """
    body, count = encode_items(hard_state, entries)
    size = _size_for(sectors_for(len(body)) * SECTOR_BYTES, segment_bytes)
    header = SegmentHeader(cluster_id, store_id, 1, 1, size, 0, 0)
    _, chain = encode_header(header)
    record, _ = encode_record(RecordKind.ITEMS, body, count, number=1, offset=SECTOR_BYTES, chain=chain)
    allocator = SegmentAllocator(fs, directory)
    try:
        allocator.finalize(header, record)
        file, _ = allocator.publish()
        file.close()
    except OSError as error:
        raise StorageFailed(f"creating the log in {directory}", error) from error


class Wal:
    """An open log, created by ``open_log``. Only one thread may use it; every call may block on the disk."""

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        scan: LogScan,
        file: File,
        segment_bytes: int,
        mark: EndMark,
    ) -> None:
        tail, recovered = scan.tail, scan.recovered
        self._fs = fs
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._header = tail.header
        self._file = file
        self._offset = tail.offset
        self._number = tail.number
        self._chain = tail.chain
        self._base_index = recovered.base_index
        self._last_index = recovered.last_index
        self._last_term = recovered.term(recovered.last_index) or 0
        self._hard_state = recovered.hard_state
        self._segments = scan.segments
        """(Path, first index) of all segments, oldest first; records are written to the last one."""
        self._allocator = SegmentAllocator(fs, directory)
        self._compact_index = 0
        """The highest index passed to ``compact``.

        ``compact`` cannot always remove all segments up to this index, for example if the current segment has no record
        yet. Then a later call removes them.
        """
        self._deferred: HardState | None = None
        self._mark = mark
        self._failure: StorageFailed | None = None
        self.bytes_written = 0

    @property
    def needs_flush(self) -> bool:
        """Whether a new commit index is not written yet; ``flush`` or the next record writes it."""
        return self._deferred is not None

    @property
    def segment_sequence(self) -> int:
        """The number of the current segment."""
        return self._header.sequence

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], *, sync: bool) -> None:
        """Write hard state and entries in one record. They are durable on return.

        Args:
            hard_state: the new hard state; None if it did not change.
            entries: in the order in which they were appended to the Raft log. A new entry replaces the older one with
                the same index, and all entries after that.
            sync: False if only the commit index has changed and nothing waits for it. Then it is written later.

        Raises:
            StorageFull: nothing was written; the same call can be repeated.
            StorageFailed: the process must end, and must not acknowledge any of this.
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
        """Replace the whole log by a snapshot, durably.

        If there is no room for a new segment, first remove old segments whose entries are all in the snapshot. If the
        process crashes after that, the next start installs the snapshot.

        Args:
            snapshot: replaces all entries up to its index. Its file must be complete and have its final name.
            hard_state: the new hard state; None if it did not change.
            entries: the entries after the snapshot.

        Raises ``StorageFull`` and ``StorageFailed`` like ``append``.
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
            previous = len(self._segments)
            self.compact(snapshot.index)
            if len(self._segments) == previous:
                raise
            self._append(hard_state, entries, base)
        self._remove_segments(len(self._segments) - 1)

    def allocate_mark(self) -> None:
        """Allocate the file that records how much of the log this node has acknowledged (``EndMark``).

        Call this after compaction, which may free the necessary space. Raises ``StorageFailed``.
        """
        try:
            self._mark.allocate()
        except OSError as error:
            raise self._fail("allocating the end mark of the log", error) from error

    def acknowledge(self) -> None:
        """Record that everything written so far is about to be acknowledged.

        The next start checks that the log still contains all of it. Raises ``StorageFailed``.
        """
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
        """Remove the segments that contain only entries up to an index. Raises ``StorageFailed``.

        Args:
            index: a complete snapshot on disk must contain all entries up to this index. Segments that the log
                still needed at an earlier call (see the example below) are removed, too.
        """
        self._raise_if_failed()
        self._compact_index = max(self._compact_index, index)
        if self._offset == SECTOR_BYTES:
            # Remove nothing yet. The current segment has no record, and the previous one may be empty as well. So an
            # older segment may contain the only copy of the hard state.
            return
        # Keep a segment if its last entry has a higher index than the last entry of the log. This happens if a new
        # leader has replaced entries by fewer ones. Example: the first segment ends with entry 100, and the name of the
        # second one says that it begins with entry 101. Then the second segment gets a new entry 98, which replaces the
        # entries 98 to 100. Without the first segment, the log would begin at 101 but end at 98.
        index = min(self._compact_index, self._last_index)
        count = 0
        while count < len(self._segments) - 1 and self._segments[count + 1][1] - 1 <= index:
            count += 1
        self._remove_segments(count)
        if count:
            self._base_index = max(self._base_index, self._segments[0][1] - 1)

    def remove_replaced(self, count: int) -> None:
        """Remove the first ``count`` segments, which a snapshot has replaced. Raises ``StorageFailed``."""
        self._remove_segments(count)

    def preallocate(self) -> None:
        """Preallocate the whole next segment. Raises ``StorageFull`` and ``StorageFailed``."""
        self._raise_if_failed()
        try:
            self._allocator.prepare(self._segment_bytes)
        except OSError as error:
            raise self._allocation_error("preallocating the next log segment", error) from error

    def flush(self) -> None:
        """Write the latest commit index if it is not on disk yet. Raises ``StorageFull`` and ``StorageFailed``."""
        if self._deferred is not None:
            self.append(None, (), sync=True)

    def prepare_next(self) -> bool:
        """Do one step to prepare the next segment, if needed. Return whether there was anything to do.

        The storage thread calls this when it has nothing else to write, so that the next segment is ready when it is
        needed. The file is created when the current segment begins. Then zeros are written to it step by step: when the
        current segment is half full, the next one is complete. Raises ``StorageFull`` and ``StorageFailed``.
        """
        self._raise_if_failed()
        try:
            if not self._allocator.is_open:
                self._allocator.open()
                return True
        except OSError as error:
            raise self._allocation_error("creating the next log segment", error) from error
        target = min(self._segment_bytes, 2 * self._offset * self._segment_bytes // self._header.size_bytes)
        if self._allocator.zeroed_bytes >= target or 4 * self._offset < self._header.size_bytes:
            return False
        try:
            self._allocator.zero_slice(self._segment_bytes)
        except OSError as error:
            raise self._allocation_error("preallocating the next log segment", error) from error
        return True

    def close(self) -> None:
        """Write the latest commit index, unless an earlier write failed. Close the files. Raises ``StorageFailed``."""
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
        needed = sectors_for(len(body)) * SECTOR_BYTES
        if (
            has_records and base is not None
        ) or self._offset + needed + SECTOR_BYTES > self._header.size_bytes:
            body, count = encode_items(self._hard_state_to_write(hard_state, False), entries, base)
            self._roll(_size_for(sectors_for(len(body)) * SECTOR_BYTES, self._segment_bytes))
        record, chain = encode_record(
            RecordKind.ITEMS, body, count, number=self._number, offset=self._offset, chain=self._chain
        )
        self._file.pwrite(record, self._offset)
        self._file.sync()
        self._offset += len(record)
        self._number += 1
        self._chain = chain
        self.bytes_written += len(record)

    def _hard_state_to_write(self, new: HardState | None, has_records: bool) -> HardState | None:
        """Return the hard state to write into a record, or None. The first record of a segment always has one."""
        return self._hard_state if new is None and not has_records else new

    def _roll(self, size: int) -> None:
        """End the current segment with a seal (its last record), and continue in the next segment."""
        seal, seal_chain = encode_seal(number=self._number, offset=self._offset, chain=self._chain)
        old = self._header
        header = SegmentHeader(
            old.cluster_id,
            old.store_id,
            old.sequence + 1,
            self._last_index + 1,
            size,
            seal_chain,
            self._last_term,
        )
        try:
            self._allocator.finalize(header)
        except OSError as error:
            raise self._allocation_error("making the next log segment", error) from error
        file, chain = self._allocator.publish()
        self._file.pwrite(seal, self._offset)
        self._file.sync()
        self._file.close()
        self._allocator = SegmentAllocator(self._fs, self._directory)
        self._header, self._file, self._offset, self._number, self._chain = (
            header,
            file,
            SECTOR_BYTES,
            1,
            chain,
        )
        name = segment_name(header.sequence, header.first_index)
        self._segments.append((f"{self._directory}/{name}", header.first_index))
        self.bytes_written += len(seal) + SECTOR_BYTES

    def _remove_segments(self, count: int) -> None:
        """Remove this many segments, the oldest first. If this is interrupted, the rest of the log has no gap."""
        try:
            for path, _ in self._segments[:count]:
                self._fs.unlink(path)
                # Sync after each file, so that a crash cannot leave a gap.
                self._fs.fsync_dir(self._directory)
        except OSError as error:
            raise self._fail("removing an old log segment", error) from error
        del self._segments[:count]

    def _allocation_error(self, action: str, error: OSError) -> StorageFailed | StorageFull:
        """Return the error for a failure while preparing the next segment.

        That segment is not part of the log yet, so a full disk is not fatal: the segment can be prepared again.
        """
        if not is_disk_full(error):
            return self._fail(action, error)
        try:
            self._allocator.discard()
        except OSError as failure:
            return self._fail("removing what was preallocated", failure)
        return StorageFull(self._directory)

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
    """Read the log, repair what a crash left incomplete, and open the log for appending.

    Args:
        fs: the file system.
        directory: the directory of the segments.
        cluster_id: the cluster that the log must belong to.
        store_id: the store that the log must belong to.
        segment_bytes: the size of new segments.
        mark_path: the file of the ``EndMark``; None for a log without one.

    Raises ``CorruptStore``, ``LostEntries`` and ``StorageFailed``.
    """
    if segment_bytes < MIN_SEGMENT_BYTES or segment_bytes % SECTOR_BYTES:
        raise ValueError(
            f"segment_bytes is {segment_bytes}, but must be a multiple of 512 and at least {MIN_SEGMENT_BYTES}"
        )
    try:
        if TEMP_NAME in fs.listdir(directory):
            fs.unlink(f"{directory}/{TEMP_NAME}")
        fs.fsync_dir(directory)
        scan = scan_log(fs, directory, cluster_id=cluster_id, store_id=store_id)
        check_end(directory, scan, read_mark(fs, mark_path))
        file = _repair_tail(fs, scan)
        mark = EndMark(fs, mark_path)
    except OSError as error:
        raise StorageFailed(f"opening the log in {directory}", error) from error
    wal = Wal(fs, directory, scan, file, segment_bytes, mark)
    wal.remove_replaced(scan.replaced)
    return wal, scan.recovered


def check_end(directory: str, scan: LogScan, mark: LogEnd | None) -> None:
    """Refuse a log that ends before ``mark``, which is where it ended at the last acknowledgement."""
    tail, last_index = scan.tail, scan.recovered.last_index
    if mark is not None and LogEnd(tail.header.sequence, tail.offset, last_index) < mark:
        raise LostEntries(
            f"the end of the log in {directory} is missing, with entries or votes that this node had acknowledged: "
            f"it ended at entry {mark.last_index}, and now ends at entry {last_index}"
        )


def _repair_tail(fs: FileSystem, scan: LogScan) -> File:
    """Remove an incomplete last record, and write the last complete record again.

    The last complete record may have been read from the operating system's cache and not from the disk. This happens if
    the process was killed between a write and its fsync, or after a failed fsync. All earlier records are on the disk,
    because each record is synced before the next one is written. So it is enough to write and sync the last one again.
    """
    if scan.previous is not None:
        previous = scan.previous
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


def _size_for(record_bytes: int, segment_bytes: int) -> int:
    """Return the size of a segment with room for its header, this record, and its seal (the last record)."""
    return max(segment_bytes, round_up_to_sector(record_bytes + 2 * SECTOR_BYTES))
