"""Reads the newest tasks and jobs for shell completion, with a single request to one node.

A user who presses Tab should not wait, and the other modules of the SDK take too long to import. So this module does
not use them. An answer can be out of date.
"""

from __future__ import annotations

from typing import TypeVar

import grpc

from raftctl.discovery.endpoints import Endpoints
from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.model import Settings
from raftd.security.encryption import Encryption, open_blocking_channel

Answer = TypeVar("Answer", pb.ListResponse, pb.ListJobsResponse)

SETTINGS = Settings.__struct_fields__
COUNT = 30
_STALE = pb.ReadOptions(stale=True)


def newest_tasks(endpoints: Endpoints, timeout_s: float) -> dict[str, str]:
    """Return a text with name and state for each of the newest tasks, by task id. Empty if no node answers."""
    request = pb.ListRequest(newest_first=True, page_size=COUNT, options=_STALE)
    answer = _ask(endpoints, "List", request, pb.ListResponse(), timeout_s)
    return {task.task_id: f"{task.title} ({_word(task.state)})" for task in answer.tasks}


def newest_jobs(endpoints: Endpoints, timeout_s: float) -> dict[str, str]:
    """Return a text with name and progress for each of the newest jobs, by job id. Empty if no node answers."""
    request = pb.ListJobsRequest(newest_first=True, page_size=COUNT, options=_STALE)
    answer = _ask(endpoints, "ListJobs", request, pb.ListJobsResponse(), timeout_s)
    return {
        job.job_id: f"{job.name or job.kind or 'graph'} ({job.total - job.pending - job.running}/{job.total})"
        for job in answer.jobs
    }


def _word(state: pb.TaskState.ValueType) -> str:
    return pb.TaskState.Name(state).removeprefix("TASK_STATE_").lower()


def _ask(
    endpoints: Endpoints,
    method: str,
    request: pb.ListRequest | pb.ListJobsRequest,
    empty: Answer,
    timeout_s: float,
) -> Answer:
    """Ask the first node that runs. Return the empty answer if it does not answer in time."""
    away = endpoints.absent()
    address = next((address for name, address in endpoints.addresses if name not in away), None)
    if address is None:
        return empty
    encryption = Encryption(endpoints.certificates.encode())
    with open_blocking_channel(address, [("grpc.enable_http_proxy", 0)], encryption) as channel:
        call = channel.unary_unary(
            f"/raftd.v1.Scheduler/{method}",
            request_serializer=type(request).SerializeToString,
            response_deserializer=type(empty).FromString,
        )
        try:
            answer: Answer = call(
                request, timeout=timeout_s, metadata=(("authorization", f"Bearer {endpoints.token}"),)
            )
        except grpc.RpcError:
            return empty
        return answer
