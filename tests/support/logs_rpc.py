"""Helpers for tests that send the ``Logs`` RPC directly."""

from collections.abc import AsyncIterable

from raftctl.client.wire import decode_error
from raftd.pb import scheduler_pb2 as pb


def logs_request(
    task_id: str, attempt: int = 0, *, follow: bool = False, local_only: bool = False, consume: bool = False
) -> pb.LogsRequest:
    """Build a request for one attempt's output from its start."""
    cursor = pb.LogCursor(task_id=task_id, attempt=attempt)
    return pb.LogsRequest(cursors=[cursor], follow=follow, local_only=local_only, consume=consume)


async def read_updates(responses: AsyncIterable[pb.LogsResponse]) -> list[pb.LogUpdate]:
    """Return all updates in a response stream."""
    return [update async for response in responses for update in response.updates]


async def read_data(responses: AsyncIterable[pb.LogsResponse]) -> bytes:
    """Return the concatenated data of both streams. Raises the first cursor error."""
    updates = await read_updates(responses)
    for update in updates:
        if update.HasField("error"):
            raise decode_error(update.error)
    return b"".join(chunk.data for update in updates for chunk in update.chunks)


async def read_error_code(responses: AsyncIterable[pb.LogsResponse]) -> str:
    """Return the error code of a cursor that must not receive any output."""
    [update] = await read_updates(responses)
    assert not update.chunks
    return update.error.code
