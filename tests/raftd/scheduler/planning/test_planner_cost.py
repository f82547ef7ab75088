"""Planning cost, measured in function calls, does not grow with the queue or the cluster.

The setup uses ``apply_unchecked`` to skip the harness's invariant checks, which would scan every task.
"""

from functools import partial

from raftd.scheduler.reads import queries
from raftd.scheduler.state.commands import (
    Command,
    NodeLost,
)
from raftd.scheduler.state.model import TaskSpec
from raftd.spec.arrays import ArrayRange
from tests.raftd.scheduler.planning.costs import apply_unchecked
from tests.raftd.scheduler.world import SchedulerWorld, registration, submission
from tests.support import EFFORT
from tests.support.profiling import count_calls

TASKS_PER_ARRAY = 10_000
MANY_TASKS = min(10_000 * EFFORT, 100_000)


def make_large_world(pending: int, nodes: int) -> SchedulerWorld:
    """Return a world with this many pending tasks, and single-slot nodes named n10, n11, and so on."""
    world = SchedulerWorld()
    commands: list[Command] = [registration(f"n{number + 10}") for number in range(nodes)]
    for submitted in range(0, pending, TASKS_PER_ARRAY):
        size = min(TASKS_PER_ARRAY, pending - submitted)
        array = ArrayRange(first_index=0, last_index=size - 1)
        commands.append(submission(f"bulk-{submitted}", TaskSpec("noop"), array))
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
        apply_unchecked(world, NodeLost("n10", incarnation=1))  # the only node
        costs.append(count_calls(world.plan))
    short_queue_cost, long_queue_cost = costs
    assert long_queue_cost <= short_queue_cost + 10  # the first task of a long queue must be decoded
