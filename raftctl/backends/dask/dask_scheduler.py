"""Computes Dask graphs on an executor. Dask is optional, so it is imported lazily.

Dask's local scheduler tracks the dependencies and holds the results, or references to large ones (`dask_references`).
This module sends its ready tasks in the batches that `dask_core` plans. Everything runs on the thread that called
``compute``, so errors and Ctrl-C simply propagate.
"""

from __future__ import annotations

import queue
import sys
import time
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Self

from raftctl.backends.dask.dask_core import BatchCore, ReadyTask
from raftctl.backends.dask.dask_references import DaskTask, GraphReferences, pin_inputs
from raftctl.calls.decoding import set_outcome
from raftctl.calls.executor.state import ExecutorState
from raftctl.calls.futures import Future, add_inline_callback, state_of
from raftctl.calls.maps.chunks import announce_exceeded_limit, iter_outcomes, may_succeed_individually
from raftctl.calls.maps.map_env import MapEnv
from raftctl.calls.serialization import pickling
from raftctl.calls.submitter import CallSubmitter
from raftd.calls.wrappers.chunks import dask_task, run_chunk
from raftd.errors import RaftdError

SLOT_POLL_S = 5.0
"""How often a running graph checks for added or lost slots."""


def has_chunksize(options: dict[str, Any]) -> bool:
    """Return whether the user has chosen a batch size, in ``compute`` or in Dask's configuration."""
    from dask import config

    return bool(options.get("chunksize") or config.get("chunksize", None))


def call_on_node(executor: ExecutorState, submit: Callable[..., Any], function: Any, argument: Any) -> Any:
    """Return the result of one call, which Ctrl-C cancels."""
    future = submit(function, argument)
    with _cancel_on_exit(executor, [future] if isinstance(future, Future) else []):
        return future.result()


def compute_on_client(graph: Any, keys: Any, options: dict[str, Any]) -> Any:
    """Compute `keys` with threads in this process."""
    from dask.threaded import get

    return get(graph, keys, **options)


def compute_with_submit(
    executor: ExecutorState,
    submit: Callable[..., Any],
    slot_count: int,
    graph: Any,
    keys: Any,
    options: dict[str, Any],
) -> Any:
    """Compute `keys` as Dask does on any executor: with one call per task, or per ``chunksize`` tasks."""
    from dask.local import get_async

    futures = weakref.WeakSet[Future[Any]]()  # a finished future must not keep its result alive

    def submit_and_record(*args: Any) -> Any:
        future = submit(*args)
        if isinstance(future, Future):  # a subclass may return its own
            futures.add(future)
        return future

    with _cancel_on_exit(executor, futures):
        return get_async(submit_and_record, slot_count, graph, keys, **options)


def compute_unbatched(
    executor: ExecutorState,
    submit: Callable[..., Any],
    slot_count: int,
    graph: Any,
    keys: Any,
    options: dict[str, Any],
) -> Any:
    """Like `compute_with_submit`, but pass large values by reference if possible."""
    with _use_references(executor, keys, options) as (references, callbacks):

        def submit_tasks(execute: Callable[..., Any], tasks: Sequence[DaskTask]) -> Any:
            if references is None:
                return submit(execute, tasks)
            call = executor.submitter.prepare(references.wrap(execute, tasks), (tasks,), {}, is_chunk=True)
            pin_inputs(call, tasks)
            executor.track(call.future)
            return executor.submitter.send(call)

        options = {**options, "callbacks": callbacks}
        return compute_with_submit(executor, submit_tasks, slot_count, graph, keys, options)


def compute_in_batches(
    executor: ExecutorState, count_slots: Callable[[], int], graph: Any, keys: Any, options: dict[str, Any]
) -> Any:
    """Compute `keys`, batching short tasks."""
    from dask.local import get_async

    with _use_references(executor, keys, options) as (references, callbacks):
        pretask_hooks = [pretask for _, _, pretask, _, _ in callbacks if pretask]
        driver = _BatchDriver(executor, count_slots, pretask_hooks, references)
        # Dask hands over every ready task immediately. Profilers must not see it start until it is sent.
        hooks = [(start, state, None, posttask, finish) for start, state, _, posttask, finish in callbacks]
        hooks.append((None, driver.on_start, None, None, None))
        options = {**options, "callbacks": hooks, "chunksize": 1}
        with _cancel_on_exit(executor, driver.batches):
            return get_async(driver.submit, sys.maxsize, graph, keys, **options)


@contextmanager
def _use_references(
    executor: ExecutorState, keys: Any, options: dict[str, Any]
) -> Iterator[tuple[GraphReferences | None, Collection[Any]]]:
    """Yield a computation's reference tracker, or None if it must pass values, and the callbacks to give to Dask."""
    from dask.callbacks import local_callbacks
    from dask.core import flatten

    with local_callbacks(options.get("callbacks")) as callbacks:
        if _exposes_values(options, callbacks):
            yield None, callbacks
        else:
            references = GraphReferences(
                executor.session.connection.keepalive, executor.thread, set(flatten([keys]))
            )
            with references:
                yield references, [*callbacks, (None, None, None, references.on_task_finished, None)]


def _exposes_values(options: dict[str, Any], callbacks: Collection[Any]) -> bool:
    """Return whether user code other than the graph's tasks can see intermediate values."""
    from dask import config
    from dask.diagnostics import ProgressBar

    if options.get("cache") is not None or config.get("cache", None) is not None:
        return True
    # Dask applies ``rerun_exceptions_locally`` only with a custom ``pack_exception``.
    if options.keys() & {"dumps", "loads", "pack_exception"}:
        return True
    # All hooks except the first receive Dask's state, which includes the values.
    hooks = [hook for callback in callbacks for hook in callback[1:] if hook]
    return any(type(getattr(hook, "__self__", None)) is not ProgressBar for hook in hooks)


@contextmanager
def _cancel_on_exit(executor: ExecutorState, futures: Collection[Future[Any]]) -> Iterator[None]:
    try:
        yield
    finally:
        if unfinished := [future for future in futures if not future.done()]:
            executor.cancel_uncollected(unfinished)


@dataclass(slots=True)
class _GraphCall:
    """The `dask_task` arguments for one graph key."""

    key: object
    args: tuple[Callable[..., Any], Sequence[DaskTask]]
    pickled: bytes = b""
    was_sent: bool = False

    @property
    def dask_task(self) -> DaskTask:
        """The task as Dask submitted it."""
        _, [task] = self.args
        return task

    def pickle(self, submitter: CallSubmitter, map_env: MapEnv) -> bytes:
        """Return the pickled arguments, which are cached because a batch may return the call unstarted."""
        if not self.pickled:
            references = submitter.runtime_env.new_references()
            self.pickled = b"".join(pickling.dump_arguments(self.args, references))
            map_env.pack(references)
        return self.pickled


_Batch = list[ReadyTask[_GraphCall]]


class _BatchDriver:
    """Drives a `BatchCore` for one computation.

    It also stands in for the future of every task. Dask calls `result` once per task and finds the key in the value, so
    `result` can return whichever task finishes next. By then, Dask has submitted all tasks that could share a batch.

    Attributes:
        batches: the in-flight batches.
    """

    def __init__(
        self,
        executor: ExecutorState,
        count_slots: Callable[[], int],
        pretask_hooks: Sequence[Callable[..., object]],
        references: GraphReferences | None,
    ) -> None:
        self.batches: dict[Future[Any], _Batch] = {}
        self._executor = executor
        self._count_slots = count_slots
        self._recount_at_s = time.monotonic() + SLOT_POLL_S
        self._pretask_hooks = pretask_hooks
        self._references = references
        self._hook_args: tuple[object, ...] = ()
        self._indexes: dict[object, int] = {}  # each key's position in the graph
        self._env = MapEnv(executor.submitter.runtime_env)
        self._core = BatchCore[_GraphCall](
            count_slots(), lambda call: len(call.pickle(executor.submitter, self._env))
        )
        self._submitted: list[tuple[int, str, _GraphCall]] = []  # not yet passed to the core
        self._done: queue.SimpleQueue[Any] = queue.SimpleQueue()  # the futures of finished batches
        self._results: deque[object] = deque()  # not yet passed to Dask

    def on_start(self, graph: Collection[object], state: object) -> None:
        """Handle Dask's ``start_state`` hook, which precedes all tasks."""
        self._indexes = {key: index for index, key in enumerate(graph)}
        self._hook_args = graph, state

    def submit(self, execute: Callable[..., Any], tasks: Sequence[DaskTask]) -> Self:
        """Queue a ready task."""
        from dask.utils import key_split

        [(key, *_)] = tasks
        if self._references is not None:
            execute = self._references.wrap(execute, tasks)
        self._submitted.append((self._indexes[key], key_split(key), _GraphCall(key, (execute, tasks))))
        return self

    def add_done_callback(self, callback: Callable[[Self], object]) -> None:
        """Call back immediately, so that Dask waits in `result`."""
        callback(self)

    def result(self) -> object:
        """Keep the slots busy until a task finishes. Return its result, or raise its exception."""
        self._core.add(self._submitted)
        self._submitted.clear()
        while not self._results:
            self._update_slot_count()
            while batch := self._core.take_batch():
                self._send(batch)
            try:
                future = self._done.get(timeout=SLOT_POLL_S)
            except queue.Empty:
                continue
            self._collect(future)
        return self._results.popleft()

    def _update_slot_count(self) -> None:
        if time.monotonic() >= self._recount_at_s:
            with suppress(RaftdError):  # the calls themselves report a lost cluster
                self._core.slot_count = self._count_slots()
            self._recount_at_s = time.monotonic() + SLOT_POLL_S

    def _send(self, batch: _Batch) -> None:
        for task in batch:
            if not task.call.was_sent:
                task.call.was_sent = True
                for hook in self._pretask_hooks:
                    hook(task.call.key, *self._hook_args)
        submitter = self._executor.submitter
        with submitter.batch(self._env):
            call = submitter.prepare(
                dask_task, batch[0].call.args if len(batch) == 1 else (), {}, is_chunk=True
            )
        if len(batch) > 1:
            call.pickled = call.pickled.passed_to(run_chunk, [task.call.pickled for task in batch])
        if self._references is not None:
            pin_inputs(call, [task.call.dask_task for task in batch])
        self.batches[call.future] = batch
        add_inline_callback(self._executor.track(call.future), self._done.put)
        submitter.send(call)

    def _collect(self, future: Future[Any]) -> None:
        batch = self.batches.pop(future)
        if len(batch) == 1:
            timed_results = [future.result()]
        elif future.error is None or not may_succeed_individually(future):
            timed_results = list(_iter_results(future))
        else:
            timed_results = []  # the batch may have exceeded a limit that individual tasks would not
            driver = self._executor.submitter.session.driver
            driver.inbox.call_soon(lambda: announce_exceeded_limit(driver, future, len(batch)))
        self._results.extend(result for result, _ in timed_results)
        durations_s = [duration_s for _, duration_s in timed_results]
        self._core.on_finished(batch, durations_s, state_of(future).result_bytes)


def _iter_results(batch_future: Future[Any]) -> Iterator[Any]:
    """Unpickle a batch's results. Raises if the batch failed, or if one of its tasks raised."""
    for end, data in iter_outcomes(batch_future):
        future = Future[Any]()
        set_outcome(future, end, data)
        yield future.result()
