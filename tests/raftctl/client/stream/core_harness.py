"""Drives a `StreamCore` without I/O, and builds cluster responses for it."""

from __future__ import annotations

from collections.abc import Sequence

from raftctl.calls.call import Call
from raftctl.calls.futures import Future
from raftctl.calls.serialization.parts import PickledCall
from raftctl.client.stream.core import Action, Send, StreamCore
from raftd.pb import scheduler_pb2 as pb

MAX_IN_FLIGHT = 5


def rejected_reply(request_id: str, code: str) -> pb.SubmitReply:
    return pb.SubmitReply(request_id=request_id, error=pb.Error(code=code, message=code))


def accepted_reply(request_id: str) -> pb.SubmitReply:
    return pb.SubmitReply(request_id=request_id, accepted=pb.Accepted(task_id=f"t-{request_id}"))


def task_finished(request_id: str, *, is_blob: bool = False) -> pb.TaskFinished:
    finished = pb.TaskFinished(
        request_id=request_id, task_id=f"t-{request_id}", state=pb.TASK_STATE_SUCCEEDED
    )
    if is_blob:
        finished.blob.digest = "ab" * 32
    return finished


class Harness:
    """Drives a `StreamCore`. Blob uploads complete only when the test triggers them."""

    def __init__(self, max_in_flight: int = MAX_IN_FLIGHT) -> None:
        self.uploaded: set[str] = set()
        self.core = StreamCore[Call](max_in_flight, are_stored=self.uploaded.issuperset)
        self.now_s = 0.0
        self.sent: list[pb.RunRequest] = []
        self.actions: list[Action] = []

    def add_call(self, *, blobs: Sequence[str] = (), payload: bytes = b"") -> Call:
        pickled = PickledCall(steps=[payload], parts={}, size_bytes=0)
        call = Call(Future(), pb.Submission(), pickled, blobs=dict.fromkeys(blobs, b""))
        self.core.add(call)
        return call

    def connect(self) -> None:
        self.core.on_connected()
        self.send()

    def apply(self, actions: Sequence[Action]) -> None:
        for action in actions:
            if isinstance(action, Send):
                self.sent.append(action.message)
            else:
                self.actions.append(action)

    def send(self) -> None:
        while actions := self.core.send(self.now_s):
            self.apply(actions)

    def receive(self, response: pb.RunResponse) -> None:
        self.apply(self.core.on_response(response, self.now_s))
        self.send()

    def take_sent(self) -> list[list[str]]:
        """Return the request ids in each message that was sent since the last call."""
        sent, self.sent = self.sent, []
        return [[submission.request_id for submission in message.submit.submissions] for message in sent]

    def take_actions(self) -> list[Action]:
        actions, self.actions = self.actions, []
        return actions
