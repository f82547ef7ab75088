"""Tables of immutable records that can be frozen for a snapshot without copying them.

A snapshot needs the state of one moment, but copying a dictionary of 100,000 records would block the event loop for
longer than a heartbeat may wait. So ``Table`` stores records in chunks. Freezing returns references to the chunks and
marks them as shared; the first write to a shared chunk copies that chunk (copy on write).

``TaskTable`` keeps most pending and ended tasks encoded, which takes half of the memory.
``RequestTable`` keeps all its records encoded for the same reason.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from operator import attrgetter
from typing import Generic, TypeVar

from msgspec import Raw, Struct
from msgspec.msgpack import Decoder
from msgspec.structs import replace

from raftd.scheduler.state.model import RequestRecord, Task, TaskSpec, TaskState, encode

R = TypeVar("R")

_CHUNK_BITS = 8


class Table(Generic[R]):
    """Records by a non-negative integer key.

    Args:
        buckets: the number of chunks, for keys that are far apart, such as hashes. Use 0 for keys that are close
            together, such as task ids. Then each chunk has the records of 256 consecutive keys, and all records are in
            the order of their keys. Keys that are added in ascending order are the fastest.
    """

    __slots__ = ("_buckets", "_chunk_number", "_chunks", "_count", "_shared")

    def __init__(self, buckets: int = 0) -> None:
        self._buckets = buckets
        # Returns the number of a key's chunk. A method would double the time of a lookup.
        self._chunk_number = buckets.__rmod__ if buckets else _CHUNK_BITS.__rrshift__
        self._chunks: dict[int, dict[int, R]] = {}
        # Never iterate over this set: its order may differ between nodes.
        self._shared: set[int] = set()
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, key: int) -> bool:
        return key in self._chunks.get(self._chunk_number(key), ())

    def get(self, key: int) -> R | None:
        """Return the record with this key, or None if there is none."""
        chunk = self._chunks.get(self._chunk_number(key))
        return None if chunk is None else chunk.get(key)

    def __getitem__(self, key: int) -> R:
        return self._chunks[self._chunk_number(key)][key]

    def put(self, key: int, record: R) -> None:
        """Add a record, or replace it."""
        number = self._chunk_number(key)
        chunk = self._chunks.get(number)
        if chunk is None:
            is_last = self._buckets or not self._chunks or number > next(reversed(self._chunks))
            chunk = self._chunks[number] = {}
            if not is_last:
                self._chunks = dict(sorted(self._chunks.items()))
        elif number in self._shared:
            chunk = self._unshare(number, chunk)
        if key in chunk:
            chunk[key] = record
            return
        is_last = self._buckets or not chunk or key > next(reversed(chunk))
        chunk[key] = record
        self._count += 1
        if not is_last:
            ordered = sorted(chunk.items())
            chunk.clear()
            chunk.update(ordered)

    def extend(self, first: int, records: Sequence[R]) -> None:
        """Add records with consecutive keys that are higher than all others, to a table without ``buckets``."""
        key, stop = first, first + len(records)
        while key < stop:
            self.put(key, records[key - first])  # this creates or copies the chunk
            number = self._chunk_number(key)
            end = min((number + 1) << _CHUNK_BITS, stop)
            self._chunks[number].update(zip(range(key, end), records[key - first : end - first], strict=True))
            self._count += end - key - 1
            key = end

    def remove(self, key: int) -> None:
        """Remove a record.

        Raises:
            KeyError: there is no record with this key.
        """
        number = self._chunk_number(key)
        chunk = self._chunks[number]
        if number in self._shared:
            chunk = self._unshare(number, chunk)
        del chunk[key]
        self._count -= 1
        if not chunk:
            del self._chunks[number]

    def values(self) -> Iterator[R]:
        """Yield all records. Without ``buckets``, they are in the order of their keys."""
        for chunk in self._chunks.values():
            yield from chunk.values()

    def items(self) -> Iterator[tuple[int, R]]:
        """Yield all keys with their records, in the same order as ``values``."""
        for chunk in self._chunks.values():
            yield from chunk.items()

    def items_from(self, first: int) -> Iterator[tuple[int, R]]:
        """Yield the records with keys from ``first`` on, with their keys, in ascending order.

        This works only if the table was created without ``buckets``.
        """
        if not self._chunks:
            return
        start = first >> _CHUNK_BITS
        if start in self._chunks:
            numbers: Iterator[int] = iter(range(start, next(reversed(self._chunks)) + 1))
        else:
            numbers = (number for number in self._chunks if number > start)
        for number in numbers:
            for key, record in self._chunks.get(number, {}).items():
                if key >= first:
                    yield key, record

    def items_down_from(self, last: int) -> Iterator[tuple[int, R]]:
        """Yield the records with keys up to ``last``, with their keys, in descending order.

        This works only if the table was created without ``buckets``.
        """
        for number in reversed(self._chunks):
            if number <= last >> _CHUNK_BITS:
                for key, record in reversed(self._chunks[number].items()):
                    if key <= last:
                        yield key, record

    def chunk(self, number: int) -> Mapping[int, R]:
        """Return the records of one chunk, by key. With this, a caller can read a large table in parts."""
        return self._chunks.get(number, {})

    def freeze(self) -> tuple[dict[int, R], ...]:
        """Return the current records as chunks that never change. The caller must not change them either."""
        self._shared = set(self._chunks)
        return tuple(self._chunks.values())

    def _unshare(self, number: int, chunk: dict[int, R]) -> dict[int, R]:
        self._shared.discard(number)
        copy = self._chunks[number] = chunk.copy()
        return copy


_INLINE_SPEC_BYTES = 2_048
"""If an encoded task would need more bytes than this, its spec is stored separately. Then a change of the task does not
encode the spec again."""

_NO_SPEC = TaskSpec("")
_decode_task = Decoder(Task).decode


class TaskSummary(Struct, frozen=True, gc=False, array_like=True):
    """The first fields of a task. Decoding them takes a tenth of the time that the whole task takes."""

    id: int
    spec: Raw
    state: TaskState
    job_id: int | None
    array_index: int | None


_decode_summary = Decoder(TaskSummary).decode


class SharedSpecTask(Struct, frozen=True, gc=False):
    """A task that is encoded without its spec and request id.

    Other tasks may have the same spec and request id. They all refer to the same two objects, which saves memory.
    """

    spec: TaskSpec
    request_id: str
    data: bytes


PackedTask = bytes | SharedSpecTask
"""A task as ``pack`` encodes it."""


def pack(task: Task) -> PackedTask:
    """Encode a task."""
    if task.array_index is None and len(task.spec.payload) <= _INLINE_SPEC_BYTES:
        data = encode(task)
        if len(data) <= _INLINE_SPEC_BYTES:
            return data
    return SharedSpecTask(task.spec, task.request_id, encode(replace(task, spec=_NO_SPEC, request_id="")))


def unpack(packed: PackedTask) -> Task:
    """Decode a task."""
    if isinstance(packed, bytes):
        return _decode_task(packed)
    return replace(_decode_task(packed.data), spec=packed.spec, request_id=packed.request_id)


def as_task(record: Task | PackedTask) -> Task:
    """Return a record of the table as a task."""
    return record if isinstance(record, Task) else unpack(record)


_common_fields = attrgetter(
    *[
        name
        for name in Task.__struct_fields__
        if name not in ("id", "spec", "request_id", "array_index", "values")
    ]
)


def similar_runs(records: Iterable[Task | PackedTask]) -> Iterator[tuple[list[Task], list[PackedTask]]]:
    """Decode tasks, and yield them in groups for ``State.add_similar``. A task that is not pending is alone.

    Yields:
        The tasks, and their encodings. These are left out if this version would encode the tasks in another way,
        because nodes compare the bytes of their states.
    """
    tasks: list[Task] = []
    packed: list[PackedTask] = []
    common: object = None
    for record in records:
        task = as_task(record)
        if tasks and (
            _common_fields(task) != common
            or task.id != tasks[-1].id + 1
            or (task.spec is not tasks[0].spec and not _is_similar(task.spec, tasks[0].spec))
        ):
            yield tasks, packed if len(tasks) == len(packed) > 1 and packed[0] == pack(tasks[0]) else []
            tasks, packed = [], []
        if not tasks:
            common = _common_fields(task) if task.state is TaskState.PENDING else None
        tasks.append(task)
        if not isinstance(record, Task):
            packed.append(record)
    if tasks:
        yield tasks, []


def _is_similar(spec: TaskSpec, other: TaskSpec) -> bool:
    return replace(spec, args=other.args, payload=other.payload) == other


_PLAIN_PENDING = 4_000
"""This many pending tasks are not encoded, because most of them will soon change again."""


class TaskTable:
    """Tasks by id. Ended tasks are stored encoded, and pending ones if there are many (``_PLAIN_PENDING``).

    Tasks of an array share one spec and one request id, so the encoding of each does not repeat these.
    """

    __slots__ = ("_pending", "_table")

    def __init__(self) -> None:
        self._table: Table[Task | PackedTask] = Table()
        self._pending: deque[int] = deque()
        """Ids of the tasks that were stored last as pending, oldest first. Some may have other states now."""

    def __len__(self) -> int:
        return len(self._table)

    def __contains__(self, task_id: int) -> bool:
        return task_id in self._table

    def get(self, task_id: int) -> Task | None:
        """Return the task, or None."""
        record = self._table.get(task_id)
        return record if record is None or isinstance(record, Task) else unpack(record)

    def __getitem__(self, task_id: int) -> Task:
        return as_task(self._table[task_id])

    def put(self, task_id: int, task: Task) -> None:
        """Add a task, or replace its record."""
        self._table.put(task_id, pack(task) if task.state.terminal else task)
        if task.state is TaskState.PENDING:
            self._pending.append(task_id)
            if len(self._pending) > _PLAIN_PENDING:
                self._pack(self._pending.popleft())

    def add_pending(self, tasks: Sequence[Task], packed: Sequence[PackedTask], pending_count: int) -> None:
        """Add new pending tasks with consecutive ids, like ``put``. If many wait before them, encode them at once.

        Args:
            packed: their encodings; empty if they are not known.
        """
        if pending_count > _PLAIN_PENDING:
            self._table.extend(tasks[0].id, packed or list(map(pack, tasks)))
            return
        for task in tasks:
            self.put(task.id, task)

    def _pack(self, task_id: int) -> None:
        record = self._table.get(task_id)
        if isinstance(record, Task) and record.state is TaskState.PENDING:
            self._table.put(task_id, pack(record))

    def remove(self, task_id: int) -> None:
        """Remove a task.

        Raises:
            KeyError: there is none with this id.
        """
        self._table.remove(task_id)

    def values(self) -> Iterator[Task]:
        """Yield every task, in the order of their ids."""
        return map(as_task, self._table.values())

    def values_from(self, first: int) -> Iterator[Task]:
        """Yield the tasks from this id on, in ascending order."""
        return (as_task(record) for _, record in self._table.items_from(first))

    def values_down_from(self, last: int) -> Iterator[Task]:
        """Yield the tasks up to this id, in descending order."""
        return (as_task(record) for _, record in self._table.items_down_from(last))

    def summaries(self, task_ids: range) -> Iterator[Task | TaskSummary]:
        """Yield the first fields of the tasks with these ids, in ascending order."""
        for task_id, record in self._table.items_from(task_ids.start):
            if task_id >= task_ids.stop:
                return
            if isinstance(record, Task):
                yield record
            else:
                yield _decode_summary(record if isinstance(record, bytes) else record.data)

    def unfinished(self, task_ids: range) -> list[int]:
        """Return which of these tasks have not ended."""
        return [task.id for task in self.summaries(task_ids) if not task.state.terminal]

    def freeze(self) -> tuple[dict[int, Task | PackedTask], ...]:
        """Return the current tasks as chunks that never change. Read each record with ``as_task``."""
        return self._table.freeze()


_BUCKETS = 1_021
"""The number of buckets of a ``RequestTable``. A prime number spreads the keys evenly."""

_SDK_REQUEST_ID = re.compile(r"[0-9a-f]{12}-[0-9a-f]{20}")

_decode_request = Decoder(RequestRecord).decode


@lru_cache(maxsize=1)  # a table is first searched for the id of a new request, and then gets its record
def request_key(request_id: str) -> int:
    """Return a request id as a number. For the ids that the SDK creates, a number needs half the memory of the text.

    The ids of the SDK are 32 hex digits and a hyphen. ``key_to_request_id`` is the inverse.
    """
    if _SDK_REQUEST_ID.fullmatch(request_id):
        return int(request_id.replace("-", ""), 16) << 1 | 1
    # Without the byte 1 in front, an id that begins with zero bytes would lose them.
    return int.from_bytes(b"\1" + request_id.encode(), "big") << 1


def key_to_request_id(key: int) -> str:
    """Return the request id with this key."""
    if key & 1:
        digits = f"{key >> 1:032x}"
        return f"{digits[:12]}-{digits[12:]}"
    number = key >> 1
    return number.to_bytes((number.bit_length() + 7) // 8, "big")[1:].decode()


def pack_request(record: RequestRecord) -> tuple[int, bytes]:
    """Return the key and the encoding of a record."""
    return request_key(record.request_id), encode(replace(record, request_id=""))


def unpack_request(key: int, data: bytes) -> RequestRecord:
    """Return the record with this key and encoding; the reverse of ``pack_request``."""
    return replace(_decode_request(data), request_id=key_to_request_id(key))


class RequestTable:
    """Records of requests, numbered from 1 in the order of their arrival.

    Records expire in this order. An expired record is either deleted, or held for as long as its tasks are listed;
    ``retention`` decides this.

    Attributes:
        oldest_number: number of the oldest record that has not expired, or ``next_number`` if there is none.
        next_number: number of the next record.
    """

    __slots__ = ("_keys", "_table", "next_number", "oldest_number")

    def __init__(self, oldest_number: int = 1, next_number: int = 1) -> None:
        self._table: Table[bytes] = Table(buckets=_BUCKETS)
        self._keys: deque[int] = deque()
        self.oldest_number = oldest_number
        self.next_number = next_number

    def __len__(self) -> int:
        return len(self._table)

    def get(self, request_id: str) -> RequestRecord | None:
        """Return the record of a request id, or None."""
        key = request_key(request_id)
        data = self._table.get(key)
        return None if data is None else unpack_request(key, data)

    @property
    def oldest(self) -> RequestRecord | None:
        """The oldest record that has not expired, or None."""
        if not self._keys:
            return None
        key = self._keys[0]
        return unpack_request(key, self._table[key])

    def add(self, record: RequestRecord) -> None:
        """Add the record of a new request. The record gets the next number."""
        key = request_key(record.request_id)
        self._table.put(key, encode(replace(record, request_id="", number=self.next_number)))
        self._keys.append(key)
        self.next_number += 1

    def evict_oldest(self) -> None:
        """Delete the oldest record that has not expired.

        Raises:
            IndexError: there is none.
        """
        self._table.remove(self._keys.popleft())
        self.oldest_number += 1

    def retain_oldest(self) -> None:
        """Mark the oldest record as expired, but keep it until ``evict_retained``.

        While the tasks of the request are still listed, its record is needed to detect a repeated request.

        Raises:
            IndexError: there is none.
        """
        self._keys.popleft()
        self.oldest_number += 1

    def evict_retained(self, request_id: str) -> None:
        """Delete the record of this id if it has expired (``retain_oldest``)."""
        key = request_key(request_id)
        data = self._table.get(key)
        if data is not None and _decode_request(data).number < self.oldest_number:
            self._table.remove(key)

    def freeze(self) -> tuple[dict[int, bytes], ...]:
        """Return the current records as chunks that will not change any more. Read them with ``unpack_request``."""
        return self._table.freeze()

    @classmethod
    def thaw(cls, chunks: Iterable[dict[int, bytes]], oldest_number: int, next_number: int) -> RequestTable:
        """Return a table with these records, which can be in any order."""
        table = cls(oldest_number, next_number)
        unexpired = []
        for chunk in chunks:
            for key, data in chunk.items():
                table._table.put(key, data)
                number = _decode_request(data).number
                if number >= oldest_number:
                    unexpired.append((number, key))
        table._keys.extend(key for _, key in sorted(unexpired))
        return table
