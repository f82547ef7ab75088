"""Classifies crashes: which ones are deterministic, and how an OOM kill lowers a machine's concurrency.

``occupy_vacate.settle`` applies these rules, and ``planning.throttle`` enforces the resulting limits.
See docs/guide/failures.md for the whole failure policy.
"""

from __future__ import annotations

from raftd.scheduler.state.capacity import can_run
from raftd.scheduler.state.model import OomLimit, Task
from raftd.scheduler.state.replicated import ApplyContext, State
from raftd.scheduler.state.rule_formats import Rule
from raftd.scheduler.state.task_class import classify
from raftd.spec.attempt_stats import AttemptStats
from raftd.spec.reasons import Reason, ReasonCode, code_of
from raftd.spec.resources import MIB

MAX_OOM_MACHINES = 2
"""A task throttles at most this many machines, and then reruns only on those."""

_EXTERNAL_SIGNALS = (9, 15)  # SIGKILL and SIGTERM come from an operator or a shutdown


def crash_signature(reason: Reason | None) -> tuple[str, str] | None:
    """Return the signal and exit status of a crash that the task itself caused, or None for any other reason."""
    if reason is None or reason.code != ReasonCode.PROCESS_DIED:
        return None
    signal, status = reason.get("signal"), reason.get("status")
    return (signal, status) if (signal or status) and not reason.has_signal(_EXTERNAL_SIGNALS) else None


def repeated_crash_nodes(state: State, task: Task, reason: Reason) -> list[str]:
    """Return the nodes on which the current attempt's crash has proved deterministic, or an empty list.

    That takes the same signature on two nodes, or twice on the only node that can run the task.
    """
    signature = crash_signature(reason)
    *earlier, current = task.attempts_since_retry
    names = {attempt.node for attempt in earlier if crash_signature(attempt.reason) == signature}
    if signature is None or not names:
        return []
    names.add(current.node)
    task_class = classify(task.spec)
    untried = (node for node in state.nodes.values() if node.name not in names)
    if len(names) == 1 and any(can_run(node, task_class, state.cluster_time_ms) for node in untried):
        return []
    return sorted(names)


def has_no_disk_for_outputs(state: State, task: Task, reason: Reason) -> bool:
    """Return whether a full disk kept the task from storing its outputs, and no other disk is left to try.

    A rerun on the same disk would redo the work, and fill the space until the kept outputs are deleted. Other disk
    errors do not come from the outputs and may pass, so they are ordinary crashes.
    """
    if not (_outputs_did_not_fit(reason) and state.follows(Rule.FULL_DISKS_FAIL_THE_TASK)):
        return False
    *earlier, current = task.attempts_since_retry
    names = {current.node, *(attempt.node for attempt in earlier if _outputs_did_not_fit(attempt.reason))}
    if reason.get("local_cluster"):  # all its members share one directory
        names.update(member.name for member in state.members)
    task_class = classify(task.spec)
    untried = (node for node in state.nodes.values() if node.name not in names)
    return not any(can_run(node, task_class, state.cluster_time_ms) for node in untried)


def _outputs_did_not_fit(reason: Reason | None) -> bool:
    if reason is None or not reason.get("disk_full"):
        return False
    return reason.get("cause") == ReasonCode.OUTPUTS_NOT_STORED


def is_oom_victim(task: Task, reason: Reason | None, stats: AttemptStats) -> bool:
    """Return whether the OOM killer ended an attempt that was within its memory request, if it has one."""
    if code_of(reason) != ReasonCode.OUT_OF_MEMORY:
        return False
    requested_bytes = task.spec.resources.memory_mib * MIB if task.spec.resources else 0
    used_bytes = stats.usage.peak_memory_bytes if stats.usage else 0
    return not 0 < requested_bytes < used_bytes


def count_running(ctx: ApplyContext, machine: str) -> int:
    """Return the number of tasks on a machine's slots, including this entry's changes."""
    nodes = [node for node in ctx.state.nodes.values() if node.machine == machine]
    return len({task_id for node in nodes for task_id in ctx.node_slots(node).executing} - {None})


def lower_oom_limit(ctx: ApplyContext, task: Task, machine: str) -> tuple[tuple[OomLimit, ...], bool]:
    """Return a victim's new ``Task.oom_limits``, and whether they give its next attempt a better chance.

    A machine's first victim halves the number of running tasks. Later victims adopt that limit, so a burst of kills
    lowers it only once. A task that is killed again halves its own limit.
    """
    limits = ctx.state.indexes.oom_limits.get(machine, {})
    others = [limit for limit in task.oom_limits if limit.machine != machine]
    previous = next((limit for limit in task.oom_limits if limit.machine == machine), None)
    max_tasks = min((limit.max_tasks for limit in limits.values()), default=count_running(ctx, machine) // 2)
    if previous is None:
        is_lower = len(others) < MAX_OOM_MACHINES
    else:
        is_lower = previous.max_tasks > 1
        max_tasks = min(max_tasks, previous.max_tasks // 2)
    lowered = OomLimit(machine, max(max_tasks, 1), ctx.now_ms)
    return (*others, lowered)[-MAX_OOM_MACHINES:], is_lower
