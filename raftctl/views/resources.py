"""Memory, GPUs and limits in words: what tasks need, and what nodes have."""

from collections.abc import Sequence

from raftctl.base.text import pluralize
from raftctl.client.models import Needs, NodeRow, Task
from raftd.scheduler.state.model import WHOLE_GPU
from raftd.scheduler.state.resources import format_gpus, format_memory


def format_requests(found: Needs) -> str:
    """Return the needs of a task as its options: ``--mem 8G --gpus 1 --limit db=2``."""
    words = [f"--mem {format_memory(found.memory_mib)}"] if found.memory_mib else []
    words += [f"--gpus {format_gpus(found.milli_gpus)}"] if found.milli_gpus else []
    return " ".join([*words, *(f"--limit {name}={most}" for name, most in sorted(found.limits.items()))])


def format_free(nodes: Sequence[NodeRow]) -> tuple[str, str]:
    """Return the memory and the GPUs of these nodes together, each as free/total: ``2G/8G``, ``0.5/2``."""
    memory = sum(node.memory_free_mib for node in nodes), sum(node.memory_mib for node in nodes)
    gpus = sum(node.gpus_free for node in nodes), sum(node.gpus for node in nodes)
    return "/".join(map(format_memory, memory)), f"{gpus[0]:g}/{gpus[1]}"


def explain_oversize(task: Task, nodes: Sequence[NodeRow]) -> str:
    """Return what a task needs and what the largest of these nodes has; empty if one of them is large enough."""
    wanted = task.needs or Needs()
    needed = (task.slots, wanted.memory_mib, wanted.milli_gpus / WHOLE_GPU)

    def sizes(node: NodeRow) -> tuple[float, ...]:
        return node.slots, node.memory_mib, node.gpus

    def parts(node: NodeRow) -> list[float]:
        """Return which part of each need the node has, the smallest first."""
        return sorted(has / need for has, need in zip(sizes(node), needed, strict=True) if need)

    def words(slots: float, memory_mib: float, gpus: float) -> str:
        found = [pluralize(int(slots), "slot")] if task.slots > 1 else []
        found += [f"{format_memory(memory_mib)} of memory"] if wanted.memory_mib else []
        found += [f"{gpus:g} GPU{'s' * (gpus != 1)}"] if wanted.milli_gpus else []
        return " and ".join(found)

    if not any(node.slots for node in nodes):
        return ""
    largest = max((node for node in nodes if node.slots), key=parts)
    if parts(largest)[0] >= 1:
        return ""
    return f"it needs {words(*needed)}; the largest node, {largest.name}, has {words(*sizes(largest))}"
