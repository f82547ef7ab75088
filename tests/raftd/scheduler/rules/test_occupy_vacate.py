"""Tests for Occupy and Vacate: one current attempt per task, increasing fencing tokens, and outcomes."""

import pytest

from raftd.base.attempt_stats import AttemptStats, Usage
from raftd.base.reason_messages import describe_reason
from raftd.base.reasons import Reason, ReasonCode, code_of
from raftd.scheduler.rules.blob_records import find_blob
from raftd.scheduler.rules.occupy_vacate import REQUEUE_BACKOFF_FIRST_MS
from raftd.scheduler.state.commands import NodeLost, Occupy, RecordBlob, Vacate
from raftd.scheduler.state.model import AttemptOutcome, TaskSpec, TaskState
from raftd.scheduler.state.replies import (
    Assigned,
    Occupied,
    Recorded,
    Rejection,
    SlotFreed,
    TaskChange,
    TaskChanged,
    Vacated,
)
from raftd.spec.limits import MAX_ATTEMPT_HISTORY, MAX_INLINE_RESULT_BYTES
from raftd.spec.records import BlobRef, FencingToken
from raftd.spec.settings import Settings
from tests.raftd.scheduler.world import SchedulerWorld, submission

DIGEST = "ab" * 32


def test_occupy_dequeues_task_and_takes_free_slot() -> None:
    world = SchedulerWorld(["n1", "n2"])
    task_id = world.submit()

    reply = world.occupy(task_id, "n2")

    assert reply == Occupied(task_id, attempt=1, token=FencingToken(epoch=1, counter=1))
    assert world.executing() == {("n2", 0): task_id}
    assert world.free() == {"n1": 1}
    assert world.queue() == []
    (assigned,) = world.last_effects(Assigned)
    assert assigned.node == "n2"
    assert assigned.incarnation == 1
    assert assigned.attempt.token == reply.token
    assert world.last_effects(TaskChanged)[0].change is TaskChange.RUNNING


def test_vacate_records_result_and_frees_slot() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    token = world.occupy(task_id).token
    world.advance(250)

    assert world.vacate(task_id, result=b"42") == Vacated(task_id, TaskState.SUCCEEDED)
    task = world.task(task_id)
    assert task.result == b"42"
    assert task.finished_at_ms == world.now_ms
    assert task.attempts[0].outcome is AttemptOutcome.SUCCEEDED
    assert world.free() == {"n1": 1}
    (freed,) = world.last_effects(SlotFreed)
    assert freed.node == "n1"
    assert freed.slot == 0
    assert freed.token == token


def test_tokens_increase_across_attempts_and_tasks() -> None:
    world = SchedulerWorld(["n1"])
    first, second = world.submit(retries=5), world.submit()
    tokens = []
    for task_id in (first, second, first):
        world.advance(100_000)
        tokens.append(world.occupy(task_id).token)
        world.vacate(task_id, AttemptOutcome.FAILED)
    assert tokens == sorted(set(tokens))
    assert [attempt.number for attempt in world.task(first).attempts] == [1, 2]


def test_vacate_of_superseded_attempt_is_rejected() -> None:
    world = SchedulerWorld(["n1", "n2"])
    task_id = world.submit()
    old = world.occupy(task_id, "n1")
    world.lose_node("n1")
    new = world.occupy(task_id, "n2")
    assert new.token > old.token

    late = Vacate(task_id, old.attempt, old.token, AttemptOutcome.SUCCEEDED, result=b"old")
    assert world.expect_rejection(late) == "stale_token"
    world.vacate(task_id, result=b"new")
    assert world.task(task_id).result == b"new"
    assert world.expect_rejection(late) == "stale_token"


@pytest.mark.parametrize(
    ("attempt", "token"),
    [
        pytest.param(1, FencingToken(epoch=1, counter=2), id="later counter"),
        pytest.param(1, FencingToken(epoch=1, counter=0), id="earlier counter"),
        pytest.param(1, FencingToken(epoch=2, counter=1), id="later epoch"),
        pytest.param(1, FencingToken(epoch=0, counter=1), id="earlier epoch"),
        pytest.param(2, FencingToken(epoch=1, counter=1), id="later attempt"),
        pytest.param(0, FencingToken(epoch=1, counter=1), id="earlier attempt"),
    ],
)
def test_vacate_requires_exact_attempt_and_token(attempt: int, token: FencingToken) -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    assert world.occupy(task_id).token == FencingToken(epoch=1, counter=1)
    assert world.expect_rejection(Vacate(task_id, attempt, token, AttemptOutcome.SUCCEEDED)) == "stale_token"


def test_duplicate_vacate_is_recorded_once() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit(retries=3)
    occupied = world.occupy(task_id)
    vacate = Vacate(
        task_id,
        attempt=1,
        token=occupied.token,
        outcome=AttemptOutcome.FAILED,
        reason=Reason("test", text="boom"),
    )

    original, duplicate = world.apply(vacate, vacate).replies

    assert isinstance(original, Vacated)
    assert isinstance(duplicate, Rejection)
    assert world.task(task_id).failures == 1


@pytest.mark.parametrize(
    ("command", "code"),
    [
        pytest.param(
            Occupy(task_id=99, node="n1", incarnation=1, slot=0), "task_not_found", id="unknown task"
        ),
        pytest.param(
            Occupy(task_id=1, node="n9", incarnation=1, slot=0), "node_not_found", id="unknown node"
        ),
        pytest.param(Occupy(task_id=1, node="n1", incarnation=2, slot=0), "rejected", id="later incarnation"),
        pytest.param(
            Occupy(task_id=1, node="n1", incarnation=0, slot=0), "rejected", id="earlier incarnation"
        ),
        pytest.param(Occupy(task_id=1, node="n1", incarnation=1, slot=1), "rejected", id="unknown slot"),
        pytest.param(Occupy(task_id=1, node="n1", incarnation=1, slot=-1), "rejected", id="negative slot"),
        pytest.param(Occupy(task_id=1, node="n2", incarnation=1, slot=0), "rejected", id="lost node"),
        pytest.param(Occupy(task_id=2, node="n1", incarnation=1, slot=0), "rejected", id="running task"),
        pytest.param(Occupy(task_id=3, node="n1", incarnation=1, slot=0), "rejected", id="finished task"),
    ],
)
def test_invalid_occupy_is_rejected(command: Occupy, code: str) -> None:
    world = SchedulerWorld(["n1", "n2", "n3"])
    pending, running, finished = world.submit(), world.submit(), world.submit()
    world.occupy(running, "n3")
    world.run(finished)
    world.lose_node("n2")
    assert (pending, running, finished) == (1, 2, 3)
    assert world.expect_rejection(command) == code


def test_second_occupy_of_same_slot_is_rejected() -> None:
    world = SchedulerWorld(["n1"])
    first, second = world.submit(), world.submit()
    replies = world.apply(
        Occupy(first, "n1", incarnation=1, slot=0), Occupy(second, "n1", incarnation=1, slot=0)
    ).replies
    assert isinstance(replies[0], Occupied)
    assert isinstance(replies[1], Rejection)
    assert world.executing() == {("n1", 0): first}


def test_failed_task_regains_queue_position_after_backoff() -> None:
    world = SchedulerWorld(["n1"])
    failing = world.submit(retries=1)
    later = world.submit()
    assert world.run(failing, AttemptOutcome.FAILED) is TaskState.PENDING
    wait_ms = world.task(failing).not_before_ms - world.now_ms
    assert 500 <= wait_ms <= 1_000  # the default first backoff of 1 s, with jitter
    assert world.expect_rejection(Occupy(failing, "n1", incarnation=1, slot=0)) == "rejected"
    assert world.queue() == [later, failing]

    world.advance(wait_ms)
    world.apply()
    assert world.queue() == [failing, later]
    assert world.run(failing, AttemptOutcome.FAILED) is TaskState.FAILED
    assert describe_reason(world.task(failing).reason) == "boom"


def test_retry_jitter_is_determined_by_entry() -> None:
    def next_start_ms(random_u64: int) -> int:
        world = SchedulerWorld(["n1"])
        task_id = world.submit(retries=1)
        token = world.occupy(task_id).token
        world.propose(
            Vacate(task_id, attempt=1, token=token, outcome=AttemptOutcome.FAILED), random_u64=random_u64
        )
        return world.task(task_id).not_before_ms

    starts = list(map(next_start_ms, range(20)))
    assert len(set(starts)) > 10
    assert list(map(next_start_ms, range(20))) == starts


def test_task_without_retries_fails_with_attempt_reason() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    assert world.run(task_id, AttemptOutcome.TIMED_OUT) is TaskState.FAILED
    assert code_of(world.task(task_id).reason) == ReasonCode.RUN_TIMEOUT
    assert world.last_effects(TaskChanged)[0].change is TaskChange.FAILED


def test_crashes_count_toward_crash_limit_not_retries() -> None:
    world = SchedulerWorld(["n1", "n2"])
    poison = world.submit(retries=0)
    crash_limit = world.state.settings.crash_limit
    for crash in range(1, crash_limit):
        assert world.run(poison, AttemptOutcome.CRASHED) is TaskState.PENDING
        assert world.task(poison).crashes == crash
        assert world.task(poison).failures == 0
    assert world.run(poison, AttemptOutcome.CRASHED) is TaskState.FAILED
    assert "5 times" in describe_reason(world.task(poison).reason)  # the default crash limit


def test_task_that_kills_its_node_eventually_fails() -> None:
    world = SchedulerWorld(["n1"])
    poison = world.submit(retries=100)

    for restart in range(1, world.state.settings.crash_limit + 1):
        world.occupy(poison, "n1")
        world.register("n1", incarnation=1 + restart)

    assert world.task(poison).state is TaskState.FAILED
    assert world.free() == {"n1": 1}


def test_unstarted_attempt_is_requeued_with_backoff_and_no_charge() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    attempt_count = MAX_ATTEMPT_HISTORY + 9
    for uncharged_attempts in range(1, attempt_count + 1):
        assert world.run(task_id, AttemptOutcome.NOT_STARTED) is TaskState.PENDING
        task = world.task(task_id)
        assert task.uncharged_attempts == uncharged_attempts
        assert task.failures == 0
        assert task.crashes == 0
        assert task.not_before_ms - world.now_ms >= REQUEUE_BACKOFF_FIRST_MS // 2
        world.advance(10_000)

    # The number of stored attempts is limited, but their numbers continue.
    assert len(world.task(task_id).attempts) == MAX_ATTEMPT_HISTORY
    assert world.attempt(task_id).number == attempt_count


def test_blob_result_is_recorded_with_its_locations() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit("render-tile")
    world.occupy(task_id)
    ref = BlobRef(DIGEST, size_bytes=6_000)

    world.vacate(task_id, result=ref, locations=("n3", "n1", "unknown"))
    assert world.task(task_id).result == ref
    record = find_blob(world.state, DIGEST)
    assert record is not None
    assert record.locations == ("n1", "n3")

    # Recording the blob again adds locations, but cannot change its size.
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

    world.advance(60_000)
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
    world = SchedulerWorld(["n1"], settings=Settings(crash_limit=1))
    task_id = world.submit()
    world.occupy(task_id)
    world.vacate(task_id, outcome, result=b"partial")
    assert world.task(task_id).result is None


def test_cluster_time_is_monotonic() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit(retries=1)
    world.run(task_id, AttemptOutcome.FAILED)
    due_ms = world.task(task_id).not_before_ms
    world.advance(due_ms - world.now_ms)
    world.apply()

    # The clock of the new leader is an hour behind.
    world.advance(-3_600_000)
    world.apply()
    assert world.state.cluster_time_ms == due_ms
    assert world.queue() == [task_id]
    world.occupy(task_id)
    assert world.attempt(task_id).occupied_at_ms == due_ms


def test_node_lost_is_rejected_for_unknown_node_or_incarnation() -> None:
    world = SchedulerWorld(["n1"])
    assert world.expect_rejection(NodeLost("n7", incarnation=1)) == "node_not_found"
    assert world.expect_rejection(NodeLost("n1", incarnation=2)) == "incarnation_lost"


def test_new_tasks_can_start_in_entry_that_creates_them() -> None:
    world = SchedulerWorld(["n1"])
    replies = world.apply(
        submission("a", TaskSpec("noop")), Occupy(task_id=1, node="n1", incarnation=1, slot=0)
    ).replies
    assert isinstance(replies[1], Occupied)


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
    assert len(describe_reason(attempt.reason)) == 1_000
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


@pytest.mark.parametrize(
    ("exit_status", "usage", "is_valid"),
    [
        pytest.param(0, Usage(peak_memory_bytes=1, cpu_ms=1), True, id="typical"),
        pytest.param(255, Usage(), True, id="highest exit status"),
        pytest.param(256, Usage(peak_memory_bytes=1 << 63, cpu_ms=1), False, id="too large"),
        pytest.param(-5, Usage(peak_memory_bytes=1, cpu_ms=-1), False, id="negative"),
    ],
)
def test_invalid_exit_status_or_usage_is_dropped(exit_status: int, usage: Usage, is_valid: bool) -> None:
    world = SchedulerWorld(["n1"])
    occupied = world.occupy(world.submit())
    world.propose(
        Vacate(
            task_id=1,
            attempt=1,
            token=occupied.token,
            outcome=AttemptOutcome.FAILED,
            stats=AttemptStats(exit_status, usage),
        )
    )
    assert world.attempt(1).stats == (AttemptStats(exit_status, usage) if is_valid else AttemptStats())


@pytest.mark.parametrize(
    ("length", "is_valid"),
    [
        pytest.param(0, True, id="empty"),
        pytest.param(1 << 40, True, id="large"),
        pytest.param(1 << 63, False, id="too large"),
        pytest.param(-1, False, id="negative"),
    ],
)
def test_invalid_stream_lengths_are_recorded_as_unknown(length: int, is_valid: bool) -> None:
    world = SchedulerWorld(["n1"])
    occupied = world.occupy(world.submit())
    stats = AttemptStats(stdout_bytes=0, stderr_bytes=length)
    world.propose(
        Vacate(task_id=1, attempt=1, token=occupied.token, outcome=AttemptOutcome.FAILED, stats=stats)
    )
    assert world.attempt(1).stats == (stats if is_valid else AttemptStats())
    assert world.attempt(1).stats.may_have_output == (length != 0)
