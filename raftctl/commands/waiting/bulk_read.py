"""Batched and concurrent task reads, which avoid one sequential round trip per task."""

from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from typing import Any, TypeVar

from raftctl.api.async_client import AsyncClient
from raftctl.api.internal.tasks import MAX_CONCURRENT_READS, PAGE_SIZE
from raftctl.base.hints import prog
from raftctl.base.text import pluralize
from raftctl.client.models import Task
from raftd.base.cancellation import task_group
from raftd.errors import EVICTED, TaskNotFound

T = TypeVar("T")


async def read_tasks(client: AsyncClient, task_ids: Sequence[str], *, stale: bool = False) -> list[Task]:
    """Fetch tasks in the given order, skipping those without a record. Raises TaskNotFound if none exists."""
    tasks_by_id = {
        task.task_id: task
        for start in range(0, len(task_ids), PAGE_SIZE)
        async for task in client.tasks(ids=task_ids[start : start + PAGE_SIZE], stale=stale)
    }
    if not tasks_by_id:
        return [await client.task(task_id, stale=stale) for task_id in task_ids]  # raises the node's error
    return [tasks_by_id[task_id] for task_id in task_ids if task_id in tasks_by_id]


def raise_if_missing(task_ids: Sequence[str], tasks: Sequence[Task]) -> None:
    """Raise TaskNotFound if `read_tasks` skipped any ids. Call this after printing the other tasks."""
    if message := describe_missing(task_ids, tasks):
        raise TaskNotFound(message, f"{prog()} settings")


def describe_missing(task_ids: Sequence[str], tasks: Sequence[Task]) -> str:
    """Describe the ids that are missing from `tasks`, or return an empty string."""
    present_ids = {task.task_id for task in tasks}
    missing = [task_id for task_id in task_ids if task_id not in present_ids]
    return f"{format_subject(missing)} no record: not created yet, {EVICTED}" if missing else ""


def format_subject(task_ids: Sequence[str]) -> str:
    """Format a message's subject and verb: ``t3 has`` or ``t3 and 2 other tasks have``."""
    first, *rest = task_ids
    return f"{first} and {pluralize(len(rest), 'other task')} have" if rest else f"{first} has"


async def read_each(
    tasks: Sequence[Task], read: Callable[[Task], Coroutine[Any, Any, T]]
) -> AsyncIterator[tuple[Task, T]]:
    """Yield each task with the result of `read`, in order, reading in concurrent batches.

    No request is in flight during a yield, because a pager could block the caller until the request times out.
    """
    for start in range(0, len(tasks), MAX_CONCURRENT_READS):
        async with task_group() as group:
            batch = tasks[start : start + MAX_CONCURRENT_READS]
            reads = [(task, group.create_task(read(task))) for task in batch]
        for task, future in reads:
            yield task, future.result()
