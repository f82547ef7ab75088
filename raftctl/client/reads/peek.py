"""Reads the newest tasks and jobs for shell completion. It needs no leader, so an answer can be out of date."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from raftctl.client import errors
from raftctl.client.routing.connections import Pick, Req, Res
from raftctl.client.routing.router import Router
from raftctl.discovery.endpoints import Endpoints
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.model import Settings

SETTINGS = Settings.__struct_fields__
COUNT = 30
_STALE = pb.ReadOptions(stale=True)


def newest_tasks(endpoints: Endpoints, timeout_s: float) -> dict[str, str]:
    """Return a text with name and state for each of the newest tasks, by task id. Empty if no node answers."""
    request = pb.ListRequest(newest_first=True, page_size=COUNT, options=_STALE)
    answer = asyncio.run(_ask(endpoints, lambda s: s.scheduler.List, request, timeout_s)) or pb.ListResponse()
    return {task.task_id: f"{task.title} ({_word(task.state)})" for task in answer.tasks}


def newest_jobs(endpoints: Endpoints, timeout_s: float) -> dict[str, str]:
    """Return a text with name and progress for each of the newest jobs, by job id. Empty if no node answers."""
    request = pb.ListJobsRequest(newest_first=True, page_size=COUNT, options=_STALE)
    answer = (
        asyncio.run(_ask(endpoints, lambda s: s.scheduler.ListJobs, request, timeout_s))
        or pb.ListJobsResponse()
    )
    return {
        job.job_id: f"{job.name or job.kind or 'graph'} ({job.total - job.pending - job.running}/{job.total})"
        for job in answer.jobs
    }


def _word(state: pb.TaskState.ValueType) -> str:
    return pb.TaskState.Name(state).removeprefix("TASK_STATE_").lower()


async def _ask(endpoints: Endpoints, pick: Pick[Req, Res], request: Req, timeout_s: float) -> Res | None:
    """Return the answer of a node, or None. A user who presses Tab wants neither an error nor a long wait."""
    absent = endpoints.absent()
    running = tuple((name, address) for name, address in endpoints.addresses if name not in absent)
    if not running:
        return None
    router = Router(replace(endpoints, addresses=running))
    try:
        return await router.call(pick, request, timeout_s)
    except errors.RaftdError:
        return None
    finally:
        await router.close()
