"""Reads task output with more control than `TaskClient.logs` gives."""

from collections.abc import Awaitable, Callable

from raftctl.client.reads.output_events import OutputEvent
from raftctl.client.reads.output_follower import OutputFollower
from raftctl.client.reads.task_output import AttemptReader, release_output
from raftctl.client.routing.router import Router

__all__ = ["AttemptReader", "OutputFollower", "OutputReads"]


class OutputReads:
    """``client._internal.output``."""

    def __init__(self, router: Router) -> None:
        self._router = router

    def open_reader(self, task_id: str, attempt: int) -> AttemptReader:
        """Return a reader for one attempt's output; 0 is the latest attempt."""
        return AttemptReader(self._router, task_id, attempt)

    def create_follower(
        self,
        sink: Callable[[list[OutputEvent]], Awaitable[None]],
        timeout_s: float,
        *,
        consume: bool = False,
        window_bytes: int | None = None,
    ) -> OutputFollower:
        """Return a reader for the output of many tasks. See `OutputFollower` for the arguments."""
        return OutputFollower(self._router, sink, timeout_s, consume=consume, window_bytes=window_bytes)

    async def release(self, task_id: str, attempt: int) -> None:
        """Let an attempt continue without a consumer. This is best effort."""
        await release_output(self._router, task_id, attempt)
