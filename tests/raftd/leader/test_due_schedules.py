"""Tests for firing schedules: what leaders with skewed clocks propose, and how the state machine applies it."""

from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from raftd.base.cron import fire_times
from raftd.base.reason_messages import describe_reason
from raftd.leader.due_schedules import due_commands
from raftd.scheduler.reads import queries
from raftd.scheduler.reads.explain import explain
from raftd.scheduler.rules import schedules
from raftd.scheduler.rules.schedules import MAX_COALESCED
from raftd.scheduler.state.commands import (
    Command,
    Fire,
    GraphTask,
    Invite,
    Purge,
    RevokeInvitation,
    SetPaused,
    SetSettings,
    Submit,
)
from raftd.scheduler.state.model import Dependency, Eligibility, Schedule, TaskSpec, TaskState
from raftd.scheduler.state.replies import Rejection, TaskChanged
from raftd.spec.arrays import ArrayRange
from raftd.spec.records import BlobRef
from tests.raftd.base.dates import AUTUMN, BERLIN, SPRING, epoch_ms
from tests.raftd.scheduler.world import BOOTSTRAP, SchedulerWorld, graph, submission, task_retry
from tests.support import EFFORT

MINUTE = 60_000
HOUR = 60 * MINUTE
SCHEDULE_ID = 1  # the first task of a CronWorld; later tasks, including its runs, get 2, 3 and so on
NOON = epoch_ms("2027-01-04T12:00Z")


def make_schedule(cron: str, wall_ms: int = NOON, invitation: str = "", **fields: Any) -> Submit:
    spec = TaskSpec("noop", cron=cron, **fields)
    schedule = Schedule(wall_ms, next(fire_times(cron, spec.timezone, wall_ms)), invitation)
    return replace(submission("schedule", spec), schedule=schedule, payload_locations=("n1",))


class CronWorld(SchedulerWorld):
    """A world with the schedule t1.

    Attributes:
        run_times: the scheduled times of its runs so far.
        events: its events and their messages.
    """

    def __init__(self, command: Submit) -> None:
        super().__init__(["n1"])
        self.accept(command)
        self.run_times: list[int] = []
        self.events: list[tuple[str, str]] = []

    def due(self, wall_ms: int) -> list[Command]:
        return list(due_commands(self.state, wall_ms, self.now_ms, frozenset()))

    def commit(self, commands: list[Command], *, finish: bool = True) -> None:
        """Apply commands. With ``finish``, immediately finish and purge the run that they create."""
        if not commands:
            return
        self.apply(*commands)
        for change in self.last_effects(TaskChanged):
            if change.task.id == SCHEDULE_ID:
                self.events.append((change.change, change.message))
            else:
                self.run_times.append(change.task.spec.scheduled_wall_ms)
                if finish:
                    self.cancel(change.task.id)
                    self.propose(Purge((change.task.id,)))

    def tick(self, *times_ms: int, finish: bool = True) -> None:
        """Run a leader's planner at each of these wall-clock times."""
        for wall_ms in times_ms:
            self.commit(self.due(wall_ms), finish=finish)

    @property
    def coalesced_count(self) -> int:
        total = 0
        for _, message in self.events:
            _, _, count = message.partition("coalesced: ")
            total += int(count or 0)
        return total


def test_schedule_stays_idle_until_due_then_creates_run() -> None:
    world = CronWorld(make_schedule("30 * * * *", name="backup", queue_timeout_ms=5))
    world.advance(HOUR)
    assert not world.plan()
    assert queries.count_tasks(world.state).pending == 0
    assert not world.due(NOON + 30 * MINUTE - 1)

    world.tick(NOON + 30 * MINUTE + 200, finish=False)
    world.place()
    assert world.task(SCHEDULE_ID).state == TaskState.SCHEDULED
    assert world.task(2).spec.name == "backup"
    assert queries.build_assignment(world.task(2)).env == {"RAFTD_SCHEDULED_AT": "2027-01-04T12:30:00Z"}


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
    world.tick(NOON + MINUTE, NOON + 2 * MINUTE, NOON + 3 * MINUTE, finish=False)
    world.expect_rejection(Fire(SCHEDULE_ID, seen_wall_ms=NOON + MINUTE, wall_ms=NOON + 2 * MINUTE))
    assert "t2" in explain(world.state, world.task(SCHEDULE_ID), world.now_ms).summary

    world.run(2)
    world.tick(NOON + 4 * MINUTE + 5, NOON + 4 * MINUTE + 6)
    assert world.run_times == [NOON + MINUTE, NOON + 4 * MINUTE]
    assert world.coalesced_count == 2


@pytest.mark.parametrize("missed", [MAX_COALESCED, MAX_COALESCED + 1, MAX_COALESCED + 2, 10**8])
def test_run_after_downtime_uses_latest_fire_time(missed: int) -> None:
    world = CronWorld(make_schedule("*/2 * * * * *"))
    period_ms = 2_000
    latest_ms = NOON + missed * period_ms
    next_ms = latest_ms + period_ms
    assert world.due(next_ms - 1) == [
        Fire(
            SCHEDULE_ID,
            seen_wall_ms=NOON,
            wall_ms=latest_ms,
            next_wall_ms=next_ms,
            merged=min(missed - 1, MAX_COALESCED),
        )
    ]


def test_stale_or_non_advancing_fire_is_rejected() -> None:
    world = CronWorld(make_schedule("* * * * *"))
    world.expect_rejection(Fire(SCHEDULE_ID, seen_wall_ms=NOON - 1, wall_ms=NOON + MINUTE))
    world.expect_rejection(Fire(SCHEDULE_ID, seen_wall_ms=NOON, wall_ms=NOON))
    world.expect_rejection(Fire(SCHEDULE_ID, seen_wall_ms=NOON, wall_ms=NOON - 4 * HOUR))
    world.expect_rejection(Fire(SCHEDULE_ID, seen_wall_ms=NOON, wall_ms=NOON - 3 * HOUR, is_reset=True))
    world.cancel(SCHEDULE_ID)
    world.expect_rejection(Fire(SCHEDULE_ID, seen_wall_ms=NOON, wall_ms=NOON + MINUTE))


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


@pytest.mark.parametrize(("night", "utc_time"), [(SPRING, "01:00"), (AUTUMN, "00:30")])
def test_schedule_fires_once_across_dst_transition(night: str, utc_time: str) -> None:
    start_ms = epoch_ms(f"{night}T00:00Z") - 2 * HOUR
    world = CronWorld(make_schedule("30 2 * * *", start_ms, timezone=BERLIN))
    world.tick(*range(start_ms, start_ms + 8 * HOUR, MINUTE))
    assert world.run_times == [epoch_ms(f"{night}T{utc_time}Z")]


def test_schedule_resets_after_clock_jump_without_repeating_run() -> None:
    world = CronWorld(make_schedule("0 * * * *"))
    world.tick(NOON + 4 * HOUR)
    assert not world.due(NOON + HOUR), "a skew of three hours is tolerated"

    world.tick(NOON + 5)
    last_event, _ = world.events[-1]
    assert last_event == "reset"
    assert len(world.run_times) == 1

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


def test_runs_bypass_queue_limit_and_share_schedule_payload() -> None:
    payload = BlobRef("a1" * 32, size_bytes=5_000)
    world = CronWorld(make_schedule("* * * * *", payload_ref=payload))
    world.propose(SetSettings((("max_queue", 1),)))
    world.submit()
    world.tick(NOON + MINUTE, NOON + 2 * MINUTE)

    assert len(world.run_times) == 2
    assert world.state.blob(payload.digest) is not None
    world.cancel(SCHEDULE_ID)
    world.propose(Purge((SCHEDULE_ID,)))
    assert world.state.blob(payload.digest) is None


def test_many_due_schedules_are_fired_in_batches() -> None:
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


def make_world_with_invitation(duration_ms: int) -> CronWorld:
    world = CronWorld(make_schedule("* * * * *", invitation="07" * 16, owner="anna"))
    world.propose(Invite("anna", "submitter", b"\7" * 32, duration_ms))
    return world


def test_expired_invitation_cancels_schedule_despite_reinvite() -> None:
    world = make_world_with_invitation(duration_ms=1_000)
    delayed_commands = world.due(NOON + MINUTE)
    world.advance(1_000)
    world.propose(Invite("anna", "submitter", b"\1" * 32))
    world.commit(delayed_commands)
    world.tick(NOON)

    assert world.task(SCHEDULE_ID).state == TaskState.CANCELLED
    assert world.run_times == []


def test_restored_schedule_waits_for_uncordon_and_stays_revocable() -> None:
    world = make_world_with_invitation(duration_ms=0)
    world.machine.apply_restore(world.state.applied_index + 1, replace(BOOTSTRAP, epoch=2), ())
    world.register("n1")
    assert not world.due(NOON + HOUR)

    world.set_eligibility("n1", Eligibility.READY)
    world.tick(NOON + HOUR)
    assert world.run_times == [NOON + HOUR]
    assert world.coalesced_count == 59

    world.apply(Invite("anna", "submitter", b"\1" * 32), RevokeInvitation("anna"))
    assert world.task(SCHEDULE_ID).state is TaskState.CANCELLED


def test_options_incompatible_with_schedules_are_rejected() -> None:
    world = CronWorld(make_schedule("* * * * *"))
    other = world.submit()
    new = replace(make_schedule("* * * * *"), request_id="new")
    changes: list[dict[str, Any]] = [{"delay_ms": 1}, {"client": "c"}, {"inputs": (f"t{other}:a",)}]
    commands: list[Command] = [
        replace(new, array=ArrayRange(first_index=0, last_index=1)),
        replace(new, after=(Dependency(other),)),
        replace(new, schedule=None),
        *[replace(new, spec=replace(new.spec, **change)) for change in changes],
        submission("new", TaskSpec("noop", timezone=BERLIN)),
        submission("new", TaskSpec("noop"), after=(Dependency(SCHEDULE_ID),)),
        submission("new", TaskSpec("noop", inputs=("t1:a",))),
        graph("new", GraphTask(new.spec)),
    ]

    for command in commands:
        assert world.expect_rejection(command) == "invalid_request"
    world.cancel(SCHEDULE_ID)
    world.expect_rejection(task_retry("new", SCHEDULE_ID))


def test_owner_is_limited_to_quarter_of_max_schedules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "MAX_SCHEDULES", 4)
    world = CronWorld(make_schedule("* * * * *", owner="sam"))

    def make_owned_schedule(owner: str) -> Submit:
        return replace(make_schedule("* * * * *", owner=owner), request_id=world.new_request_id())

    world.propose(*world.due(NOON + MINUTE))
    assert world.expect_rejection(make_owned_schedule("sam")) == "rejected"
    world.cancel(SCHEDULE_ID)
    ids = {
        owner: world.accept(make_owned_schedule(owner)).first_task_id
        for owner in ("sam", "bob", "ada", "eve")
    }
    rejection = world.propose(make_owned_schedule("anna"))
    assert isinstance(rejection, Rejection)
    assert f"t{ids['ada']} of ada" in rejection.message


def make_replacement(cron: str, wall_ms: int = NOON, **fields: Any) -> Submit:
    fields.setdefault("name", "backup")
    return replace(make_schedule(cron, wall_ms, **fields), request_id="new", replaces=True)


def test_schedule_names_are_unique_per_owner() -> None:
    world = CronWorld(make_schedule("* * * * *", name="backup"))
    assert world.expect_rejection(replace(make_replacement("0 * * * *"), replaces=False)) == "rejected"
    assert world.expect_rejection(make_replacement("0 * * * *", name="")) == "invalid_request"
    assert world.expect_rejection(make_replacement("0 * * * *", delay_ms=1)) == "invalid_request"
    world.accept(make_replacement("0 * * * *", owner="sam"))
    assert [task.id for task, _ in world.state.schedules()] == [1, 2]


@pytest.mark.parametrize(("cron", "next_ms"), [("* * * * *", NOON + MINUTE), ("0 * * * *", NOON + HOUR)])
def test_replacement_inherits_run_pause_and_due_time(cron: str, next_ms: int) -> None:
    world = CronWorld(make_schedule("* * * * *", name="backup"))
    world.propose(SetPaused(paused=True, task_id=SCHEDULE_ID))
    world.accept(task_retry("now", SCHEDULE_ID))
    assert not world.state.tasks[2].spec.paused

    for _ in range(2):
        assert world.accept(make_replacement(cron, NOON + MINUTE)).first_task_id == 3
    assert describe_reason(world.state.tasks[1].reason) == "replaced by t3"
    assert world.expect_rejection(task_retry("again", 3)) == "rejected"

    world.cancel(2)
    world.propose(Purge(task_ids=(2,)))
    [(task, schedule)] = world.state.schedules()
    assert task.spec.paused
    assert schedule.next_wall_ms == next_ms
    assert schedule.last_run_state is TaskState.CANCELLED


def test_manual_run_keeps_next_fire_time() -> None:
    world = CronWorld(make_schedule("* * * * *"))
    for _ in range(2):
        assert world.accept(task_retry("now", SCHEDULE_ID)).first_task_id == 2
    assert not world.due(NOON + MINUTE)
    world.cancel(2)
    world.tick(NOON + MINUTE)
    assert world.run_times == [NOON + MINUTE]


def test_manual_run_requires_valid_invitation() -> None:
    world = CronWorld(make_schedule("* * * * *", invitation="gone"))
    assert world.expect_rejection(task_retry("now", SCHEDULE_ID)) == "rejected"


def outlive_retention(world: CronWorld) -> list[int]:
    """Let the retention period pass, and return the ids of the remaining tasks."""
    world.advance(world.state.settings.task_retention_ms + 1)
    world.propose(SetSettings(()))
    return [task.id for task in world.state.tasks.values()]


def test_last_run_is_retained_until_the_next_one_finishes() -> None:
    world = CronWorld(make_schedule("* * * * *"))
    world.tick(NOON + MINUTE, finish=False)
    world.run(2)
    assert outlive_retention(world) == [1, 2]

    world.tick(NOON + 2 * MINUTE, finish=False)
    assert outlive_retention(world) == [1, 2, 3]

    world.run(3)
    assert outlive_retention(world) == [1, 3]


def test_replacement_retains_last_run_until_cancelled() -> None:
    world = CronWorld(make_schedule("* * * * *", name="backup"))
    world.tick(NOON + MINUTE, finish=False)
    world.run(2)
    world.accept(make_replacement("0 * * * *"))
    assert outlive_retention(world) == [2, 3]
    world.cancel(3)
    assert outlive_retention(world) == []
