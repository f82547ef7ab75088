"""Steering Python calls away from nodes that are missing a required module.

Such a node is a black hole: it fails every call immediately, always has a free slot, and would attract most of the
program's calls. The leader therefore requeues the call and temporarily avoids the node. This state is not replicated; a
new leader relearns it from the first failure.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet

from msgspec.structs import replace

from raftd.scheduler.state.attach import AttemptEnded
from raftd.scheduler.state.capacity import can_run
from raftd.scheduler.state.indexes import TaskClass, classify
from raftd.scheduler.state.model import AttemptOutcome
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.resources import MISSING_ON

AVOID_MS = 60_000
"""How long a node is avoided. The module may have been installed by then."""

MAX_RETURNS = 10
"""A call fails after this many missing-module errors, even if untried nodes remain."""

MAX_MODULES = 16
"""Maximum number of modules tracked per program. Tasks can report arbitrary names, and each slows down planning."""

_MAX_NAME_CHARS = 100
_MAX_NODES_CHARS = 300  # so that the hint fits in the attempt's reason
_HINT = "try: install it there, or send your packages with RaftExecutor(project='.')"


class MissingModules:
    """Tracks which nodes recently failed to import which modules, per program. All times are cluster times."""

    def __init__(self) -> None:
        # (owner, program) -> module -> node -> expiry. Programs and modules are in LRU order.
        self._expiry_ms: dict[tuple[str, str], dict[str, dict[str, int]]] = {}

    def resolve_outcome(self, state: State, report: AttemptEnded, now_ms: int) -> AttemptEnded:
        """Rewrite a missing-module failure as NOT_STARTED if another node can try; otherwise add a hint to it."""
        module = report.measured.missing_module[:_MAX_NAME_CHARS]
        report = replace(report, measured=replace(report.measured, missing_module=module))
        task = state.tasks.get(report.task_id)
        if task is None or task.current is None or task.current.token != report.token:
            return report
        task_class = classify(task.spec)
        if report.outcome is not AttemptOutcome.FAILED or not task_class.python:
            return report
        missing_on = self._add(task_class, module, task.current.node, now_ms)
        # Earlier attempts may have failed on a different module.
        tried = {attempt.node for attempt in task.attempts if attempt.measured.missing_module} | missing_on
        # The attempt history is truncated, so subtract unrelated returns from the total instead of counting.
        returns = task.returns - sum(
            attempt.outcome is AttemptOutcome.NOT_STARTED and not attempt.measured.missing_module
            for attempt in task.attempts
        )
        if returns + 1 < MAX_RETURNS and _has_other_node(state, task_class, tried, now_ms):
            return replace(report, outcome=AttemptOutcome.NOT_STARTED, result=None, blob_holders=())
        missing_on |= {attempt.node for attempt in task.attempts if attempt.measured.missing_module == module}
        nodes = ", ".join(sorted(missing_on))
        if other_nodes := sorted(tried - missing_on):
            nodes += f", and another one on {', '.join(other_nodes)}"
        return replace(report, reason=f"{report.reason}{MISSING_ON}{nodes[:_MAX_NODES_CHARS]}; {_HINT}")

    def restrict(self, state: State, task_class: TaskClass, now_ms: int) -> TaskClass:
        """Return the class with ``avoided`` set to the nodes to skip. At least one feasible node always remains."""
        if not self._expiry_ms or not task_class.python:
            return task_class
        avoided: set[str] = set()
        for nodes in self._expiry_ms.get((task_class.owner, task_class.program), {}).values():
            # Ignore a module that is missing everywhere: it cannot help to place the program's other calls.
            if (names := _unexpired(nodes, now_ms)) and _has_other_node(state, task_class, names, now_ms):
                avoided |= names
        if avoided and _has_other_node(state, task_class, avoided, now_ms):
            return replace(task_class, avoided=frozenset(avoided))
        return task_class

    def _add(self, task_class: TaskClass, module: str, node: str, now_ms: int) -> set[str]:
        """Record a missing module and prune expired entries. Return all nodes known to be missing it."""
        programs, key = self._expiry_ms, (task_class.owner, task_class.program)
        modules = programs[key] = programs.pop(key, {})
        nodes = modules[module] = modules.pop(module, {})
        nodes[node] = now_ms + AVOID_MS
        if len(modules) > MAX_MODULES:
            del modules[next(iter(modules))]
        while not any(_unexpired(expiries, now_ms) for expiries in next(iter(programs.values())).values()):
            del programs[next(iter(programs))]
        return _unexpired(nodes, now_ms)


def _unexpired(expiry_ms: dict[str, int], now_ms: int) -> set[str]:
    return {name for name in expiry_ms if expiry_ms[name] > now_ms}


def _has_other_node(state: State, task_class: TaskClass, skip: AbstractSet[str], now_ms: int) -> bool:
    return any(name not in skip and can_run(node, task_class, now_ms) for name, node in state.nodes.items())
