"""Tests for limits on clients that do not read their streams."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest

from raftd.pb import blobs_pb2
from raftd.pb import scheduler_pb2 as pb
from raftd.pb.blobs_pb2_grpc import BlobsStub
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.rpc import stream_limits
from raftd.security.tls import cluster_name
from tests.raftctl.harness.cluster import CLUSTER_ID, ThreadedCluster
from tests.raftd.services.servers import channel_to
from tests.support.certificates import get_signer
from tests.support.logs_rpc import logs_request
from tests.support.waiting import eventually

LARGE = 200_000
"""More than gRPC sends to a client that does not read."""


class WriteObserver:
    """Observes the writes on all streams.

    Attributes:
        waiting: the number of large writes that have started but not completed or been rejected.
        done: the large messages written.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.waiting = 0
        self.done: list[Any] = []
        write = stream_limits.MeteredStream.write

        async def seen(stream: stream_limits.MeteredStream, message: Any) -> None:
            is_large = message.ByteSize() >= LARGE
            self.waiting += is_large
            try:
                await write(stream, message)
            finally:
                self.waiting -= is_large
            self.done += [message] * is_large

        monkeypatch.setattr(stream_limits.MeteredStream, "write", seen)


@pytest.fixture
def writes(monkeypatch: pytest.MonkeyPatch) -> WriteObserver:
    monkeypatch.setattr("raftd.base.frame_size.MIN_FRAME_BYTES", LARGE)  # a file is then one message
    return WriteObserver(monkeypatch)


@pytest.fixture
def cluster() -> Iterator[ThreadedCluster]:
    """Return a cluster with many large changes, in which anna's task t1 is running with a lot of output."""
    with ThreadedCluster(1) as made:
        made.submit(owner="anna")
        made.write("t1", bytes(LARGE))
        made.submit(5, owner="anna", args=("x" * (LARGE // 5),))
        yield made


def allow_one_large_message(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("MAX_UNREAD_BYTES", "MAX_UNREAD_DATA_BYTES"):
        monkeypatch.setattr(stream_limits, name, 2 * LARGE)


@asynccontextmanager
async def stream_opener(cluster: ThreadedCluster, kind: str) -> AsyncIterator[Callable[[str], Any]]:
    """Yield a function that takes a token and opens a stream containing a large message."""
    digest = cluster.put_blob(bytes(LARGE))
    options = [("grpc.ssl_target_name_override", cluster_name(CLUSTER_ID)), ("grpc.http2.bdp_probe", 0)]
    credentials = grpc.ssl_channel_credentials(get_signer(CLUSTER_ID).certificate)
    async with grpc.aio.secure_channel(cluster.nodes["n1"].address, credentials, options) as channel:
        calls: dict[str, tuple[Any, Any]] = {
            "events": (SchedulerStub(channel).Watch, pb.WatchRequest(from_index=1)),
            "output": (SchedulerStub(channel).Logs, logs_request("t1", follow=True)),
            "file": (BlobsStub(channel).Get, blobs_pb2.GetBlobRequest(digest=digest)),
        }
        method, request = calls[kind]
        yield lambda token: method(request, metadata=(("authorization", f"Bearer {token}"),))


async def outcome(call: Any) -> str:
    """Read a stream up to its large message. Return the error code, or ``read``."""
    try:
        while (await call.read()).ByteSize() < LARGE:
            pass
    except grpc.aio.AioRpcError as error:
        return str(error.trailing_metadata()["raftd-error"])
    return "read"


@pytest.mark.parametrize("kind", ["events", "output", "file"])
async def test_unread_bytes_count_for_their_owner_until_they_are_read_or_dropped(
    cluster: ThreadedCluster, writes: WriteObserver, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    allow_one_large_message(monkeypatch)
    anna, olga = cluster.invite("anna", "submitter").token, cluster.invite("olga", "operator").token
    attempt = cluster.start("t1").credentials["RAFTCTL_TOKEN"]
    async with stream_opener(cluster, kind) as open_stream:
        stalled = open_stream(anna)
        await eventually(lambda: writes.waiting == 1, 30, "the write waits")
        outcomes = [await outcome(open_stream(token)) for token in (anna, attempt, olga)]
        assert outcomes == ["unavailable", "unavailable", "read"]
        assert await outcome(stalled) == "read"
        await eventually(lambda: not writes.waiting, 30, "the write has completed")
        dropped = open_stream(attempt)
        await eventually(lambda: writes.waiting == 1, 30, "the read stream counts nothing")
        dropped.cancel()
        while await outcome(open_stream(anna)) != "read":
            pass


async def test_200_slow_readers_of_output_fit(cluster: ThreadedCluster, writes: WriteObserver) -> None:
    cluster.write("t1", bytes(LARGE))
    anna = cluster.invite("anna", "submitter").token
    async with stream_opener(cluster, "output") as open_stream:
        calls = [open_stream(anna) for _ in range(200)]
        await eventually(lambda: writes.waiting == 200, 30, "all writes wait")
        assert {await outcome(call) for call in calls} == {"read"}


@pytest.mark.parametrize("kind", ["events", "output"])
async def test_an_idle_stream_does_not_keep_its_last_message(
    cluster: ThreadedCluster, writes: WriteObserver, kind: str
) -> None:
    async with stream_opener(cluster, kind) as open_stream:
        call = open_stream(cluster.endpoints.token)
        assert await outcome(call) == "read"
        # The two references are the list and the argument.
        await eventually(lambda: writes.done and sys.getrefcount(writes.done[0]) == 2, 30, "it is freed")
        assert not call.done()


async def test_a_run_stream_ends_with_a_retryable_error(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream_limits, "MAX_UNREAD_DATA_BYTES", LARGE)
    cluster.end("t1", inline=bytes(LARGE))
    async with channel_to(cluster.nodes["n1"].address, cluster.endpoints.token, CLUSTER_ID) as channel:
        call = SchedulerStub(channel).Run()
        await call.write(pb.RunRequest(wait_for=["t1"]))
        assert await outcome(call) == "unavailable"
