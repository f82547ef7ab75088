"""Tests for firing schedules: what leaders with skewed clocks propose, and how the state machine applies it.

A schedule is a template task, and each firing creates a task called a run. ``CronWorld`` has one schedule,
``SCHEDULE_ID``, submitted at ``NOON`` (2027-01-04, UTC) by default. ``due`` returns what a leader would propose at
a wall-clock time in milliseconds. ``tick`` also commits that, records the fire time in ``run_times``, and finishes
and purges the run. ``start_run`` leaves the run unfinished. ``advance`` moves only cluster time.
"""

from random import Random

import pytest
from msgspec.structs import replace

from raftd.leader.due_schedules import due_commands
from raftd.scheduler.reads import queries
from raftd.scheduler.reads.explain import explain
from raftd.scheduler.rules.schedules import MAX_CLOCK_SKEW_MS, MAX_COALESCED
from raftd.scheduler.state.commands import (
    Command,
    Fire,
    SetPaused,
    SetSettings,
)
from raftd.scheduler.state.model import TaskState
from raftd.spec.reason_messages import describe_reason
from tests.raftd.base.dates import AUTUMN, BERLIN, SPRING, epoch_ms
from tests.raftd.leader.cron_world import HOUR, MINUTE, NOON, SCHEDULE_ID, CronWorld, make_schedule
from tests.raftd.scheduler.world import SchedulerWorld
from tests.support import EFFORT


def test_schedule_stays_idle_until_due_then_creates_run() -> None:
    world = CronWorld(make_schedule("30 * * * *", name="backup", queue_timeout_ms=5))
    world.advance(HOUR)  # cluster time neither fires the schedule nor triggers its queue timeout
    assert not world.plan()
    assert queries.count_tasks(world.state).pending == 0
    assert not world.due(NOON + 30 * MINUTE - 1)

    run_id = world.start_run(NOON + 30 * MINUTE + 200)  # the leader is slightly late
    world.place()
    assert world.task(SCHEDULE_ID).state == TaskState.SCHEDULED
    assert world.task(run_id).spec.name == "backup"
    assert queries.build_assignment(world.task(run_id)).env == {"RAFTD_SCHEDULED_AT": "2027-01-04T12:30:00Z"}


def test_paused_schedule_skips_fire_times() -> None:
    world = CronWorld(make_schedule("* * * * *"))
    world.propose(SetPaused(paused=True, task_id=SCHEDULE_ID))
    world.tick(NOON + MINUTE, NOON + 2 * MINUTE)
    assert "paused" in explain(world.state, world.task(SCHEDULE_ID), world.now_ms).summary

    world.propose(SetPaused(paused=False, task_id=SCHEDULE_ID))
    world.tick(NOON + 2 * MINUTE + 5, NOON + 3 * MINUTE)
    assert world.run_times == [NOON + 3 * MINUTE]
    assert world.coalesced_count == 0


def test_fire_times_during_a_run_are_coalesced() -> None:
    world = CronWorld(make_schedule("* * * * *"))
    run_id = world.start_run(NOON + MINUTE)
    world.tick(NOON + 2 * MINUTE, NOON + 3 * MINUTE, finish=False)
    world.expect_rejection(Fire(SCHEDULE_ID, expected_wall_ms=NOON + MINUTE, wall_ms=NOON + 2 * MINUTE))
    assert f"t{run_id}" in explain(world.state, world.task(SCHEDULE_ID), world.now_ms).summary

    world.run(run_id)
    world.tick(NOON + 4 * MINUTE + 5, NOON + 4 * MINUTE + 6)
    assert world.run_times == [NOON + MINUTE, NOON + 4 * MINUTE]
    assert world.coalesced_count == 2  # 12:02 and 12:03


@pytest.mark.parametrize(
    ("missed", "merged"),
    [
        (MAX_COALESCED, MAX_COALESCED - 1),
        (MAX_COALESCED + 1, MAX_COALESCED),
        (MAX_COALESCED + 2, MAX_COALESCED),
        (10**8, MAX_COALESCED),
    ],
)
def test_run_after_downtime_uses_latest_fire_time(missed: int, merged: int) -> None:
    """The earlier fire times are merged into that run, and counted up to ``MAX_COALESCED``."""
    world = CronWorld(make_schedule("*/2 * * * * *"))
    period_ms = 2_000
    latest_ms = NOON + missed * period_ms
    next_ms = latest_ms + period_ms
    assert world.due(next_ms - 1) == [
        Fire(
            SCHEDULE_ID,
            expected_wall_ms=NOON,
            wall_ms=latest_ms,
            next_wall_ms=next_ms,
            missed_count=merged,
        )
    ]


@pytest.mark.parametrize(
    "fire",
    [
        pytest.param(
            Fire(SCHEDULE_ID, expected_wall_ms=NOON - 1, wall_ms=NOON + MINUTE), id="stale last fire time"
        ),
        pytest.param(Fire(SCHEDULE_ID, expected_wall_ms=NOON, wall_ms=NOON), id="same time"),
        pytest.param(
            Fire(SCHEDULE_ID, expected_wall_ms=NOON, wall_ms=NOON - 4 * HOUR), id="earlier time without reset"
        ),
        pytest.param(
            Fire(SCHEDULE_ID, expected_wall_ms=NOON, wall_ms=NOON - MAX_CLOCK_SKEW_MS, is_reset=True),
            id="reset within tolerated skew",
        ),
    ],
)
def test_stale_or_non_advancing_fire_is_rejected(fire: Fire) -> None:
    world = CronWorld(make_schedule("* * * * *"))
    world.expect_rejection(fire)


def test_cancelled_schedule_cannot_fire() -> None:
    world = CronWorld(make_schedule("* * * * *"))
    world.cancel(SCHEDULE_ID)
    world.expect_rejection(Fire(SCHEDULE_ID, expected_wall_ms=NOON, wall_ms=NOON + MINUTE))


@pytest.mark.parametrize("seed", range(3 * EFFORT))
def test_each_fire_time_counts_once_despite_skew_and_delays(seed: int) -> None:
    rng = Random(seed)
    world = CronWorld(make_schedule("* * * * *"))
    proposed: list[Command] = []
    for now_ms in range(NOON, NOON + 10 * HOUR, 5 * MINUTE):
        skew_ms = rng.choice((0, 0, 900, -7 * MINUTE, 4 * MINUTE, -2 * HOUR))
        proposed += world.due(now_ms + skew_ms)
        # Commit up to two recent proposals, which may be stale or duplicates.
        recent = proposed[-4:]
        world.commit([rng.choice(recent) for _ in range(rng.randrange(3)) if recent])

    assert len(world.run_times) > 10
    assert world.run_times == sorted(set(world.run_times))
    assert len(world.run_times) + world.coalesced_count == (world.run_times[-1] - NOON) // MINUTE


@pytest.mark.parametrize(
    ("night", "utc_time"),
    [
        pytest.param(SPRING, "01:00", id="02:30 is skipped: fires at 03:00"),
        pytest.param(AUTUMN, "00:30", id="02:30 repeats: fires the first time"),
    ],
)
def test_schedule_fires_once_across_dst_transition(night: str, utc_time: str) -> None:
    start_ms = epoch_ms(f"{night}T00:00Z") - 2 * HOUR
    world = CronWorld(make_schedule("30 2 * * *", start_ms, timezone=BERLIN))
    world.tick(*range(start_ms, start_ms + 8 * HOUR, MINUTE))
    assert world.run_times == [epoch_ms(f"{night}T{utc_time}Z")]


def test_schedule_resets_after_clock_jump_without_repeating_run() -> None:
    world = CronWorld(make_schedule("0 * * * *"))
    world.tick(NOON + 4 * HOUR)  # a leader whose clock is four hours fast
    assert not world.due(NOON + HOUR), "a skew of three hours is tolerated"

    world.tick(NOON + 5)  # a leader with the correct time
    last_event, _ = world.events[-1]
    assert last_event == "reset"
    assert len(world.run_times) == 1

    # Hour 4 has already run, so it is skipped.
    world.tick(*range(NOON, NOON + 6 * HOUR, HOUR))
    assert [(wall_ms - NOON) // HOUR for wall_ms in world.run_times] == [4, 1, 2, 3, 5]


def test_unset_leader_clock_causes_no_duplicate_run() -> None:
    world = CronWorld(make_schedule("0 13 * * *"))
    unset_clock_ms = 5_000  # January 1970
    world.tick(NOON + HOUR, unset_clock_ms, NOON + 2 * HOUR, NOON + 25 * HOUR)
    assert world.run_times == [NOON + HOUR, NOON + 25 * HOUR]


def test_unknown_timezone_fails_schedule() -> None:
    command = make_schedule("* * * * *")
    world = CronWorld(replace(command, spec=replace(command.spec, timezone="Mars/Olympus")))
    world.tick(NOON + MINUTE)
    assert world.task(SCHEDULE_ID).state is TaskState.FAILED
    assert "Mars/Olympus" in describe_reason(world.task(SCHEDULE_ID).reason)


def test_runs_bypass_queue_limit() -> None:
    world = CronWorld(make_schedule("* * * * *"))
    world.propose(SetSettings((("max_queue", 1),)))
    world.submit()  # fills the queue
    world.tick(NOON + MINUTE, NOON + 2 * MINUTE)
    assert len(world.run_times) == 2


def test_many_due_schedules_are_fired_in_batches() -> None:
    """One call fires at most 50 schedules, so 60 take two calls."""
    world = SchedulerWorld(["n1"])
    world.apply(*[replace(make_schedule("* * * * *"), request_id=f"r{number}") for number in range(60)])
    first = {
        command.task_id or 0
        for command in due_commands(world.state, NOON + MINUTE, now_ms=0, in_flight=frozenset())
    }
    second = {
        command.task_id or 0
        for command in due_commands(world.state, NOON + MINUTE, now_ms=0, in_flight=first)
    }
    assert second
    assert sorted([*first, *second]) == list(range(1, 61))
