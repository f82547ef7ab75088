"""Batching, flow control and resending in ``ReportQueue``. ``test_attach_reports.py`` covers it on a stream."""

from msgspec.structs import replace

from raftd.executor.report_queue import (
    MAX_BATCH_BYTES,
    MAX_INFLIGHT_BLOB_BYTES,
    MAX_INFLIGHT_REPORTS,
    MAX_REPORTS_PER_MESSAGE,
    RESEND_TIMEOUT_MS,
    ReportQueue,
)
from raftd.scheduler.attach.messages import AttemptFinished
from raftd.scheduler.state.model import AttemptOutcome
from tests.raftd.executor.fakes import FakeClock, token


def make_report(number: int, result: bytes = b"") -> AttemptFinished:
    return AttemptFinished(
        task_id=number,
        attempt=1,
        token=token(number),
        outcome=AttemptOutcome.SUCCEEDED,
        reason=None,
        result=result,
        blob_locations=(),
        started_at_ms=0,
        finished_at_ms=0,
    )


def make_queue(clock: FakeClock, *reports: AttemptFinished) -> ReportQueue:
    queue = ReportQueue(clock, oldest_heartbeat_ms=lambda: None)
    for report in reports:
        queue.add(report)
    return queue


def send(queue: ReportQueue) -> list[int]:
    return [report.task_id for report in queue.next_batch()]


def test_report_is_resent_after_timeout_until_acknowledged() -> None:
    clock = FakeClock()
    queue = make_queue(clock, make_report(1), make_report(2))
    assert send(queue) == [1, 2]

    queue.acknowledge([token(1), token(9)])
    clock.now_ms += RESEND_TIMEOUT_MS
    assert send(queue) == []
    clock.now_ms += 1
    assert send(queue) == [2]


def test_inline_blobs_in_flight_are_limited_without_delaying_other_reports() -> None:
    blobs = (bytes(MAX_INFLIGHT_BLOB_BYTES // 2),)
    reports = [replace(make_report(number), inline_blobs=blobs) for number in (1, 2, 3)]
    queue = make_queue(FakeClock(), *reports, make_report(4))
    assert send(queue) == [1, 2, 4]
    assert send(queue) == []

    queue.acknowledge([token(1)])
    assert queue.can_send
    assert send(queue) == [3]


def test_report_is_not_resent_while_leader_may_not_have_read_it() -> None:
    clock = FakeClock()
    heartbeat_sent_ms = clock() + 1
    queue = ReportQueue(clock, oldest_heartbeat_ms=lambda: heartbeat_sent_ms)
    queue.add(make_report(1))
    assert send(queue) == [1]

    clock.now_ms += 2 * RESEND_TIMEOUT_MS
    assert send(queue) == []


def test_new_stream_resends_immediately() -> None:
    queue = make_queue(FakeClock(), make_report(1))
    assert send(queue) == [1]
    queue.on_stream_closed()
    assert send(queue) == [1]


def test_full_batch_leaves_remaining_reports_due() -> None:
    queue = make_queue(FakeClock(), *map(make_report, range(MAX_REPORTS_PER_MESSAGE + 1)))
    assert (len(send(queue)), queue.is_due) == (MAX_REPORTS_PER_MESSAGE, True)
    assert (send(queue), queue.is_due) == ([MAX_REPORTS_PER_MESSAGE], False)


def test_oversized_report_is_sent_alone() -> None:
    queue = make_queue(
        FakeClock(), make_report(1), make_report(2, bytes(MAX_BATCH_BYTES + 1)), make_report(3)
    )
    assert [send(queue) for _ in range(3)] == [[1], [2], [3]]


def test_inflight_limit_holds_reports_until_message_is_acknowledged() -> None:
    clock = FakeClock()
    queue = make_queue(clock)
    for number in range(MAX_INFLIGHT_REPORTS):
        queue.add(make_report(number))
        send(queue)
        clock.now_ms += 1

    queue.is_due = True
    could_send = queue.can_send
    queue.acknowledge([token(0)])
    assert (could_send, queue.can_send) == (False, True)
