"""Copies of output: other nodes store the output of ended attempts, in case the node that ran an attempt is lost.

Output is copied in batches. A batch is a line of JSON, which lists pieces of the output of many attempts, followed by
the bytes of all these pieces. ``Outbox`` makes the batches. ``ReplicaStore`` keeps each batch in one file, because a file
for each attempt would take several times as much CPU time.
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
from raftd.output.store import (
    MAX_ATTEMPTS,
    MAX_BYTES,
    AttemptKey,
    Locator,
    OutputReader,
    OutputStore,
    Segment,
    SegmentMap,
)

PIECE_BYTES = 256 * 1024
BATCH_BYTES = 1024 * 1024
BATCH_PIECES = 1024

Natural = Annotated[int, msgspec.Meta(ge=0, le=1 << 60)]


class Piece(NamedTuple):
    """A piece of a stream, as the first line of a batch describes it.

    Attributes:
        task_id, attempt: the attempt that wrote it.
        stream: ``stdout`` or ``stderr``.
        start: the position of its first byte in the stream.
        size: its size in bytes. 0 only if it marks the end of a stream; see ``Segment``.
        piece_count: how many pieces the whole output of this attempt has.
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
    """Output that is about to be copied.

    Attributes:
        ended_ns: the highest ``ended_ns`` (see ``streams.Ended``) up to which a node has all output when it has this
            batch and the earlier ones.
        pieces: each piece, with the file that contains it and its position in this file.
        size_bytes: the size of all pieces.
    """

    ended_ns: int
    pieces: list[tuple[Piece, Path, int]] = field(default_factory=list)
    size_bytes: int = 0

    def read(self) -> bytes:
        """Read the pieces from the disk and return the encoded batch.

        Leave out pieces that were removed from the disk meanwhile. If none is left, the result is empty.
        """
        contents = []
        for piece, path, offset in self.pieces:
            with suppress(FileNotFoundError):
                fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
                try:
                    data = os.pread(fd, piece.size, offset)
                finally:
                    os.close(fd)
                contents.append((piece._replace(size=len(data)), data))
        return _encode(contents) if contents else b""


class StoredOutput(NamedTuple):
    """Where the output of an ended attempt is on this node's disk. ``ended_ns`` is 0 for a copy."""

    key: AttemptKey
    segments: SegmentMap
    locate: Locator
    ended_ns: int = 0


def local_outputs(logs: OutputStore, after_ns: int = 0) -> Iterator[StoredOutput]:
    """Yield the output of this node's attempts with a higher ``ended_ns`` than this, in the order of ``ended_ns``."""
    for key, ended in logs.ended_after(after_ns):
        yield StoredOutput(key, ended.segments, partial(logs.locate, key), ended.ended_ns)


def make_batches(outputs: Iterable[StoredOutput], watermark_ns: int = 0) -> Iterator[OutputBatch]:
    """Cut output into pieces, and yield them in batches."""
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
                batch = OutputBatch(batch.ended_ns)
            piece = Piece(*output.key, stream, segment.start + offset, size, len(spans))
            path, file_offset = output.locate(stream, segment.start)
            batch.pieces.append((piece, path, file_offset + offset))
            batch.size_bytes += size
        batch.ended_ns = output.ended_ns
    yield batch


class Outbox:
    """Records which output of this node was copied to which other node, also across restarts.

    For each other node there is an empty file. Its modification time is the ``ended_ns`` of the last output that was
    copied to that node. One time is enough, because output is copied in the order in which the attempts ended.

    Args:
        logs: the output of the attempts of this node.
    """

    def __init__(self, logs: OutputStore) -> None:
        self._logs = logs
        self._watermarks: dict[int, int] = {}

    @property
    def is_empty(self) -> bool:
        """Whether this node has no output of ended attempts."""
        return not self._logs.latest_ended_ns

    def watermark_ns(self, store_id: int) -> int | None:
        """Return the highest ``ended_ns`` up to which a node has all output, or None if it has everything."""
        if store_id not in self._watermarks:
            try:
                self._watermarks[store_id] = self._watermark_file(store_id).stat().st_mtime_ns
            except OSError:  # sending output twice is harmless
                self._watermarks[store_id] = 0
        watermark_ns = self._watermarks[store_id]
        return watermark_ns if watermark_ns < self._logs.latest_ended_ns else None

    def batches(self, watermark_ns: int) -> Iterator[OutputBatch]:
        """Yield the output of all attempts with a higher ``ended_ns`` than this, in the order of ``ended_ns``."""
        return make_batches(local_outputs(self._logs, watermark_ns), watermark_ns)

    def confirm(self, store_id: int, batch: OutputBatch) -> None:
        """Record that the node with this store id has received a batch."""
        self._watermarks[store_id] = batch.ended_ns
        with suppress(OSError):  # without the file, the output is copied again after a restart
            self._watermark_file(store_id).touch(0o600)
            os.utime(self._watermark_file(store_id), ns=(batch.ended_ns, batch.ended_ns))

    def _watermark_file(self, store_id: int) -> Path:
        return self._logs.directory / f"copied-to-{store_id:016x}"


@dataclass(slots=True)
class Replica:
    """The copied output of one attempt.

    Attributes:
        kept: the pieces of each stream, in order.
        places: the place of each piece, by its stream and its start: the number of the batch, and the position in the
            file of this batch.
        is_complete: whether all pieces have arrived.
    """

    segments: dict[str, list[Segment]] = field(default_factory=dict)
    locations: dict[tuple[str, int], tuple[int, int]] = field(default_factory=dict)
    is_complete: bool = False


def batch_attempts(batch: bytes) -> set[AttemptKey]:
    """Return the attempts whose output is in a batch. Raises ``InvalidRequest``."""
    line = batch[: batch.find(b"\n") + 1]
    return {(piece.task_id, piece.attempt) for piece in _parse(line, len(batch))}


def filter_batch(batch: bytes, attempts: set[AttemptKey]) -> bytes:
    """Return a batch with only the output of these attempts. Raises ``InvalidRequest``."""
    end = batch.find(b"\n") + 1
    selected = []
    for piece in _parse(batch[:end], len(batch)):
        end += piece.size
        if (piece.task_id, piece.attempt) in attempts:
            selected.append((piece, batch[end - piece.size : end]))
    return _encode(selected)


def _encode(pieces: list[tuple[Piece, bytes]]) -> bytes:
    header = msgspec.json.encode([piece for piece, _ in pieces])
    return b"".join((header, b"\n", *(data for _, data in pieces)))


class ReplicaStore:
    """Stores copies of output from other nodes. Output that arrives twice is stored only once.

    Args:
        directory: the directory of the files. Their names are numbers; later batches have higher numbers. Batches
            that were handed over have negative numbers, and count as the oldest.
        max_attempts, max_bytes: how many copies, and how many bytes, are kept. The oldest batch is removed first.
    """

    def __init__(self, directory: Path, max_attempts: int = MAX_ATTEMPTS, max_bytes: int = MAX_BYTES) -> None:
        self._directory = directory
        self._max_attempts = max_attempts
        self._max_bytes = max_bytes
        self._replicas: dict[AttemptKey, Replica] = {}
        self._batches: OrderedDict[int, tuple[int, set[AttemptKey]]] = (
            OrderedDict()
        )  # their sizes and attempts
        self._total_bytes = 0
        self._latest = 0  # the number of the latest batch, without its sign

    def load(self) -> None:
        """Find the copies from earlier runs of this node. Delete batches that a crash has interrupted."""
        self._directory.mkdir(0o700, parents=True, exist_ok=True)
        for number in sorted(
            int(name) for name in os.listdir(self._directory) if name.removeprefix("-").isdecimal()
        ):
            with self._path(number).open("rb") as file:
                line = file.readline()
                size_bytes = os.fstat(file.fileno()).st_size
            try:
                self._add(number, _parse(line, size_bytes), len(line), size_bytes)
            except InvalidRequest:
                self._path(number).unlink()
            self._latest = max(self._latest, abs(number))

    async def store(self, batch: bytes, *, is_handed_over: bool = False) -> None:
        """Store a batch. If this node already has all its pieces, do nothing.

        Args:
            is_handed_over: store only what fits, and remove it first. It may be older than all other copies.

        Raises:
            InvalidRequest: this is not a batch.
            OSError: the disk is full or fails.
        """
        if is_handed_over:
            batch = filter_batch(batch, self._select_fitting(batch))
        line = batch[: batch.find(b"\n") + 1]
        pieces = _parse(line, len(batch))
        if all(self._has(piece) for piece in pieces):
            return
        # If the caller gives up, its call is cancelled. The thread still writes the file, so `_add` must record it:
        # otherwise nothing would ever delete it.
        await asyncio.shield(self._write_and_add(batch, pieces, len(line), is_oldest=is_handed_over))

    def _select_fitting(self, batch: bytes) -> set[AttemptKey]:
        """Return the attempts of a batch for which there is room without removing anything."""
        line = batch[: batch.find(b"\n") + 1]
        sizes: Counter[AttemptKey] = Counter()
        for piece in _parse(line, len(batch)):
            sizes[piece.task_id, piece.attempt] += piece.size
        free_count = self._max_attempts - len(self._replicas)
        free_bytes = self._max_bytes - self._total_bytes - len(line)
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
        self._latest += 1
        number = -self._latest if is_oldest else self._latest
        try:
            await asyncio.to_thread(self._write, number, batch)
        except OSError:
            self._path(number).unlink(missing_ok=True)
            raise
        self._add(number, pieces, offset, len(batch), is_oldest=is_oldest)

    def _has(self, piece: Piece) -> bool:
        replica = self._replicas.get((piece.task_id, piece.attempt))
        return replica is not None and (piece.stream, piece.start) in replica.locations

    def open(self, task_id: int, attempt: int) -> OutputReader:
        """Return the output of an attempt.

        Raises:
            LogsGone: this node has no complete copy.
        """
        replica = self._replicas.get((task_id, attempt))
        if replica is None or not replica.is_complete:
            raise LogsGone(f"this node has no copy of the output of t{task_id}, attempt {attempt}")
        return OutputReader((task_id, attempt), replica.segments, partial(self._locate, replica), None)

    def outputs(self) -> Iterator[StoredOutput]:
        """Yield all complete copies."""
        for key, replica in self._replicas.items():
            if replica.is_complete:
                yield StoredOutput(key, replica.segments, partial(self._locate, replica))

    def _locate(self, replica: Replica, stream: str, start: int) -> tuple[Path, int]:
        number, offset = replica.locations[stream, start]
        return self._path(number), offset

    def _path(self, number: int) -> Path:
        return self._directory / str(number)

    def _write(self, number: int, batch: bytes) -> None:
        with open(self._path(number), "xb", opener=partial(os.open, mode=0o600)) as file:
            file.write(batch)

    def _add(
        self, number: int, pieces: list[Piece], offset: int, size_bytes: int, *, is_oldest: bool = False
    ) -> None:
        """Add the pieces of a batch. The first one begins at ``offset`` in the file."""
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
                    # Two nodes may send the same output at once, so the pieces can arrive in any order.
                    segments = replica.segments.setdefault(piece.stream, [])
                    insort(segments, Segment(piece.start, piece.size), key=lambda segment: segment.start)
                replica.locations[position] = (number, offset)
                replica.is_complete = len(replica.locations) == piece.piece_count
            offset += piece.size
        self._batches[number] = (size_bytes, keys)
        self._batches.move_to_end(number, last=not is_oldest)
        self._total_bytes += size_bytes
        while self._batches and (
            len(self._replicas) > self._max_attempts or self._total_bytes > self._max_bytes
        ):
            self._evict_oldest()

    def _evict_oldest(self) -> None:
        number, (size_bytes, keys) = self._batches.popitem(last=False)
        self._total_bytes -= size_bytes
        self._path(number).unlink(missing_ok=True)
        for key in keys:
            self._replicas.pop(key, None)


def _parse(line: bytes, size_bytes: int) -> list[Piece]:
    """Return the pieces that the first line of a batch lists.

    Raises:
        InvalidRequest: the line is damaged, or the batch does not have this size.
    """
    try:
        pieces = _PIECES.decode(line)
    except msgspec.DecodeError as error:
        raise InvalidRequest(f"this is not a batch of output: {error}") from None
    if len(line) + sum(piece.size for piece in pieces) != size_bytes:
        raise InvalidRequest("a part of this batch of output is missing")
    return pieces
