"""Serializes the cluster state for the dashboard."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from raftctl.base.identifiers import parse_id
from raftctl.client.models import Job, NodeRow, Principal, Status
from raftctl.views import resources
from raftctl.views.occupancy import describe_health_error
from raftctl.views.status import format_eta

Data = dict[str, Any]


def dump_state(
    status: Status, jobs: Iterable[Job], process_states: Mapping[str, str], identity: Principal
) -> Data:
    """Return the payload of a ``state`` message.

    Args:
        jobs: the most recent jobs.
        process_states: local nodes known to be down or frozen, which the cluster may not have detected yet.
        identity: the dashboard's user, whose role determines the available buttons.
    """
    leader = status.leader if status.leader not in process_states else None
    # Round the estimates here, or the state would change, and be sent and recorded, on every poll.
    etas = {row.job_id: format_eta(row.remaining_ms) for row in status.jobs if row.remaining_ms is not None}
    return {
        "me": {"role": identity.role, "owner": identity.owner},
        "leader": leader,
        "term": status.term,
        "log_entries": status.commit_index,
        "voters": status.quorum.voters,
        "pending": status.pending,
        "running": status.running,
        "succeeded": status.succeeded,
        "failed": status.failed,
        "cancelled": status.cancelled,
        "free": _dump_free(status, [row for row in status.nodes if _is_schedulable(row, process_states)]),
        "nodes": [_dump_node(status, row, process_states) for row in status.nodes if not row.is_removed],
        "jobs": [dump_job_row(job) | {"eta": etas.get(job.job_id)} for job in jobs],
        "waiting": [{"task": parse_id(task.task_id), "title": task.title} for task in status.next_pending],
    }


def _is_schedulable(row: NodeRow, process_states: Mapping[str, str]) -> bool:
    return (
        (process_states.get(row.name, row.health), row.eligibility) == ("up", "ready")
        and row.slots > 0
        and not row.health_error
        and not row.restart_required
    )


def _dump_free(status: Status, rows: Sequence[NodeRow]) -> list[tuple[str, str]]:
    """Return (label, amount) pairs for free memory and GPUs, if any task requests them."""
    memory, gpus = resources.format_free(rows)
    return [("memory", memory)] * status.memory_requested + [("GPUs", gpus)] * status.gpus_requested


def _dump_node(status: Status, row: NodeRow, process_states: Mapping[str, str]) -> Data:
    return {
        "name": row.name,
        "role": row.role,
        "health": process_states.get(row.name, row.health),
        "eligibility": row.eligibility,
        "health_error": "; ".join(describe_health_error(row)) if row.health_error else "",
        "restart_required": row.restart_required,
        "slots": row.slots,
        "slots_free": row.slots_free,
        "free": _dump_free(status, [row]),
    }


def dump_job_row(job: Job) -> Data:
    """Serialize a job for the job list."""
    return {
        "id": parse_id(job.job_id),
        "title": job.title,
        "kind": job.kind,
        "owner": job.owner,
        "total": job.total,
        "paused": job.paused,
        "running": job.running,
        "succeeded": job.succeeded,
        "failed": job.failed,
        "cancelled": job.cancelled,
        "submitted": job.submitted_at_ms,
        "finished": job.finished_at_ms,
    }
