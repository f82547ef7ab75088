"""Nodes that lack a module which the calls of a program need.

Such a node fails each call at once, so it always has a free slot, and would get most of the calls. The leader therefore
puts the call back into the queue, and avoids the node for a while. Only the leader remembers this. The next one learns
it again from the first call that fails.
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
"""After this time, a node gets calls of the program again, because the module may have been installed."""

MAX_RETURNS = 10
"""A call fails when it has lacked a module this often, even if some nodes have not tried it."""

MAX_MODULES = 16
"""The leader remembers this many modules for each program. A task can report any name, and each slows plans down."""

_MAX_NAME_CHARS = 100
_MAX_NODES_CHARS = 300  # so that the advice fits into the reason of an attempt
_HINT = "try: install it there, or send your packages with RaftExecutor(project='.')"


class MissingModules:
    """Which nodes have recently lacked which modules, for each program. All times are cluster times."""

    def __init__(self) -> None:
        # By owner and program, by module, and by node. The newest program and module come last.
        self._expiry_ms: dict[tuple[str, str], dict[str, dict[str, int]]] = {}

    def resolve_outcome(self, state: State, report: AttemptEnded, now_ms: int) -> AttemptEnded:
        """Return how an attempt with a missing module ends: as not started if another node can try, else as failed."""
        module = report.measured.missing_module[:_MAX_NAME_CHARS]
        report = replace(report, measured=replace(report.measured, missing_module=module))
        task = state.tasks.get(report.task_id)
        if task is None or task.current is None or task.current.token != report.token:
            return report
        task_class = classify(task.spec)
        if report.outcome is not AttemptOutcome.FAILED or not task_class.python:
            return report
        missing_on = self._add(task_class, module, task.current.node, now_ms)
        # Other nodes may have lacked another module of the same call.
        tried = {attempt.node for attempt in task.attempts if attempt.measured.missing_module} | missing_on
        # Subtract, because a task keeps only its last attempts.
        returns = task.returns - sum(
            attempt.outcome is AttemptOutcome.NOT_STARTED and not attempt.measured.missing_module
            for attempt in task.attempts
        )
        if returns + 1 < MAX_RETURNS and _has_other_node(state, task_class, tried, now_ms):
            return replace(report, outcome=AttemptOutcome.NOT_STARTED, result=None, blob_holders=())
        missing_on |= {attempt.node for attempt in task.attempts if attempt.measured.missing_module == module}
        nodes = ", ".join(sorted(missing_on))
        if others := sorted(tried - missing_on):
            nodes += f", and another one on {', '.join(others)}"
        return replace(report, reason=f"{report.reason}{MISSING_ON}{nodes[:_MAX_NODES_CHARS]}; {_HINT}")

    def restrict(self, state: State, task_class: TaskClass, now_ms: int) -> TaskClass:
        """Return the class with the nodes that its tasks must avoid now. At least one node is left for them."""
        if not self._expiry_ms or not task_class.python:
            return task_class
        avoided: set[str] = set()
        for nodes in self._expiry_ms.get((task_class.owner, task_class.program), {}).values():
            # A module that all nodes lack says nothing about the best node for the other calls of the program.
            if (names := _unexpired(nodes, now_ms)) and _has_other_node(state, task_class, names, now_ms):
                avoided |= names
        if avoided and _has_other_node(state, task_class, avoided, now_ms):
            return replace(task_class, avoided=frozenset(avoided))
        return task_class

    def _add(self, task_class: TaskClass, module: str, node: str, now_ms: int) -> set[str]:
        """Note that a node lacks a module, and forget old notes. Return all nodes that lack it."""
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


def _has_other_node(state: State, task_class: TaskClass, names: AbstractSet[str], now_ms: int) -> bool:
    return any(name not in names and can_run(node, task_class, now_ms) for name, node in state.nodes.items())
