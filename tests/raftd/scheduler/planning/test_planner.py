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
from tests.raftd.scheduler.planning.costs import apply_unchecked
from tests.raftd.scheduler.world import SchedulerWorld, registration, submission
from tests.support import EFFORT
from tests.support.profiling import count_calls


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
    first = world.submit("noop", priority=9)
    assert [task_id for task_id, _, _ in placements(world.plan())] == [high, first, middle]


def test_unplaceable_task_does_not_block_others() -> None:
    world = SchedulerWorld()
    world.register("n1", kinds=("gpu", "noop"))
    world.register("n2", kinds=("noop",))
    blocked = world.submit("gpu", priority=9)
    world.lose_node("n1")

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
    for task_id, node, _ in placed:
        assert node in (("n1", "n2") if task_id in sleeps else ("n2", "n3"))
    assert min(sleeps + noops) in [task_id for task_id, _, _ in placed]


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
    world.advance(1_000)
    assert [task_id for task_id, _, _ in placements(world.plan())] == [first]


def test_expired_lease_proposes_node_lost_once() -> None:
    world = SchedulerWorld(["n1", "n2"])
    world.submit()
    world.submit()
    in_flight = InFlight()
    view = PlanningView(world.state, in_flight)
    observations = Observations(expired={("n1", 1): frozenset()})

    first = plan(view, observations, world.now_ms)
    assert first == (NodeLost("n1", incarnation=1), Occupy(task_id=1, node="n2", incarnation=1, slot=0))
    in_flight.add(first)
    assert plan(view, observations, world.now_ms) == ()

    world.apply(*first)
    in_flight.remove(first)
    assert world.state.nodes["n1"].health is Health.LOST
    assert plan(view, observations, world.now_ms) == ()


def test_leased_attempts_survive_until_lease_expires() -> None:
    world = SchedulerWorld(["n1"], slots=2)
    first, second = world.submit(), world.submit()
    world.occupy(first, "n1", slot=0)
    world.occupy(second, "n1", slot=1)
    first_token, second_token = world.attempt(first).token, world.attempt(second).token

    def plan_losses(*leased: FencingToken) -> tuple[Command, ...]:
        observations = Observations(expired={("n1", 1): frozenset(leased)}, disconnected=frozenset({"n1"}))
        return plan(PlanningView(world.state, InFlight()), observations, world.now_ms)

    assert plan_losses(first_token, second_token) == (
        NodeLost("n1", incarnation=1, kept=(first_token, second_token)),
    )
    world.apply(*plan_losses(first_token, second_token))
    assert plan_losses(first_token, second_token) == ()
    assert plan_losses(second_token) == (NodeLost("n1", incarnation=1, kept=(second_token,)),)
    world.apply(*plan_losses(second_token))
    assert plan_losses() == (NodeLost("n1", incarnation=1),)


def test_expired_lease_of_old_incarnation_is_ignored() -> None:
    world = SchedulerWorld()
    world.register("n1", incarnation=3)
    observations = Observations(expired={("n1", 2): frozenset(), ("n9", 1): frozenset()})
    assert plan(PlanningView(world.state, InFlight()), observations, world.now_ms) == ()


def test_tasks_of_expired_client_are_cancelled_once() -> None:
    world = SchedulerWorld(["n1"])
    running = world.accept(submission("r1", TaskSpec("noop", client="a"))).first_task_id
    waiting = world.accept(submission("r2", TaskSpec("noop", client="a"))).first_task_id
    unrelated = world.accept(submission("r3", TaskSpec("noop", client="b"))).first_task_id
    world.occupy(running)

    in_flight = InFlight()
    view = PlanningView(world.state, in_flight)
    observations = Observations(expired_clients=("a",))
    commands = plan(view, observations, world.now_ms)
    assert [command.task_id for command in commands if isinstance(command, Cancel)] == [running, waiting]

    in_flight.add(commands)
    assert plan(view, observations, world.now_ms) == ()

    world.apply(*commands)
    in_flight.remove(commands)
    # The running task is already stopping.
    assert plan(view, observations, world.now_ms) == ()
    assert world.task(waiting).state is TaskState.CANCELLED
    assert world.task(unrelated).state is TaskState.PENDING

    world.vacate(running, AttemptOutcome.CANCELLED)
    assert world.state.indexes.clients.keys() == {"b"}


def test_no_task_is_placed_on_disconnected_node() -> None:
    world = SchedulerWorld(["n1", "n2"])
    world.submit()
    observations = Observations(disconnected=frozenset({"n1"}))
    commands = plan(PlanningView(world.state, InFlight()), observations, world.now_ms)
    assert placements(commands) == [(1, "n2", 0)]


def test_leader_enforces_run_timeout_after_grace_period() -> None:
    world = SchedulerWorld(["n1"])
    task_id = world.submit(run_timeout_ms=1_000)
    token = world.occupy(task_id).token
    assert next_wakeup_ms(world.state, world.now_ms) == world.now_ms + 1_000 + RUN_TIMEOUT_GRACE_MS

    world.advance(1_000 + RUN_TIMEOUT_GRACE_MS - 1)
    assert world.plan() == ()

    world.advance(1)
    in_flight = InFlight()
    commands = world.plan(in_flight)
    assert commands == (MarkStopping(task_id, attempt=1, token=token, reason=StopReason.TIMED_OUT),)

    in_flight.add(commands)
    assert world.plan(in_flight) == ()
    world.apply(*commands)
    in_flight.remove(commands)
    assert world.plan(in_flight) == ()


def test_plan_respects_max_commands() -> None:
    world = SchedulerWorld(["n1"], slots=9)
    world.submit_array(count=9)
    assert len(world.plan(max_commands=4)) == 4


KINDS = st.sampled_from("abc")
NODES = st.tuples(st.integers(0, 4), st.sets(KINDS), st.sampled_from(("", "x", "y")))  # slots, kinds, zone
TASKS = st.tuples(KINDS, st.integers(-2, 2), st.sampled_from(("", "", "x", "z")))  # kind, priority, zone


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
    world.register("n100", slots=0, kinds=("a", "b", "c"))
    for number, (slots, kinds, zone) in enumerate(nodes, 1):
        world.register(f"n{number}", slots=slots, kinds=tuple(kinds), labels=(("zone", zone),))
    for kind, priority, zone in tasks:
        world.submit(kind, priority=priority, require=(("zone", zone),) if zone else ())
    world.apply(*world.plan(max_commands=initial_placements))

    in_flight = InFlight()
    in_flight.add(world.plan(max_commands=3))
    proposed = world.plan(max_commands=3)
    commands = world.plan(in_flight, max_commands=limit)
    queue = world.queue()

    replies = world.apply(*proposed, *commands).replies
    assert not any(isinstance(reply, Rejection) for reply in replies)

    placed = [task_id for task_id, _, _ in placements(commands)]
    assert placed == [task_id for task_id in queue if task_id in placed]
    if len(commands) < limit:
        # No free slot is left that a pending task could use.
        for task_id in world.queue():
            spec = world.task(task_id).spec
            for name in world.free():
                node = world.state.nodes[name]
                assert spec.kind not in node.kinds or not {*spec.require} <= {*node.all_labels}

    # No task is overtaken by a later task of the same class.
    started = {task_id for task_id, _, _ in placements(proposed + commands)}
    skipped_classes = set()
    for task_id in queue:
        task_class = classify(world.task(task_id).spec)
        if task_id in placed:
            assert task_class not in skipped_classes
        elif task_id not in started:
            skipped_classes.add(task_class)


MANY_TASKS = min(10_000 * EFFORT, 100_000)


def make_large_world(pending: int, nodes: int) -> SchedulerWorld:
    world = SchedulerWorld()
    commands: list[Command] = [registration(f"n{number + 10}") for number in range(nodes)]
    commands += [
        submission(f"bulk-{part}", TaskSpec("noop"), ArrayRange(first_index=0, last_index=9_999))
        for part in range(pending // 10_000)
    ]
    remainder = pending % 10_000
    if remainder:
        commands.append(
            submission("bulk", TaskSpec("noop"), ArrayRange(first_index=0, last_index=remainder - 1))
        )
    apply_unchecked(world, *commands)
    assert queries.count_tasks(world.state).pending == pending
    return world


def test_placement_cost_is_independent_of_cluster_and_queue_size() -> None:
    one_task_costs = []
    five_task_costs = []
    for pending, nodes in ((10, 5), (1_000, 5), (MANY_TASKS, 5), (10, 1_000), (MANY_TASKS, 1_000)):
        world = make_large_world(pending, nodes)
        one_task_costs.append(count_calls(partial(world.plan, max_commands=1)))
        five_task_costs.append(count_calls(partial(world.plan, max_commands=5)))

    assert max(one_task_costs) <= 2 * min(one_task_costs)
    assert max(five_task_costs) <= 2 * min(five_task_costs)


def test_unplaceable_tasks_do_not_slow_planning() -> None:
    costs = []
    for pending in (10, MANY_TASKS):
        world = make_large_world(pending, nodes=1)
        apply_unchecked(world, NodeLost("n10", incarnation=1))
        costs.append(count_calls(world.plan))
    short_queue_cost, long_queue_cost = costs
    assert long_queue_cost <= short_queue_cost + 10  # the first task of a long queue must be decoded


def test_task_avoids_node_that_failed_to_start_it() -> None:
    """A node whose version cannot read the task always has a free slot, so it would get the task every time."""
    world = SchedulerWorld(["n1", "n2"], slots=2)
    task_id = world.submit()
    world.occupy(task_id, "n1")
    world.vacate(task_id, AttemptOutcome.NOT_STARTED)
    world.advance(10_000)

    busy = world.submit()
    world.occupy(busy, "n2")
    # n2 is preferred although it is busier.
    assert placements(world.plan()) == [(task_id, "n2", 1)]

    world.occupy(world.submit(), "n2", slot=1)
    # No other node has a free slot.
    assert placements(world.plan()) == [(task_id, "n1", 0)]


def test_format_upgrade_is_proposed_once() -> None:
    world = SchedulerWorld(["n1", "n2"], format=BASE_FORMAT)
    in_flight = InFlight()
    view = PlanningView(world.state, in_flight)
    assert plan(view, Observations(format=BASE_FORMAT), world.now_ms) == ()

    expected = (UseFormat(BASE_FORMAT + 1),)
    assert plan(view, Observations(format=BASE_FORMAT + 1), world.now_ms) == expected
    in_flight.add(expected)
    assert plan(view, Observations(format=BASE_FORMAT + 1), world.now_ms) == ()

    world.propose(*expected)
    in_flight.remove(expected)
    assert world.state.format == BASE_FORMAT + 1
    assert plan(view, Observations(format=0), world.now_ms) == ()
