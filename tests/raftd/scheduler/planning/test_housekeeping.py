"""The planner proposes each node loss, client timeout and format upgrade exactly once.

A command must not be repeated while it is ``InFlight`` (proposed but not yet applied), nor after it is applied.
``Observations`` is what only the leader knows. Its ``expired`` maps each (node, incarnation) with an expired lease to
the attempts that still hold their own lease, and ``format`` is the newest format that all nodes support.
By default, a node has one slot and incarnation 1.
"""

from collections.abc import Callable

import pytest

from raftd.base.formats import BASE_FORMAT
from raftd.scheduler.planning.planner import (
    InFlight,
    Observations,
    PlanningView,
    plan,
)
from raftd.scheduler.state.commands import (
    Cancel,
    Command,
    NodeLost,
    Occupy,
    SetEligibility,
    UseFormat,
)
from raftd.scheduler.state.model import AttemptOutcome, Eligibility, Health, StopReason, TaskSpec, TaskState
from raftd.spec.records import FencingToken
from tests.raftd.scheduler.world import SchedulerWorld, submission


def test_expired_lease_proposes_node_lost_once() -> None:
    world = SchedulerWorld(["n1", "n2"])
    task_id = world.submit()
    world.submit()  # stays queued: it must not be placed on n1
    in_flight = InFlight()
    view = PlanningView(world.state, in_flight)
    observations = Observations(expired={("n1", 1): frozenset()})

    first = plan(view, observations, world.now_ms)
    assert first == (NodeLost("n1", incarnation=1), Occupy(task_id, node="n2", incarnation=1, slot=0))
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
        """Plan after n1's lease has expired, while these attempts still hold their own leases."""
        observations = Observations(expired={("n1", 1): frozenset(leased)}, disconnected=frozenset({"n1"}))
        return plan(PlanningView(world.state, InFlight()), observations, world.now_ms)

    assert plan_losses(first_token, second_token) == (
        NodeLost("n1", incarnation=1, kept=(first_token, second_token)),
    )
    world.apply(*plan_losses(first_token, second_token))
    assert plan_losses(first_token, second_token) == ()

    # The first attempt's lease expires, then the second's.
    assert plan_losses(second_token) == (NodeLost("n1", incarnation=1, kept=(second_token,)),)
    world.apply(*plan_losses(second_token))
    assert plan_losses() == (NodeLost("n1", incarnation=1),)


def test_expired_lease_of_old_incarnation_or_unknown_node_is_ignored() -> None:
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


def overrun_timeout() -> tuple[SchedulerWorld, int]:
    """Return a world and a task whose attempt on n1 is long past its run timeout, as if it were storing outputs."""
    world = SchedulerWorld(["n1"])
    task_id = world.submit(run_timeout_ms=1_000)
    world.occupy(task_id)
    world.advance(3_600_000)
    assert world.plan() == ()
    return world, task_id


def test_drain_stops_an_attempt_that_is_past_its_run_timeout() -> None:
    world, task_id = overrun_timeout()
    world.propose(SetEligibility("n1", Eligibility.DRAINING, deadline_ms=1))
    world.advance(1)
    world.apply(*world.plan())
    assert world.attempt(task_id).stopping is StopReason.DRAINED


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param(lambda world, _: world.lose_node("n1"), id="node loss"),
        pytest.param(lambda world, task_id: world.vacate(task_id, AttemptOutcome.CRASHED), id="disk error"),
    ],
)
def test_fault_after_the_run_timeout_is_no_failure(fault: Callable[[SchedulerWorld, int], object]) -> None:
    world, task_id = overrun_timeout()
    fault(world, task_id)
    assert (world.task(task_id).state, world.task(task_id).failures) == (TaskState.PENDING, 0)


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
    assert plan(view, Observations(format=0), world.now_ms) == ()  # 0 means unknown
