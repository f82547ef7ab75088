"""Queries why a task in a `SchedulerWorld` is not running."""

from raftd.scheduler.reads.explain import Explanation, explain
from tests.raftd.scheduler.world import SchedulerWorld


def explain_task(world: SchedulerWorld, task_id: int, *disconnected: str) -> Explanation:
    return explain(world.state, world.task(task_id), world.now_ms, frozenset(disconnected))


def reasons(explanation: Explanation) -> dict[str, tuple[str, ...]]:
    return {verdict.node: verdict.reasons for verdict in explanation.nodes}
