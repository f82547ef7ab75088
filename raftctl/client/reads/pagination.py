"""Pagination for the RPCs that list tasks and jobs."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Protocol, TypeVar

from raftctl.client import wire
from raftctl.client.models import Task
from raftctl.client.routing.channels import Req, Res, UnaryRpc
from raftd.pb import scheduler_pb2 as pb

Request = TypeVar("Request", bound=pb.ListTasksRequest | pb.ListJobsRequest)
Page = TypeVar("Page", bound=pb.ListTasksResponse | pb.ListJobsResponse)

PAGE_SIZE = 500


class PageSource(Protocol):
    """A `Sender`, or `FollowerReads`."""

    async def call(self, rpc: UnaryRpc[Req, Res], request: Req, /) -> Res:
        """Send a read request."""


async def paginate(
    source: PageSource, rpc: UnaryRpc[Request, Page], request: Request, limit: int | None = None
) -> AsyncGenerator[Page, None]:
    """Yield pages with at most `limit` tasks or jobs in total."""
    while limit is None or limit > 0:
        request.page_size = PAGE_SIZE if limit is None else min(limit, PAGE_SIZE)
        page = await source.call(rpc, request)
        yield page
        if not page.next_page_token:
            return
        request.page_token = page.next_page_token
        if limit is not None:
            limit -= len(page.tasks if isinstance(page, pb.ListTasksResponse) else page.jobs)


async def list_tasks(
    source: PageSource, request: pb.ListTasksRequest, limit: int | None = None
) -> AsyncGenerator[Task, None]:
    """Yield at most `limit` matching tasks."""
    async with aclosing(paginate(source, lambda s: s.scheduler.ListTasks, request, limit)) as pages:
        async for page in pages:
            for task in wire.decode_tasks(page):
                yield task
