"""Runs a `ThreadedCluster`'s tasks on threads in the test process.

As in a real slot, a ``python`` task's payload is the pickled call, which may read blobs. Its result is the pickled
value, or ``(exception, traceback)`` on failure. Other task kinds succeed immediately.
"""

from __future__ import annotations

import pickle
import threading
import traceback
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Self, cast

import cloudpickle

from raftd.slot.protocol.frames import AttemptReport, RunRequest
from raftd.slot.protocol.reports import add_failure_result, add_result
from raftd.spec.file_names import STDIN
from raftd.tasks.context import TaskContext, current_context, set_current_context
from tests.raftctl.harness.cluster import ThreadedCluster
from tests.raftctl.harness.node import Node
from tests.raftd.tasks.fake_link import FakeLink
from tests.support.reasons import task_error


class _Link(FakeLink):
    """A `FakeLink` that can fetch the cluster's blobs."""

    def __init__(self, cluster: ThreadedCluster) -> None:
        super().__init__(cluster.path)
        self._cluster = cluster

    def fetch_blob(self, digest: str) -> Path:
        return self._cluster.blob_path(digest)


class _Context(threading.local):
    """A thread-local replacement for the process-wide task context."""

    def __init__(self, cluster: ThreadedCluster) -> None:
        self._context = TaskContext(_Link(cluster), task_id="t1", attempt=1, fencing_token="1.1")

    def __getattr__(self, name: str) -> object:
        return getattr(self._context, name)


class FunctionRunner:
    """Runs every task that the leader schedules. Use as a context manager.

    After `ThreadedCluster.pause_scheduling`, tasks that the test starts stay under its control.
    """

    def __init__(self, cluster: ThreadedCluster) -> None:
        self._cluster = cluster
        self._threads = ThreadPoolExecutor(16, "slot")
        self._runs: list[Future[None]] = []

    def __enter__(self) -> Self:
        set_current_context(cast("TaskContext", _Context(self._cluster)))
        for node in self._cluster.nodes.values():
            node.slots.on_start = partial(self._on_start, node)
        self._cluster.resume_scheduling()
        return self

    def __exit__(self, *_: object) -> None:
        self._cluster.pause_scheduling()
        self._threads.shutdown()
        set_current_context(None)
        for run in self._runs:
            run.result()

    def _on_start(self, node: Node, request: RunRequest) -> None:
        if not self._cluster.is_scheduling_paused:
            self._runs.append(self._threads.submit(self._run, node, request))

    def _run(self, node: Node, request: RunRequest) -> None:
        report = AttemptReport(request.token, "succeeded")
        if request.kind == "python":
            current_context().array_index = request.array_index
            try:
                function, args, kwargs = pickle.loads(self._payload(request))
                result = cloudpickle.dumps(function(*args, **kwargs))
            except BaseException as error:  # the called function may raise anything
                report.outcome, report.reason = "failed", task_error(f"{type(error).__name__}: {error}")
                failure = cloudpickle.dumps((error, traceback.format_exc()))
                add_failure_result(report, failure, request, self._cluster.path)
            else:
                add_result(report, result, "auto", request, self._cluster.path)
        self._cluster.call(partial(node.slots.finish, request.task_id, report))

    def _payload(self, request: RunRequest) -> bytes:
        digest = request.files.get(STDIN)
        return request.payload if digest is None else self._cluster.blob_path(digest).read_bytes()
