"""Describes why a task is pending, for both the CLI and the SDK's warnings."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

from raftctl.base.text import pluralize, sanitize
from raftctl.client.models import Explanation, NodeRow, Resources, Task
from raftctl.client.reads.explanations import EXPLAIN_TIMEOUT_S, format_summary
from raftctl.client.routing.probe import fetch_status
from raftctl.client.routing.sender import Sender
from raftctl.discovery.cluster_record import HOST
from raftd.errors import RaftdError
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.explanation_codes import ExplanationCode
from raftd.spec.resources import WHOLE_GPU, format_memory

_SPLIT_HINT = "local nodes split the machine; for one large node: raftctl cluster up -n 1 NAME"


async def describe_pending(sender: Sender, report: Explanation, command: Callable[[str], str]) -> list[str]:
    """Return the reason, e.g. ``no node can run t3 now (label gpu=yes is missing)``, followed by any notes.

    Args:
        command: turns arguments into a ``raftctl`` command line for this cluster.
    """
    task_id = report.task.task_id
    hint = command(f"task explain {task_id}")
    has_next_step = report.needs_repair or report.code in (
        ExplanationCode.PYTHON_MISMATCH,
        ExplanationCode.NO_DISK_SPACE,
    )
    if has_next_step or not report.nodes or any(row.fits for row in report.nodes):
        return [f"{format_summary(report)}; for details: {hint}"]
    nodes: list[NodeRow] = []
    with suppress(RaftdError, TimeoutError):  # node details are optional
        async with asyncio.timeout(sender.router.latency.extend(EXPLAIN_TIMEOUT_S)):
            status = await fetch_status(sender.call, pb.StatusRequest(max_executing=0))
            nodes = [node for node in status.nodes if node.health == "up"]
    too_large = _explain_oversize(report.task, nodes)
    common = [
        reason for reason in report.nodes[0].reasons if all(reason in row.reasons for row in report.nodes)
    ]
    reason = f" ({sanitize(too_large or ', '.join(common))})" if too_large or common else ""
    lines = [f"no node can run {task_id} now{reason}; for details: {hint}"]
    if too_large and len(nodes) > 1 and all(node.address.startswith(f"{HOST}:") for node in nodes):
        lines.append(f"note: {_SPLIT_HINT}")
    return lines


def _explain_oversize(task: Task, nodes: Sequence[NodeRow]) -> str:
    """Compare an oversized task's requests with the largest node. Returns an empty string if any node fits."""
    resources = task.resources or Resources()
    request = (task.slots, resources.memory_mib, resources.milli_gpus / WHOLE_GPU)

    def get_capacity(node: NodeRow) -> tuple[float, ...]:
        return node.slots, node.memory_mib, node.gpus

    def get_coverage(node: NodeRow) -> list[float]:
        """Return the capacity-to-request ratio for each requested resource, smallest first."""
        return sorted(size / need for size, need in zip(get_capacity(node), request, strict=True) if need)

    def describe(slots: float, memory_mib: float, gpus: float) -> str:
        parts = [pluralize(int(slots), "slot")] if task.slots > 1 else []
        if resources.memory_mib:
            parts.append(f"{format_memory(memory_mib)} of memory")
        if resources.milli_gpus:
            parts.append("1 GPU" if gpus == 1 else f"{gpus:g} GPUs")
        return " and ".join(parts)

    if not any(node.slots for node in nodes):
        return ""
    largest = max((node for node in nodes if node.slots), key=get_coverage)
    if get_coverage(largest)[0] >= 1:
        return ""
    return f"it requests {describe(*request)}; the largest node, {largest.name}, has {describe(*get_capacity(largest))}"
