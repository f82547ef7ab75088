"""Scenario tests of `StreamCore`, the sans-I/O state machine for awaited tasks.

The harness queues tasks with ``add_call``; ``connect``, ``send`` and ``receive`` then let the core send. ``take_sent``
drains the sent messages, each as a list of request ids, and ``take_actions`` drains all other actions. The task for
request id X is t-X.
"""

from __future__ import annotations

from raftctl.calls.call import Call
from raftctl.calls.futures import Future
from raftctl.calls.serialization.parts import NO_CALL
from raftctl.client.stream.core import (
    INITIAL_BACKOFF_S,
    MAX_LINGER_S,
    CancelTask,
    FailTask,
    FinishTask,
    SetTimer,
    UploadBlobs,
)
from raftctl.client.submit.batches import MAX_BATCH_BYTES
from raftd import errors
from raftd.pb import scheduler_pb2 as pb
from tests.raftctl.client.stream.core_harness import (
    Harness,
    accepted_reply,
    rejected_reply,
    task_finished,
)


def test_calls_are_sent_in_order_up_to_in_flight_limit() -> None:
    harness = Harness(max_in_flight=2)
    calls = [harness.add_call() for _ in range(3)]
    harness.connect()
    first, second = (call.request_id for call in calls[:2])
    assert harness.take_sent() == [[first, second]]
    assert calls[2].request_id == ""  # request ids expire, so they are assigned on send

    harness.receive(pb.RunResponse(finished=[task_finished(first), task_finished(first)]))
    assert [type(action) for action in harness.take_actions()] == [FinishTask]  # duplicates are ignored
    assert harness.take_sent() == [[calls[2].request_id]]


def test_reconnect_resends_only_unacknowledged_calls() -> None:
    harness = Harness()
    calls = [harness.add_call() for _ in range(4)]
    harness.connect()
    accepted, finished, third, fourth = (call.request_id for call in calls)
    harness.receive(pb.RunResponse(replies=[accepted_reply(accepted)], finished=[task_finished(finished)]))
    harness.take_sent()

    harness.core.on_disconnected()
    harness.connect()
    # The first message submits nothing: it resubscribes to the accepted task.
    assert list(harness.sent[0].wait_for) == [f"t-{accepted}"]
    assert harness.take_sent() == [[], [third, fourth]]


def test_rejoined_call_confirms_a_failure_that_may_predate_a_retry() -> None:
    harness = Harness()
    call = harness.add_call()
    harness.connect()
    harness.receive(pb.RunResponse(replies=[accepted_reply(call.request_id)]))
    harness.take_actions()
    failure = task_finished(call.request_id)
    failure.state = pb.TASK_STATE_FAILED

    assert harness.core.rejoin(call.request_id) is call
    harness.receive(pb.RunResponse(finished=[failure]))
    assert harness.take_actions() == []
    assert list(harness.sent[-1].wait_for) == [failure.task_id]

    harness.receive(pb.RunResponse(finished=[failure]))
    assert harness.take_actions() == [FinishTask(call, failure)]


def test_retried_task_is_attached_while_its_old_outcome_downloads() -> None:
    harness = Harness()
    call = harness.add_call()
    harness.connect()
    failure = task_finished(call.request_id)
    failure.state, failure.blob.digest = pb.TASK_STATE_FAILED, "exception"
    harness.receive(pb.RunResponse(finished=[failure]))

    assert harness.core.rejoin(call.request_id) is None
    future = Future[int]()
    future.task_id = failure.task_id
    harness.core.attach(Call(future, pb.Submission(), NO_CALL, request_id=call.request_id), is_running=False)
    harness.core.remove(call)
    harness.receive(pb.RunResponse(finished=[task_finished(call.request_id)]))
    assert harness.core.is_idle


def test_calls_wait_for_blob_upload_and_keep_order() -> None:
    harness = Harness()
    calls = [harness.add_call(blobs=["a"]), harness.add_call(blobs=["a"]), harness.add_call()]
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
    calls = [harness.add_call(blobs=["a"]), harness.add_call(blobs=["b"]), harness.add_call(blobs=["b"])]
    harness.connect()
    assert harness.take_actions() == [UploadBlobs(calls[:1]), UploadBlobs(calls[1:])]


def test_full_queue_shrinks_send_window() -> None:
    harness = Harness(max_in_flight=100)
    calls = [harness.add_call() for _ in range(50)]
    harness.connect()

    # The queue holds only 10 calls, so the window shrinks to 10.
    replies = [accepted_reply(call.request_id) for call in calls[:10]]
    replies += [rejected_reply(call.request_id, "queue_full") for call in calls[10:]]
    harness.take_sent()
    harness.receive(pb.RunResponse(replies=replies))
    assert harness.take_sent() == []

    harness.now_s += INITIAL_BACKOFF_S
    harness.receive(pb.RunResponse(finished=[task_finished(calls[0].request_id)]))
    # One call replaces the finished one, and the window grows by one to probe for more capacity.
    assert harness.take_sent() == [[calls[10].request_id, calls[11].request_id]]


def test_rejected_call_keeps_request_id() -> None:
    """The leader may have accepted a request whose response was lost. A new id would run the call twice."""
    harness = Harness()
    harness.add_call()
    harness.connect()
    [[first]] = harness.take_sent()

    harness.core.on_disconnected()
    harness.connect()
    harness.receive(pb.RunResponse(replies=[rejected_reply(first, "overloaded")]))
    harness.now_s += INITIAL_BACKOFF_S
    harness.send()
    assert harness.take_sent() == [[first], [first]]  # after the reconnect, and after the backoff


def test_cancel_drops_unsent_call_and_cancels_accepted_task() -> None:
    harness = Harness(max_in_flight=2)
    accepted, unacknowledged, unsent = (harness.add_call() for _ in range(3))
    harness.connect()
    harness.receive(pb.RunResponse(replies=[accepted_reply(accepted.request_id)]))
    harness.take_actions()

    for call in (accepted, unacknowledged, unsent):
        call.future.cancel()
        harness.apply(harness.core.cancel(call.future))
    assert harness.take_actions() == [CancelTask(f"t-{accepted.request_id}")]
    assert harness.core.tasks == [unacknowledged]  # its task id is not known yet

    harness.receive(pb.RunResponse(replies=[accepted_reply(unacknowledged.request_id)]))
    assert harness.take_actions() == [CancelTask(f"t-{unacknowledged.request_id}")]
    assert harness.core.is_idle


def test_call_fails_if_task_was_purged() -> None:
    harness = Harness()
    call = harness.add_call()
    harness.connect()
    harness.receive(pb.RunResponse(replies=[accepted_reply(call.request_id)]))
    harness.take_actions()

    harness.receive(pb.RunResponse(missing=[f"t-{call.request_id}"]))

    [action] = harness.take_actions()
    assert isinstance(action, FailTask)
    assert isinstance(action.error, errors.TaskNotFound)


def test_large_calls_do_not_share_a_message() -> None:
    harness = Harness()
    calls = [harness.add_call(payload=bytes(MAX_BATCH_BYTES // 2)) for _ in range(3)]
    harness.connect()
    assert harness.take_sent() == [[call.request_id] for call in calls]


def make_busy_harness() -> Harness:
    """Return a harness with so many calls in flight that new ones *linger*: they wait to share a message."""
    harness = Harness(max_in_flight=10_000)
    for _ in range(1_000):
        harness.add_call()
    harness.connect()
    assert sum(map(len, harness.take_sent())) == 1_000  # full messages do not wait
    return harness


def test_first_calls_of_burst_are_sent_immediately() -> None:
    harness = Harness(max_in_flight=10_000)
    harness.connect()
    for _ in range(10):
        call = harness.add_call()
        harness.send()
        assert harness.take_sent() == [[call.request_id]]


def test_calls_linger_while_many_are_in_flight() -> None:
    harness = make_busy_harness()
    # Each round must set exactly one new timer, even if the previous one fired slightly early.
    for early_s in (0, 0.0005, 0):
        calls = []
        for _ in range(3):
            calls.append(harness.add_call())
            harness.send()
        # Cancelling the call that set the timer must not strand the others.
        calls[0].future.cancel()
        harness.apply(harness.core.cancel(calls[0].future))
        assert harness.take_sent() == []
        assert harness.take_actions() == [SetTimer(harness.now_s + MAX_LINGER_S)]

        harness.now_s += MAX_LINGER_S - early_s
        harness.send()
        assert harness.take_sent() == [[call.request_id for call in calls[1:]]]


def test_call_does_not_linger_after_pause() -> None:
    harness = make_busy_harness()
    harness.now_s += MAX_LINGER_S
    call = harness.add_call()
    harness.send()
    assert harness.take_sent() == [[call.request_id]]


def test_lingering_call_is_sent_once_all_others_finish() -> None:
    harness = make_busy_harness()
    finished = [task_finished(in_flight.request_id) for in_flight in harness.core.tasks]
    call = harness.add_call()
    harness.send()
    harness.receive(pb.RunResponse(finished=finished))
    assert harness.take_sent() == [[call.request_id]]
