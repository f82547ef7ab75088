"""Shutdown of an executor's remote interpreters."""

import asyncio

from raftctl.client.routing.polling import POLL_INTERVAL_S
from raftctl.client.routing.sender import Sender
from raftd import errors
from raftd.pb import scheduler_pb2 as pb


async def stop_interpreters(sender: Sender, submitter_id: str) -> None:
    """Stop a program's interpreters gracefully. Raises WaitTimedOut if that exceeds ``stop_grace_ms``."""
    request = pb.StopInterpretersRequest(submitter_id=submitter_id)
    now_s = asyncio.get_running_loop().time
    send_times_s: list[float] = []
    response = await sender.call(
        lambda s: s.scheduler.StopInterpreters, request, before_send=lambda _: send_times_s.append(now_s())
    )
    while response.has_more:
        await asyncio.sleep(POLL_INTERVAL_S)
        response = await sender.call(lambda s: s.scheduler.StopInterpreters, request)
        # Report the timeout even if none remain: they may have been killed.
        if now_s() >= send_times_s[-1] + response.grace_ms / 1000:
            raise errors.WaitTimedOut(
                f"they did not exit within {response.grace_ms} ms",
                "stop their threads, or increase the nodes' stop_grace_ms",
            )
