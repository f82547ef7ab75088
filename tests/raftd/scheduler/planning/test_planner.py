"""Tests for the planner's commands, their order and their cost."""

from functools import partial

from hypothesis import given
from hypothesis import strategies as st

from raftd.base.formats import BASE_FORMAT
from raftd.scheduler.planning.planner import (
    RUN_TIMEOUT_GRACE_MS,
    InFlight,
    Observations,
    PlanningView,
    next_wakeup_ms,
    plan,
)
from raftd.scheduler.reads import queries
from raftd.scheduler.state.commands import (
    Cancel,
    Command,
    MarkStopping,
    NodeLost,
    Occupy,
    UseFormat,
)
from raftd.scheduler.state.model import AttemptOutcome, Health, StopReason, TaskSpec, TaskState
from raftd.scheduler.state.replies import Rejection
from raftd.scheduler.state.task_class import classify
from raftd.spec.arrays import ArrayRange
from raftd.spec.records import FencingToken
from raftd.spec.settings import Placement, Settings
from tests.raftd.scheduler.planning.costs import apply_unchecked, count_calls
from tests.raftd.scheduler.world import SchedulerWorld, registration, submission
from tests.support import EFFORT


def placements(commands: tuple[Command, ...]) -> list[tuple[int, str, int]]:
    return [
        (command.task_id, command.node, command.slot) for command in commands if isinstance(command, Occupy)
    ]


def test_nothing_to_do_is_an_empty_plan() -> None:
    world = SchedulerWorld(["n1"])
    assert world.plan() == ()
    world.submit()
    world.place()
    assert world.plan() == ()


def test_tasks_spread_over_the_nodes_before_any_node_takes_a_second() -> None:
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


def test_a_node_with_more_slots_gets_more_tasks() -> None:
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
    first = world.submit("noop", priority=9)
    assert [task_id for task_id, _, _ in placements(world.plan())] == [high, first, middle]


def test_a_task_that_no_node_can_take_now_does_not_block_the_rest() -> None:
    world = SchedulerWorld()
    world.register("n1", kinds=("gpu", "noop"))
    world.register("n2", kinds=("noop",))
    blocked = world.submit("gpu", priority=9)
    world.lose("n1")
    free = world.submit("noop")
    assert placements(world.plan()) == [(free, "n2", 0)]
    assert world.queue() == [blocked, free]


def test_each_task_goes_to_a_node_that_offers_its_kind() -> None:
    world = SchedulerWorld()
    world.register("n1", kinds=("sleep",), slots=2)
    world.register("n2", kinds=("noop", "sleep"), slots=2)
    world.register("n3", kinds=("noop",), slots=2)
    sleeps = [world.submit("sleep") for _ in range(5)]
    noops = [world.submit("noop") for _ in range(5)]
    placed = placements(world.plan())
    assert len(placed) == 6
    for task_id, node, _ in placed:
        assert node in (("n1", "n2") if task_id in sleeps else ("n2", "n3"))
    assert sorted(sleeps + noops)[0] in [task_id for task_id, _, _ in placed]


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
    assert len({place[1:] for place in placements(first + second)}) == 4
    world.apply(*first, *second)
    in_flight.remove(first + second)
    assert in_flight == InFlight()
    assert world.plan(in_flight) == ()


def test_a_task_is_placed_as_soon_as_its_backoff_has_passed() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit(retries=1)
    world.run(task_id, AttemptOutcome.FAILED)
    due_ms = world.task(task_id).not_before_ms
    assert world.plan() == ()
    assert next_wakeup_ms(world.state, world.now_ms) == due_ms
    world.later(due_ms - world.now_ms)
    assert placements(world.plan()) == [(task_id, "n1", 0)]
    assert next_wakeup_ms(world.state, world.now_ms) is None
    world.place()
    assert world.executing() == {("n1", 0): task_id}


def test_a_retry_that_is_due_goes_before_later_submissions() -> None:
    world = SchedulerWorld(["n1"])
    first = world.submit(retries=1)
    world.run(first, AttemptOutcome.FAILED)
    world.submit()
    world.later(1_000)
    assert [task_id for task_id, _, _ in placements(world.plan())] == [first]


def test_a_node_with_an_expired_lease_is_proposed_as_lost_once() -> None:
    world = SchedulerWorld(["n1", "n2"])
    world.submit()
    world.submit()
    in_flight = InFlight()
    view = PlanningView(world.state, in_flight)
    observations = Observations(expired={("n1", 1): frozenset()})
    first = plan(view, observations, world.now_ms)
    assert first == (NodeLost("n1", 1), Occupy(1, "n2", 1, 0))
    in_flight.add(first)
    assert plan(view, observations, world.now_ms) == ()
    world.apply(*first)
    in_flight.remove(first)
    assert world.state.nodes["n1"].health is Health.LOST
    assert plan(view, observations, world.now_ms) == ()


def test_attempts_with_a_lease_stay_until_it_expires() -> None:
    world = SchedulerWorld(["n1"], slots=2)
    first, second = world.submit(), world.submit()
    world.occupy(first, "n1", 0)
    world.occupy(second, "n1", 1)
    one, two = world.attempt(first).token, world.attempt(second).token

    def losses(*leased: FencingToken) -> tuple[Command, ...]:
        observations = Observations(expired={("n1", 1): frozenset(leased)}, disconnected=frozenset({"n1"}))
        return plan(PlanningView(world.state, InFlight()), observations, world.now_ms)

    assert losses(one, two) == (NodeLost("n1", 1, (one, two)),)
    world.apply(*losses(one, two))
    assert losses(one, two) == (), "nothing has changed"
    assert losses(two) == (NodeLost("n1", 1, (two,)),)
    world.apply(*losses(two))
    assert losses() == (NodeLost("n1", 1),)


def test_an_expired_lease_of_an_old_incarnation_is_ignored() -> None:
    world = SchedulerWorld()
    world.register("n1", 3)
    observations = Observations(expired={("n1", 2): frozenset(), ("n9", 1): frozenset()})
    assert plan(PlanningView(world.state, InFlight()), observations, world.now_ms) == ()


def test_the_tasks_of_a_client_that_is_gone_are_cancelled_once() -> None:
    world = SchedulerWorld(["n1"])
    running, waiting, of_another = (
        world.accept(submission(request, TaskSpec("noop", client=client))).first_task_id
        for request, client in (("r1", "a"), ("r2", "a"), ("r3", "b"))
    )
    world.occupy(running)
    in_flight = InFlight()
    view, gone = PlanningView(world.state, in_flight), Observations(expired_clients=("a",))
    first = plan(view, gone, world.now_ms)
    assert [command.task_id for command in first if isinstance(command, Cancel)] == [running, waiting]
    in_flight.add(first)
    assert plan(view, gone, world.now_ms) == ()
    world.apply(*first)
    in_flight.remove(first)
    assert plan(view, gone, world.now_ms) == (), "the running task has been asked to stop"
    assert world.task(waiting).state is TaskState.CANCELLED
    assert world.task(of_another).state is TaskState.PENDING
    world.end(running, AttemptOutcome.CANCELLED)
    assert world.state.indexes.clients.keys() == {"b"}


def test_no_task_is_placed_on_a_node_without_a_stream() -> None:
    world = SchedulerWorld(["n1", "n2"])
    world.submit()
    observations = Observations(disconnected=frozenset({"n1"}))
    commands = plan(PlanningView(world.state, InFlight()), observations, world.now_ms)
    assert placements(commands) == [(1, "n2", 0)]


def test_the_leader_enforces_a_run_timeout_after_a_grace_period() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit(run_timeout_ms=1_000)
    token = world.occupy(task_id).token
    assert next_wakeup_ms(world.state, world.now_ms) == world.now_ms + 1_000 + RUN_TIMEOUT_GRACE_MS
    world.later(1_000 + RUN_TIMEOUT_GRACE_MS - 1)
    assert world.plan() == ()
    world.later(1)
    in_flight = InFlight()
    commands = world.plan(in_flight)
    assert commands == (MarkStopping(task_id, 1, token, StopReason.TIMED_OUT),)
    in_flight.add(commands)
    assert world.plan(in_flight) == ()
    world.apply(*commands)
    in_flight.remove(commands)
    assert world.plan(in_flight) == ()


def test_a_plan_has_a_maximum_size_and_the_next_one_continues() -> None:
    world = SchedulerWorld(["n1"], slots=9)
    world.submit_array(9)
    assert len(world.plan(max_commands=4)) == 4


@given(
    st.lists(
        st.tuples(st.integers(0, 4), st.sets(st.sampled_from("abc")), st.sampled_from(("", "x", "y"))),
        max_size=8,
    ),
    st.lists(
        st.tuples(st.sampled_from("abc"), st.integers(-2, 2), st.sampled_from(("", "", "x", "z"))),
        max_size=40,
    ),
    st.integers(0, 40),
    st.integers(0, 30),
    st.sampled_from(Placement),
)
def test_plans_are_accepted_keep_the_order_and_leave_no_slot_idle(
    nodes: list[tuple[int, set[str], str]],
    tasks: list[tuple[str, int, str]],
    already: int,
    limit: int,
    placement: Placement,
) -> None:
    world = SchedulerWorld(settings=Settings(placement=placement))
    world.register("n100", slots=0, kinds=("a", "b", "c"))
    for number, (slots, kinds, zone) in enumerate(nodes, 1):
        world.register(f"n{number}", slots=slots, kinds=tuple(kinds), labels=(("zone", zone),))
    for kind, priority, zone in tasks:
        world.submit(kind, priority=priority, require=(("zone", zone),) if zone else ())
    world.apply(*world.plan(max_commands=already))
    in_flight = InFlight()
    in_flight.add(world.plan(max_commands=3))
    on_the_way = world.plan(max_commands=3)
    commands = world.plan(in_flight, max_commands=limit)
    waiting = world.queue()
    assert not [
        reply for reply in world.apply(*on_the_way, *commands).replies if isinstance(reply, Rejection)
    ]
    placed = [task_id for task_id, _, _ in placements(commands)]
    assert placed == [task_id for task_id in waiting if task_id in placed]
    if len(commands) < limit:
        # No free slot is left that a pending task could use.
        for task_id in world.queue():
            spec = world.task(task_id).spec
            for name in world.free():
                node = world.state.nodes[name]
                assert spec.kind not in node.kinds or not {*spec.require} <= {*node.all_labels}
    chosen = set(placed)
    for task_id in waiting:
        if task_id not in chosen:
            wanted = classify(world.task(task_id).spec)
            assert not [
                other
                for other in placed
                if classify(world.task(other).spec) == wanted
                and waiting.index(other) > waiting.index(task_id)
            ] or task_id in {command.task_id for command in on_the_way if isinstance(command, Occupy)}


MANY_TASKS = min(10_000 * EFFORT, 100_000)


def world_with(pending: int, nodes: int) -> SchedulerWorld:
    world = SchedulerWorld()
    commands: list[Command] = [registration(f"n{number + 10}") for number in range(nodes)]
    commands += [
        submission(f"bulk-{part}", TaskSpec("noop"), ArrayRange(0, 9_999))
        for part in range(pending // 10_000)
    ]
    small = pending % 10_000
    if small:
        commands.append(submission("bulk", TaskSpec("noop"), ArrayRange(0, small - 1)))
    apply_unchecked(world, *commands)
    assert queries.count_tasks(world.state).pending == pending
    return world


def test_the_cost_of_a_placement_does_not_depend_on_the_number_of_tasks_and_nodes() -> None:
    costs: dict[int, dict[tuple[int, int], int]] = {1: {}, 5: {}}
    for pending, nodes in ((10, 5), (1_000, 5), (MANY_TASKS, 5), (10, 1_000), (MANY_TASKS, 1_000)):
        world = world_with(pending, nodes)
        for limit, found in costs.items():
            found[pending, nodes] = count_calls(partial(world.plan, max_commands=limit))
    for found in costs.values():
        assert max(found.values()) <= 2 * min(found.values()), costs


def test_tasks_that_no_node_can_run_do_not_slow_down_a_plan() -> None:
    costs = []
    for pending in (10, MANY_TASKS):
        world = world_with(pending, 1)
        apply_unchecked(world, NodeLost("n10", 1))
        costs.append(count_calls(world.plan))
    assert costs[1] <= costs[0] + 10  # the first task of a long queue must be decoded


def test_a_task_does_not_return_to_a_node_that_has_given_it_back() -> None:
    """The version of that node may be unable to read the task. The node would always have a free slot."""
    world = SchedulerWorld(["n1", "n2"], slots=2)
    task_id = world.submit()
    world.occupy(task_id, "n1")
    world.end(task_id, AttemptOutcome.NOT_STARTED)
    world.later(10_000)
    busy = world.submit()
    world.occupy(busy, "n2")
    assert placements(world.plan()) == [(task_id, "n2", 1)], "although n1 is less busy"
    world.occupy(world.submit(), "n2", 1)
    assert placements(world.plan()) == [(task_id, "n1", 0)], "no other node has room"


def test_the_newest_format_that_all_nodes_know_is_used_from_one_entry_on() -> None:
    world, in_flight = SchedulerWorld(["n1", "n2"], format=BASE_FORMAT), InFlight()
    view = PlanningView(world.state, in_flight)
    assert plan(view, Observations(format=BASE_FORMAT), world.now_ms) == ()
    wanted = (UseFormat(BASE_FORMAT + 1),)
    assert plan(view, Observations(format=BASE_FORMAT + 1), world.now_ms) == wanted
    in_flight.add(wanted)
    assert plan(view, Observations(format=BASE_FORMAT + 1), world.now_ms) == (), "it is proposed only once"
    world.do(*wanted)
    in_flight.remove(wanted)
    assert world.state.format == BASE_FORMAT + 1
    assert plan(view, Observations(format=0), world.now_ms) == ()
