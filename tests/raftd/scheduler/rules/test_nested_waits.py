"""Tests for nested waits: while a task waits for others, its node gains an extra slot."""

from __future__ import annotations

from raftd.scheduler.planning.planner import InFlight
from raftd.scheduler.reads.explain import explain
from raftd.scheduler.state.commands import Occupy, OccupyNew, SetWaiting, Vacate
from raftd.scheduler.state.model import AttemptOutcome, TaskSpec, TaskState
from raftd.scheduler.state.replies import Rejection
from raftd.spec.records import FencingToken
from tests.raftd.scheduler.world import SchedulerWorld, submission


def test_another_task_runs_in_the_place_of_a_waiting_one() -> None:
    world = SchedulerWorld(["n1"])
    outer = world.submit()
    world.place()
    inner, other = world.submit(), world.submit()
    world.place()
    assert world.executing() == {("n1", 0): outer}
    world.wait(outer)
    assert world.free() == {"n1": 1}
    explanation = explain(world.state, world.task(outer), world.now_ms)
    assert (
        explanation.summary == f"t{outer} is running on n1, slot 0, attempt 1, and is waiting for other tasks"
    )
    world.place()
    assert world.executing() == {("n1", 0): outer, ("n1", 1): inner}
    assert world.free() == {}
    assert world.queue() == [other]


def test_recursion_ends_with_one_slot() -> None:
    world = SchedulerWorld(["n1"])
    chain = []
    for _ in range(5):
        chain.append(world.submit())
        world.place()
        world.wait(*chain)
    while chain:
        world.end(chain.pop())
        world.wait(*chain[:-1])
    node = world.state.nodes["n1"]
    assert (node.executing, node.waiting, node.added_slots) == ((None,), (), 0)


def test_nothing_starts_until_a_task_that_goes_on_has_its_slot_back() -> None:
    """The outer task waits, and the inner task runs in its place. The outer one goes on before the inner one ends."""
    world = SchedulerWorld(["n1"])
    outer = world.submit()
    world.place()
    world.wait(outer)
    inner, later = world.submit(), world.submit()
    world.place()
    world.wait()  # without arguments: no task waits any more
    assert world.free() == {}
    world.end(outer)
    assert world.free() == {}, "the inner task still uses the only slot"
    node = world.state.nodes["n1"]
    assert world.expect_rejection(Occupy(later, "n1", node.incarnation, 0)) == "rejected"
    assert world.plan() == ()
    world.end(inner)
    world.place()
    assert world.executing() == {("n1", 0): later}


def test_a_plan_does_not_use_an_added_slot_twice() -> None:
    world = SchedulerWorld(["n1"], slots=2)
    first, second = world.submit(), world.submit()
    world.place()
    world.wait(first)
    tasks = [world.submit() for _ in range(3)]
    in_flight = InFlight()
    commands = world.plan(in_flight)
    assert commands == (Occupy(tasks[0], "n1", 1, 2),)
    in_flight.add(commands)
    assert world.plan(in_flight) == ()
    world.end(second)
    assert world.plan(in_flight) == (Occupy(tasks[1], "n1", 1, 1),)


def test_a_task_of_several_slots_lends_all_of_them() -> None:
    world = SchedulerWorld(["n1"], slots=3)
    outer = world.submit(slots=3)
    world.place()
    inner = world.submit(slots=3)
    world.wait(outer)
    world.place()
    assert world.executing() == {("n1", slot): outer if slot < 3 else inner for slot in range(6)}


def test_nothing_is_reserved_behind_a_waiting_task() -> None:
    """Both tasks could wait forever: the reserved one for the slot, and the one on the slot for the reserved one."""
    world = SchedulerWorld(["n1"])
    outer, inner = world.submit(), world.submit()
    world.occupy(outer)
    world.wait(outer)
    assert world.expect_rejection(Occupy(inner, "n1", 1, 0, prefetch=True)) == "rejected"


def test_a_task_that_was_reserved_behind_a_waiting_one_can_be_returned() -> None:
    world = SchedulerWorld(["n1"])
    outer, inner = world.submit(), world.submit()
    world.occupy(outer)
    world.prefetch(inner)
    world.wait(outer)
    world.end(inner, AttemptOutcome.RETRACTED)
    world.place()
    assert world.executing() == {("n1", 0): outer, ("n1", 1): inner}


def test_a_restart_and_a_loss_of_the_node_leave_no_added_slot() -> None:
    for is_restart in (True, False):
        world = SchedulerWorld(["n1"])
        outer = world.submit()
        world.place()
        world.wait(outer)
        inner = world.submit()
        world.place()
        if is_restart:
            world.register("n1", 2)
        else:
            world.lose("n1")
        node = world.state.nodes["n1"]
        assert (node.executing, node.waiting, node.added_slots) == ((None,), (), 0)
        assert {world.task(one).state for one in (outer, inner)} == {TaskState.PENDING}


def test_the_end_of_a_waiting_task_removes_its_added_slot() -> None:
    world = SchedulerWorld(["n1"])
    outer = world.submit()
    world.place()
    world.wait(outer)
    world.end(outer, AttemptOutcome.CRASHED)
    assert world.state.nodes["n1"].executing == (None,)


def test_old_attempts_and_incarnations_do_not_wait() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit()
    world.place()
    world.do(SetWaiting("n1", 1, (FencingToken(9, 9),)))
    assert world.free() == {}
    assert world.expect_rejection(SetWaiting("n1", 2, (world.attempt(task_id).token,))) == "incarnation_lost"
    assert world.expect_rejection(SetWaiting("n9", 1, ())) == "node_not_found"


def test_an_entry_that_ends_a_waiting_task_does_not_start_two_others() -> None:
    """While the outer task waits, its node has a second slot. This slot disappears when the outer task ends.

    The leader can propose to start a task on the second slot before it knows that the outer task has ended. Here, one
    entry ends the outer task, starts task a on the first slot, and starts task b on the second. The last is refused.
    """
    world = SchedulerWorld(["n1"])
    outer = world.submit()
    world.place()
    world.wait(outer)
    attempt = world.attempt(outer)
    outcome = world.apply(
        Vacate(outer, attempt.number, attempt.token, AttemptOutcome.SUCCEEDED),
        submission("a", TaskSpec("noop")),
        submission("b", TaskSpec("noop")),
        OccupyNew(1, 0, "n1", 1, 0),
        OccupyNew(2, 0, "n1", 1, 1),
    )
    assert [isinstance(reply, Rejection) for reply in outcome.replies] == [False, False, False, False, True]


def test_attempts_on_an_added_slot_never_overlap_although_it_was_removed_between_them() -> None:
    world = SchedulerWorld(["n1"])
    outer = world.submit()
    world.place()
    began_ms, runs = world.now_ms, []
    for _ in range(2):
        world.wait(outer)
        inner = world.submit()
        world.place()
        world.now_ms += 100
        world.end(inner, started_at_ms=began_ms)  # a late message makes the leader compute a wrong start
        world.wait()
        runs.append(world.task(inner).attempts[-1])
    assert runs[0].finished_at_ms <= runs[1].started_at_ms
