"""Formats resource requests, usage and node capacity."""

from collections.abc import Sequence

from raftctl.client.models import ExecutingRow, NodeRow, Resources
from raftd.spec.resources import MIB, format_gpus, format_memory, format_memory_request


def format_requests(resources: Resources) -> str:
    """Format resource requests as CLI flags: ``--mem 8G --gpus 1 --limit db=2``."""
    flags = [f"--mem {format_memory_request(resources.memory_mib)}"] if resources.memory_mib else []
    flags += [f"--gpus {format_gpus(resources.milli_gpus)}"] if resources.milli_gpus else []
    return " ".join(
        [*flags, *(f"--limit {name}={limit}" for name, limit in sorted(resources.limits.items()))]
    )


def format_current_usage(row: ExecutingRow | None) -> str | None:
    """Format a running task's usage, as in ``98% CPU, 120M memory``. None if it is unknown."""
    if row is None or row.cpu_cores is None or row.memory_bytes is None:
        return None
    return f"{row.cpu_cores:.0%} CPU, {format_memory(row.memory_bytes / MIB)} memory"


def format_free(nodes: Sequence[NodeRow]) -> tuple[str, str]:
    """Format the nodes' combined memory and GPUs as free/total: ``2G/8G``, ``0.5/2``."""
    memory = sum(node.memory_free_mib for node in nodes), sum(node.memory_mib for node in nodes)
    gpus = sum(node.gpus_free for node in nodes), sum(node.gpus for node in nodes)
    return "/".join(map(format_memory, memory)), f"{gpus[0]:g}/{gpus[1]}"
