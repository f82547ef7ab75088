"""Tests for Occupy and Vacate: one current attempt per task, increasing fencing tokens, and outcomes.

Each ``SchedulerWorld`` call applies one log entry. Nodes have incarnation 1 and one slot unless stated, and
``occupy`` and ``run`` use slot 0 of n1 by default. Task ids count from 1.
``run`` is Occupy plus Vacate; it reports a failure with the reason "boom" and returns the new task state.
The state machine sees the advanced clock only in its next entry; ``world.apply()`` applies an empty one.
"""

import pytest

from raftd.scheduler.rules.occupy_vacate import REQUEUE_BACKOFF_FIRST_MS, REQUEUE_BACKOFF_MAX_MS
from raftd.scheduler.state.commands import NodeLost, Occupy, Vacate
from raftd.scheduler.state.model import AttemptOutcome, TaskSpec, TaskState
from raftd.scheduler.state.replies import (
    Assigned,
    Occupied,
    Rejection,
    SlotFreed,
    TaskChange,
    TaskChanged,
    Vacated,
)
from raftd.spec.limits import MAX_ATTEMPT_HISTORY
from raftd.spec.reason_messages import describe_reason
from raftd.spec.reasons import Reason, ReasonCode, code_of
from raftd.spec.records import FencingToken
from tests.raftd.scheduler.world import SchedulerWorld, submission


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
        world.advance(100_000)  # past the retry backoff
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


PENDING_ID, RUNNING_ID, FINISHED_ID = 1, 2, 3


@pytest.mark.parametrize(
    ("command", "code"),
    [
        pytest.param(
            Occupy(task_id=99, node="n1", incarnation=1, slot=0), "task_not_found", id="unknown task"
        ),
        pytest.param(
            Occupy(PENDING_ID, node="n9", incarnation=1, slot=0), "node_not_found", id="unknown node"
        ),
        pytest.param(
            Occupy(PENDING_ID, node="n1", incarnation=2, slot=0), "rejected", id="later incarnation"
        ),
        pytest.param(
            Occupy(PENDING_ID, node="n1", incarnation=0, slot=0), "rejected", id="earlier incarnation"
        ),
        pytest.param(Occupy(PENDING_ID, node="n1", incarnation=1, slot=1), "rejected", id="unknown slot"),
        pytest.param(Occupy(PENDING_ID, node="n1", incarnation=1, slot=-1), "rejected", id="negative slot"),
        pytest.param(Occupy(PENDING_ID, node="n2", incarnation=1, slot=0), "rejected", id="lost node"),
        pytest.param(Occupy(RUNNING_ID, node="n1", incarnation=1, slot=0), "rejected", id="running task"),
        pytest.param(Occupy(FINISHED_ID, node="n1", incarnation=1, slot=0), "rejected", id="finished task"),
    ],
)
def test_invalid_occupy_is_rejected(command: Occupy, code: str) -> None:
    world = SchedulerWorld(["n1", "n2", "n3"])
    pending, running, finished = world.submit(), world.submit(), world.submit()
    world.occupy(running, "n3")
    world.run(finished)
    world.lose_node("n2")
    assert (pending, running, finished) == (PENDING_ID, RUNNING_ID, FINISHED_ID)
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
        world.register("n1", incarnation=1 + restart)  # the node restarts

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
        assert task.not_before_ms - world.now_ms >= REQUEUE_BACKOFF_FIRST_MS // 2  # jitter can halve it
        world.advance(REQUEUE_BACKOFF_MAX_MS)

    # The number of stored attempts is limited, but their numbers continue.
    assert len(world.task(task_id).attempts) == MAX_ATTEMPT_HISTORY
    assert world.attempt(task_id).number == attempt_count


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
