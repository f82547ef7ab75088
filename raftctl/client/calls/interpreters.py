"""Shutdown of an executor's remote interpreters."""

import asyncio
import time

from raftctl.client.routing import timeouts
from raftctl.client.routing.router import Router
from raftd import errors
from raftd.pb import scheduler_pb2 as pb

POLL_INTERVAL_S = 0.02  # short, because it delays every executor's shutdown
MAX_UNANSWERED_POLLS = 2  # each takes half a second, which a busy node can miss once


async def stop_interpreters(router: Router, submitter_id: str, nodes: set[str], *, has_retries: bool) -> None:
    """Stop an executor's interpreters gracefully.

    Args:
        nodes: where its calls finished.
        has_retries: whether failed attempts may have left interpreters on other nodes.

    Raises:
        WaitTimedOut: they or their child processes exceeded ``stop_grace_ms``.
        Unavailable: the cluster or one of `nodes` does not respond.
    """
    request = pb.StopInterpretersRequest(submitter_id=submitter_id, nodes=() if has_retries else nodes)
    send_times_s: list[float] = []

    async def poll() -> pb.StopInterpretersResponse:
        return await router.call(
            lambda s: s.scheduler.StopInterpreters,
            request,
            timeouts.STOP_INTERPRETERS_S,
            lambda _: send_times_s.append(time.monotonic()),
            work_s=timeouts.STOP_INTERPRETERS_S,  # probes first, to skip a frozen member quickly
        )

    response = await poll()
    start_s, unanswered_count = send_times_s[-1], 0
    while response.has_more:
        if response.unresponsive and nodes.isdisjoint(response.unresponsive):
            break
        unanswered_count = unanswered_count + 1 if response.unresponsive else 0
        if unanswered_count == MAX_UNANSWERED_POLLS:
            raise errors.NodeUnreachable(f"no response from {', '.join(response.unresponsive)}")
        await asyncio.sleep(POLL_INTERVAL_S)
        response = await poll()
        # Report the timeout even if none remain: they may have been killed.
        if time.monotonic() >= start_s + response.grace_ms / 1000:
            _check_children(response)
            raise errors.WaitTimedOut(
                f"they did not exit within {response.grace_ms} ms",
                "stop their threads, or increase the nodes' stop_grace_ms",
            )
    _check_children(response)


def _check_children(response: pb.StopInterpretersResponse) -> None:
    if response.killed_children:
        raise errors.WaitTimedOut(
            f"these child processes were killed: {'; '.join(response.killed_children)}",
            "wait for them in the call, stop them in an atexit handler, or increase the nodes' stop_grace_ms",
        )
