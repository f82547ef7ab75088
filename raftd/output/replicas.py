"""Batch format and storage for task output replicas, which survive the loss of the node that ran an attempt.

A batch is a one-line JSON header that lists output pieces from many finished attempts, followed by their concatenated
bytes. ``Outbox`` builds batches on the sender. ``ReplicaStore`` writes one file per batch, because one file per attempt
would cost several times as much CPU.
"""

from __future__ import annotations

import asyncio
import os
from bisect import insort
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec

from raftd.errors import InvalidRequest, LogsGone
from raftd.output.segments import Segment
from raftd.output.store import (
    MAX_ATTEMPTS,
    MAX_BYTES,
    AttemptKey,
    Locator,
    OutputReader,
    OutputStore,
    SegmentMap,
)

PIECE_BYTES = 256 * 1024
BATCH_BYTES = 1024 * 1024
BATCH_PIECES = 1024

Natural = Annotated[int, msgspec.Meta(ge=0, le=1 << 60)]


class Piece(NamedTuple):
    """A batch header entry: one contiguous byte range of a stream.

    Attributes:
        task_id, attempt: the attempt that wrote it.
        stream: ``stdout`` or ``stderr``.
        start: the offset in the stream.
        size: the length in bytes; 0 only for an end-of-stream marker (see ``Segment``).
        piece_count: the total number of pieces in this attempt's output.
    """

    task_id: Natural
    attempt: Annotated[int, msgspec.Meta(ge=1)]
    stream: Annotated[str, msgspec.Meta(pattern=r"^std(out|err)\Z")]
    start: Natural
    size: Natural
    piece_count: Natural


_PIECES = msgspec.json.Decoder(Annotated[list[Piece], msgspec.Meta(max_length=BATCH_PIECES)])


@dataclass(slots=True)
class OutputBatch:
    """A planned batch whose data has not been read yet.

    Attributes:
        finished_ns: the receiver's watermark (see ``Outbox``) once it has this batch and all earlier ones.
        pieces: (piece, file, offset in the file) triples.
        size_bytes: the total payload size.
    """

    finished_ns: int
    pieces: list[tuple[Piece, Path, int]] = field(default_factory=list)
    size_bytes: int = 0

    def read(self) -> bytes:
        """Read the pieces from disk and return the encoded batch.

        Pieces that have since been evicted are skipped. Returns ``b""`` if none remain.
        """
        contents = []
        for piece, path, offset in self.pieces:
            with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                data = os.pread(file.fileno(), piece.size, offset)
                contents.append((piece._replace(size=len(data)), data))
        return _encode(contents) if contents else b""


class StoredOutput(NamedTuple):
    """The location of a finished attempt's output on the local disk. ``finished_ns`` is 0 for a replica."""

    key: AttemptKey
    segments: SegmentMap
    locate: Locator
    finished_ns: int = 0


def local_outputs(logs: OutputStore, after_ns: int = 0) -> Iterator[StoredOutput]:
    """Yield the output of local attempts that finished after ``after_ns``, oldest first."""
    for key, output in logs.finished_after(after_ns):
        yield StoredOutput(key, output.segments, partial(logs.locate, key), output.finished_ns)


def make_batches(outputs: Iterable[StoredOutput], watermark_ns: int = 0) -> Iterator[OutputBatch]:
    """Split outputs into pieces and pack them into bounded batches."""
    batch = OutputBatch(watermark_ns)
    for output in outputs:
        spans = [
            (stream, segment, offset)
            for stream, segments in output.segments.items()
            for segment in segments
            for offset in range(0, max(segment.size, 1), PIECE_BYTES)
        ]
        for stream, segment, offset in spans:
            size = min(PIECE_BYTES, segment.size - offset)
            if batch.size_bytes + size > BATCH_BYTES or len(batch.pieces) >= BATCH_PIECES:
                yield batch
                batch = OutputBatch(batch.finished_ns)
            piece = Piece(*output.key, stream, segment.start + offset, size, len(spans))
            path, file_offset = output.locate(stream, segment.start)
            batch.pieces.append((piece, path, file_offset + offset))
            batch.size_bytes += size
        batch.finished_ns = output.finished_ns
    yield batch


class Outbox:
    """Tracks replication progress per peer, across restarts.

    Output is replicated in completion order, so one *watermark* per peer is enough: the ``finished_ns`` of the last
    output it received (see ``store.FinishedOutput``). The watermark is persisted as the mtime of an empty file.
    """

    def __init__(self, logs: OutputStore) -> None:
        self._logs = logs
        self._watermarks: dict[int, int] = {}

    @property
    def is_empty(self) -> bool:
        """Whether this node has no finished output."""
        return not self._logs.last_finished_ns

    def watermark_ns(self, store_id: int) -> int | None:
        """Return a peer's watermark, or None if the peer is caught up."""
        if store_id not in self._watermarks:
            try:
                self._watermarks[store_id] = self._watermark_file(store_id).stat().st_mtime_ns
            except OSError:  # resending is idempotent
                self._watermarks[store_id] = 0
        watermark_ns = self._watermarks[store_id]
        return watermark_ns if watermark_ns < self._logs.last_finished_ns else None

    def batches(self, watermark_ns: int) -> Iterator[OutputBatch]:
        """Yield batches of all output after the watermark, oldest first."""
        return make_batches(local_outputs(self._logs, watermark_ns), watermark_ns)

    def advance(self, store_id: int, batch: OutputBatch) -> None:
        """Advance a peer's watermark after it has stored a batch."""
        self._watermarks[store_id] = batch.finished_ns
        with suppress(OSError):  # best effort: at worst, output is resent after a restart
            self._watermark_file(store_id).touch(0o600)
            os.utime(self._watermark_file(store_id), ns=(batch.finished_ns, batch.finished_ns))

    def _watermark_file(self, store_id: int) -> Path:
        return self._logs.directory / f"copied-to-{store_id:016x}"


@dataclass(slots=True)
class Replica:
    """The index entry for one attempt's replicated output.

    Attributes:
        segments: each stream's pieces, in order.
        locations: maps (stream, start) to (batch id, offset in the batch file).
        is_complete: whether all pieces have arrived.
    """

    segments: dict[str, list[Segment]] = field(default_factory=dict)
    locations: dict[tuple[str, int], tuple[int, int]] = field(default_factory=dict)
    is_complete: bool = False


def batch_attempts(batch: bytes) -> set[AttemptKey]:
    """Return the attempts in a batch. Raises ``InvalidRequest`` if it is malformed."""
    header = batch[: batch.find(b"\n") + 1]
    return {(piece.task_id, piece.attempt) for piece in _parse_header(header, len(batch))}


def filter_batch(batch: bytes, attempts: set[AttemptKey]) -> bytes:
    """Return a batch restricted to ``attempts``. Raises ``InvalidRequest`` if it is malformed."""
    end = batch.find(b"\n") + 1
    selected = []
    for piece in _parse_header(batch[:end], len(batch)):
        end += piece.size
        if (piece.task_id, piece.attempt) in attempts:
            selected.append((piece, batch[end - piece.size : end]))
    return _encode(selected)


def _encode(pieces: list[tuple[Piece, bytes]]) -> bytes:
    header = msgspec.json.encode([piece for piece, _ in pieces])
    return b"".join((header, b"\n", *(data for _, data in pieces)))


class ReplicaStore:
    """Stores and deduplicates output replicated from other nodes.

    Args:
        directory: holds one file per batch, named by its sequential id. Handoff batches have negative ids and count
            as the oldest.
        max_attempts, max_bytes: retention limits. The oldest batch is evicted first.
    """

    def __init__(self, directory: Path, max_attempts: int = MAX_ATTEMPTS, max_bytes: int = MAX_BYTES) -> None:
        self._directory = directory
        self._max_attempts = max_attempts
        self._max_bytes = max_bytes
        self._replicas: dict[AttemptKey, Replica] = {}
        self._batches: OrderedDict[int, tuple[int, set[AttemptKey]]] = OrderedDict()  # (size, attempts)
        self._total_bytes = 0
        self._last_batch_id = 0  # absolute value of the last id

    def load(self) -> None:
        """Rebuild the index from disk, deleting batches torn by a crash."""
        self._directory.mkdir(0o700, parents=True, exist_ok=True)
        for batch_id in sorted(
            int(name) for name in os.listdir(self._directory) if name.removeprefix("-").isdecimal()
        ):
            with self._path(batch_id).open("rb") as file:
                header = file.readline()
                size_bytes = os.fstat(file.fileno()).st_size
            try:
                self._add(batch_id, _parse_header(header, size_bytes), len(header), size_bytes)
            except InvalidRequest:
                self._path(batch_id).unlink()
            self._last_batch_id = max(self._last_batch_id, abs(batch_id))

    async def store(self, batch: bytes, *, is_handed_over: bool = False) -> None:
        """Store a batch. No-op if all its pieces are already present.

        Args:
            is_handed_over: store only what fits without eviction, and evict it first, since it may be older than every
                other replica.

        Raises:
            InvalidRequest: the batch is malformed.
            OSError: the write failed, for example on a full disk.
        """
        if is_handed_over:
            batch = filter_batch(batch, self._select_fitting(batch))
        header = batch[: batch.find(b"\n") + 1]
        pieces = _parse_header(header, len(batch))
        if all(self._has_piece(piece) for piece in pieces):
            return
        # Cancelling the RPC does not stop the writer thread. The file must still be indexed, or it would leak.
        await asyncio.shield(self._write_and_add(batch, pieces, len(header), is_oldest=is_handed_over))

    def _select_fitting(self, batch: bytes) -> set[AttemptKey]:
        """Return the attempts in a batch that fit without eviction."""
        header = batch[: batch.find(b"\n") + 1]
        sizes: Counter[AttemptKey] = Counter()
        for piece in _parse_header(header, len(batch)):
            sizes[piece.task_id, piece.attempt] += piece.size
        free_count = self._max_attempts - len(self._replicas)
        free_bytes = self._max_bytes - self._total_bytes - len(header)
        fitting = set()
        for key, size in sizes.items():
            if size <= free_bytes and (free_count or key in self._replicas):
                fitting.add(key)
                free_count -= key not in self._replicas
                free_bytes -= size
        return fitting

    async def _write_and_add(
        self, batch: bytes, pieces: list[Piece], offset: int, *, is_oldest: bool
    ) -> None:
        self._last_batch_id += 1
        batch_id = -self._last_batch_id if is_oldest else self._last_batch_id
        try:
            await asyncio.to_thread(self._write, batch_id, batch)
        except OSError:
            self._path(batch_id).unlink(missing_ok=True)
            raise
        self._add(batch_id, pieces, offset, len(batch), is_oldest=is_oldest)

    def _has_piece(self, piece: Piece) -> bool:
        replica = self._replicas.get((piece.task_id, piece.attempt))
        return replica is not None and (piece.stream, piece.start) in replica.locations

    def open(self, task_id: int, attempt: int) -> OutputReader:
        """Return a reader for an attempt's output.

        Raises:
            LogsGone: this node has no complete replica.
        """
        replica = self._replicas.get((task_id, attempt))
        if replica is None or not replica.is_complete:
            raise LogsGone(f"no local output replica for t{task_id}, attempt {attempt}")
        return OutputReader((task_id, attempt), replica.segments, partial(self._locate, replica), None)

    def outputs(self) -> Iterator[StoredOutput]:
        """Yield all complete replicas."""
        for key, replica in self._replicas.items():
            if replica.is_complete:
                yield StoredOutput(key, replica.segments, partial(self._locate, replica))

    def _locate(self, replica: Replica, stream: str, start: int) -> tuple[Path, int]:
        batch_id, offset = replica.locations[stream, start]
        return self._path(batch_id), offset

    def _path(self, batch_id: int) -> Path:
        return self._directory / str(batch_id)

    def _write(self, batch_id: int, batch: bytes) -> None:
        with open(self._path(batch_id), "xb", opener=partial(os.open, mode=0o600)) as file:
            file.write(batch)

    def _add(
        self, batch_id: int, pieces: list[Piece], offset: int, size_bytes: int, *, is_oldest: bool = False
    ) -> None:
        """Index a batch whose payload starts at file offset ``offset``, then enforce the retention limits."""
        keys = set()
        for piece in pieces:
            key = (piece.task_id, piece.attempt)
            replica = self._replicas.get(key)
            if replica is None:
                replica = self._replicas[key] = Replica()
            if not replica.is_complete:
                keys.add(key)
                position = (piece.stream, piece.start)
                if position not in replica.locations:
                    # Two nodes may send the same output concurrently, so pieces can arrive out of order.
                    segments = replica.segments.setdefault(piece.stream, [])
                    insort(segments, Segment(piece.start, piece.size), key=lambda segment: segment.start)
                replica.locations[position] = (batch_id, offset)
                replica.is_complete = len(replica.locations) == piece.piece_count
            offset += piece.size
        self._batches[batch_id] = (size_bytes, keys)
        self._batches.move_to_end(batch_id, last=not is_oldest)
        self._total_bytes += size_bytes
        while self._batches and (
            len(self._replicas) > self._max_attempts or self._total_bytes > self._max_bytes
        ):
            self._evict_oldest()

    def _evict_oldest(self) -> None:
        batch_id, (size_bytes, keys) = self._batches.popitem(last=False)
        self._total_bytes -= size_bytes
        self._path(batch_id).unlink(missing_ok=True)
        for key in keys:
            self._replicas.pop(key, None)


def _parse_header(header: bytes, size_bytes: int) -> list[Piece]:
    """Parse a batch header.

    Raises:
        InvalidRequest: the header is corrupt or does not match ``size_bytes``.
    """
    try:
        pieces = _PIECES.decode(header)
    except msgspec.DecodeError as error:
        raise InvalidRequest(f"invalid output batch: {error}") from None
    if len(header) + sum(piece.size for piece in pieces) != size_bytes:
        raise InvalidRequest("truncated output batch")
    return pieces
