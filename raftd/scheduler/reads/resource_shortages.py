"""What a task lacks on a node that could run it, and which tasks have that, in words for ``queries.explain``."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from raftd.scheduler.planning.placement import Hold
from raftd.scheduler.state.capacity import filter_waiting, free_capacity
from raftd.scheduler.state.indexes import TaskClass
from raftd.scheduler.state.model import Needs, Node
from raftd.scheduler.state.replicated import State
from raftd.scheduler.state.resources import format_gpus, format_memory

MAX_NAMED = 10
"""How many tasks an explanation lists one by one."""


def shortages(state: State, node: Node, wanted: TaskClass, holds: Sequence[Hold]) -> dict[str, str]:
    """Return why a task cannot start on a node now: for each thing that it lacks, such as "memory", the details.

    Args:
        holds: what is kept free for tasks that come before this one.
    """
    here = [held for held in holds if held.node == node.name]
    found = dict(_lacking_slots(node, wanted.slots, here))
    if wanted.needs is not None:
        found.update(_lacking_room(state, node, wanted.needs, here))
        found.update(_lacking_limits(state, wanted.needs, holds))
    return found


def _lacking_slots(node: Node, needed: int, holds: Sequence[Hold]) -> Iterator[tuple[str, str]]:
    what, free = "a slot" if needed == 1 else f"{needed} slots of one node", node.slots_free
    kept = sum([held.task_class.slots for held in holds])
    if free < needed:
        some = f"{free} of its {node.slots} slots {'is' if free == 1 else 'are'} free, {needed} are needed"
        yield what, some if free else "all its slots are busy"
    elif free - kept < needed:
        verb = "needs" if len(holds) == 1 else "need"
        yield what, f"its free slots are kept for {_ids(holds)}, which {verb} {kept} slot{'s' * (kept > 1)}"


def _lacking_room(state: State, node: Node, needs: Needs, holds: Sequence[Hold]) -> Iterator[tuple[str, str]]:
    free, left = free_capacity(state, node), free_capacity(state, node)
    for held in holds:
        left.take(held.task_class.needs or Needs())
    running = {task_id: state.tasks[task_id].spec.needs or Needs() for task_id in node.occupants}
    if free.pick(Needs(needs.memory_mib)) is None:
        users = _users(state, [task_id for task_id, its in running.items() if its.memory_mib])
        has, needed = format_memory(max(free.memory_mib, 0)), format_memory(needs.memory_mib)
        yield "memory", f"its memory is used by {users}: {has} free, {needed} needed"
    elif left.pick(Needs(needs.memory_mib)) is None:
        yield "memory", f"its free memory is kept for {_ids(holds)}"
    gpus = Needs(milli_gpus=needs.milli_gpus)
    if free.pick(gpus) is None:
        users = _users(state, [task_id for task_id, its in running.items() if its.milli_gpus])
        has, needed = format_gpus(free.free_share(free.best_gpus(gpus), gpus)), format_gpus(needs.milli_gpus)
        yield "GPUs", f"its GPUs are used by {users}: {has} free, {needed} needed"
    elif left.pick(gpus) is None:
        yield "GPUs", f"its free GPUs are kept for {_ids(holds)}"


def _lacking_limits(state: State, needs: Needs, holds: Sequence[Hold]) -> Iterator[tuple[str, str]]:
    for name, most in needs.limits:
        what, running = f"the limit {name}={most}", state.indexes.limits[name].running
        kept = [
            held for held in holds if held.task_class.needs and (name, most) in held.task_class.needs.limits
        ]
        if len(running) >= most:
            yield what, f"{what} is used by {_users(state, running)}"
        elif len(running) + len(kept) >= most:
            yield what, f"{what} is kept for {_ids(kept)}"


def _ids(holds: Sequence[Hold]) -> str:
    return _listed([held.task_id for held in holds])


def _users(state: State, task_ids: Collection[int]) -> str:
    """Return a list of running tasks. The parent of a task is not recorded, but it is among the waiting tasks."""
    words = _listed(sorted(task_ids))
    if waiting := filter_waiting(state, sorted(task_ids)):
        who = f"{_listed(waiting)} {'waits' if len(waiting) == 1 else 'wait'}"
        words += f" ({who} for other tasks; if that includes this one, it waits for ever)"
    return words


def _listed(task_ids: Sequence[int]) -> str:
    more = len(task_ids) - MAX_NAMED
    return ", ".join([f"t{one}" for one in task_ids[:MAX_NAMED]]) + (f" and {more} more" if more > 0 else "")
