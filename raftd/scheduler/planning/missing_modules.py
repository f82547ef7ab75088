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
_ADVICE = "try: install it there, or send your packages with RaftExecutor(project='.')"


class MissingModules:
    """Which nodes have recently lacked which modules, for each program. All times are cluster times."""

    def __init__(self) -> None:
        # By owner and program, by module, and by node. The newest program and module come last.
        self._until_ms: dict[tuple[str, str], dict[str, dict[str, int]]] = {}

    def resolve_outcome(self, state: State, end: AttemptEnded, now_ms: int) -> AttemptEnded:
        """Return how an attempt with a missing module ends: as not started if another node can try, else as failed."""
        module = end.measured.missing_module[:_MAX_NAME_CHARS]
        end = replace(end, measured=replace(end.measured, missing_module=module))
        task = state.tasks.get(end.task_id)
        if task is None or task.current is None or task.current.token != end.token:
            return end
        wanted = classify(task.spec)
        if end.outcome is not AttemptOutcome.FAILED or not wanted.python:
            return end
        lacking = self._add(wanted, module, task.current.node, now_ms)
        # Other nodes may have lacked another module of the same call.
        tried = {one.node for one in task.attempts if one.measured.missing_module} | lacking
        # Subtract, because a task keeps only its last attempts.
        returns = task.returns - sum(
            one.outcome is AttemptOutcome.NOT_STARTED and not one.measured.missing_module
            for one in task.attempts
        )
        if returns + 1 < MAX_RETURNS and _has_other_node(state, wanted, tried, now_ms):
            return replace(end, outcome=AttemptOutcome.NOT_STARTED, result=None, blob_holders=())
        lacking |= {one.node for one in task.attempts if one.measured.missing_module == module}
        nodes = ", ".join(sorted(lacking))
        if others := sorted(tried - lacking):
            nodes += f", and another one on {', '.join(others)}"
        return replace(end, reason=f"{end.reason}{MISSING_ON}{nodes[:_MAX_NODES_CHARS]}; {_ADVICE}")

    def restrict(self, state: State, wanted: TaskClass, now_ms: int) -> TaskClass:
        """Return the class with the nodes that its tasks must avoid now. At least one node is left for them."""
        if not self._until_ms or not wanted.python:
            return wanted
        avoided: set[str] = set()
        for nodes in self._until_ms.get((wanted.owner, wanted.program), {}).values():
            # A module that all nodes lack says nothing about the best node for the other calls of the program.
            if (lacking := _recent(nodes, now_ms)) and _has_other_node(state, wanted, lacking, now_ms):
                avoided |= lacking
        if avoided and _has_other_node(state, wanted, avoided, now_ms):
            return replace(wanted, avoided=frozenset(avoided))
        return wanted

    def _add(self, wanted: TaskClass, module: str, node: str, now_ms: int) -> set[str]:
        """Note that a node lacks a module, and forget old notes. Return all nodes that lack it."""
        programs, key = self._until_ms, (wanted.owner, wanted.program)
        modules = programs[key] = programs.pop(key, {})
        nodes = modules[module] = modules.pop(module, {})
        nodes[node] = now_ms + AVOID_MS
        if len(modules) > MAX_MODULES:
            del modules[next(iter(modules))]
        while not any(_recent(one, now_ms) for one in next(iter(programs.values())).values()):
            del programs[next(iter(programs))]
        return _recent(nodes, now_ms)


def _recent(until_ms: dict[str, int], now_ms: int) -> set[str]:
    return {name for name in until_ms if until_ms[name] > now_ms}


def _has_other_node(state: State, wanted: TaskClass, names: AbstractSet[str], now_ms: int) -> bool:
    return any(name not in names and can_run(node, wanted, now_ms) for name, node in state.nodes.items())
