"""The codes of scheduling explanations, shared by nodes and clients."""

from enum import StrEnum


class ExplanationCode(StrEnum):
    """The main reason for a task's current state. Newer nodes may send other codes."""

    PAUSED = "paused"
    DEPENDENCY = "dependency"
    DELAY = "delay"
    RETRY_BACKOFF = "retry_backoff"
    INPUT_UNREADABLE = "input_unreadable"
    NO_SUITABLE_NODE = "no_suitable_node"
    PYTHON_MISMATCH = "python_mismatch"
    NODE_UNHEALTHY = "node_unhealthy"
    NO_HEALTHY_NODE = "no_healthy_node"
    RESTART_REQUIRED = "restart_required"
    NODE_DRAINING = "node_draining"
    RESOURCES = "resources"
    PREFETCHED = "prefetched"
    STARTING = "starting"
    RUNNING = "running"
    NODE_UNREACHABLE = "node_unreachable"
    SCHEDULED = "scheduled"
    FINISHED = "finished"
    NO_DISK_SPACE = "no_disk_space"
    HELD = "held"
