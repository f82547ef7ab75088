"""Clients that submit during fault injection and verify that no acknowledged write is lost.

They reuse open gRPC connections, because an isolated leader may step down before a raftctl command has started.
"""

import asyncio
import dataclasses
import threading
from collections import Counter
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager

import grpc

from raftctl import AsyncClient
from raftctl.client.submission import Submission as SdkSubmission
from raftd.errors import Unavailable
from raftd.pb.admin_pb2 import NodeInfoRequest
from raftd.pb.admin_pb2_grpc import AdminStub
from raftd.pb.scheduler_pb2 import Submission, SubmitRequest
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.security.tls import open_channel
from tests.support.process_cluster import COMMAND_TIMEOUT_S, ProcessCluster
from tests.support.waiting import eventually, wait_until

ACKNOWLEDGED = ""
RPC_TIMEOUT_S = 5.0
LANES = 2
PAUSE_S = 0.15
"""Delay between submissions; this is not a load test."""


class Writer:
    """A background client that submits tasks until it is stopped.

    Like a user's program, it retries with the same request id until the task is acknowledged. It starts with the
    current nodes and must discover new ones itself.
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
        self.wait_for_acks(1)

    def wait_for_acks(self, count: int) -> None:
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

    def assert_no_lost_writes(self) -> None:
        """Assert that no acknowledged task was lost or duplicated, and that all succeeded."""
        self._cluster.run("cluster", "wait", "--for", "idle", "--timeout", "60s")
        tasks = self._cluster.tasks()
        stored_ids = {task["request_id"]: task["task_id"] for task in tasks}
        lost = self._acknowledged.items() - stored_ids.items()
        assert not lost, f"acknowledged, but lost or recorded with another id: {sorted(lost)[:10]}"
        for field in ("task_id", "request_id"):
            duplicates = [key for key, count in Counter(task[field] for task in tasks).items() if count > 1]
            assert not duplicates, f"more than one task has the {field} {duplicates[:10]}"
        states = Counter(task["state"] for task in tasks)
        assert set(states) == {"succeeded"}, states

    def _run(self) -> None:
        try:
            asyncio.run(self._write())
        except BaseException as failure:
            self._failure = failure  # reported by `wait_for_acks` and `stop`

    async def _write(self) -> None:
        async with AsyncClient(self._endpoints, timeout=RPC_TIMEOUT_S) as client:
            await asyncio.gather(*(self._write_lane(client, lane) for lane in range(LANES)))

    async def _write_lane(self, client: AsyncClient, lane: int) -> None:
        number = 0
        while not self._stopping.is_set():
            name = f"write-{lane}-{number}"
            try:
                accepted = await client.submit(SdkSubmission("noop", request_id=name))
            except Unavailable:
                continue  # retry the same request, because its outcome is unknown
            self._acknowledged[name] = accepted.task_id
            number += 1
            await asyncio.to_thread(self._stopping.wait, PAUSE_S)


@contextmanager
def background_writer(cluster: ProcessCluster) -> Iterator[Writer]:
    """Run a `Writer` during the block."""
    writer = Writer(cluster)
    writer.start()
    try:
        yield writer
    finally:
        writer.stop()


@dataclasses.dataclass(frozen=True)
class PartitionWrites:
    """Request ids submitted to a leader while it was being isolated.

    Attributes:
        acknowledged: accepted by the leader.
        after_isolation: sent after the leader was isolated.
        appended_alone: the subset of `after_isolation` that the leader appended before stepping down. Never empty.
    """

    acknowledged: frozenset[str]
    after_isolation: frozenset[str]
    appended_alone: frozenset[str]


def isolate_during_writes(cluster: ProcessCluster, leader: str, payload: bytes = b"") -> PartitionWrites:
    """Isolate a leader while submitting tasks to it, until it rejects one."""
    address = cluster.nodes()[leader]["address"]
    isolating = cluster.start("partition", "--add", leader)
    after_isolation, outcomes = asyncio.run(_write_until_rejected(cluster, address, payload))
    output = isolating.communicate(timeout=COMMAND_TIMEOUT_S)
    assert isolating.returncode == 0, output
    unknown = {name for name, outcome in outcomes.items() if outcome == "outcome_unknown"}
    assert unknown & after_isolation, f"the isolated leader appended nothing: {outcomes}"
    return PartitionWrites(
        frozenset(name for name, outcome in outcomes.items() if outcome == ACKNOWLEDGED),
        frozenset(after_isolation),
        frozenset(unknown & after_isolation),
    )


async def _write_until_rejected(
    cluster: ProcessCluster, address: str, payload: bytes
) -> tuple[set[str], dict[str, str]]:
    """Submit tasks to a node until it is isolated and rejects one.

    Return the request ids sent after isolation, and each request's outcome: ACKNOWLEDGED or an error code from
    `raftd.errors`.
    """
    metadata = (("authorization", f"Bearer {cluster.token}"),)
    after_isolation: set[str] = set()
    rpcs: dict[str, asyncio.Task[str]] = {}
    async with open_channel(address, (), cluster.tls_config()) as channel:
        scheduler, admin = SchedulerStub(channel), AdminStub(channel)

        async def submit(name: str) -> str:
            submission = Submission(kind="noop", request_id=name, payload=payload)
            request = SubmitRequest(submissions=[submission])
            try:
                response = await scheduler.Submit(request, metadata=metadata, timeout=20)
            except grpc.aio.AioRpcError as error:
                return str(dict(error.trailing_metadata()).get("raftd-error", error.code().name))
            return response.replies[0].error.code or ACKNOWLEDGED

        async def submit_next() -> bool:
            is_isolated = bool((await admin.NodeInfo(NodeInfoRequest(), metadata=metadata)).blocked_links)
            name = f"isolation-{len(rpcs)}"
            rpcs[name] = asyncio.create_task(submit(name))
            if is_isolated:
                after_isolation.add(name)
            return is_isolated and any(rpc.done() and rpc.result() != ACKNOWLEDGED for rpc in rpcs.values())

        def is_rejected() -> bool | Awaitable[bool]:
            return submit_next()

        await eventually(is_rejected, 30, "the leader is isolated and steps down")
        return after_isolation, {name: await rpc for name, rpc in rpcs.items()}
