"""Tests for what Vacate stores from a report: results, errors, times and stats.

Each ``SchedulerWorld`` call applies one log entry. Nodes have incarnation 1 and one slot unless stated, and
``occupy`` and ``run`` use slot 0 of n1 by default. Task ids count from 1.
The state machine sees the advanced clock only in its next entry; ``world.apply()`` applies an empty one.
"""

import pytest

from raftd.scheduler.rules.blob_records import find_blob
from raftd.scheduler.state.commands import RecordBlob, Vacate
from raftd.scheduler.state.model import AttemptOutcome, TaskState
from raftd.scheduler.state.replies import (
    Recorded,
    Vacated,
)
from raftd.spec.attempt_stats import AttemptStats, Usage
from raftd.spec.limits import MAX_INLINE_RESULT_BYTES
from raftd.spec.reason_messages import describe_reason
from raftd.spec.reasons import MAX_REASON_CHARS, Reason
from raftd.spec.records import BlobRef
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld

DIGEST = "ab" * 32


def test_blob_result_is_recorded_with_its_locations() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit("render-tile")
    world.occupy(task_id)
    ref = BlobRef(DIGEST, size_bytes=6_000)

    world.vacate(task_id, result=ref, locations=("n3", "n1", "unknown"))
    assert world.task(task_id).result == ref
    record = find_blob(world.state, DIGEST)
    assert record is not None
    # n3 has not registered, but counts because n1 to n5 are members.
    assert record.locations == ("n1", "n3")


def test_recording_result_again_adds_locations_but_cannot_change_size() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    ref = BlobRef(DIGEST, size_bytes=6_000)
    world.vacate(task_id, result=ref, locations=("n1", "n3"))

    assert world.propose(RecordBlob(ref, locations=("n2", "n3"))) == Recorded(DIGEST, ("n1", "n2", "n3"))
    assert (
        world.expect_rejection(RecordBlob(BlobRef(DIGEST, size_bytes=6_001), locations=("n2",)))
        == "invalid_request"
    )


@pytest.mark.parametrize("digest", ["", "ab", "AB" * 32, "zz" * 32, "ab" * 33, "ab" * 31 + "\n "])
def test_invalid_digest_is_rejected(digest: str) -> None:
    world = SchedulerWorld(["n1"])
    assert (
        world.expect_rejection(RecordBlob(BlobRef(digest, size_bytes=1), locations=("n1",)))
        == "invalid_request"
    )
    assert find_blob(world.state, digest) is None


@pytest.mark.parametrize(
    "result",
    [
        pytest.param(b"x" * (MAX_INLINE_RESULT_BYTES + 1), id="oversized"),
        pytest.param(BlobRef("nonsense", size_bytes=1), id="malformed digest"),
        pytest.param(BlobRef(DIGEST, size_bytes=-1), id="negative size"),
    ],
)
def test_success_with_invalid_result_counts_as_failure(result: bytes | BlobRef) -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    assert world.vacate(task_id, result=result) == Vacated(task_id, TaskState.FAILED)
    assert "result" in describe_reason(world.task(task_id).reason)
    assert world.free() == {"n1": 1}


def test_only_final_error_result_is_stored() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit(retries=1)
    world.occupy(task_id)
    world.vacate(task_id, AttemptOutcome.FAILED, result=b"first error")
    assert world.task(task_id).state is TaskState.PENDING
    assert world.task(task_id).result is None

    world.advance(60_000)  # past the retry backoff
    world.apply()
    world.occupy(task_id)
    world.vacate(task_id, AttemptOutcome.FAILED, reason="boom", result=b"last error")
    task = world.task(task_id)
    assert task.state is TaskState.FAILED
    assert task.result == b"last error"
    assert describe_reason(task.reason) == "boom"


def test_blob_error_result_is_recorded_with_its_locations() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    world.vacate(task_id, AttemptOutcome.FAILED, result=BlobRef(DIGEST, size_bytes=9), locations=("n1",))
    assert world.task(task_id).result == BlobRef(DIGEST, size_bytes=9)
    record = world.state.blob(DIGEST)
    assert record is not None
    assert record.locations == ("n1",)


def test_oversized_error_result_is_dropped() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    world.vacate(task_id, AttemptOutcome.FAILED, reason="boom", result=bytes(MAX_INLINE_RESULT_BYTES + 1))
    task = world.task(task_id)
    assert task.state is TaskState.FAILED
    assert task.result is None
    assert describe_reason(task.reason) == "boom"


@pytest.mark.parametrize(
    "outcome", sorted(set(AttemptOutcome) - {AttemptOutcome.SUCCEEDED, AttemptOutcome.FAILED})
)
def test_only_successes_and_errors_have_result(outcome: AttemptOutcome) -> None:
    # With this limit a crash finishes the task, and only a finished task could store a result.
    world = SchedulerWorld(["n1"], settings=Settings(crash_limit=1))
    task_id = world.submit()
    world.occupy(task_id)
    world.vacate(task_id, outcome, result=b"partial")
    assert world.task(task_id).result is None


def test_extreme_report_values_are_clamped() -> None:
    world = SchedulerWorld(["n1"], settings=Settings())
    task_id = world.submit()
    token = world.occupy(task_id).token
    world.propose(
        Vacate(
            task_id,
            attempt=1,
            token=token,
            outcome=AttemptOutcome.FAILED,
            reason=Reason("test", text="r" * 100_000),
            started_at_ms=2**64 - 1,
            finished_at_ms=2**64 - 1,
        )
    )

    attempt = world.attempt(task_id)
    assert len(describe_reason(attempt.reason)) == MAX_REASON_CHARS
    assert attempt.started_at_ms == world.now_ms
    assert attempt.finished_at_ms == world.now_ms


def test_attempt_times_on_one_slot_never_overlap() -> None:
    """Message latency varies, so the times that the leader computes can overlap."""
    world = SchedulerWorld(["n1"])
    first, second = world.submit(), world.submit()
    world.occupy(first)
    world.advance(5_000)
    world.vacate(first, started_at_ms=world.now_ms - 4_000)
    freed_ms = world.now_ms

    world.occupy(second)
    world.advance(2_000)
    world.vacate(second, started_at_ms=freed_ms - 300)
    attempt = world.attempt(second)
    assert attempt.started_at_ms == freed_ms
    assert attempt.finished_at_ms == freed_ms + 2_000


def record_stats(reported: AttemptStats) -> AttemptStats:
    """Finish an attempt with these stats, and return what the state machine stores."""
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.occupy(task_id)
    world.vacate(task_id, AttemptOutcome.FAILED, stats=reported)
    return world.attempt(task_id).stats


@pytest.mark.parametrize(
    "stats",
    [
        pytest.param(AttemptStats(exit_status=0, usage=Usage(peak_memory_bytes=1, cpu_ms=1)), id="typical"),
        pytest.param(AttemptStats(exit_status=255, usage=Usage()), id="highest exit status"),
    ],
)
def test_valid_exit_status_and_usage_are_recorded(stats: AttemptStats) -> None:
    assert record_stats(stats) == stats


@pytest.mark.parametrize(
    "stats",
    [
        pytest.param(
            AttemptStats(exit_status=256, usage=Usage(peak_memory_bytes=1 << 63, cpu_ms=1)), id="too large"
        ),
        pytest.param(
            AttemptStats(exit_status=-5, usage=Usage(peak_memory_bytes=1, cpu_ms=-1)), id="negative"
        ),
    ],
)
def test_invalid_exit_status_or_usage_is_dropped(stats: AttemptStats) -> None:
    assert record_stats(stats) == AttemptStats()


@pytest.mark.parametrize(("length", "may_have_output"), [(0, False), (1 << 40, True)])
def test_valid_stream_lengths_are_recorded(length: int, may_have_output: bool) -> None:
    reported = AttemptStats(stdout_bytes=0, stderr_bytes=length)
    recorded = record_stats(reported)
    assert recorded == reported
    assert recorded.may_have_output == may_have_output


@pytest.mark.parametrize("length", [1 << 63, -1], ids=["too large", "negative"])
def test_invalid_stream_lengths_are_recorded_as_unknown(length: int) -> None:
    recorded = record_stats(AttemptStats(stdout_bytes=0, stderr_bytes=length))
    assert recorded == AttemptStats()
    assert recorded.may_have_output
