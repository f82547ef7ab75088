"""The environment variable from which a client inside a task learns the parent of its calls."""

from __future__ import annotations

ATTEMPT_ID_VARIABLE = "RAFTD_ATTEMPT_ID"
"""Names the cluster, task and attempt."""


def format_attempt_id(cluster_id: int, task_id: int, attempt: int) -> str:
    """Return the variable's value, such as ``00000000000000c1/t17/2``."""
    return f"{cluster_id:016x}/t{task_id}/{attempt}"


def parse_attempt_id(text: str, cluster_id: int) -> tuple[str, int] | None:
    """Return the task id and the attempt number, or None if the attempt does not belong to this cluster."""
    if not text.startswith(f"{cluster_id:016x}/"):
        return None
    _, task_id, attempt = text.split("/")
    return task_id, int(attempt)
