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
from tests.raftd.base.dates import AUTUMN, BERLIN, SPRING, ms
from tests.raftd.scheduler.world import BOOTSTRAP, SchedulerWorld, graph, resubmission, submission
from tests.support import EFFORT

MINUTE = 60_000
HOUR = 60 * MINUTE
NOON = ms("2027-01-04T12:00Z")


def new_schedule(cron: str, wall_ms: int = NOON, invitation: str = "", **fields: Any) -> Submit:
    spec = TaskSpec("noop", cron=cron, **fields)
    first = Schedule(wall_ms, next(fire_times(cron, spec.timezone, wall_ms)), invitation)
    return replace(submission("schedule", spec), schedule=first, payload_locations=("n1",))


class CronWorld(SchedulerWorld):
    """A world with the schedule t1.

    Attributes:
        wall_clock: the dates of its runs so far.
        events: its events and their messages.
    """

    def __init__(self, command: Submit) -> None:
        super().__init__(["n1"])
        self.accept(command)
        self.wall_clock: list[int] = []
        self.events: list[tuple[str, str]] = []

    def due(self, wall_ms: int) -> list[Command]:
        return list(due_commands(self.state, wall_ms, self.now_ms, frozenset()))

    def commit(self, commands: list[Command], *, ends: bool = True) -> None:
        """Apply commands. With ``ends``, immediately finish and purge the run that they create."""
        if not commands:
            return
        self.apply(*commands)
        for change in self.last_effects(TaskChanged):
            if change.task.id == 1:
                self.events.append((change.change, change.message))
            else:
                self.wall_clock.append(change.task.spec.scheduled_wall_ms)
                if ends:
                    self.cancel(change.task.id)
                    self.do(Purge((change.task.id,)))

    def tick(self, *dates_ms: int, ends: bool = True) -> None:
        """Run a leader's planner at each of these wall-clock times."""
        for wall_ms in dates_ms:
            self.commit(self.due(wall_ms), ends=ends)

    @property
    def merged(self) -> int:
        return sum(int(message.partition("coalesced: ")[2] or 0) for _, message in self.events)


def test_a_schedule_does_not_start_or_expire_and_its_run_is_a_copy_with_the_date() -> None:
    world = CronWorld(new_schedule("30 * * * *", name="backup", queue_timeout_ms=5))
    world.later(HOUR)
    assert not world.plan()
    assert queries.count_tasks(world.state).pending == 0
    assert not world.due(NOON + 30 * MINUTE - 1)
    world.tick(NOON + 30 * MINUTE + 200, ends=False)
    world.place()
    assert (world.task(1).state, world.task(2).spec.name) == (TaskState.SCHEDULED, "backup")
    assert queries.build_assignment(world.task(2)).env == {"RAFTD_SCHEDULED_AT": "2027-01-04T12:30:00Z"}


def test_a_paused_schedule_skips_its_times() -> None:
    world = CronWorld(new_schedule("* * * * *"))
    world.do(SetPaused(True, 1))
    world.tick(NOON + MINUTE, NOON + 2 * MINUTE)
    assert "paused" in explain(world.state, world.task(1), world.now_ms).summary
    world.do(SetPaused(False, 1))
    world.tick(NOON + 2 * MINUTE + 5, NOON + 3 * MINUTE)
    assert (world.wall_clock, world.merged) == ([NOON + 3 * MINUTE], 0)


def test_times_that_pass_during_a_run_become_one_run_after_it() -> None:
    world = CronWorld(new_schedule("* * * * *"))
    world.tick(NOON + MINUTE, NOON + 2 * MINUTE, NOON + 3 * MINUTE, ends=False)
    world.expect_rejection(Fire(1, NOON + MINUTE, NOON + 2 * MINUTE))
    assert "t2" in explain(world.state, world.task(1), world.now_ms).summary
    world.run(2)
    world.tick(NOON + 4 * MINUTE + 5, NOON + 4 * MINUTE + 6)
    assert (world.wall_clock, world.merged) == ([NOON + MINUTE, NOON + 4 * MINUTE], 2)


@pytest.mark.parametrize("missed", [MAX_COALESCED, MAX_COALESCED + 1, MAX_COALESCED + 2, 10**8])
def test_after_a_long_downtime_the_run_has_the_latest_date(missed: int) -> None:
    world = CronWorld(new_schedule("*/2 * * * * *"))
    assert world.due(NOON + 2_000 * missed + 1_999) == [
        Fire(1, NOON, NOON + 2_000 * missed, NOON + 2_000 * missed + 2_000, min(missed - 1, MAX_COALESCED))
    ]


def test_a_command_with_another_last_date_or_without_a_later_date_is_refused() -> None:
    world = CronWorld(new_schedule("* * * * *"))
    world.expect_rejection(Fire(1, NOON - 1, NOON + MINUTE))
    world.expect_rejection(Fire(1, NOON, NOON))
    world.expect_rejection(Fire(1, NOON, NOON - 4 * HOUR))
    world.expect_rejection(Fire(1, NOON, NOON - 3 * HOUR, is_reset=True))
    world.cancel(1)
    world.expect_rejection(Fire(1, NOON, NOON + MINUTE))


@pytest.mark.parametrize("seed", range(3 * EFFORT))
def test_leaders_whose_clocks_differ_and_late_commands_give_each_time_one_run_or_count_it(seed: int) -> None:
    random, world = Random(seed), CronWorld(new_schedule("* * * * *"))
    proposed: list[Command] = []
    for now_ms in range(NOON, NOON + 10 * HOUR, 5 * MINUTE):
        proposed += world.due(now_ms + random.choice((0, 0, 900, -7 * MINUTE, 4 * MINUTE, -2 * HOUR)))
        world.commit([random.choice(proposed[-4:]) for _ in range(random.randrange(3)) if proposed])
    assert len(world.wall_clock) > 10
    assert world.wall_clock == sorted(set(world.wall_clock))
    assert len(world.wall_clock) + world.merged == (world.wall_clock[-1] - NOON) // MINUTE


@pytest.mark.parametrize(("night", "date"), [(SPRING, "01:00"), (AUTUMN, "00:30")])
def test_a_time_that_is_skipped_or_repeated_when_clocks_change_gets_one_run(night: str, date: str) -> None:
    start_ms = ms(f"{night}T00:00Z") - 2 * HOUR
    world = CronWorld(new_schedule("30 2 * * *", start_ms, timezone=BERLIN))
    world.tick(*range(start_ms, start_ms + 8 * HOUR, MINUTE))
    assert world.wall_clock == [ms(f"{night}T{date}Z")]


def test_after_a_clock_that_was_far_ahead_the_schedule_goes_on_without_the_date_of_that_run() -> None:
    world = CronWorld(new_schedule("0 * * * *"))
    world.tick(NOON + 4 * HOUR)
    assert not world.due(NOON + HOUR), "three hours ahead are not too many"
    world.tick(NOON + 5)
    assert (world.events[-1][0], len(world.wall_clock)) == ("reset", 1)
    world.tick(*range(NOON, NOON + 6 * HOUR, HOUR))
    assert [(wall_ms - NOON) // HOUR for wall_ms in world.wall_clock] == [4, 1, 2, 3, 5]


def test_a_leader_whose_clock_was_never_set_does_not_cause_a_second_run() -> None:
    world = CronWorld(new_schedule("0 13 * * *"))
    world.tick(NOON + HOUR, 5_000, NOON + 2 * HOUR, NOON + 25 * HOUR)
    assert world.wall_clock == [NOON + HOUR, NOON + 25 * HOUR]


def test_a_schedule_that_the_leader_cannot_read_fails_with_the_reason() -> None:
    command = new_schedule("* * * * *")
    world = CronWorld(replace(command, spec=replace(command.spec, timezone="Mars/Olympus")))
    world.tick(NOON + MINUTE)
    assert world.task(1).state is TaskState.FAILED
    assert "Mars/Olympus" in describe_reason(world.task(1).reason)


def test_a_run_is_created_although_the_queue_is_full_and_finds_the_payload_of_its_schedule() -> None:
    payload = BlobRef("a1" * 32, 5_000)
    world = CronWorld(new_schedule("* * * * *", payload_ref=payload))
    world.do(SetSettings((("max_queue", 1),)))
    world.submit()
    world.tick(NOON + MINUTE, NOON + 2 * MINUTE)
    assert len(world.wall_clock) == 2
    assert world.state.blob(payload.digest) is not None
    world.cancel(1)
    world.do(Purge((1,)))
    assert world.state.blob(payload.digest) is None


def test_many_schedules_that_are_due_together_are_fired_in_several_plans() -> None:
    world = SchedulerWorld(["n1"])
    world.apply(*[replace(new_schedule("* * * * *"), request_id=f"r{number}") for number in range(60)])
    first = {command.task_id or 0 for command in due_commands(world.state, NOON + MINUTE, 0, frozenset())}
    second = {command.task_id or 0 for command in due_commands(world.state, NOON + MINUTE, 0, first)}
    assert second
    assert sorted([*first, *second]) == list(range(1, 61))


def world_with_invitation(duration_ms: int) -> CronWorld:
    world = CronWorld(new_schedule("* * * * *", invitation="07" * 16, owner="anna"))
    world.do(Invite("anna", "submitter", b"\7" * 32, duration_ms))
    return world


def test_a_schedule_ends_with_its_invitation_even_if_the_name_is_invited_again() -> None:
    world = world_with_invitation(1_000)
    late = world.due(NOON + MINUTE)
    world.later(1_000)
    world.do(Invite("anna", "submitter", b"\1" * 32))
    world.commit(late)
    world.tick(NOON)
    assert (world.task(1).state, world.wall_clock) == (TaskState.CANCELLED, [])


def test_a_restored_schedule_waits_for_an_uncordoned_node_and_can_still_be_withdrawn() -> None:
    world = world_with_invitation(0)
    world.machine.apply_restore(world.state.applied_index + 1, replace(BOOTSTRAP, epoch=2), ())
    world.register("n1")
    assert not world.due(NOON + HOUR)
    world.set_eligibility("n1", Eligibility.READY)
    world.tick(NOON + HOUR)
    assert (world.wall_clock, world.merged) == ([NOON + HOUR], 59)
    world.apply(Invite("anna", "submitter", b"\1" * 32), RevokeInvitation("anna"))
    assert world.task(1).state is TaskState.CANCELLED


def test_a_schedule_has_no_dependencies_no_dependents_and_no_client() -> None:
    world = CronWorld(new_schedule("* * * * *"))
    other = world.submit()
    new = replace(new_schedule("* * * * *"), request_id="new")
    changes: list[dict[str, Any]] = [{"delay_ms": 1}, {"client": "c"}, {"inputs": (f"t{other}:a",)}]
    commands: list[Command] = [
        replace(new, array=ArrayRange(0, 1)),
        replace(new, after=(Dependency(other),)),
        replace(new, schedule=None),
        *[replace(new, spec=replace(new.spec, **change)) for change in changes],
        submission("new", TaskSpec("noop", timezone=BERLIN)),
        submission("new", TaskSpec("noop"), after=(Dependency(1),)),
        submission("new", TaskSpec("noop", inputs=("t1:a",))),
        graph("new", GraphTask(new.spec)),
    ]
    for command in commands:
        assert world.expect_rejection(command) == "invalid_request"
    world.cancel(1)
    world.expect_rejection(resubmission("new", 1))


def test_an_owner_has_a_quarter_of_the_schedules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "MAX_SCHEDULES", 4)
    world = CronWorld(new_schedule("* * * * *", owner="sam"))

    def schedule_of(owner: str) -> Submit:
        return replace(new_schedule("* * * * *", owner=owner), request_id=world.new_request_id())

    world.do(*world.due(NOON + MINUTE))
    assert world.expect_rejection(schedule_of("sam")) == "rejected"
    world.cancel(1)
    ids = {owner: world.accept(schedule_of(owner)).first_task_id for owner in ("sam", "bob", "ada", "eve")}
    refusal = world.do(schedule_of("anna"))
    assert isinstance(refusal, Rejection)
    assert f"t{ids['ada']} of ada" in refusal.message


def replacement(cron: str, wall_ms: int = NOON, **fields: Any) -> Submit:
    return replace(
        new_schedule(cron, wall_ms, **{"name": "backup"} | fields), request_id="new", replaces=True
    )


def test_an_owner_has_one_schedule_with_each_name() -> None:
    world = CronWorld(new_schedule("* * * * *", name="backup"))
    assert world.expect_rejection(replace(replacement("0 * * * *"), replaces=False)) == "rejected"
    assert world.expect_rejection(replacement("0 * * * *", name="")) == "invalid_request"
    assert world.expect_rejection(replacement("0 * * * *", delay_ms=1)) == "invalid_request"
    world.accept(replacement("0 * * * *", owner="sam"))
    assert [task.id for task, _ in world.state.schedules()] == [1, 2]


@pytest.mark.parametrize(("cron", "next_ms"), [("* * * * *", NOON + MINUTE), ("0 * * * *", NOON + HOUR)])
def test_a_replacement_takes_over_the_run_the_pause_and_a_due_time(cron: str, next_ms: int) -> None:
    world = CronWorld(new_schedule("* * * * *", name="backup"))
    world.do(SetPaused(True, 1))
    world.accept(resubmission("now", 1))
    assert not world.state.tasks[2].spec.paused
    for _ in range(2):
        assert world.accept(replacement(cron, NOON + MINUTE)).first_task_id == 3
    assert describe_reason(world.state.tasks[1].reason) == "replaced by t3"
    assert world.expect_rejection(resubmission("again", 3)) == "rejected"
    world.cancel(2)
    world.do(Purge((2,)))
    [(task, schedule)] = world.state.schedules()
    assert (task.spec.paused, schedule.next_wall_ms, schedule.last_run_state) == (
        True,
        next_ms,
        TaskState.CANCELLED,
    )


def test_a_retry_of_a_schedule_moves_no_date_and_needs_its_invitation() -> None:
    world = CronWorld(new_schedule("* * * * *"))
    for _ in range(2):
        assert world.accept(resubmission("now", 1)).first_task_id == 2
    assert not world.due(NOON + MINUTE)
    world.cancel(2)
    world.tick(NOON + MINUTE)
    assert world.wall_clock == [NOON + MINUTE]
    assert (
        CronWorld(new_schedule("* * * * *", invitation="gone")).expect_rejection(resubmission("now", 1))
        == "rejected"
    )


def outlive_retention(world: CronWorld) -> list[int]:
    """Let the retention period pass, and return the ids of the remaining tasks."""
    world.later(world.state.settings.task_retention_ms + 1)
    world.do(SetSettings(()))
    return [task.id for task in world.state.tasks.values()]


def test_last_run_is_retained_until_the_next_one_finishes() -> None:
    world = CronWorld(new_schedule("* * * * *"))
    world.tick(NOON + MINUTE, ends=False)
    world.run(2)
    assert outlive_retention(world) == [1, 2]
    world.tick(NOON + 2 * MINUTE, ends=False)
    assert outlive_retention(world) == [1, 2, 3]
    world.run(3)
    assert outlive_retention(world) == [1, 3]


def test_last_run_is_retained_by_a_replacement_until_that_is_cancelled() -> None:
    world = CronWorld(new_schedule("* * * * *", name="backup"))
    world.tick(NOON + MINUTE, ends=False)
    world.run(2)
    world.accept(replacement("0 * * * *"))
    assert outlive_retention(world) == [2, 3]
    world.cancel(3)
    assert outlive_retention(world) == []
