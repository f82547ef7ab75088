"""Scenario and randomized tests of the sans-I/O submission state machine."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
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
BUSY = {"queue_full": "full", "overloaded": "busy"}


def rejected_reply(request_id: str, code: str) -> pb.SubmitReply:
    return pb.SubmitReply(request_id=request_id, error=pb.Error(code=code, message=code))


def accepted_reply(request_id: str) -> pb.SubmitReply:
    return pb.SubmitReply(request_id=request_id, accepted=pb.Accepted(task_id=f"t-{request_id}"))


def task_end(request_id: str, *, is_blob: bool = False) -> pb.TaskFinished:
    end = pb.TaskFinished(request_id=request_id, task_id=f"t-{request_id}", state=pb.TASK_STATE_SUCCEEDED)
    if is_blob:
        end.blob.digest = "ab" * 32
    return end


class CallWorld:
    """Drives a `CallCore`. Blob uploads complete only when the test triggers them."""

    def __init__(self, max_in_flight: int = MAX_IN_FLIGHT) -> None:
        self.stored: set[str] = set()
        self.core = CallCore(max_in_flight, self.stored.issuperset, lambda: 1.0)
        self.now_s = 0.0
        self.count = 0
        self.sent: list[pb.RunRequest] = []
        self.done: list[Action] = []

    def call(self, *digests: str, payload: bytes = b"") -> Call:
        call = Call(Future(), pb.Submission(), PickledCall([payload], {}, 0), dict.fromkeys(digests, b""))
        self.core.add(call)
        return call

    def request(self, name: str = "") -> Request:
        self.count += 1
        request_id = f"request-{self.count}"
        # An asyncio future needs an event loop, and the core uses the future only as a key.
        future: Any = object()
        request = Request(future, pb.Submission(request_id=request_id, name=name))
        self.core.add(request)
        return request

    def connect(self) -> None:
        self.core.on_connected()
        self.send()

    def take(self, actions: Sequence[Action]) -> None:
        for action in actions:
            if isinstance(action, Send):
                self.sent.append(action.message)
            else:
                self.done.append(action)

    def send(self) -> None:
        while actions := self.core.send(self.now_s):
            self.take(actions)

    def receive(self, response: pb.RunResponse) -> None:
        self.take(self.core.on_response(response, self.now_s))
        self.send()

    def take_sent(self) -> list[list[str]]:
        """Return the request ids in each message that was sent since the last call."""
        sent, self.sent = self.sent, []
        return [[one.request_id for one in message.submit.submissions] for message in sent]

    def take_done(self) -> list[Action]:
        done, self.done = self.done, []
        return done


# --- calls ------------------------------------------------------------------------------------------------------------


def test_calls_are_sent_in_order_while_there_is_room() -> None:
    world = CallWorld(max_in_flight=2)
    calls = [world.call() for _ in range(3)]
    world.connect()
    first, second = (call.request_id for call in calls[:2])
    assert world.take_sent() == [[first, second]]
    assert calls[2].request_id == "", "its age counts from when it is sent"
    world.receive(pb.RunResponse(finished=[task_end(first), task_end(first)]))
    assert [type(action) for action in world.take_done()] == [FinishCall], "each end is reported once"
    assert world.take_sent() == [[calls[2].request_id]]


def test_a_lost_connection_sends_again_only_what_was_not_answered() -> None:
    world = CallWorld()
    calls = [world.call() for _ in range(4)]
    world.connect()
    one, two, three, four = (call.request_id for call in calls)
    world.receive(pb.RunResponse(replies=[accepted_reply(one)], finished=[task_end(two)]))
    world.take_sent()
    world.core.on_disconnected()
    world.connect()
    assert list(world.sent[0].wait_for) == [f"t-{one}"]
    assert world.take_sent() == [[], [three, four]]


def test_blobs_are_stored_before_a_call_is_sent_and_the_order_is_kept() -> None:
    world = CallWorld()
    calls = [world.call("a"), world.call("a"), world.call()]
    world.connect()
    assert world.take_done() == [UploadBlobs(calls[:2])]
    assert world.take_sent() == [[calls[2].request_id]]
    world.stored.add("a")
    for call in calls[:2]:
        world.core.on_uploaded(call)
    world.send()
    assert world.take_sent() == [[calls[0].request_id, calls[1].request_id]]


def test_calls_with_different_blobs_are_stored_independently() -> None:
    world = CallWorld()
    calls = [world.call("a"), world.call("b"), world.call("b")]
    world.connect()
    assert world.take_done() == [UploadBlobs(calls[:1]), UploadBlobs(calls[1:])]


def test_a_full_queue_gets_only_as_many_calls_as_it_had_room_for() -> None:
    world = CallWorld(max_in_flight=100)
    calls = [world.call() for _ in range(50)]
    world.connect()
    replies = [accepted_reply(call.request_id) for call in calls[:10]]
    replies += [rejected_reply(call.request_id, "queue_full") for call in calls[10:]]
    world.take_sent()
    world.receive(pb.RunResponse(replies=replies))
    assert world.take_sent() == []
    world.now_s += INITIAL_BACKOFF_S
    world.receive(pb.RunResponse(finished=[task_end(calls[0].request_id)]))
    assert world.take_sent() == [[calls[10].request_id, calls[11].request_id]]


def test_a_refused_call_keeps_its_request_id() -> None:
    # The leader may have accepted the first copy, whose answer was lost. With a new id, the function would run twice.
    world = CallWorld()
    world.call()
    world.connect()
    [[first]] = world.take_sent()
    world.core.on_disconnected()
    world.connect()
    world.receive(pb.RunResponse(replies=[rejected_reply(first, "overloaded")]))
    world.now_s += INITIAL_BACKOFF_S
    world.send()
    assert world.take_sent() == [[first], [first]]


def test_a_cancelled_call_is_not_sent_or_its_task_is_cancelled() -> None:
    world = CallWorld(max_in_flight=2)
    calls = [world.call() for _ in range(3)]
    world.connect()
    world.receive(pb.RunResponse(replies=[accepted_reply(calls[0].request_id)]))
    world.take_done()
    for call in calls:
        call.future.cancel()
        world.take(world.core.cancel(call.future))
    assert world.take_done() == [CancelTask(f"t-{calls[0].request_id}")]
    assert world.core.calls == [calls[1]], "its answer is awaited"
    world.receive(pb.RunResponse(replies=[accepted_reply(calls[1].request_id)]))
    assert world.take_done() == [CancelTask(f"t-{calls[1].request_id}")]
    assert world.core.is_idle


def test_a_call_whose_record_was_deleted_fails() -> None:
    world = CallWorld()
    call = world.call()
    world.connect()
    world.receive(pb.RunResponse(replies=[accepted_reply(call.request_id)]))
    world.take_done()
    world.receive(pb.RunResponse(missing=[f"t-{call.request_id}"]))
    [answer] = world.take_done()
    assert isinstance(answer, Resolve)
    assert isinstance(answer.outcome, errors.TaskNotFound)


def test_large_calls_do_not_share_a_message() -> None:
    world = CallWorld()
    calls = [world.call(payload=bytes(MAX_BATCH_BYTES // 2)) for _ in range(3)]
    world.connect()
    assert world.take_sent() == [[call.request_id] for call in calls]


def busy_world() -> CallWorld:
    """Return a client that has just sent a thousand calls."""
    world = CallWorld(max_in_flight=10_000)
    for _ in range(1_000):
        world.call()
    world.connect()
    assert sum(map(len, world.take_sent())) == 1_000, "full messages do not wait"
    return world


def test_the_first_calls_of_a_burst_are_sent_at_once() -> None:
    world = CallWorld(max_in_flight=10_000)
    world.connect()
    for _ in range(10):
        call = world.call()
        world.send()
        assert world.take_sent() == [[call.request_id]]


def test_calls_wait_for_each_other_while_the_cluster_has_many() -> None:
    world = busy_world()
    for early_s in (0, 0.0005, 0):  # a timer can be a little too early
        calls = []
        for _ in range(3):
            calls.append(world.call())
            world.send()
        calls[0].future.cancel()
        world.take(world.core.cancel(calls[0].future))
        assert world.take_sent() == []
        assert world.take_done() == [SetTimer(world.now_s + MAX_LINGER_S)]
        world.now_s += MAX_LINGER_S - early_s
        world.send()
        assert world.take_sent() == [[call.request_id for call in calls[1:]]]


def test_a_call_does_not_wait_after_a_pause_or_when_the_others_have_ended() -> None:
    world = busy_world()
    world.now_s += MAX_LINGER_S
    call = world.call()
    world.send()
    assert world.take_sent() == [[call.request_id]]
    ends = [task_end(one.request_id) for one in world.core.calls]
    call = world.call()
    world.send()
    world.receive(pb.RunResponse(finished=ends))
    assert world.take_sent() == [[call.request_id]]


# --- requests ---------------------------------------------------------------------------------------------------------


def test_requests_are_collected_until_the_last_message_is_answered() -> None:
    world = CallWorld()
    world.connect()
    world.request()
    world.send()
    forgotten, last = world.request(), world.request()
    world.request()
    world.core.remove(forgotten)
    world.send()
    assert world.take_sent() == [["request-1"]]
    answer = pb.SubmitResponse(correlation_id=1, replies=[rejected_reply("request-1", "queue_full")])
    world.receive(pb.RunResponse(responses=[answer]))
    [done] = world.take_done()
    assert isinstance(done, Resolve)
    assert isinstance(done.outcome, errors.QueueFull), "the caller decides whether to wait for room"
    assert world.take_sent() == [["request-3", "request-4"]]
    world.core.on_disconnected()
    world.core.remove(last)
    world.connect()
    assert world.take_sent() == [["request-4"]], "it had no answer"


def test_an_overloaded_leader_gets_nothing_for_a_while() -> None:
    world = CallWorld()
    world.connect()
    world.request()
    world.send()
    world.take_sent()
    answer = pb.SubmitResponse(correlation_id=1, replies=[rejected_reply("request-1", "overloaded")])
    world.receive(pb.RunResponse(responses=[answer]))
    assert isinstance(world.core.last_error, errors.Overloaded)
    assert world.take_sent() == []
    world.now_s += OVERLOAD_BACKOFF_S
    world.send()
    assert world.take_sent() == [["request-1"]]


# --- random events ----------------------------------------------------------------------------------------------------


class RandomWorld(CallWorld):
    """Adds a simulated cluster and network with random events, and validates what the client sends."""

    def __init__(self, random: Random) -> None:
        super().__init__()
        self.random = random
        self.is_connected = False
        self.requests: deque[pb.RunRequest] = deque()  # messages that the cluster has not handled
        self.responses: deque[pb.RunResponse] = deque()  # messages that the client has not received
        self.tasks: dict[str, bool] = {}  # whether the task of each accepted request id has ended
        self.awaited: set[str] = set()  # the request ids whose ends the connection reports
        self.answered: set[str] = set()  # calls that were accepted or have ended, as the client knows
        self.submitted: list[Call | Request] = []
        self.storing: list[Call] = []
        self.fetching: list[Call] = []
        self.cancelled: set[str] = set()
        self.outcomes: Counter[object] = Counter()

    def random_step(self) -> None:
        """Apply one random event."""
        self.random.choice(
            [
                lambda: self.submitted.append(self.call(*self.random.choice([(), ("a",)]))),
                lambda: self.submitted.append(self.request()),
                self._cancel,
                self._connect_or_not,
                self._store,
                self._fetch,
                *[self._handle] * 3,
                *[self._deliver] * 3,
                *[self._end_task] * 2,
                self.stored.clear,
            ]
        )()
        self.now_s += self.random.choice([0, 0.01, 1])
        self.send()
        in_cluster = [call for call in self.core.calls if call.stage in (Stage.SENT, Stage.ACCEPTED)]
        assert len(in_cluster) <= MAX_IN_FLIGHT

    def settle(self) -> None:
        """Accept and finish all outstanding work."""
        self.random = Random(0)
        for _ in range(10_000):
            if not self.core.calls and self.core.is_idle:
                return
            if not self.is_connected:
                self._connect_or_not()
            for event in (self._store, self._fetch, self._accept, self._end_task, self._deliver):
                event()
            self.now_s += 10
            self.send()
        raise AssertionError(f"these did not end: {self.core.calls}")

    def take(self, actions: Sequence[Action]) -> None:
        for action in actions:
            match action:
                case Send():
                    again = {one.request_id for one in action.message.submit.submissions} & self.answered
                    assert not again, "nothing is sent again after its answer"
                    self.requests.append(action.message)
                case UploadBlobs():
                    self.storing += action.calls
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
            call = self.random.choice(self.core.calls)
            call.future.cancel()
            self.take(self.core.cancel(call.future))

    def _connect_or_not(self) -> None:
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

    def _store(self) -> None:
        if self.storing:
            self.stored.add("a")
            self.core.on_uploaded(self.storing.pop(0))

    def _fetch(self) -> None:
        if self.fetching:
            call = self.fetching.pop()
            self.outcomes[call] += 1
            self.core.remove(call)

    def _accept(self) -> None:
        self._handle(["accepted"])

    def _handle(self, answers: Sequence[str] = ("accepted", "accepted", "queue_full", "no_leader")) -> None:
        """Process one client message on the cluster."""
        if not self.requests:
            return
        message = self.requests.popleft()
        response = pb.RunResponse()
        for task_id in message.wait_for:
            self._await(task_id.removeprefix("t-"), response)
        replies = []
        for one in message.submit.submissions:
            answer = "accepted" if one.request_id in self.tasks else self.random.choice(answers)
            if answer == "accepted":
                self.tasks.setdefault(one.request_id, False)
                replies.append(accepted_reply(one.request_id))
                if not message.correlation_id:
                    self._await(one.request_id, response)
            else:
                replies.append(rejected_reply(one.request_id, answer))
        if message.correlation_id:
            response.responses.add(correlation_id=message.correlation_id, replies=replies)
        else:
            response.replies.extend(replies)
        self.responses.append(response)

    def _await(self, request_id: str, response: pb.RunResponse) -> None:
        if self.tasks[request_id]:
            response.finished.append(task_end(request_id, is_blob=self.random.random() < 0.3))
        else:
            self.awaited.add(request_id)

    def _end_task(self) -> None:
        running = [request_id for request_id, has_ended in self.tasks.items() if not has_ended]
        if running:
            request_id = self.random.choice(running)
            self.tasks[request_id] = True
            if request_id in self.awaited:
                end = task_end(request_id, is_blob=self.random.random() < 0.3)
                self.responses.append(pb.RunResponse(finished=[end] * self.random.choice([1, 2])))

    def _deliver(self) -> None:
        if self.responses:
            response = self.responses.popleft()
            self.answered.update(one.request_id for one in response.replies if one.HasField("accepted"))
            self.answered.update(end.request_id for end in response.finished)
            self.take(self.core.on_response(response, self.now_s))


@given(st.integers(0, 1 << 32), st.integers(1, 80))
@settings(max_examples=150 * EFFORT, deadline=None)
def test_everything_that_is_submitted_ends_once(seed: int, length: int) -> None:
    world = RandomWorld(Random(seed))
    for _ in range(length):
        world.random_step()
    world.settle()
    for one in world.submitted:
        if isinstance(one, Call) and one.future.cancelled():
            assert world.outcomes[one] <= 1
            assert world.tasks.get(one.request_id, True), "its task has ended or was cancelled"
        else:
            assert world.outcomes[one] == 1
