"""Submitting, replacing, triggering and revoking schedules.

A schedule is a template task, and each firing creates a task called a run. ``CronWorld`` has one schedule,
``SCHEDULE_ID``, submitted at ``NOON`` (2027-01-04, UTC) by default. ``due`` returns what a leader would propose at
a wall-clock time in milliseconds. ``tick`` also commits that, records the fire time in ``run_times``, and finishes
and purges the run. ``start_run`` leaves the run unfinished. ``advance`` moves only cluster time. Retrying a
schedule (``task_retry``) triggers a manual run.
"""

from typing import Any

import pytest
from msgspec.structs import replace

from raftd.scheduler.rules import schedules
from raftd.scheduler.state.commands import (
    Command,
    GraphTask,
    Invite,
    Purge,
    RevokeInvitation,
    SetPaused,
    SetSettings,
    Submit,
)
from raftd.scheduler.state.model import Dependency, Eligibility, TaskSpec, TaskState
from raftd.scheduler.state.replies import Rejection
from raftd.spec.arrays import ArrayRange
from raftd.spec.reason_messages import describe_reason
from raftd.spec.records import BlobRef
from tests.raftd.base.dates import BERLIN
from tests.raftd.leader.cron_world import HOUR, MINUTE, NOON, SCHEDULE_ID, CronWorld, make_schedule
from tests.raftd.scheduler.world import BOOTSTRAP, graph, submission, task_retry


def test_options_incompatible_with_schedules_are_rejected() -> None:
    world = CronWorld(make_schedule("* * * * *"))
    other = world.submit()
    new = replace(make_schedule("* * * * *"), request_id="new")
    commands: list[Command] = [
        # Invalid schedules.
        replace(new, array=ArrayRange(first_index=0, last_index=1)),
        replace(new, after=(Dependency(other),)),
        replace(new, schedule=None),
        replace(new, spec=replace(new.spec, delay_ms=1)),
        replace(new, spec=replace(new.spec, client="c")),
        replace(new, spec=replace(new.spec, inputs=(f"t{other}:a",))),
        # An ordinary task can neither have a time zone nor depend on a schedule.
        submission("new", TaskSpec("noop", timezone=BERLIN)),
        submission("new", TaskSpec("noop"), after=(Dependency(SCHEDULE_ID),)),
        submission("new", TaskSpec("noop", inputs=(f"t{SCHEDULE_ID}:a",))),
        # A task graph cannot contain a schedule.
        graph("new", GraphTask(new.spec)),
    ]

    for command in commands:
        assert world.expect_rejection(command) == "invalid_request"


def test_owner_is_limited_to_quarter_of_max_schedules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "MAX_SCHEDULES", 4)
    world = CronWorld(make_schedule("* * * * *", owner="sam"))

    def make_owned_schedule(owner: str) -> Submit:
        return replace(make_schedule("* * * * *", owner=owner), request_id=world.new_request_id())

    # sam's schedule fills the quota of one, even after it has fired.
    world.propose(*world.due(NOON + MINUTE))
    assert world.expect_rejection(make_owned_schedule("sam")) == "rejected"

    # Cancelling frees the quota. Four owners then reach the cluster's limit.
    world.cancel(SCHEDULE_ID)
    ids = {
        owner: world.accept(make_owned_schedule(owner)).first_task_id
        for owner in ("sam", "bob", "ada", "eve")
    }
    rejection = world.propose(make_owned_schedule("anna"))
    assert isinstance(rejection, Rejection)
    # The message cites the owner with the most schedules; ties are broken by name.
    assert f"t{ids['ada']} of ada" in rejection.message


def make_replacement(cron: str, wall_ms: int = NOON, **fields: Any) -> Submit:
    """Return the command that replaces the schedule of the same name, by default "backup"."""
    fields.setdefault("name", "backup")
    return replace(make_schedule(cron, wall_ms, **fields), request_id="new", replaces=True)


def test_schedule_names_are_unique_per_owner() -> None:
    world = CronWorld(make_schedule("* * * * *", name="backup"))
    assert world.expect_rejection(replace(make_replacement("0 * * * *"), replaces=False)) == "rejected"

    other_id = world.accept(make_replacement("0 * * * *", owner="sam")).first_task_id
    assert [task.id for task, _ in world.state.schedules()] == [SCHEDULE_ID, other_id]


def test_invalid_replacement_keeps_schedule() -> None:
    world = CronWorld(make_schedule("* * * * *", name="backup"))
    assert world.expect_rejection(make_replacement("0 * * * *", name="")) == "invalid_request"
    assert world.expect_rejection(make_replacement("0 * * * *", delay_ms=1)) == "invalid_request"
    assert [task.id for task, _ in world.state.schedules()] == [SCHEDULE_ID]


@pytest.mark.parametrize(
    ("cron", "next_ms"),
    [
        pytest.param("* * * * *", NOON + MINUTE, id="same timing stays due"),
        pytest.param("0 * * * *", NOON + HOUR, id="new timing"),
    ],
)
def test_replacement_inherits_run_pause_and_due_time(cron: str, next_ms: int) -> None:
    world = CronWorld(make_schedule("* * * * *", name="backup"))
    world.propose(SetPaused(paused=True, task_id=SCHEDULE_ID))
    run_id = world.accept(task_retry("now", SCHEDULE_ID)).first_task_id
    assert not world.task(run_id).spec.paused

    replacement = make_replacement(cron, NOON + MINUTE)
    new_id = world.accept(replacement).first_task_id
    assert world.accept(replacement).first_task_id == new_id, "a resent request is deduplicated"
    assert describe_reason(world.task(SCHEDULE_ID).reason) == f"replaced by t{new_id}"
    # The inherited run is unfinished, and runs cannot overlap.
    assert world.expect_rejection(task_retry("again", new_id)) == "rejected"

    world.cancel(run_id)
    world.propose(Purge(task_ids=(run_id,)))
    [(task, schedule)] = world.state.schedules()
    assert task.spec.paused
    assert schedule.next_wall_ms == next_ms
    assert schedule.last_run_state is TaskState.CANCELLED


def test_manual_run_keeps_next_fire_time() -> None:
    world = CronWorld(make_schedule("* * * * *"))
    run_now = task_retry("now", SCHEDULE_ID)
    run_id = world.accept(run_now).first_task_id
    assert world.accept(run_now).first_task_id == run_id, "a resent request is deduplicated"
    assert not world.due(NOON + MINUTE), "runs cannot overlap"

    world.cancel(run_id)
    world.tick(NOON + MINUTE)
    assert world.run_times == [NOON + MINUTE]


def test_manual_run_requires_valid_invitation() -> None:
    world = CronWorld(make_schedule("* * * * *", invitation="gone"))
    assert world.expect_rejection(task_retry("now", SCHEDULE_ID)) == "rejected"


def test_cancelled_schedule_cannot_be_run_manually() -> None:
    world = CronWorld(make_schedule("* * * * *"))
    world.cancel(SCHEDULE_ID)
    world.expect_rejection(task_retry("new", SCHEDULE_ID))


SECOND_INVITATION = Invite(name="anna", role="submitter", token_digest=b"\1" * 32)


def make_world_with_invitation(duration_ms: int) -> CronWorld:
    """Return a world whose schedule was submitted under an invitation for anna."""
    token_digest = b"\7" * 32
    invitation_id = token_digest[:16].hex()
    world = CronWorld(make_schedule("* * * * *", invitation=invitation_id, owner="anna"))
    world.propose(Invite("anna", "submitter", token_digest, duration_ms))
    return world


def test_expired_invitation_cancels_schedule_despite_reinvite() -> None:
    world = make_world_with_invitation(duration_ms=1_000)
    delayed_commands = world.due(NOON + MINUTE)
    world.advance(1_000)
    world.propose(SECOND_INVITATION)
    world.commit(delayed_commands)  # proposed before the expiry, applied after it
    world.tick(NOON)  # nothing is due, but the leader notices the expiry

    assert world.task(SCHEDULE_ID).state == TaskState.CANCELLED
    assert world.run_times == []


def test_restored_schedule_waits_for_uncordon_and_stays_revocable() -> None:
    """A cluster restored from a backup cordons its nodes, because the original may still be running."""
    world = make_world_with_invitation(duration_ms=0)  # never expires
    world.machine.apply_restore(world.state.applied_index + 1, replace(BOOTSTRAP, epoch=2), stored_blobs=())
    world.register("n1")
    assert not world.due(NOON + HOUR)

    world.set_eligibility("n1", Eligibility.READY)
    world.tick(NOON + HOUR)
    assert world.run_times == [NOON + HOUR]
    assert world.coalesced_count == 59  # 12:01 to 12:59

    world.apply(SECOND_INVITATION, RevokeInvitation("anna"))
    assert world.task(SCHEDULE_ID).state is TaskState.CANCELLED


def test_payload_outlives_purged_runs_until_schedule_is_purged() -> None:
    payload = BlobRef("a1" * 32, size_bytes=5_000)
    world = CronWorld(make_schedule("* * * * *", payload_ref=payload))
    world.tick(NOON + MINUTE, NOON + 2 * MINUTE)
    assert len(world.run_times) == 2
    assert world.state.blob(payload.digest) is not None
    world.cancel(SCHEDULE_ID)
    world.propose(Purge((SCHEDULE_ID,)))
    assert world.state.blob(payload.digest) is None


def outlive_retention(world: CronWorld) -> list[int]:
    """Let the retention period pass, and return the ids of the remaining tasks."""
    world.advance(world.state.settings.task_retention_ms + 1)
    world.propose(SetSettings(()))  # a no-op, because tasks are evicted only when an entry is applied
    return [task.id for task in world.state.tasks.values()]


def test_last_run_is_retained_until_the_next_one_finishes() -> None:
    world = CronWorld(make_schedule("* * * * *"))
    first_run = world.start_run(NOON + MINUTE)
    world.run(first_run)
    assert outlive_retention(world) == [SCHEDULE_ID, first_run]

    second_run = world.start_run(NOON + 2 * MINUTE)
    assert outlive_retention(world) == [SCHEDULE_ID, first_run, second_run]

    world.run(second_run)
    assert outlive_retention(world) == [SCHEDULE_ID, second_run]


def test_replacement_retains_last_run_until_cancelled() -> None:
    world = CronWorld(make_schedule("* * * * *", name="backup"))
    run_id = world.start_run(NOON + MINUTE)
    world.run(run_id)
    new_id = world.accept(make_replacement("0 * * * *")).first_task_id
    assert outlive_retention(world) == [run_id, new_id]
    world.cancel(new_id)
    assert outlive_retention(world) == []
