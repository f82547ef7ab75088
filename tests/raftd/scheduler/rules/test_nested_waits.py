"""Tests for nested waits: while a task waits for others, its node gains an extra slot.

``world.wait(*ids)`` replaces the set of waiting tasks, so ``world.wait()`` resumes them all. Node n1 has one slot
unless stated otherwise. ``node.executing`` has one item per slot: ``(None,)`` is a single idle slot.
"""

from __future__ import annotations

import pytest

from raftd.scheduler.planning.planner import InFlight
from raftd.scheduler.reads.explain import explain
from raftd.scheduler.state.commands import Occupy, OccupyNew, SetWaiting, Vacate
from raftd.scheduler.state.model import AttemptOutcome, TaskSpec, TaskState
from raftd.scheduler.state.replies import Rejection
from raftd.spec.records import FencingToken
from tests.raftd.scheduler.world import SchedulerWorld, submission


def test_waiting_task_lends_its_slot() -> None:
    world = SchedulerWorld(["n1"])
    outer = world.submit()
    world.place()
    inner, other = world.submit(), world.submit()
    world.place()
    assert world.executing() == {("n1", 0): outer}

    world.wait(outer)
    assert world.free() == {"n1": 1}
    explanation = explain(world.state, world.task(outer), world.now_ms)
    assert "waiting for other tasks" in explanation.summary

    world.place()
    assert world.executing() == {("n1", 0): outer, ("n1", 1): inner}
    assert world.free() == {}
    assert world.queue() == [other]


def test_recursion_completes_on_single_slot() -> None:
    world = SchedulerWorld(["n1"])
    chain = []
    for _ in range(5):
        chain.append(world.submit())
        world.place()
        world.wait(*chain)
    while chain:
        world.vacate(chain.pop())
        world.wait(*chain[:-1])  # the finished task's parent resumes

    node = world.state.nodes["n1"]
    assert node.executing == (None,)
    assert node.waiting == ()
    assert node.added_slots == 0


def test_nothing_starts_while_lent_slot_is_still_in_use() -> None:
    world = SchedulerWorld(["n1"])
    outer = world.submit()
    world.place()
    world.wait(outer)
    inner, later = world.submit(), world.submit()
    world.place()

    world.wait()  # the outer task resumes before the inner one finishes
    assert world.free() == {}

    world.vacate(outer)
    # The inner task still uses the only slot.
    assert world.free() == {}

    node = world.state.nodes["n1"]
    assert world.expect_rejection(Occupy(later, "n1", node.incarnation, slot=0)) == "rejected"
    assert world.plan() == ()

    world.vacate(inner)
    world.place()
    assert world.executing() == {("n1", 0): later}


def test_plan_does_not_use_added_slot_twice() -> None:
    world = SchedulerWorld(["n1"], slots=2)
    first, second = world.submit(), world.submit()
    world.place()
    world.wait(first)
    tasks = [world.submit() for _ in range(3)]

    in_flight = InFlight()
    commands = world.plan(in_flight)
    assert commands == (Occupy(tasks[0], "n1", incarnation=1, slot=2),)
    in_flight.add(commands)
    assert world.plan(in_flight) == ()

    world.vacate(second)
    assert world.plan(in_flight) == (Occupy(tasks[1], "n1", incarnation=1, slot=1),)


def test_multi_slot_task_lends_all_slots() -> None:
    world = SchedulerWorld(["n1"], slots=3)
    outer = world.submit(slots=3)
    world.place()
    inner = world.submit(slots=3)
    world.wait(outer)
    world.place()

    assert world.executing() == {("n1", slot): outer if slot < 3 else inner for slot in range(6)}


def test_prefetch_behind_waiting_task_is_rejected() -> None:
    """Prefetching could deadlock: the child would wait for the slot, and the slot's task for the child."""
    world = SchedulerWorld(["n1"])
    outer, inner = world.submit(), world.submit()
    world.occupy(outer)
    world.wait(outer)
    assert world.expect_rejection(Occupy(inner, "n1", incarnation=1, slot=0, prefetch=True)) == "rejected"


def test_task_prefetched_behind_waiting_task_can_be_retracted() -> None:
    world = SchedulerWorld(["n1"])
    outer, inner = world.submit(), world.submit()
    world.occupy(outer)
    world.prefetch(inner)
    world.wait(outer)
    world.vacate(inner, AttemptOutcome.RETRACTED)
    world.place()

    assert world.executing() == {("n1", 0): outer, ("n1", 1): inner}


@pytest.mark.parametrize("is_restart", [True, False], ids=["restart", "loss"])
def test_node_restart_or_loss_removes_added_slots(is_restart: bool) -> None:
    world = SchedulerWorld(["n1"])
    outer = world.submit()
    world.place()
    world.wait(outer)
    inner = world.submit()
    world.place()

    if is_restart:
        world.register("n1", incarnation=2)
    else:
        world.lose_node("n1")

    node = world.state.nodes["n1"]
    assert node.executing == (None,)
    assert node.waiting == ()
    assert node.added_slots == 0
    assert {world.task(task_id).state for task_id in (outer, inner)} == {TaskState.PENDING}


def test_finishing_waiting_task_removes_its_added_slot() -> None:
    world = SchedulerWorld(["n1"])
    outer = world.submit()
    world.place()
    world.wait(outer)
    world.vacate(outer, AttemptOutcome.CRASHED)
    assert world.state.nodes["n1"].executing == (None,)


def test_stale_set_waiting_has_no_effect() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.place()
    unknown_attempt = FencingToken(epoch=9, counter=9)
    world.propose(SetWaiting("n1", incarnation=1, attempts=(unknown_attempt,)))

    assert world.free() == {}
    assert (
        world.expect_rejection(SetWaiting("n1", incarnation=2, attempts=(world.attempt(task_id).token,)))
        == "incarnation_lost"
    )
    assert world.expect_rejection(SetWaiting("n9", incarnation=1, attempts=())) == "node_not_found"


def test_occupy_is_rejected_for_slot_removed_in_same_entry() -> None:
    """The leader may place a task on an added slot before it learns that the waiting task has finished."""
    world = SchedulerWorld(["n1"])
    outer = world.submit()
    world.place()
    world.wait(outer)

    attempt = world.attempt(outer)
    result = world.apply(
        Vacate(outer, attempt.number, attempt.token, AttemptOutcome.SUCCEEDED),
        submission("a", TaskSpec("noop")),
        submission("b", TaskSpec("noop")),
        # `position` refers to a submission in this entry. Slot 1 is the added one.
        OccupyNew(position=1, offset=0, node="n1", incarnation=1, slot=0),
        OccupyNew(position=2, offset=0, node="n1", incarnation=1, slot=1),
    )
    *earlier_replies, added_slot_reply = result.replies
    assert not any(isinstance(reply, Rejection) for reply in earlier_replies)
    assert isinstance(added_slot_reply, Rejection)


def test_attempt_times_never_overlap_on_recreated_slot() -> None:
    world = SchedulerWorld(["n1"])
    outer = world.submit()
    world.place()

    start_ms = world.now_ms
    attempts = []
    for _ in range(2):
        world.wait(outer)
        inner = world.submit()
        world.place()
        world.now_ms += 100
        world.vacate(inner, started_at_ms=start_ms)  # a late message makes the leader compute a wrong start
        world.wait()
        attempts.append(world.task(inner).attempts[-1])
    assert attempts[0].finished_at_ms <= attempts[1].started_at_ms


def test_recorded_times_on_added_slot_do_not_predate_restart() -> None:
    """A report that reaches a new leader can date an attempt too early."""
    world = SchedulerWorld(["n1"])
    outer, inner = world.submit(), world.submit()
    for incarnation in (2, 3):
        world.register("n1", incarnation)
        world.advance(60_000)
        world.occupy(outer)
        world.wait(outer)
        world.place()
    restarted_at_ms = world.attempt(inner).occupied_at_ms - 60_000

    world.vacate(inner, started_at_ms=restarted_at_ms - 10)

    assert world.attempt(inner).started_at_ms >= restarted_at_ms
