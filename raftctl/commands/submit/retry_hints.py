"""The target of a suggested ``raftctl retry``."""

from raftctl.api.task_client import TaskClient
from raftctl.base.identifiers import is_job
from raftctl.client.models import Task

_MAX_DEPTH = 100
"""Each step along a dependency chain is an RPC."""


async def find_retry_target(client: TaskClient, ident: str) -> str:
    """Return a task or job, or the upstream work whose failure cancelled it. Only a retry of that requeues both."""
    target = current = ident
    for _ in range(_MAX_DEPTH):
        if (task := await _find_unsuccessful(client, current)) is None:
            break
        target = task.job_id if task.job_id and is_job(target) else current
        if not (current := task.reason_fields.get("dependency", "")):
            break
    return target


async def _find_unsuccessful(client: TaskClient, ident: str) -> Task | None:
    job, ids = (ident, None) if is_job(ident) else ("", ident)
    tasks = client.tasks(job=job, ids=ids, states=("failed", "cancelled"), limit=1, missing_ok=True)
    return next(iter([task async for task in tasks]), None)
