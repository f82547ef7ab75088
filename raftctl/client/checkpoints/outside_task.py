"""Detects a process that belongs to no task, and so has no checkpoint."""

from __future__ import annotations

import os

OUTSIDE_TASK = "checkpoints have no effect outside a task"


def is_in_task() -> bool:
    """Return whether this process belongs to a task."""
    return "RAFTD_TASK_ID" in os.environ
