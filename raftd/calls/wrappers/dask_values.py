"""Stores a Dask graph's large intermediate values as blobs, so that only references pass through the client.

The client side is ``raftctl.backends.dask.dask_references``.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

from raftd.tasks.context import current_context
from raftd.tasks.failure import InputError, NotStarted, reading_input
from raftd.tasks.pickled_names import pickled

MIN_STORED_BYTES = 100_000
"""Smaller values pass through the client. Smaller buffers stay inside the pickle, which keeps references short."""


@pickled
class StoredValue(NamedTuple):
    """A reference to a blob that holds a pickle followed by its out-of-band buffers (PEP 574).

    Attributes:
        part_sizes: the size in bytes of the pickle, and of each buffer.
    """

    digest: str
    part_sizes: tuple[int, ...]


@pickled
def dask_tasks(
    execute: Callable[[Any], Any], output_keys: Collection[object], tasks: Sequence[tuple[Any, ...]]
) -> list[Any]:
    """Wrap Dask's ``batch_execute_tasks``: load stored inputs, and store large results other than `output_keys`."""
    # Load all inputs first, because an unavailable one requeues the whole call.
    outcomes = execute([_load_inputs(task) for task in tasks])
    return [
        (key, (value if key in output_keys else _store_if_large(value), worker_id), failed)
        for key, (value, worker_id), failed in outcomes
    ]


def _load_inputs(task: tuple[Any, ...]) -> tuple[Any, ...]:
    key, (function, inputs), *rest = task
    values = {name: _load(value) if type(value) is StoredValue else value for name, value in inputs.items()}
    return key, (function, values), *rest


def _load(stored: StoredValue) -> Any:
    """Read a value into private memory, so that the task may modify it."""
    try:
        pickled, *buffers = _read_parts(stored)
    except OSError as error:
        raise InputError(f"cannot load an intermediate Dask value: {error}") from error
    return pickle.loads(pickled, buffers=buffers)


def _read_parts(stored: StoredValue) -> list[bytearray]:
    path = current_context().input(stored.digest)
    parts = [bytearray(size_bytes) for size_bytes in stored.part_sizes]
    with reading_input(), path.open("rb") as file:
        for part in parts:
            if file.readinto(part) != len(part):
                raise NotStarted(f"cannot read the input: blob {stored.digest[:12]} is truncated")
    return parts


def _store_if_large(value: object) -> object:
    """Return a `StoredValue`, or the value itself if it should pass through the client."""
    from raftd.calls.pickling.pickles import MAIN_NAMES, dump_result  # lazy: it imports cloudpickle

    buffers: list[memoryview] = []

    def collect_buffer(buffer: pickle.PickleBuffer) -> bool:
        is_in_band = buffer.raw().nbytes < MIN_STORED_BYTES
        if not is_in_band:
            buffers.append(buffer.raw())
        return is_in_band

    pickled = dump_result(value, collect_buffer)
    if not buffers and len(pickled) < MIN_STORED_BYTES:
        return value
    # Only the client can send its main program's definitions with the globals that they use. A false match is harmless.
    if any(name.encode() in pickled for name in MAIN_NAMES):
        return value
    parts = [memoryview(pickled), *buffers]
    link = current_context()._link
    try:
        digest = link.store_blob(b"".join(parts), is_intermediate=True)
    except OSError:
        # Raising would blame the user's code. If a result cannot be stored either, the node reports its disk error.
        return value
    return StoredValue(digest, tuple(map(len, parts)))
