"""The Run stream of a fake node."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

import grpc

from raftd.pb import scheduler_pb2 as pb

if TYPE_CHECKING:
    from tests.raftctl.fake_server import FakeCluster, FakeNode

POLL_S = 0.05


def serve_run(
    cluster: FakeCluster, node: FakeNode, requests: Iterator[pb.RunRequest], context: grpc.ServicerContext
) -> Iterator[pb.RunResponse]:
    """Accept tasks and report their progress. If the test makes ``Submit`` fail, refuse all tasks of a request."""
    cluster.enter(node, "Run", context)
    stream = _Stream(cluster, node)
    threading.Thread(target=stream.read, args=(requests,), daemon=True).start()
    with cluster.changed:
        node.connections += 1
    try:
        yield from stream.responses(context)
    finally:
        with cluster.changed:
            node.connections -= 1


class _Stream:
    """The stream of one client."""

    def __init__(self, cluster: FakeCluster, node: FakeNode) -> None:
        self._cluster = cluster
        self._node = node
        self._waiting: dict[str, pb.TaskState.ValueType] = {}
        """For each unfinished task: the state that was reported last."""
        self._replies: list[pb.SubmitReply] = []
        self._answers: list[pb.SubmitResponse] = []
        self._missing: list[str] = []

    def responses(self, context: grpc.ServicerContext) -> Iterator[pb.RunResponse]:
        """Yield responses until the call ends."""
        while context.is_active() and not self._node.stopped.is_set():
            with self._cluster.changed:
                response = self._next_response()
                if self._node.silent_watch or not response.ByteSize():
                    self._cluster.changed.wait(POLL_S)
                    continue
            yield response

    def read(self, requests: Iterator[pb.RunRequest]) -> None:
        """Handle requests until the call ends."""
        with suppress(grpc.RpcError):  # the client cancels its call
            for request in requests:
                self._receive(request)

    def _receive(self, request: pb.RunRequest) -> None:
        cluster, submitted = self._cluster, request.submit.submissions
        failure = cluster.next_failure(self._node, "Submit") if submitted else None
        with cluster.changed:
            found = [] if failure and not failure.after_applying else cluster.accept(request.submit)
            if failure is not None:
                refusal = pb.Refusal(code=failure.code, message=failure.message)
                found = [pb.SubmitReply(request_id=one.request_id, refusal=refusal) for one in submitted]
            if request.number:
                self._answers.append(pb.SubmitResponse(number=request.number, replies=found))
                found = []
            self._replies += found
            for task_id in (*request.wait_for, *(reply.accepted.task_id for reply in found)):
                if task_id in cluster.tasks:
                    self._waiting[task_id] = pb.TASK_STATE_PENDING
                elif task_id:
                    self._missing.append(task_id)
            cluster.changed.notify_all()

    def _next_response(self) -> pb.RunResponse:
        cluster = self._cluster
        response = pb.RunResponse(replies=self._replies, answers=self._answers, missing=self._missing)
        self._replies.clear()
        self._answers.clear()
        self._missing.clear()
        for task_id, reported in list(self._waiting.items()):
            task = cluster.tasks.get(task_id)
            if task is None or task.state == reported:
                continue
            self._waiting[task_id] = task.state
            if task.state == pb.TASK_STATE_RUNNING:
                response.running.append(task.request_id)
            else:
                response.ended.append(_end(task))
                del self._waiting[task_id]
        return response


def _end(task: pb.Task) -> pb.TaskEnd:
    end = pb.TaskEnd(request_id=task.request_id, task_id=task.task_id, state=task.state, reason=task.reason)
    if task.result.HasField("blob"):
        end.blob.CopyFrom(task.result.blob)
    elif task.HasField("result"):
        end.inline = task.result.inline
    return end
