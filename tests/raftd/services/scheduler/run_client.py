"""A recording client for the Run stream."""

from __future__ import annotations

import asyncio

from raftd.pb import scheduler_pb2 as pb
from raftd.scheduler.state.model import AttemptOutcome
from raftd.wire.stream import Stream
from tests.raftd.node.executors import FakeExecutor
from tests.raftd.services.members import GrpcMember
from tests.raftd.services.servers import rpc_failure


class RunClient:
    """Opens a Run stream and records every response."""

    def __init__(self, node: GrpcMember) -> None:
        self.call = node.stub.Run()
        self.responses: list[pb.RunResponse] = []
        self._stream = Stream(self.call)
        self._reading = asyncio.create_task(rpc_failure(self._read()))

    async def _read(self) -> None:
        while True:
            self.responses.append(await self._stream.read())

    async def send(self, request: pb.RunRequest) -> None:
        await self._stream.write(request)

    async def submit(self, *submissions: pb.Submission) -> None:
        await self.send(pb.RunRequest(submit=pb.SubmitRequest(submissions=submissions)))

    def completions(self) -> list[pb.TaskFinished]:
        return [completion for response in self.responses for completion in response.finished]

    def finished(self) -> list[str]:
        return [completion.task_id for completion in self.completions()]

    def running(self) -> list[str]:
        """Return the request ids of the tasks that were reported as running."""
        return [request_id for response in self.responses for request_id in response.running]

    def replies(self) -> list[pb.SubmitReply]:
        return [reply for response in self.responses for reply in response.replies]

    def submit_responses(self) -> list[pb.SubmitResponse]:
        """Return the responses to numbered requests (``RunRequest.correlation_id``)."""
        return [submit_response for response in self.responses for submit_response in response.responses]

    async def failure(self) -> dict[str, str]:
        """Wait for the RPC to fail and return its trailing metadata."""
        _, trailing = await asyncio.wait_for(self._reading, 20)
        return trailing


def finish_all(executor: FakeExecutor) -> None:
    """Finish every started task."""
    for assignment in executor.started.values():
        executor.finish(assignment, AttemptOutcome.SUCCEEDED, b"done")
