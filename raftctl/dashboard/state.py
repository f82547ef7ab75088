"""The state of the cluster, as pages get it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from raftctl.base.identifiers import number_of
from raftctl.client.models import Job, NodeRow, Status, WhoAmI

Data = dict[str, Any]


def cluster_state(status: Status, jobs: Iterable[Job], absent: Mapping[str, str], me: WhoAmI) -> Data:
    """Return the state of the cluster.

    Args:
        jobs: the latest jobs.
        absent: the nodes of this machine that are down or paused. The cluster notices this only later.
        me: the user of the page. It shows only the buttons that this user may use.
    """
    leader = status.leader if status.leader not in absent else None
    return {
        "me": {"role": me.role, "owner": me.owner},
        "leader": leader,
        "term": status.term,
        "log_entries": status.commit_index,
        "voters": status.quorum.voters,
        "pending": status.pending,
        "running": status.running,
        "succeeded": status.succeeded,
        "failed": status.failed,
        "nodes": [_node(row, absent) for row in status.nodes if not row.is_removed],
        "jobs": [_job(job) for job in jobs],
        "waiting": [{"task": number_of(task.task_id), "title": task.title} for task in status.next_pending],
    }


def _node(row: NodeRow, absent: Mapping[str, str]) -> Data:
    return {
        "name": row.name,
        "role": row.role,
        "health": absent.get(row.name, row.health),
        "eligibility": row.eligibility,
        "slots": row.slots,
        "slots_free": row.slots_free,
    }


def _job(job: Job) -> Data:
    return {
        "id": number_of(job.job_id),
        "title": job.name or job.kind or "graph",
        "kind": job.kind,
        "owner": job.owner,
        "total": job.total,
        "running": job.running,
        "succeeded": job.succeeded,
        "failed": job.failed,
        "cancelled": job.cancelled,
        "submitted": job.submitted_at_ms,
        "finished": job.finished_at_ms,
    }
