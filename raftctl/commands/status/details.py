"""Supplementary queries for ``raftctl status``: pending reasons, resource requests and finished jobs."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftctl.api.task_client import TaskClient
from raftctl.client.models import Explanation, Job, Principal, Status, now_ms
from raftctl.views.status import Details, count_standalone
from raftd.errors import NotFound, Unavailable

TIMEOUT_S = 2.0
EXPLANATION_TTL_MS = 2_000
MAX_SCANNED = 20
MAX_EXPLAINED = 10
MAX_RUNNING = 1_000


async def read_details(client: TaskClient, status: Status, previous: Details) -> Details:
    """Fetch the details for a status. Falls back to `previous` during an outage, which the next status reports."""
    if status.read.stale:
        return previous

    async def explain(job_id: str) -> tuple[Explanation, ...]:
        cached = previous.explanations.get(job_id)
        if cached and 0 <= now_ms(status.read) - now_ms(cached[0].read) < EXPLANATION_TTL_MS:
            return cached
        try:
            return tuple([await client.explain(id_) for id_ in await _sample_pending(client, status, job_id)])
        except NotFound:  # deleted since the status was read
            return ()

    job_ids = [row.job_id for row in status.jobs if not row.running and not row.paused]
    if count_standalone(status) != 0:
        job_ids.append("")
    try:
        async with asyncio.timeout(client._internal.cluster.extend_timeout(TIMEOUT_S)):
            resources = {}
            if status.memory_requested or status.gpus_requested:
                task_ids = list(dict.fromkeys(row.task_id for row in status.executing))
                running = client.tasks(ids=task_ids[:MAX_RUNNING])
                resources = {task.task_id: task.resources async for task in running if task.resources}
            principal = Principal(previous.role, previous.user) if previous.role else await client.whoami()
            explanations = {job_id: await explain(job_id) for job_id in job_ids}
            return Details(principal.owner, explanations, resources, principal.role)
    except (TimeoutError, Unavailable):
        return previous


async def read_recent_jobs(client: TaskClient, status: Status) -> dict[str, Job]:
    """Fetch the finished jobs of a status's recent tasks. If one cannot be read, *Recent* shows its newest task."""
    job_ids = {task.job_id for task in status.recent if task.job_id} - {row.job_id for row in status.jobs}
    jobs = []
    with suppress(TimeoutError, Unavailable):
        async with asyncio.timeout(client._internal.cluster.extend_timeout(TIMEOUT_S)):
            for job_id in job_ids:
                with suppress(NotFound):  # evicted since the status was read
                    jobs.append(await client.job(job_id, stale=status.read.stale))
    return {job.job_id: job for job in jobs if job.finished == job.total}


async def _sample_pending(client: TaskClient, status: Status, job_id: str) -> list[str]:
    """Return one pending task id from a job or, if `job_id` is empty, a few standalone ones."""
    task_ids = [task.task_id for task in status.next_pending if (task.job_id or "") == job_id]
    count = 1 if job_id else min(count_standalone(status) or 1, MAX_EXPLAINED)
    for newest_first in (False, True):
        if len(task_ids) < count:
            limit = 1 if job_id else MAX_SCANNED
            tasks = client.tasks(
                states="pending", job=job_id, limit=limit, newest_first=newest_first, missing_ok=True
            )
            found = [task.task_id async for task in tasks if job_id or not task.job_id]
            task_ids = list(dict.fromkeys(task_ids + found))
    return task_ids[: 1 if job_id else MAX_EXPLAINED]
