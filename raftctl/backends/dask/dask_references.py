"""Keeps the blobs of a Dask graph's intermediate values alive (see ``raftd.calls.wrappers.dask_values``).

The producing attempt pins a blob until it finishes, however long its batch runs. The retention period starts only then,
and the client renews it until Dask releases the key. Blobs are never removed, because other graphs may share them.

Unreplicated scratch files would be cheaper, but Dask's local scheduler cannot recompute what a lost node held.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Self

from raftctl.calls.call import Call
from raftctl.client.blobs.keepalive import BlobKeepalive
from raftctl.client.models import BlobRef
from raftctl.client.process.loop_thread import LoopThread
from raftd.calls.wrappers.dask_values import StoredValue, dask_tasks
from raftd.errors import BlobNotFound, RaftdError
from raftd.spec.file_names import PINNED_PREFIX
from raftd.tasks.failure import InputError

MAX_PINNED_FILES = 100
"""Well below ``MAX_FILES``, because each file also takes about 140 bytes of ``max_args_bytes``."""

DaskTask = tuple[Any, ...]
"""The arguments of Dask's ``execute_task``, starting with the key and ``(function, inputs by key)``."""


class GraphReferences:
    """Tracks the stored values of one computation, and releases the remaining ones on exit.

    Args:
        thread: the event loop that owns `keepalive`.
        output_keys: the keys whose values the user receives.
    """

    def __init__(self, keepalive: BlobKeepalive, thread: LoopThread, output_keys: Collection[object]) -> None:
        self._keepalive = keepalive
        self._thread = thread
        self._output_keys = output_keys
        self._blobs: dict[object, BlobRef] = {}  # by key

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            # The leader rejects a task whose pinned input is gone. Any other input fails in the task.
            if isinstance(error, BlobNotFound | InputError):
                self._raise_if_gone(error)
            if isinstance(error, InputError):
                # If this graph runs within a chunk's call, that call has started and must not be resubmitted.
                raise OSError(str(error)) from error
        finally:
            for key in list(self._blobs):
                self._release(key)

    def wrap(self, execute: Callable[..., Any], tasks: Sequence[DaskTask]) -> Callable[..., Any]:
        """Return a replacement for `execute` that accepts and returns references."""
        return partial(dask_tasks, execute, [key for key, *_ in tasks if key in self._output_keys])

    def on_task_finished(
        self, key: object, value: object, graph: object, state: Mapping[str, Any], worker_id: object
    ) -> None:
        """Handle Dask's ``posttask`` hook, which follows the release of inputs that are no longer needed."""
        if type(value) is StoredValue:
            blob = self._blobs[key] = BlobRef(value.digest, sum(value.part_sizes))
            self._call_soon(self._keepalive.retain, blob)
        for dependency in state["dependencies"][key]:
            if dependency in self._blobs and dependency in state["released"]:
                self._release(dependency)

    def _release(self, key: object) -> None:
        self._call_soon(self._keepalive.release, self._blobs.pop(key))

    def _call_soon(self, method: Callable[[BlobRef], None], blob: BlobRef) -> None:
        with suppress(RuntimeError):  # the client is closed, so it renews nothing
            self._thread.loop.call_soon_threadsafe(method, blob)

    def _raise_if_gone(self, error: Exception) -> None:
        """Raise a clearer error if the cluster confirms that a value that the graph still needs is gone."""
        for key, blob in self._blobs.items():
            try:
                self._thread.run(self._keepalive.renew(blob))
            except BlobNotFound as missing:
                raise BlobNotFound(
                    f"the value of Dask key {key!r} has expired or was lost: {missing.message}. Values expire "
                    "if this program is suspended or disconnected for longer than blob_retention_ms",
                    "compute the graph again; to allow longer pauses, raise blob_retention_ms in raftctl settings",
                ) from error
            except RaftdError:
                return  # the cluster cannot confirm anything, so the original error propagates


def pin_inputs(call: Call, tasks: Iterable[DaskTask]) -> None:
    """List the tasks' stored inputs as the call's files. Those that do not fit rely on the client's renewals."""
    digests: set[str] = set()
    for _, (_, inputs), *_ in tasks:
        digests.update(value.digest for value in inputs.values() if type(value) is StoredValue)
    capacity = MAX_PINNED_FILES - len(call.template.files) - len(call.pickled.parts)
    if digests and capacity > 0:
        call.template = copy.deepcopy(call.template)  # calls share their template
        call.template.files.update({PINNED_PREFIX + digest: digest for digest in sorted(digests)[:capacity]})
