"""Formats resource requests and node capacity."""

from collections.abc import Sequence

from raftctl.base.text import pluralize
from raftctl.client.models import NodeRow, Resources, Task
from raftd.spec.resources import WHOLE_GPU, format_gpus, format_memory, format_memory_request


def format_requests(resources: Resources) -> str:
    """Format resource requests as CLI flags: ``--mem 8G --gpus 1 --limit db=2``."""
    flags = [f"--mem {format_memory_request(resources.memory_mib)}"] if resources.memory_mib else []
    flags += [f"--gpus {format_gpus(resources.milli_gpus)}"] if resources.milli_gpus else []
    return " ".join(
        [*flags, *(f"--limit {name}={limit}" for name, limit in sorted(resources.limits.items()))]
    )


def format_free(nodes: Sequence[NodeRow]) -> tuple[str, str]:
    """Format the nodes' combined memory and GPUs as free/total: ``2G/8G``, ``0.5/2``."""
    memory = sum(node.memory_free_mib for node in nodes), sum(node.memory_mib for node in nodes)
    gpus = sum(node.gpus_free for node in nodes), sum(node.gpus for node in nodes)
    return "/".join(map(format_memory, memory)), f"{gpus[0]:g}/{gpus[1]}"


def explain_oversize(task: Task, nodes: Sequence[NodeRow]) -> str:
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
        parts += [f"{format_memory(memory_mib)} of memory"] if resources.memory_mib else []
        parts += [f"{gpus:g} GPU{'s' * (gpus != 1)}"] if resources.milli_gpus else []
        return " and ".join(parts)

    if not any(node.slots for node in nodes):
        return ""
    largest = max((node for node in nodes if node.slots), key=get_coverage)
    if get_coverage(largest)[0] >= 1:
        return ""
    return f"it requests {describe(*request)}; the largest node, {largest.name}, has {describe(*get_capacity(largest))}"
