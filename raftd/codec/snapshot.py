"""Incremental serialization of state machine snapshots.

A snapshot is a sequence of frames, each with a four-byte length prefix. The first holds the format number and raftd
version; every other frame holds one ``Slice`` of the state. Encoding a slice takes a few milliseconds at most, and
works on an immutable copy of the state, so the node can do other work between slices.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any

import msgspec
from msgspec.structs import replace

from raftd import __version__
from raftd.base.formats import check_format
from raftd.errors import StorageError
from raftd.scheduler.state.frozen import FrozenState, Head
from raftd.scheduler.state.model import (
    BlobName,
    BlobRecord,
    Job,
    LargeArray,
    Node,
    RequestRecord,
    Task,
    TaskSpec,
)
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.tables import PackedTask, SharedSpecTask, pack, pack_request, unpack_request
from raftd.spec.encoding import Record, encode, encoded_bytes

_LENGTH_BYTES = 4
_MAX_SLICE_BYTES = 1 << 30
_SLICE_RECORDS = 512
_SLICE_BYTES = 256 * 1024
_NO_SPEC = TaskSpec("")


class Counts(Record):
    """Record counts per table, used to detect a missing slice."""

    nodes: int = 0
    jobs: int = 0
    tasks: int = 0
    requests: int = 0
    blobs: int = 0
    blob_names: int = 0
    arrays: int = 0


class StoredTask(Record):
    """A task as encoded by ``tables.pack``.

    Attributes:
        spec: a key into ``Slice.specs``, or 0 if the spec is inline in ``data``. Tasks in an array share one spec.
    """

    data: bytes
    spec: int = 0
    request_id: str = ""


class Slice(Record):
    """A portion of the state. Only the first slice has a ``head``, and only the last has ``counts``.

    Attributes:
        array_spec: like ``StoredTask.spec``, for the array in ``arrays``.
    """

    head: Head | None = None
    specs: tuple[tuple[int, TaskSpec], ...] = ()
    nodes: tuple[Node, ...] = ()
    jobs: tuple[Job, ...] = ()
    tasks: tuple[StoredTask, ...] = ()
    requests: tuple[RequestRecord, ...] = ()
    blobs: tuple[BlobRecord, ...] = ()
    counts: Counts | None = None
    blob_names: tuple[BlobName, ...] = ()
    arrays: tuple[LargeArray, ...] = ()
    array_spec: int = 0


_decode_slice = msgspec.msgpack.Decoder(Slice).decode


def encode_snapshot(frozen: FrozenState) -> Iterator[bytes]:
    """Encode a frozen state (``State.freeze``), yielding one frame at a time."""
    yield _frame((frozen.head.format, __version__))
    yield _frame(Slice(head=frozen.head))
    for nodes in _batches(frozen.nodes):
        yield _frame(Slice(nodes=nodes))
    for jobs in _batches(chain.from_iterable(chunk.values() for chunk in frozen.jobs)):
        yield _frame(Slice(jobs=jobs))
    spec_ids: dict[TaskSpec, int] = {}
    yield from _encode_tasks(frozen, spec_ids)
    requests = chain.from_iterable(chunk.items() for chunk in frozen.requests)
    for batch in _batches(unpack_request(key, data) for key, data in requests):
        yield _frame(Slice(requests=batch))
    for blobs in _batches(chain.from_iterable(chunk.values() for chunk in frozen.blobs)):
        yield _frame(Slice(blobs=blobs))
    for names in _batches(frozen.blob_names):
        yield _frame(Slice(blob_names=names))
    for array in frozen.arrays:
        # A large array shares its spec with its tasks, including those not yet created.
        spec_id = spec_ids.get(array.spec, 0)
        yield _frame(Slice(arrays=(replace(array, spec=_NO_SPEC) if spec_id else array,), array_spec=spec_id))
    yield _frame(
        Slice(
            counts=Counts(
                len(frozen.nodes),
                sum(map(len, frozen.jobs)),
                sum(map(len, frozen.tasks)),
                sum(map(len, frozen.requests)),
                sum(map(len, frozen.blobs)),
                len(frozen.blob_names),
                len(frozen.arrays),
            )
        )
    )


def _batches(records: Iterable[Any]) -> Iterator[tuple[Any, ...]]:
    remaining = iter(records)
    while batch := tuple(islice(remaining, _SLICE_RECORDS)):
        yield batch


def _encode_tasks(frozen: FrozenState, spec_ids: dict[TaskSpec, int]) -> Iterator[bytes]:
    """Encode the tasks, deduplicating shared specs and recording their keys in ``spec_ids``."""
    specs: list[tuple[int, TaskSpec]] = []
    tasks: list[StoredTask] = []
    size_bytes = 0
    for record in chain.from_iterable(chunk.values() for chunk in frozen.tasks):
        packed = pack(record) if isinstance(record, Task) else record
        if isinstance(packed, SharedSpecTask):
            spec_id = spec_ids.get(packed.spec)
            if spec_id is None:
                spec_id = spec_ids[packed.spec] = len(spec_ids) + 1
                specs.append((spec_id, packed.spec))
                size_bytes += encoded_bytes(packed.spec)
            tasks.append(StoredTask(packed.data, spec_id, packed.request_id))
            size_bytes += len(packed.data)
        else:
            tasks.append(StoredTask(packed))
            size_bytes += len(packed)
        if len(tasks) == _SLICE_RECORDS or size_bytes > _SLICE_BYTES:
            yield _frame(Slice(specs=tuple(specs), tasks=tuple(tasks)))
            specs, tasks, size_bytes = [], [], 0
    if tasks:
        yield _frame(Slice(specs=tuple(specs), tasks=tuple(tasks)))


def _frame(slice_: Slice | tuple[int, str]) -> bytes:
    data = encode(slice_)
    return len(data).to_bytes(_LENGTH_BYTES, "big") + data


def decode_snapshot(chunks: Iterable[bytes]) -> State:
    """Decode a snapshot from arbitrarily split chunks.

    Raises:
        IncompatibleVersion: the snapshot is too old or too new for this version.
        StorageError: the snapshot is corrupt or truncated.
    """
    frames = _split_frames(chunks)
    check_format("a snapshot", *_read_format(next(frames, b"")))
    reader = _Reader()
    for frame in frames:
        if reader.counts is not None:
            raise _corruption_error("trailing data")
        try:
            reader.add(_decode_slice(frame))
        except msgspec.DecodeError as error:
            raise _corruption_error(f"cannot decode a slice: {error}") from None
    return reader.build()


def _read_format(frame: bytes) -> tuple[int, str]:
    """Return a snapshot's format number and the raftd version that wrote it."""
    try:
        return msgspec.msgpack.decode(frame, type=tuple[int, str])
    except msgspec.DecodeError:
        raise _corruption_error("missing format header") from None


class _Reader:
    """Assembles a ``State`` from slices."""

    def __init__(self) -> None:
        self._head: Head | None = None
        self._specs: dict[int, TaskSpec] = {}
        self._request_ids: dict[str, str] = {}
        self._nodes: list[Node] = []
        self._jobs: dict[int, Job] = {}
        self._tasks: list[PackedTask] = []
        self._requests: dict[int, bytes] = {}
        self._blobs: dict[int, BlobRecord] = {}
        self._blob_names: list[BlobName] = []
        self._arrays: list[LargeArray] = []
        self.counts: Counts | None = None

    def add(self, slice_: Slice) -> None:
        self._head = slice_.head or self._head
        self._specs.update(slice_.specs)
        self._nodes += slice_.nodes
        self._jobs.update((job.id, job) for job in slice_.jobs)
        for task in slice_.tasks:
            if not task.spec:
                self._tasks.append(task.data)
                continue
            spec = self._spec(task.spec)
            # Intern the request id, which many tasks share.
            request_id = self._request_ids.setdefault(task.request_id, task.request_id)
            self._tasks.append(SharedSpecTask(spec, request_id, task.data))
        self._requests.update(map(pack_request, slice_.requests))
        self._blobs.update((int(blob.ref.digest, 16), blob) for blob in slice_.blobs)
        self._blob_names += slice_.blob_names
        for array in slice_.arrays:
            self._arrays.append(
                replace(array, spec=self._spec(slice_.array_spec)) if slice_.array_spec else array
            )
        self.counts = slice_.counts

    def _spec(self, spec_id: int) -> TaskSpec:
        spec = self._specs.get(spec_id)
        if spec is None:
            raise _corruption_error(f"spec {spec_id} is missing")
        return spec

    def build(self) -> State:
        head = self._head
        if head is None:
            raise _corruption_error("missing header")
        if self.counts is None:
            raise _corruption_error("missing trailer")
        tables = (
            self._nodes, self._jobs, self._tasks, self._requests, self._blobs, self._blob_names, self._arrays,
        )  # fmt: skip
        actual = Counts(*map(len, tables))
        if actual != self.counts:
            raise _corruption_error(f"record counts are {actual}, expected {self.counts}")
        frozen = FrozenState(
            head=head,
            nodes=tuple(self._nodes),
            jobs=(self._jobs,),
            tasks=(dict(enumerate(self._tasks)),),
            requests=(self._requests,),
            blobs=(self._blobs,),
            blob_names=tuple(self._blob_names),
            arrays=tuple(self._arrays),
        )
        state = State.thaw(frozen)
        if len(state.tasks) != len(self._tasks):
            raise _corruption_error("duplicate task ids")
        return state


def _split_frames(chunks: Iterable[bytes]) -> Iterator[bytes]:
    buffer = bytearray()
    for chunk in chunks:
        buffer += chunk
        while len(buffer) >= _LENGTH_BYTES:
            length = int.from_bytes(buffer[:_LENGTH_BYTES], "big")
            if length > _MAX_SLICE_BYTES:
                raise _corruption_error(f"invalid slice length {length}")
            end = _LENGTH_BYTES + length
            if len(buffer) < end:
                break
            yield bytes(buffer[_LENGTH_BYTES:end])
            del buffer[:end]
    if buffer:
        raise _corruption_error("truncated slice")


def _corruption_error(detail: str) -> StorageError:
    return StorageError(
        f"the snapshot is corrupt: {detail}", hint="delete the snapshot; the leader will send a new one"
    )
