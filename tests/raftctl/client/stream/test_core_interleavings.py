"""`StreamCore` completes every submission exactly once, however client, network and cluster events interleave.

The base `Harness` owns the core and the clock, and passes the core's actions to ``apply``. The task for request id X
is t-X, and "a" is the only input blob.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from raftctl.calls.call import Call
from raftctl.client.stream.core import (
    Action,
    CancelTask,
    FailTask,
    FinishTask,
    Reconnect,
    ReportStatus,
    Send,
    Stage,
    UploadBlobs,
)
from raftd.pb import scheduler_pb2 as pb
from tests.raftctl.client.stream.core_harness import (
    MAX_IN_FLIGHT,
    Harness,
    accepted_reply,
    rejected_reply,
    task_finished,
)
from tests.support import EFFORT


class RandomHarness(Harness):
    """Adds a simulated cluster and network with random events, and validates what the client sends."""

    def __init__(self, rng: Random) -> None:
        super().__init__()
        self.rng = rng
        self.is_connected = False
        self.requests: deque[pb.RunRequest] = deque()  # messages that the cluster has not handled
        self.responses: deque[pb.RunResponse] = deque()  # messages that the client has not received
        self.is_finished: dict[str, bool] = {}  # the cluster's tasks, by request id
        self.awaited: set[str] = set()  # request ids that this connection waits for
        self.acknowledged: set[str] = set()  # accepted or finished, in the client's view
        self.submitted: list[Call] = []
        self.uploading: list[Call] = []
        self.fetching: list[Call] = []
        self.cancelled: set[str] = set()
        self.outcomes: Counter[object] = Counter()  # how often each call has completed

    def random_step(self) -> None:
        """Apply one random event. Those that make progress are listed several times, to be more likely."""
        events: list[Callable[[], None]] = [
            lambda: self.submitted.append(self.add_call(blobs=self.rng.choice([(), ("a",)]))),
            self._cancel,
            self._toggle_connection,
            self._upload,
            self._fetch,
            *[self._handle] * 3,
            *[self._deliver] * 3,
            *[self._finish_task] * 2,
            self.uploaded.clear,  # the upload cache expires
        ]
        event = self.rng.choice(events)
        event()

        self.now_s += self.rng.choice([0, 0.01, 1])
        self.send()
        in_cluster = [call for call in self.core.tasks if call.stage in (Stage.SENT, Stage.ACCEPTED)]
        assert len(in_cluster) <= MAX_IN_FLIGHT

    def settle(self) -> None:
        """Accept and finish all outstanding work."""
        self.rng = Random(0)
        for _ in range(10_000):
            if not self.core.tasks and self.core.is_idle:
                return
            if not self.is_connected:
                self._toggle_connection()
            for event in (self._upload, self._fetch, self._accept, self._finish_task, self._deliver):
                event()
            self.now_s += 10
            self.send()
        raise AssertionError(f"unfinished calls: {self.core.tasks}")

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
                    self.uploading += action.tasks
                case FinishTask():
                    if action.task.stage is Stage.FETCHING:
                        self.fetching.append(action.task)
                    else:
                        self.outcomes[action.task] += 1
                case FailTask():
                    self.outcomes[action.task] += 1
                case CancelTask():
                    self.cancelled.add(action.task_id)
                    self.is_finished[action.task_id.removeprefix("t-")] = True
                case Reconnect():
                    self._disconnect()
                case ReportStatus():
                    assert action.task.future.task_id

    def _cancel(self) -> None:
        if self.core.tasks:
            call = self.rng.choice(self.core.tasks)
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
            # A known request id is deduplicated, never rejected.
            outcome = "accepted" if submission.request_id in self.is_finished else self.rng.choice(outcomes)
            if outcome == "accepted":
                self.is_finished.setdefault(submission.request_id, False)
                replies.append(accepted_reply(submission.request_id))
                self._await(submission.request_id, response)
            else:
                replies.append(rejected_reply(submission.request_id, outcome))

        response.replies.extend(replies)
        self.responses.append(response)

    def _await(self, request_id: str, response: pb.RunResponse) -> None:
        """Report a task in this response if it has finished, or else subscribe to it."""
        if self.is_finished[request_id]:
            response.finished.append(task_finished(request_id, is_blob=self.rng.random() < 0.3))
        else:
            self.awaited.add(request_id)

    def _finish_task(self) -> None:
        running = [request_id for request_id, is_finished in self.is_finished.items() if not is_finished]
        if running:
            request_id = self.rng.choice(running)
            self.is_finished[request_id] = True
            if request_id in self.awaited:
                finished = task_finished(request_id, is_blob=self.rng.random() < 0.3)
                # The cluster may report a task twice.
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
        if operation.future.cancelled():
            assert harness.outcomes[operation] <= 1
            # A call that was cancelled before it was sent has no task.
            assert harness.is_finished.get(operation.request_id, True), "the task is still running"
        else:
            assert harness.outcomes[operation] == 1
