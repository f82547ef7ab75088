"""Copy-on-write tables of immutable records.

A snapshot needs a point-in-time view, but copying a dict of 100,000 records would block the event loop long enough to
delay heartbeats. ``Table`` therefore stores records in chunks. Freezing only marks the chunks as shared, and each is
copied on its first subsequent write.

``TaskTable`` stores most pending and finished tasks encoded, which halves their memory footprint. ``RequestTable`` does
the same for all its records.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import groupby
from operator import attrgetter
from typing import Generic, TypeVar

from msgspec import Raw, Struct
from msgspec.msgpack import Decoder
from msgspec.structs import replace

from raftd.scheduler.state.model import RequestRecord, Task, TaskSpec, TaskState
from raftd.spec.encoding import encode

R = TypeVar("R")

_CHUNK_BITS = 8


class Table(Generic[R]):
    """A chunked, copy-on-write map with non-negative integer keys.

    Args:
        buckets: the number of hash buckets, for sparse keys such as digests. Use 0 for dense keys such as task ids,
            which makes the table *ordered*: each chunk covers 256 consecutive keys, and iteration follows key order.
            Inserting in ascending order is fastest.
    """

    __slots__ = ("_buckets", "_chunks", "_count", "_shared")

    def __init__(self, buckets: int = 0) -> None:
        self._buckets = buckets
        self._chunks: dict[int, dict[int, R]] = {}
        # Never iterate over this set: its order may differ between nodes.
        self._shared: set[int] = set()
        self._count = 0

    def _chunk_index(self, key: int) -> int:
        return key % self._buckets if self._buckets else key >> _CHUNK_BITS

    def __len__(self) -> int:
        return self._count

    def __contains__(self, key: int) -> bool:
        return key in self._chunks.get(self._chunk_index(key), ())

    def get(self, key: int) -> R | None:
        """Return the record for a key, or None."""
        chunk = self._chunks.get(self._chunk_index(key))
        return None if chunk is None else chunk.get(key)

    def __getitem__(self, key: int) -> R:
        return self._chunks[self._chunk_index(key)][key]

    def put(self, key: int, record: R) -> None:
        """Insert or replace a record."""
        index = self._chunk_index(key)
        chunk = self._chunks.get(index)
        if chunk is None:
            is_last = self._buckets or not self._chunks or index > next(reversed(self._chunks))
            chunk = self._chunks[index] = {}
            if not is_last:
                self._chunks = dict(sorted(self._chunks.items()))
        elif index in self._shared:
            chunk = self._unshare(index, chunk)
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
        """Append records with consecutive keys from ``first``, which must exceed all keys. Ordered tables only."""
        key, stop = first, first + len(records)
        while key < stop:
            self.put(key, records[key - first])  # creates or unshares the chunk
            index = self._chunk_index(key)
            end = min((index + 1) << _CHUNK_BITS, stop)
            self._chunks[index].update(zip(range(key, end), records[key - first : end - first], strict=True))
            self._count += end - key - 1
            key = end

    def remove(self, key: int) -> None:
        """Remove a record, raising `KeyError` if it is absent."""
        index = self._chunk_index(key)
        chunk = self._chunks[index]
        if index in self._shared:
            chunk = self._unshare(index, chunk)
        del chunk[key]
        self._count -= 1
        if not chunk:
            del self._chunks[index]

    def values(self) -> Iterator[R]:
        """Yield all records, in key order if the table is ordered."""
        for chunk in self._chunks.values():
            yield from chunk.values()

    def items(self) -> Iterator[tuple[int, R]]:
        """Yield (key, record) pairs in the same order as ``values``."""
        for chunk in self._chunks.values():
            yield from chunk.items()

    def items_from(self, first: int) -> Iterator[tuple[int, R]]:
        """Yield (key, record) pairs in ascending order, starting at ``first``. Ordered tables only."""
        for chunk in self._chunks_from(first >> _CHUNK_BITS):
            for key, record in chunk.items():
                if key >= first:
                    yield key, record

    def _chunks_from(self, index: int) -> Iterator[dict[int, R]]:
        while index in self._chunks:
            yield self._chunks[index]
            index += 1
        if index < next(reversed(self._chunks), 0):  # a gap, which a restore makes too wide to step through
            yield from (chunk for later, chunk in self._chunks.items() if later > index)

    def items_down_from(self, last: int) -> Iterator[tuple[int, R]]:
        """Yield (key, record) pairs in descending order, starting at ``last``. Ordered tables only."""
        for index in reversed(self._chunks):
            if index <= last >> _CHUNK_BITS:
                for key, record in reversed(self._chunks[index].items()):
                    if key <= last:
                        yield key, record

    def chunk(self, index: int) -> Mapping[int, R]:
        """Return one chunk, for scanning a large table incrementally."""
        return self._chunks.get(index, {})

    def freeze(self) -> tuple[dict[int, R], ...]:
        """Return the chunks as a point-in-time view. The caller must not modify them."""
        self._shared = set(self._chunks)
        return tuple(self._chunks.values())

    def _unshare(self, index: int, chunk: dict[int, R]) -> dict[int, R]:
        self._shared.discard(index)
        copy = self._chunks[index] = chunk.copy()
        return copy


_INLINE_SPEC_BYTES = 2_048
"""Above this encoded task size, the spec is stored separately so that updates need not re-encode it."""

_NO_SPEC = TaskSpec("")
_decode_task = Decoder(Task).decode


class TaskSummary(Struct, frozen=True, gc=False, array_like=True):
    """The leading fields of a ``Task``, which decode ten times faster than the full record."""

    id: int
    spec: Raw
    state: TaskState
    job_id: int | None
    array_index: int | None


_decode_summary = Decoder(TaskSummary).decode
_decode_summary_spec = Decoder(TaskSpec).decode


class SharedSpecTask(Struct, frozen=True, gc=False):
    """An encoded task whose spec and request id are held by reference, to share them with other tasks."""

    spec: TaskSpec
    request_id: str
    data: bytes


PackedTask = bytes | SharedSpecTask
"""The result of ``pack``."""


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
    """Decode a table record if necessary."""
    return record if isinstance(record, Task) else unpack(record)


_common_fields = attrgetter(
    *[
        name
        for name in Task.__struct_fields__
        if name not in ("id", "spec", "request_id", "array_index", "values")
    ]
)


def similar_runs(records: Iterable[Task | PackedTask]) -> Iterator[tuple[list[Task], list[PackedTask]]]:
    """Decode tasks and group them into runs for ``State.add_similar``. Only pending tasks are grouped.

    Yields:
        The tasks and their encodings. The encodings are omitted if this version would encode the tasks differently,
            because the consistency check compares bytes.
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


_MAX_DECODED_PENDING = 4_000
"""How many pending tasks are kept decoded, since most of them are about to be updated."""


class TaskTable:
    """Tasks by id. Finished tasks are stored encoded, as are pending tasks beyond ``_MAX_DECODED_PENDING``.

    Array tasks share their spec and request id rather than repeating them in each encoding.
    """

    __slots__ = ("_pending", "_table")

    def __init__(self) -> None:
        self._table: Table[Task | PackedTask] = Table()
        self._pending: deque[int] = deque()
        """Ids most recently stored as pending, oldest first. Some may have changed state since."""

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
        """Insert or replace a task."""
        self._table.put(task_id, pack(task) if task.state.terminal else task)
        if task.state is TaskState.PENDING:
            self._pending.append(task_id)
            if len(self._pending) > _MAX_DECODED_PENDING:
                self._pack(self._pending.popleft())

    def add_pending(self, tasks: Sequence[Task], packed: Sequence[PackedTask], pending_count: int) -> None:
        """Bulk-insert pending tasks with consecutive ids. Behind a long backlog, they are encoded immediately.

        Args:
            packed: their encodings; empty if unavailable.
        """
        if pending_count > _MAX_DECODED_PENDING:
            self._table.extend(tasks[0].id, packed or list(map(pack, tasks)))
            return
        for task in tasks:
            self.put(task.id, task)

    def _pack(self, task_id: int) -> None:
        record = self._table.get(task_id)
        if isinstance(record, Task) and record.state is TaskState.PENDING:
            self._table.put(task_id, pack(record))

    def remove(self, task_id: int) -> None:
        """Remove a task, raising `KeyError` if it is absent."""
        self._table.remove(task_id)

    def values(self) -> Iterator[Task]:
        """Yield all tasks in id order."""
        return map(as_task, self._table.values())

    def values_from(self, first: int) -> Iterator[Task]:
        """Yield tasks in ascending id order, starting at ``first``."""
        return (as_task(record) for _, record in self._table.items_from(first))

    def values_down_from(self, last: int) -> Iterator[Task]:
        """Yield tasks in descending id order, starting at ``last``."""
        return (as_task(record) for _, record in self._table.items_down_from(last))

    def summaries(self, task_ids: range) -> Iterator[Task | TaskSummary]:
        """Yield the tasks in an id range in ascending order, decoding only their leading fields."""
        for task_id, record in self._table.items_from(task_ids.start):
            if task_id >= task_ids.stop:
                return
            if isinstance(record, Task):
                yield record
            else:
                yield _decode_summary(record if isinstance(record, bytes) else record.data)

    def group_by_spec(self, task_ids: range) -> Iterator[tuple[TaskSpec, list[Task | TaskSummary]]]:
        """Like ``summaries``, but yield each run of tasks with equal specs, and decode its spec only once."""
        decode_spec = lru_cache(maxsize=1)(_decode_summary_spec)

        def read_specs() -> Iterator[tuple[TaskSpec, Task | TaskSummary]]:
            records = self._table.items_from(task_ids.start)
            for task, (_, record) in zip(self.summaries(task_ids), records, strict=False):
                if isinstance(record, bytes):
                    assert isinstance(task, TaskSummary)
                    yield decode_spec(bytes(task.spec)), task
                else:
                    yield record.spec, task

        for spec, run in groupby(read_specs(), lambda pair: pair[0]):
            yield spec, [task for _, task in run]

    def unfinished(self, task_ids: range) -> list[int]:
        """Return the ids of the unfinished tasks in a range."""
        return [task.id for task in self.summaries(task_ids) if not task.state.terminal]

    def unsuccessful(self, task_ids: range) -> list[int]:
        """Return the ids of the failed and cancelled tasks in a range."""
        return [task.id for task in self.summaries(task_ids) if task.state.unsuccessful]

    def freeze(self) -> tuple[dict[int, Task | PackedTask], ...]:
        """Return the chunks as a point-in-time view. Decode their records with ``as_task``."""
        return self._table.freeze()


_BUCKETS = 1_021
"""Hash buckets in a ``RequestTable``; a prime, to spread keys evenly."""

_SDK_REQUEST_ID = re.compile(r"[0-9a-f]{12}-[0-9a-f]{20}")

_decode_request = Decoder(RequestRecord).decode


@lru_cache(maxsize=1)  # a new request id is looked up and then immediately inserted
def request_key(request_id: str) -> int:
    """Encode a request id as an integer. This halves the memory for SDK ids (32 hex digits and a hyphen)."""
    if _SDK_REQUEST_ID.fullmatch(request_id):
        return int(request_id.replace("-", ""), 16) << 1 | 1
    # The sentinel byte preserves leading NULs.
    return int.from_bytes(b"\1" + request_id.encode(), "big") << 1


def key_to_request_id(key: int) -> str:
    """Invert ``request_key``."""
    if key & 1:
        digits = f"{key >> 1:032x}"
        return f"{digits[:12]}-{digits[12:]}"
    value = key >> 1
    return value.to_bytes((value.bit_length() + 7) // 8, "big")[1:].decode()


def pack_request(record: RequestRecord) -> tuple[int, bytes]:
    """Return a request record's key and encoding."""
    return request_key(record.request_id), encode(replace(record, request_id=""))


def unpack_request(key: int, data: bytes) -> RequestRecord:
    """Invert ``pack_request``."""
    return replace(_decode_request(data), request_id=key_to_request_id(key))


class RequestTable:
    """Idempotency records, numbered from 1 in arrival order.

    Records expire in FIFO order. ``rules.retention`` then either evicts a record, or retains it while its tasks exist.

    Attributes:
        oldest_number: the sequence number of the oldest unexpired record, or ``next_number`` if there is none.
        next_number: the next sequence number to assign.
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
        """Return the record for a request id, or None."""
        key = request_key(request_id)
        data = self._table.get(key)
        return None if data is None else unpack_request(key, data)

    @property
    def oldest(self) -> RequestRecord | None:
        """The oldest unexpired record, or None."""
        if not self._keys:
            return None
        key = self._keys[0]
        return unpack_request(key, self._table[key])

    def add(self, record: RequestRecord) -> None:
        """Insert a new record under the next sequence number."""
        key = request_key(record.request_id)
        self._table.put(key, encode(replace(record, request_id="", number=self.next_number)))
        self._keys.append(key)
        self.next_number += 1

    def update(self, record: RequestRecord) -> None:
        """Replace an existing record, keeping its sequence number."""
        self._table.put(*pack_request(record))

    def evict_oldest(self) -> None:
        """Evict the oldest unexpired record, raising `IndexError` if there is none."""
        self._table.remove(self._keys.popleft())
        self.oldest_number += 1

    def retain_oldest(self) -> None:
        """Expire the oldest record, but keep it until ``evict_retained`` to detect duplicates while its tasks exist.

        Raises:
            IndexError: there is no unexpired record.
        """
        self._keys.popleft()
        self.oldest_number += 1

    def evict_retained(self, request_id: str) -> None:
        """Evict a request's record if ``retain_oldest`` has expired it."""
        key = request_key(request_id)
        data = self._table.get(key)
        if data is not None and _decode_request(data).number < self.oldest_number:
            self._table.remove(key)

    def freeze(self) -> tuple[dict[int, bytes], ...]:
        """Return the chunks as a point-in-time view. Decode their records with ``unpack_request``."""
        return self._table.freeze()

    @classmethod
    def thaw(cls, chunks: Iterable[dict[int, bytes]], oldest_number: int, next_number: int) -> RequestTable:
        """Rebuild a table from frozen chunks, whose records may be in any order."""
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
