"""The per-task state machine of `OutputFollower`.

A `TaskReader` turns poll responses into events: `Rerun` when the task restarts, `Missing` when it gives up on an
attempt's output, and finally `Done`. In a response, `complete` means that the attempt has no more output, and
`next_attempt` names the attempt that follows it.
"""

from typing import Any

from raftctl.client.models import AttemptOutcome
from raftctl.client.reads.output_cursor import LogCursor, LogUpdate
from raftctl.client.reads.output_events import SUPERSEDED_TIMEOUT_S, Done, Missing, Rerun, TaskReader
from raftd.errors import OutputLost, PeerUnreachable

TIMEOUT_S = 60.0
UNREACHABLE = PeerUnreachable("n1 is down")
FINAL: dict[str, Any] = {"outcome": AttemptOutcome.SUCCEEDED, "complete": True, "task_finished": True}


def make_finished_reader() -> TaskReader:
    """Return a reader at attempt 1 of a task that the client knows to have finished."""
    return TaskReader(LogCursor("t1", attempt=1), TIMEOUT_S, is_finished=True)


def poll(reader: TaskReader, now_s: float = 0.0, node: str = "n1", **status: Any) -> list[type]:
    """Feed the reader one update and return the types of the events that it emits.

    `status` holds `LogUpdate` fields. Without any, the attempt is running and has no new output.
    """
    if status.get("outcome") not in (None, AttemptOutcome.LOST):
        # A finished attempt reports its output lengths, unless it was lost.
        status |= {"stdout_bytes": 0, "stderr_bytes": 0}
    update = LogUpdate(reader.begin_poll(), node=node, **status)
    events = [*reader.on_update(update, now_s), *reader.end_poll(update.error, now_s)]
    return [type(event) for event in events]


def test_lagging_member_does_not_truncate_output() -> None:
    """The task has succeeded in attempt 2, but the member catches up only one step per poll."""
    reader = make_finished_reader()
    assert poll(reader) == []
    assert poll(reader, outcome=AttemptOutcome.FAILED, complete=True) == []
    assert poll(reader, outcome=AttemptOutcome.FAILED, complete=True, next_attempt=2) == []
    assert poll(reader, **FINAL) == [Rerun, Done]


def test_timeout_counts_from_the_first_failure() -> None:
    reader = make_finished_reader()
    assert poll(reader, now_s=1000.0, error=UNREACHABLE) == []
    assert poll(reader, now_s=1000.0 + TIMEOUT_S, error=UNREACHABLE) == [Missing, Done]


def test_lost_attempt_is_reported_once_and_not_awaited() -> None:
    """A lost attempt's output is given up at the first failure, without waiting for `TIMEOUT_S`."""
    reader = TaskReader(LogCursor("t1", attempt=1), TIMEOUT_S)
    assert poll(reader, outcome=AttemptOutcome.LOST, error=UNREACHABLE) == [Missing]
    assert poll(reader, outcome=AttemptOutcome.LOST, error=UNREACHABLE, next_attempt=2) == []
    assert poll(reader) == [Rerun]


def test_unreachable_attempt_delays_its_rerun_only_briefly() -> None:
    reader = make_finished_reader()
    assert poll(reader, error=UNREACHABLE, next_attempt=2) == []
    assert poll(reader, now_s=SUPERSEDED_TIMEOUT_S, error=UNREACHABLE, next_attempt=2) == [Missing]
    assert reader.cursor == LogCursor("t1", attempt=2)


def test_retracted_attempt_is_not_a_rerun() -> None:
    """A retracted attempt never ran, so the task does not restart."""
    reader = make_finished_reader()
    assert poll(reader, outcome=AttemptOutcome.RETRACTED, complete=True, next_attempt=2) == []
    assert poll(reader, **FINAL) == [Done]


def test_unstarted_task_has_no_missing_output() -> None:
    assert poll(make_finished_reader(), node="", error=OutputLost("no attempt"), task_finished=True) == [Done]


def test_later_retry_is_not_followed() -> None:
    reader = make_finished_reader()
    reader.last_attempt = 1
    assert poll(reader, outcome=AttemptOutcome.FAILED, complete=True, next_attempt=2) == [Done]


def test_missing_output_has_its_recorded_size() -> None:
    reader = make_finished_reader()
    reader.begin_poll()
    cursor, lost = LogCursor("t1", 1, stdout_offset=10), OutputLost("no node has it")
    update = LogUpdate(
        cursor, node="n1", outcome=AttemptOutcome.SUCCEEDED, stdout_bytes=100, stderr_bytes=5, error=lost
    )
    assert list(reader.on_update(update, 0.0)) == [Missing("t1", 1, lost.message, size_bytes=95)]
