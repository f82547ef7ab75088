"""Scenario and randomized tests of the sans-I/O submission state machine."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from raftctl.client.calls.core import (
    INITIAL_BACKOFF_S,
    MAX_LINGER_S,
    OVERLOAD_BACKOFF_S,
    Action,
    Call,
    CallCore,
    CancelTask,
    FinishCall,
    Reconnect,
    ReportStatus,
    Request,
    Resolve,
    Send,
    SetTimer,
    Stage,
    UploadBlobs,
)
from raftctl.client.calls.futures import Future
from raftctl.client.calls.requests import MAX_BATCH_BYTES
from raftctl.client.parts import PickledCall
from raftd import errors
from raftd.pb import scheduler_pb2 as pb
from tests.support import EFFORT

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
    """Drives a `CallCore`. Blob uploads complete only when the test triggers them."""

    def __init__(self, max_in_flight: int = MAX_IN_FLIGHT) -> None:
        self.uploaded: set[str] = set()
        self.core = CallCore(max_in_flight, are_stored=self.uploaded.issuperset, jitter=lambda: 1.0)
        self.now_s = 0.0
        self.request_count = 0
        self.sent: list[pb.RunRequest] = []
        self.actions: list[Action] = []

    def call(self, *digests: str, payload: bytes = b"") -> Call:
        pickled = PickledCall(steps=[payload], parts={}, size_bytes=0)
        call = Call(Future(), pb.Submission(), pickled, blobs=dict.fromkeys(digests, b""))
        self.core.add(call)
        return call

    def request(self, name: str = "") -> Request:
        self.request_count += 1
        request_id = f"request-{self.request_count}"
        # An asyncio future needs an event loop, and the core uses the future only as a key.
        future: Any = object()
        request = Request(future, pb.Submission(request_id=request_id, name=name))
        self.core.add(request)
        return request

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


# --- calls ------------------------------------------------------------------------------------------------------------


def test_calls_are_sent_in_order_up_to_in_flight_limit() -> None:
    harness = Harness(max_in_flight=2)
    calls = [harness.call() for _ in range(3)]
    harness.connect()
    first, second = (call.request_id for call in calls[:2])
    assert harness.take_sent() == [[first, second]]
    assert calls[2].request_id == ""  # request ids expire, so they are assigned on send

    harness.receive(pb.RunResponse(finished=[task_finished(first), task_finished(first)]))
    assert [type(action) for action in harness.take_actions()] == [FinishCall]  # duplicates are ignored
    assert harness.take_sent() == [[calls[2].request_id]]


def test_reconnect_resends_only_unacknowledged_calls() -> None:
    harness = Harness()
    calls = [harness.call() for _ in range(4)]
    harness.connect()
    accepted, finished, third, fourth = (call.request_id for call in calls)
    harness.receive(pb.RunResponse(replies=[accepted_reply(accepted)], finished=[task_finished(finished)]))
    harness.take_sent()

    harness.core.on_disconnected()
    harness.connect()
    assert list(harness.sent[0].wait_for) == [f"t-{accepted}"]
    assert harness.take_sent() == [[], [third, fourth]]


def test_calls_wait_for_blob_upload_and_keep_order() -> None:
    harness = Harness()
    calls = [harness.call("a"), harness.call("a"), harness.call()]
    harness.connect()
    assert harness.take_actions() == [UploadBlobs(calls[:2])]
    assert harness.take_sent() == [[calls[2].request_id]]

    harness.uploaded.add("a")
    for call in calls[:2]:
        harness.core.on_uploaded(call)
    harness.send()
    assert harness.take_sent() == [[calls[0].request_id, calls[1].request_id]]


def test_different_blobs_are_uploaded_independently() -> None:
    harness = Harness()
    calls = [harness.call("a"), harness.call("b"), harness.call("b")]
    harness.connect()
    assert harness.take_actions() == [UploadBlobs(calls[:1]), UploadBlobs(calls[1:])]


def test_full_queue_shrinks_send_window() -> None:
    harness = Harness(max_in_flight=100)
    calls = [harness.call() for _ in range(50)]
    harness.connect()

    replies = [accepted_reply(call.request_id) for call in calls[:10]]
    replies += [rejected_reply(call.request_id, "queue_full") for call in calls[10:]]
    harness.take_sent()
    harness.receive(pb.RunResponse(replies=replies))
    assert harness.take_sent() == []

    harness.now_s += INITIAL_BACKOFF_S
    harness.receive(pb.RunResponse(finished=[task_finished(calls[0].request_id)]))
    assert harness.take_sent() == [[calls[10].request_id, calls[11].request_id]]


def test_rejected_call_keeps_request_id() -> None:
    """The leader may have accepted a request whose response was lost. A new id would run the call twice."""
    harness = Harness()
    harness.call()
    harness.connect()
    [[first]] = harness.take_sent()

    harness.core.on_disconnected()
    harness.connect()
    harness.receive(pb.RunResponse(replies=[rejected_reply(first, "overloaded")]))
    harness.now_s += INITIAL_BACKOFF_S
    harness.send()
    assert harness.take_sent() == [[first], [first]]


def test_cancel_drops_unsent_call_and_cancels_accepted_task() -> None:
    harness = Harness(max_in_flight=2)
    calls = [harness.call() for _ in range(3)]
    harness.connect()
    harness.receive(pb.RunResponse(replies=[accepted_reply(calls[0].request_id)]))
    harness.take_actions()

    for call in calls:
        call.future.cancel()
        harness.apply(harness.core.cancel(call.future))
    assert harness.take_actions() == [CancelTask(f"t-{calls[0].request_id}")]
    assert harness.core.calls == [calls[1]]  # the reply is still outstanding

    harness.receive(pb.RunResponse(replies=[accepted_reply(calls[1].request_id)]))
    assert harness.take_actions() == [CancelTask(f"t-{calls[1].request_id}")]
    assert harness.core.is_idle


def test_call_fails_if_task_was_purged() -> None:
    harness = Harness()
    call = harness.call()
    harness.connect()
    harness.receive(pb.RunResponse(replies=[accepted_reply(call.request_id)]))
    harness.take_actions()

    harness.receive(pb.RunResponse(missing=[f"t-{call.request_id}"]))

    [action] = harness.take_actions()
    assert isinstance(action, Resolve)
    assert isinstance(action.outcome, errors.TaskNotFound)


def test_large_calls_do_not_share_a_message() -> None:
    harness = Harness()
    calls = [harness.call(payload=bytes(MAX_BATCH_BYTES // 2)) for _ in range(3)]
    harness.connect()
    assert harness.take_sent() == [[call.request_id] for call in calls]


def make_busy_harness() -> Harness:
    """Return a harness that has just sent a thousand calls."""
    harness = Harness(max_in_flight=10_000)
    for _ in range(1_000):
        harness.call()
    harness.connect()
    assert sum(map(len, harness.take_sent())) == 1_000  # full messages do not wait
    return harness


def test_first_calls_of_burst_are_sent_immediately() -> None:
    harness = Harness(max_in_flight=10_000)
    harness.connect()
    for _ in range(10):
        call = harness.call()
        harness.send()
        assert harness.take_sent() == [[call.request_id]]


def test_calls_linger_while_many_are_in_flight() -> None:
    harness = make_busy_harness()
    for early_s in (0, 0.0005, 0):  # a timer can fire slightly early
        calls = []
        for _ in range(3):
            calls.append(harness.call())
            harness.send()
        calls[0].future.cancel()
        harness.apply(harness.core.cancel(calls[0].future))
        assert harness.take_sent() == []
        assert harness.take_actions() == [SetTimer(harness.now_s + MAX_LINGER_S)]

        harness.now_s += MAX_LINGER_S - early_s
        harness.send()
        assert harness.take_sent() == [[call.request_id for call in calls[1:]]]


def test_call_does_not_linger_after_pause_or_when_idle() -> None:
    harness = make_busy_harness()
    harness.now_s += MAX_LINGER_S
    call = harness.call()
    harness.send()
    assert harness.take_sent() == [[call.request_id]]

    finished = [task_finished(in_flight.request_id) for in_flight in harness.core.calls]
    call = harness.call()
    harness.send()
    harness.receive(pb.RunResponse(finished=finished))
    assert harness.take_sent() == [[call.request_id]]


# --- requests ---------------------------------------------------------------------------------------------------------


def test_requests_are_batched_while_response_is_outstanding() -> None:
    harness = Harness()
    harness.connect()
    harness.request()
    harness.send()
    second = harness.request()
    third = harness.request()
    harness.request()
    harness.core.remove(second)
    harness.send()
    assert harness.take_sent() == [["request-1"]]

    # The response releases the next batch.
    response = pb.SubmitResponse(correlation_id=1, replies=[rejected_reply("request-1", "queue_full")])
    harness.receive(pb.RunResponse(responses=[response]))
    [action] = harness.take_actions()
    assert isinstance(action, Resolve)
    assert isinstance(action.outcome, errors.QueueFull)  # the caller decides whether to retry
    assert harness.take_sent() == [["request-3", "request-4"]]

    harness.core.on_disconnected()
    harness.core.remove(third)
    harness.connect()
    assert harness.take_sent() == [["request-4"]]  # unacknowledged requests are resent


def test_overloaded_leader_triggers_backoff() -> None:
    harness = Harness()
    harness.connect()
    harness.request()
    harness.send()
    harness.take_sent()

    response = pb.SubmitResponse(correlation_id=1, replies=[rejected_reply("request-1", "overloaded")])
    harness.receive(pb.RunResponse(responses=[response]))
    assert isinstance(harness.core.last_error, errors.Overloaded)
    assert harness.take_sent() == []

    harness.now_s += OVERLOAD_BACKOFF_S
    harness.send()
    assert harness.take_sent() == [["request-1"]]


# --- random events ----------------------------------------------------------------------------------------------------


class RandomHarness(Harness):
    """Adds a simulated cluster and network with random events, and validates what the client sends."""

    def __init__(self, rng: Random) -> None:
        super().__init__()
        self.rng = rng
        self.is_connected = False
        self.requests: deque[pb.RunRequest] = deque()  # messages that the cluster has not handled
        self.responses: deque[pb.RunResponse] = deque()  # messages that the client has not received
        self.tasks: dict[str, bool] = {}  # whether the task of each accepted request id has finished
        self.awaited: set[str] = set()  # request ids that this connection waits for
        self.acknowledged: set[str] = set()  # accepted or finished, in the client's view
        self.submitted: list[Call | Request] = []
        self.uploading: list[Call] = []
        self.fetching: list[Call] = []
        self.cancelled: set[str] = set()
        self.outcomes: Counter[object] = Counter()

    def random_step(self) -> None:
        """Apply one random event."""
        events: list[Callable[[], None]] = [
            lambda: self.submitted.append(self.call(*self.rng.choice([(), ("a",)]))),
            lambda: self.submitted.append(self.request()),
            self._cancel,
            self._toggle_connection,
            self._upload,
            self._fetch,
            *[self._handle] * 3,
            *[self._deliver] * 3,
            *[self._finish_task] * 2,
            self.uploaded.clear,
        ]
        event = self.rng.choice(events)
        event()

        self.now_s += self.rng.choice([0, 0.01, 1])
        self.send()
        in_cluster = [call for call in self.core.calls if call.stage in (Stage.SENT, Stage.ACCEPTED)]
        assert len(in_cluster) <= MAX_IN_FLIGHT

    def settle(self) -> None:
        """Accept and finish all outstanding work."""
        self.rng = Random(0)
        for _ in range(10_000):
            if not self.core.calls and self.core.is_idle:
                return
            if not self.is_connected:
                self._toggle_connection()
            for event in (self._upload, self._fetch, self._accept, self._finish_task, self._deliver):
                event()
            self.now_s += 10
            self.send()
        raise AssertionError(f"unfinished calls: {self.core.calls}")

    def apply(self, actions: Sequence[Action]) -> None:
        for action in actions:
            match action:
                case Send():
                    for submission in action.message.submit.submissions:
                        assert submission.request_id not in self.acknowledged, (
                            "an acknowledged call was resent"
                        )
                    self.requests.append(action.message)
                case UploadBlobs():
                    self.uploading += action.calls
                case FinishCall():
                    if action.call.stage is Stage.FETCHING:
                        self.fetching.append(action.call)
                    else:
                        self.outcomes[action.call] += 1
                case Resolve():
                    self.outcomes[action.operation] += 1
                case CancelTask():
                    self.cancelled.add(action.task_id)
                    self.tasks[action.task_id.removeprefix("t-")] = True
                case Reconnect():
                    self._disconnect()
                case ReportStatus():
                    assert action.call.future.task_id

    def _cancel(self) -> None:
        if self.core.calls:
            call = self.rng.choice(self.core.calls)
            call.future.cancel()
            self.apply(self.core.cancel(call.future))

    def _toggle_connection(self) -> None:
        if self.is_connected:
            self._disconnect()
        else:
            self.is_connected = True
            self.core.on_connected()

    def _disconnect(self) -> None:
        self.is_connected = False
        self.requests.clear()
        self.responses.clear()
        self.awaited.clear()
        self.core.on_disconnected()

    def _upload(self) -> None:
        if self.uploading:
            self.uploaded.add("a")
            self.core.on_uploaded(self.uploading.pop(0))

    def _fetch(self) -> None:
        if self.fetching:
            call = self.fetching.pop()
            self.outcomes[call] += 1
            self.core.remove(call)

    def _accept(self) -> None:
        self._handle(["accepted"])

    def _handle(self, outcomes: Sequence[str] = ("accepted", "accepted", "queue_full", "no_leader")) -> None:
        """Process one client message on the cluster."""
        if not self.requests:
            return
        message = self.requests.popleft()
        response = pb.RunResponse()
        for task_id in message.wait_for:
            self._await(task_id.removeprefix("t-"), response)

        replies = []
        for submission in message.submit.submissions:
            outcome = "accepted" if submission.request_id in self.tasks else self.rng.choice(outcomes)
            if outcome == "accepted":
                self.tasks.setdefault(submission.request_id, False)
                replies.append(accepted_reply(submission.request_id))
                if not message.correlation_id:
                    self._await(submission.request_id, response)
            else:
                replies.append(rejected_reply(submission.request_id, outcome))

        if message.correlation_id:
            response.responses.add(correlation_id=message.correlation_id, replies=replies)
        else:
            response.replies.extend(replies)
        self.responses.append(response)

    def _await(self, request_id: str, response: pb.RunResponse) -> None:
        if self.tasks[request_id]:
            response.finished.append(task_finished(request_id, is_blob=self.rng.random() < 0.3))
        else:
            self.awaited.add(request_id)

    def _finish_task(self) -> None:
        running = [request_id for request_id, is_finished in self.tasks.items() if not is_finished]
        if running:
            request_id = self.rng.choice(running)
            self.tasks[request_id] = True
            if request_id in self.awaited:
                finished = task_finished(request_id, is_blob=self.rng.random() < 0.3)
                self.responses.append(pb.RunResponse(finished=[finished] * self.rng.choice([1, 2])))

    def _deliver(self) -> None:
        if self.responses:
            response = self.responses.popleft()
            self.acknowledged.update(
                reply.request_id for reply in response.replies if reply.HasField("accepted")
            )
            self.acknowledged.update(finished.request_id for finished in response.finished)
            self.apply(self.core.on_response(response, self.now_s))


@given(seed=st.integers(0, 1 << 32), length=st.integers(1, 80))
@settings(max_examples=150 * EFFORT, deadline=None)
def test_every_submission_finishes_exactly_once(seed: int, length: int) -> None:
    harness = RandomHarness(Random(seed))
    for _ in range(length):
        harness.random_step()
    harness.settle()

    for operation in harness.submitted:
        if isinstance(operation, Call) and operation.future.cancelled():
            assert harness.outcomes[operation] <= 1
            assert harness.tasks.get(operation.request_id, True), "the task is still running"
        else:
            assert harness.outcomes[operation] == 1
