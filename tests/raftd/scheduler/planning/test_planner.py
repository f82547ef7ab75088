"""Tests for which tasks the planner places, and in what order.

By default, a node has one slot, and a task goes to the node with the smallest fraction of busy slots, with ties broken
by name. ``plan`` returns the leader's next commands, and ``place`` also applies them. ``InFlight`` holds the commands
that are proposed but not yet applied.
"""

from hypothesis import given
from hypothesis import strategies as st

from raftd.scheduler.planning.planner import (
    InFlight,
    Observations,
    PlanningView,
    next_wakeup_ms,
    plan,
)
from raftd.scheduler.state.commands import (
    Command,
    Occupy,
)
from raftd.scheduler.state.model import AttemptOutcome
from raftd.scheduler.state.replies import Rejection
from raftd.scheduler.state.task_class import classify
from raftd.spec.settings import Placement, Settings
from tests.raftd.scheduler.world import SchedulerWorld


def placements(commands: tuple[Command, ...]) -> list[tuple[int, str, int]]:
    """Return the (task id, node, slot) of each placement."""
    return [
        (command.task_id, command.node, command.slot) for command in commands if isinstance(command, Occupy)
    ]


def test_plan_is_empty_when_idle() -> None:
    world = SchedulerWorld(["n1"])
    assert world.plan() == ()
    world.submit()
    world.place()
    assert world.plan() == ()


def test_tasks_are_spread_across_nodes() -> None:
    world = SchedulerWorld(["n1", "n2", "n3"], slots=2)
    tasks = [world.submit() for _ in range(7)]
    assert placements(world.plan()) == [
        (tasks[0], "n1", 0),
        (tasks[1], "n2", 0),
        (tasks[2], "n3", 0),
        (tasks[3], "n1", 1),
        (tasks[4], "n2", 1),
        (tasks[5], "n3", 1),
    ]


def test_node_with_more_slots_gets_more_tasks() -> None:
    world = SchedulerWorld()
    world.register("n1", slots=1)
    world.register("n2", slots=4)
    for _ in range(3):
        world.submit()
    assert [node for _, node, _ in placements(world.plan())] == ["n1", "n2", "n2"]


def test_higher_priority_goes_first_across_kinds() -> None:
    world = SchedulerWorld(["n1"], slots=3)
    world.submit("noop", priority=1)
    high = world.submit("sleep", priority=9)
    middle = world.submit("render-tile", priority=5)
    later_high = world.submit("noop", priority=9)
    assert [task_id for task_id, _, _ in placements(world.plan())] == [high, later_high, middle]


def test_unplaceable_task_does_not_block_others() -> None:
    world = SchedulerWorld()
    world.register("n1", kinds=("gpu", "noop"))
    world.register("n2", kinds=("noop",))
    blocked = world.submit("gpu", priority=9)
    world.lose_node("n1")  # the only node that offers the kind "gpu"

    runnable = world.submit("noop")
    assert placements(world.plan()) == [(runnable, "n2", 0)]
    assert world.queue() == [blocked, runnable]


def test_task_runs_only_on_nodes_with_its_kind() -> None:
    world = SchedulerWorld()
    world.register("n1", kinds=("sleep",), slots=2)
    world.register("n2", kinds=("noop", "sleep"), slots=2)
    world.register("n3", kinds=("noop",), slots=2)
    sleeps = [world.submit("sleep") for _ in range(5)]
    noops = [world.submit("noop") for _ in range(5)]

    placed = placements(world.plan())
    assert len(placed) == 6
    assert {node for task_id, node, _ in placed if task_id in sleeps} <= {"n1", "n2"}
    assert {node for task_id, node, _ in placed if task_id in noops} <= {"n2", "n3"}
    assert sleeps[0] in [task_id for task_id, _, _ in placed]


def test_commands_in_flight_are_not_proposed_again() -> None:
    world = SchedulerWorld(["n1", "n2"], slots=2)
    for _ in range(4):
        world.submit()

    in_flight = InFlight()
    first = world.plan(in_flight, max_commands=3)
    in_flight.add(first)
    second = world.plan(in_flight)
    in_flight.add(second)

    assert world.plan(in_flight) == ()
    assert len({task_id for task_id, _, _ in placements(first + second)}) == 4
    assert len({(node, slot) for _, node, slot in placements(first + second)}) == 4

    world.apply(*first, *second)
    in_flight.remove(first + second)
    assert in_flight == InFlight()
    assert world.plan(in_flight) == ()


def test_task_is_placed_when_backoff_expires() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit(retries=1)
    world.run(task_id, AttemptOutcome.FAILED)
    due_ms = world.task(task_id).not_before_ms
    assert world.plan() == ()
    assert next_wakeup_ms(world.state, world.now_ms) == due_ms

    world.advance(due_ms - world.now_ms)
    assert placements(world.plan()) == [(task_id, "n1", 0)]
    assert next_wakeup_ms(world.state, world.now_ms) is None
    world.place()
    assert world.executing() == {("n1", 0): task_id}


def test_due_retry_precedes_later_submissions() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit(retries=1)
    world.run(first, AttemptOutcome.FAILED)
    world.submit()
    world.advance(1_000)  # past the retry backoff
    assert [task_id for task_id, _, _ in placements(world.plan())] == [first]


def test_no_task_is_placed_on_disconnected_node() -> None:
    world = SchedulerWorld(["n1", "n2"])
    task_id = world.submit()
    observations = Observations(disconnected=frozenset({"n1"}))
    commands = plan(PlanningView(world.state, InFlight()), observations, world.now_ms)
    assert placements(commands) == [(task_id, "n2", 0)]


def test_plan_respects_max_commands() -> None:
    world = SchedulerWorld(["n1"], slots=9)
    world.submit_array(count=9)
    assert len(world.plan(max_commands=4)) == 4


KINDS = st.sampled_from("abc")
NODES = st.tuples(st.integers(0, 4), st.sets(KINDS), st.sampled_from(("", "x", "y")))  # slots, kinds, zone
REQUIRED_ZONES = st.sampled_from(("", "", "x", "z"))  # half of the tasks require none; no node is in zone z
TASKS = st.tuples(KINDS, st.integers(-2, 2), REQUIRED_ZONES)  # kind, priority, zone


def assert_no_queued_task_fits_free_slot(world: SchedulerWorld) -> None:
    for task_id in world.queue():
        spec = world.task(task_id).spec
        for name in world.free():
            node = world.state.nodes[name]
            fits = spec.kind in node.kinds and set(spec.require) <= set(node.all_labels)
            assert not fits


@given(
    nodes=st.lists(NODES, max_size=8),
    tasks=st.lists(TASKS, max_size=40),
    initial_placements=st.integers(0, 40),
    limit=st.integers(0, 30),
    placement=st.sampled_from(Placement),
)
def test_plans_are_valid_ordered_and_work_conserving(
    nodes: list[tuple[int, set[str], str]],
    tasks: list[tuple[str, int, str]],
    initial_placements: int,
    limit: int,
    placement: Placement,
) -> None:
    world = SchedulerWorld(settings=Settings(placement=placement))
    # A submission is rejected unless some node offers its kind.
    world.register("n100", slots=0, kinds=("a", "b", "c"))
    for number, (slots, kinds, zone) in enumerate(nodes, 1):
        world.register(f"n{number}", slots=slots, kinds=tuple(kinds), labels=(("zone", zone),))
    for kind, priority, zone in tasks:
        world.submit(kind, priority=priority, require=(("zone", zone),) if zone else ())
    world.apply(*world.plan(max_commands=initial_placements))

    # The plan under test is made while some tasks run and an earlier plan is in flight.
    proposed = world.plan(max_commands=3)
    in_flight = InFlight()
    in_flight.add(proposed)
    commands = world.plan(in_flight, max_commands=limit)
    queue = world.queue()

    replies = world.apply(*proposed, *commands).replies
    assert not any(isinstance(reply, Rejection) for reply in replies)

    # Tasks are placed in queue order.
    placed = [task_id for task_id, _, _ in placements(commands)]
    assert placed == [task_id for task_id in queue if task_id in placed]
    if len(commands) < limit:
        assert_no_queued_task_fits_free_slot(world)

    # No task is overtaken by a later task with the same requirements (its class).
    started = {task_id for task_id, _, _ in placements(proposed + commands)}
    skipped_classes = set()
    for task_id in queue:
        task_class = classify(world.task(task_id).spec)
        if task_id in placed:
            assert task_class not in skipped_classes
        elif task_id not in started:
            skipped_classes.add(task_class)


def test_task_avoids_node_that_failed_to_start_it() -> None:
    """A node whose version cannot read the task always has a free slot, so it would get the task every time."""
    world = SchedulerWorld(["n1", "n2"], slots=2)
    task_id = world.submit()
    world.occupy(task_id, "n1")
    world.vacate(task_id, AttemptOutcome.NOT_STARTED)
    world.advance(10_000)  # past the requeue backoff

    busy = world.submit()
    world.occupy(busy, "n2")
    # n2 is preferred although it is busier.
    assert placements(world.plan()) == [(task_id, "n2", 1)]

    world.occupy(world.submit(), "n2", slot=1)
    # No other node has a free slot.
    assert placements(world.plan()) == [(task_id, "n1", 0)]
