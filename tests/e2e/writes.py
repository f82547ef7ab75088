"""Clients that submit while a test injects a fault, and then check that nothing acknowledged was lost.

They use gRPC connections that are already open, because an isolated leader may step down before a raftctl command has
started.
"""

import asyncio
import dataclasses
import threading
from collections import Counter
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager

import grpc

from raftctl import AsyncClient
from raftctl.client.errors import Unavailable
from raftctl.client.models import Submission as OneTask
from raftd.pb.admin_pb2 import NodeInfoRequest
from raftd.pb.admin_pb2_grpc import AdminStub
from raftd.pb.scheduler_pb2 import Submission, SubmitRequest
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.security.tls import open_channel
from tests.support.process_cluster import COMMAND_TIMEOUT_S, ProcessCluster
from tests.support.waiting import eventually, wait_until

ACKNOWLEDGED = ""
CALL_S = 5.0
LANES = 2
PAUSE_S = 0.15
"""Pause between two submissions, because this is not a load test."""


class Writer:
    """A client that submits one task after another until it is stopped, whatever happens to the cluster.

    It retries under the same request id until the task is acknowledged, like a user's program. It knows only the
    nodes that exist when it starts, and must find new nodes by itself.

    Args:
        cluster: the cluster to which it submits.
    """

    def __init__(self, cluster: ProcessCluster) -> None:
        self._cluster = cluster
        self._endpoints = cluster.endpoints()
        self._acknowledged: dict[str, str] = {}
        self._stopping = threading.Event()
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="writer")

    @property
    def acknowledged(self) -> dict[str, str]:
        """Return the acknowledged task ids so far, by request id."""
        return dict(self._acknowledged)

    def start(self) -> None:
        """Start, and return after the first acknowledgement."""
        self._thread.start()
        self.go_on(1)

    def go_on(self, count: int) -> None:
        """Wait until this many more tasks are acknowledged."""
        goal = len(self._acknowledged) + count

        def reached() -> bool:
            if self._failure is not None:
                raise AssertionError("the writer has failed") from self._failure
            return len(self._acknowledged) >= goal

        wait_until(reached, 60, f"{count} more acknowledgements")

    def stop(self) -> None:
        """Stop the client. Raises AssertionError if it had failed."""
        self._stopping.set()
        self._thread.join()
        if self._failure is not None:
            raise AssertionError("the writer has failed") from self._failure

    def check_kept(self) -> None:
        """Check that no acknowledged task is lost or duplicated, and that all of them have ended."""
        self._cluster.run("cluster", "wait", "--for", "idle", "--timeout", "60s")
        tasks = self._cluster.tasks()
        kept = {task["request_id"]: task["task_id"] for task in tasks}
        lost = self._acknowledged.items() - kept.items()
        assert not lost, f"acknowledged, but lost or recorded with another id: {sorted(lost)[:10]}"
        for what in ("task_id", "request_id"):
            often = [key for key, count in Counter(task[what] for task in tasks).items() if count > 1]
            assert not often, f"more than one task has the {what} {often[:10]}"
        ended = Counter(task["state"] for task in tasks)
        assert set(ended) == {"succeeded"}, ended

    def _run(self) -> None:
        try:
            asyncio.run(self._write())
        except BaseException as failure:
            self._failure = failure  # `go_on` and `stop` raise an error with this cause

    async def _write(self) -> None:
        async with AsyncClient(self._endpoints, timeout_s=CALL_S) as client:
            await asyncio.gather(*(self._write_lane(client, lane) for lane in range(LANES)))

    async def _write_lane(self, client: AsyncClient, lane: int) -> None:
        number = 0
        while not self._stopping.is_set():
            name = f"write-{lane}-{number}"
            try:
                accepted = await client.submit(OneTask("noop", request_id=name))
            except Unavailable:
                continue  # retry the same request, because its outcome is unknown
            self._acknowledged[name] = accepted.task_id
            number += 1
            await asyncio.to_thread(self._stopping.wait, PAUSE_S)


@contextmanager
def writing(cluster: ProcessCluster) -> Iterator[Writer]:
    """Run a `Writer` during the block."""
    writer = Writer(cluster)
    writer.start()
    try:
        yield writer
    finally:
        writer.stop()


@dataclasses.dataclass(frozen=True)
class WritesAmidCut:
    """Request ids of tasks that were submitted to a leader, one by one, while it was being isolated.

    Attributes:
        acknowledged: the leader reported these as accepted.
        after_isolation: these were sent after the leader had been isolated.
        appended_alone: the part of `after_isolation` that the leader wrote to its log before it stepped down. Never
            empty.
    """

    acknowledged: frozenset[str]
    after_isolation: frozenset[str]
    appended_alone: frozenset[str]


def isolate_amid_writes(cluster: ProcessCluster, leader: str, payload: bytes = b"") -> WritesAmidCut:
    """Submit tasks with `payload` to a leader, isolate it meanwhile, and stop when it refuses a submission."""
    address = cluster.nodes()[leader]["address"]
    isolating = cluster.start("isolate", leader)
    after_isolation, outcomes = asyncio.run(_write_until_refused(cluster, address, payload))
    said = isolating.communicate(timeout=COMMAND_TIMEOUT_S)
    assert isolating.returncode == 0, said
    unknown = {name for name, outcome in outcomes.items() if outcome == "outcome_unknown"}
    assert unknown & after_isolation, f"the isolated leader appended nothing: {outcomes}"
    return WritesAmidCut(
        frozenset(name for name, outcome in outcomes.items() if outcome == ACKNOWLEDGED),
        frozenset(after_isolation),
        frozenset(unknown & after_isolation),
    )


async def _write_until_refused(
    cluster: ProcessCluster, address: str, payload: bytes
) -> tuple[set[str], dict[str, str]]:
    """Submit tasks to a node until it is isolated and refuses one.

    Return the ids of the requests that were sent after the isolation, and the outcome of every request: ACKNOWLEDGED,
    or the code of the error (raftd/errors/__init__.py).
    """
    signed = (("authorization", f"Bearer {cluster.token}"),)
    after_isolation: set[str] = set()
    sent: dict[str, asyncio.Task[str]] = {}
    async with open_channel(address, (), cluster.encryption()) as channel:
        scheduler, admin = SchedulerStub(channel), AdminStub(channel)

        async def submit(name: str) -> str:
            one = Submission(kind="noop", request_id=name, payload=payload)
            request = SubmitRequest(submissions=[one])
            try:
                response = await scheduler.Submit(request, metadata=signed, timeout=20)
            except grpc.aio.AioRpcError as error:
                return str(dict(error.trailing_metadata()).get("raftd-error", error.code().name))
            return response.replies[0].refusal.code or ACKNOWLEDGED

        async def one_more() -> bool:
            is_cut = bool((await admin.NodeInfo(NodeInfoRequest(), metadata=signed)).cuts)
            name = f"amid-{len(sent)}"
            sent[name] = asyncio.create_task(submit(name))
            if is_cut:
                after_isolation.add(name)
            return is_cut and any(one.done() and one.result() != ACKNOWLEDGED for one in sent.values())

        def refused() -> bool | Awaitable[bool]:
            return one_more()

        await eventually(refused, 30, "the leader is isolated and steps down")
        return after_isolation, {name: await one for name, one in sent.items()}
