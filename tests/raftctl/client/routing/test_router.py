"""Request routing: node selection, retries and error reporting."""

from __future__ import annotations

import asyncio
import io
import itertools
import os
import subprocess
from dataclasses import replace
from typing import Any

import grpc
import pytest

import raftd.errors
from raftctl.client import diagnostics
from raftctl.client.async_client import AsyncClient
from raftctl.client.calls import requests
from raftctl.client.reads.health import diagnose, is_degraded
from raftctl.client.routing import diagnosis, timeouts
from raftctl.client.routing.router import Router
from raftctl.client.routing.rpc_errors import select_error
from raftctl.client.submission import Submission
from raftctl.discovery.endpoints import NO_FILES, Endpoints
from raftd import errors
from raftd.blobs.ref import FRAME_BYTES
from raftd.errors import INTERNAL_CODE, ExitCode
from raftd.pb.admin_pb2 import BlockedLink
from raftd.pb.scheduler_pb2 import CancelRequest
from raftd.security import tls
from tests.raftctl.harness.clients import make_client
from tests.raftctl.harness.cluster import CERTIFICATES, ThreadedCluster
from tests.raftctl.harness.faults import Failure
from tests.support.ports import free_port
from tests.support.waiting import eventually

TIMEOUT_S = 20
NOOP = Submission("noop")
LARGE_BLOB = b"x" * 600_000
UNKNOWN_DIGEST = "0" * 64


async def send_request(client: AsyncClient) -> None:
    """Send an idempotent request."""
    await client.cancel("t1", missing_ok=True)


def not_leader(cluster: ThreadedCluster) -> Failure:
    return Failure("not_leader", leader=f"{cluster.leader}={cluster.nodes[cluster.leader].address}")


def rpc_counts(cluster: ThreadedCluster, method: str) -> dict[str, int]:
    return {name: node.rpc_counts[method] for name, node in cluster.nodes.items()}


def single_endpoint(cluster: ThreadedCluster, name: str) -> Endpoints:
    return Endpoints(((name, cluster.nodes[name].address),), cluster.token, CERTIFICATES)


@pytest.mark.cluster(3)
async def test_leader_hint_is_followed_and_cached(cluster: ThreadedCluster) -> None:
    cluster.make_leader("n3")
    for name in ("n1", "n2"):
        cluster.nodes[name].persistent_failures["Cancel"] = not_leader(cluster)
    async with make_client(cluster) as client:
        await send_request(client)
        assert rpc_counts(cluster, "Cancel") == {"n1": 1, "n2": 0, "n3": 1}
        await send_request(client)
        assert rpc_counts(cluster, "Cancel") == {"n1": 1, "n2": 0, "n3": 2}


async def test_slow_handshake_succeeds_on_first_attempt(cluster: ThreadedCluster) -> None:
    host, _, port = cluster.nodes["n1"].address.rpartition(":")

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay_s: float) -> None:
        """Forward bytes after an initial delay."""
        delay_elapsed = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().call_later(delay_s, delay_elapsed.set_result, None)
        try:
            while data := await reader.read(65_536):
                await delay_elapsed
                writer.write(data)
        finally:
            writer.close()

    async def handle_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        node_reader, node_writer = await asyncio.open_connection(host, int(port))
        await asyncio.gather(
            forward(reader, node_writer, delay_s=0.0),
            forward(node_reader, writer, delay_s=0.3),
            return_exceptions=True,
        )

    async with await asyncio.start_server(handle_connection, "127.0.0.1", 0) as proxy:
        _, proxy_port = proxy.sockets[0].getsockname()
        address = f"127.0.0.1:{proxy_port}"
        async with AsyncClient(Endpoints((("n1", address),), cluster.token, CERTIFICATES)) as client:
            assert (await diagnostics.node_info(client, "n1", timeout=20.0)).name == "n1"


@pytest.mark.cluster(3)
async def test_unknown_leader_triggers_membership_refresh(cluster: ThreadedCluster) -> None:
    """An unknown leader implies new members, so the known ones may be removed soon."""
    cluster.nodes["n2"].failures["Cancel"] = [not_leader(cluster)]
    async with AsyncClient(single_endpoint(cluster, "n2")) as client:
        await send_request(client)
        assert len(client._router.nodes.addresses) == 3
        assert cluster.rpc_count("Members") == 1


@pytest.mark.cluster(3)
async def test_long_lived_client_discovers_new_members(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with AsyncClient(single_endpoint(cluster, "n1")) as client:
        await send_request(client)
        assert cluster.rpc_count("Members") == 0

        # Make exactly one membership refresh due.
        monkeypatch.setattr(timeouts, "REFRESH_INTERVAL_S", 0.0)
        await send_request(client)
        monkeypatch.undo()
        await send_request(client)
        assert cluster.rpc_count("Members") == 1

        # The client survives the loss of the only node that it was given.
        cluster.stop("n1")
        cluster.make_leader("n3")
        await send_request(client)


@pytest.mark.cluster(2)
async def test_node_is_reached_at_new_address(cluster: ThreadedCluster) -> None:
    """A local node changes its port if another process took it while the node was stopped."""
    stale_endpoints = Endpoints(
        (("n1", f"127.0.0.1:{free_port()}"), ("n2", cluster.nodes["n2"].address)), cluster.token, CERTIFICATES
    )
    async with AsyncClient(stale_endpoints) as client:
        client._router.nodes.learn("n1", cluster.nodes["n1"].address)
        with pytest.raises(errors.NodeUnreachable):
            await diagnostics.node_info(client, "n1", timeout=1.0)
        assert (await diagnostics.node_info(client, "n1", timeout=20.0)).name == "n1"


@pytest.mark.ci
@pytest.mark.cluster(3)
async def test_call_only_client_discovers_new_members(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All calls use one stream to one node. The client must learn the members before that node is removed."""
    monkeypatch.setattr(timeouts, "LEADER_WATCH_DELAY_S", 0.0)
    async with AsyncClient(single_endpoint(cluster, "n1")) as client:
        first_call = client.call(len, "abc")
        await eventually(lambda: first_call.task_id is not None, TIMEOUT_S, "n1 accepts the first call")
        cluster.finish_task("t1")
        await eventually(lambda: len(client._router.nodes.addresses) == 3, TIMEOUT_S, "the members are known")

        cluster.stop("n1")
        cluster.make_leader("n3")
        second_call = client.call(len, "abcd")
        await eventually(lambda: second_call.task_id is not None, TIMEOUT_S, "n3 accepts the second call")


@pytest.mark.cluster(3)
async def test_removed_node_does_not_mask_missing_blob(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        with pytest.raises(errors.BlobNotFound):
            await client.blobs.get(UNKNOWN_DIGEST, timeout=30.0)

        cluster.stop("n3")
        with pytest.raises(errors.NodeUnreachable):
            await client.blobs.get(UNKNOWN_DIGEST, timeout=0.5)  # n3 may have it, but is down

        cluster.remove("n3")
        with pytest.raises(errors.BlobNotFound):
            await client.blobs.get(UNKNOWN_DIGEST, timeout=30.0)


@pytest.mark.cluster(3)
async def test_removed_node_is_no_longer_probed(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeouts, "REFRESH_INTERVAL_S", 0.0)
    async with make_client(cluster) as client:
        cluster.stop("n3")
        assert (await diagnostics.cluster_view(client)).unresponsive == ("n3",)
        assert (await diagnostics.cluster_view(client)).unresponsive == ("n3",)  # n3 is still a member

        cluster.remove("n3")
        await client.status()
        assert not is_degraded(diagnose(await diagnostics.cluster_view(client)))


async def test_unknown_outcome_is_retried_with_same_request_id(cluster: ThreadedCluster) -> None:
    lost = Failure("outcome_unknown", status=grpc.StatusCode.ABORTED, after_applying=True)
    cluster.nodes["n1"].failures["Submit"] = [lost]
    async with make_client(cluster) as client:
        accepted = await client.submit(NOOP)
        assert accepted.duplicate
        assert list(cluster.tasks) == [accepted.task_id]


@pytest.mark.cluster(2)
async def test_hung_node_uses_only_part_of_timeout(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeouts, "LEADER_WATCH_DELAY_S", 600.0)
    monkeypatch.setattr(timeouts, "REFRESH_INTERVAL_S", 600.0)
    call_node = Router.call_node
    attempts: list[str] = []

    async def expire_only_if_hung(
        router: Router, address: str, rpc: Any, message: Any, timeout_s: float
    ) -> Any:
        """Check the router's timeout, then replace it so that machine load cannot affect the outcome."""
        node = cluster.nodes[router.nodes.name_of(address)]
        if isinstance(message, CancelRequest):
            assert timeout_s == timeouts.INITIAL_RPC_S
            attempts.append(node.name)
        return await call_node(router, address, rpc, message, timeout_s=0.01 if node.hangs else 60.0)

    monkeypatch.setattr(Router, "call_node", expire_only_if_hung)
    async with make_client(cluster, timeout_s=600.0) as client:
        await send_request(client)
        assert attempts == ["n1"]

        cluster.nodes["n1"].hangs.add("Cancel")
        await send_request(client)
        assert attempts == ["n1", "n1", "n2"]

        cluster.nodes["n1"].hangs.clear()
        await send_request(client)
        assert attempts == ["n1", "n1", "n2", "n2"]  # an unresponsive node is tried last


@pytest.mark.ci
@pytest.mark.usefixtures("_default_timeouts")
@pytest.mark.parametrize("was_contacted", [False, True])
@pytest.mark.cluster(3)
async def test_frozen_node_is_probed_and_skipped(cluster: ThreadedCluster, was_contacted: bool) -> None:
    """A frozen node accepts connections. It would use up the timeout, and might run the request later."""
    cluster.make_leader("n2")
    # A node that has responded before gets one more attempt, because it may only be slow.
    async with make_client(cluster, timeout_s=timeouts.INITIAL_RPC_S * (2 if was_contacted else 1)) as client:
        if was_contacted:
            assert (await diagnostics.node_info(client, "n1")).name == "n1"
        cluster.hang_node("n1")

        view = await diagnostics.cluster_view(client)
        accepted = await client.submit(NOOP)
        leadership = await client.admin.transfer_leadership("n3")

        assert not view.stale
        assert accepted.task_id == "t1"
        assert leadership.leader == "n3"
        assert rpc_counts(cluster, "Submit")["n1"] == 0
        assert rpc_counts(cluster, "TransferLeadership")["n1"] == 0


@pytest.mark.usefixtures("_default_timeouts")
@pytest.mark.cluster(2)
async def test_transfers_succeed_while_node_is_frozen(cluster: ThreadedCluster) -> None:
    cluster.make_leader("n2")
    cluster.hang_node("n1")

    async def put(client: AsyncClient) -> None:
        await client.blobs.put(LARGE_BLOB)

    async def get(client: AsyncClient) -> None:
        (digest,) = cluster.blobs
        assert await client.blobs.get(digest) == LARGE_BLOB

    async def logs(client: AsyncClient) -> None:
        await client.submit(NOOP)
        cluster.write_output("t1", b"a line\n")
        assert [chunk.data async for chunk in client.logs("t1")] == [b"a line\n"]

    for operation in (put, get, logs):  # each with a new client
        async with make_client(cluster) as client:
            await operation(client)


@pytest.mark.steady_time
async def test_progressing_transfer_does_not_time_out(cluster: ThreadedCluster) -> None:
    cluster.nodes["n1"].delays_s.update(BlobPut=0.1, BlobGet=0.1)
    data = b"x" * 18 * FRAME_BYTES
    async with make_client(cluster, timeout_s=1.5) as client:
        blob = await client.blobs.put(data)
        assert await client.blobs.get(blob.digest) == data


@pytest.mark.parametrize("status", [grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN])
async def test_transfer_is_retried_after_grpc_internal_error(
    cluster: ThreadedCluster, status: grpc.StatusCode
) -> None:
    failure = Failure(code="", message="Internal error from Core", status=status)
    for node in cluster.nodes.values():
        node.failures.update(BlobPut=[failure], BlobGet=[failure, replace(failure, after_applying=True)])
    async with make_client(cluster) as client:
        blob = await client.blobs.put(LARGE_BLOB)
        assert await client.blobs.get(blob.digest) == LARGE_BLOB


async def upload(client: AsyncClient) -> None:
    await client.blobs.put(LARGE_BLOB)


async def test_node_internal_error_is_not_retried(cluster: ThreadedCluster) -> None:
    cluster.nodes["n1"].failures["BlobPut"] = [Failure(INTERNAL_CODE, "a bug", grpc.StatusCode.INTERNAL)]
    with pytest.raises(errors.RaftdError, match="a bug"):
        async with make_client(cluster) as client:
            await upload(client)


@pytest.mark.cluster(3)
async def test_upload_is_retried_if_half_close_fails(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Simulate gRPC's error for a connection that breaks at exactly this point.
    async def fail_once(_: object) -> None:
        monkeypatch.undo()
        cluster.make_leader("n3")
        cluster.stop("n2")
        raise grpc.aio.InternalError("Failed grpc_call_start_batch")

    monkeypatch.setattr("grpc.aio._call.StreamUnaryCall.done_writing", fail_once)
    cluster.make_leader("n2")
    async with make_client(cluster) as client:
        await upload(client)
    assert list(cluster.blobs.values()) == [LARGE_BLOB]


async def test_submit_is_retried_until_leader_is_elected(cluster: ThreadedCluster) -> None:
    for node in cluster.nodes.values():
        node.failures["Submit"] = [Failure("no_leader")] * 3
    async with make_client(cluster) as client:
        assert (await client.submit(NOOP)).task_id == "t1"


@pytest.mark.cluster(2)
async def test_non_retryable_error_is_raised_immediately(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        with pytest.raises(errors.UnknownKind) as exc_info:
            await client.submit(Submission("no-such-kind"))
        assert exc_info.value.exit_code is ExitCode.USAGE
        with pytest.raises(errors.TaskNotFound):
            await client.task("t99")
    assert cluster.rpc_count("Submit") == 1
    assert cluster.rpc_count("GetTask") == 1


@pytest.mark.cluster(2)
async def test_invalid_token_does_not_fail_over(cluster: ThreadedCluster) -> None:
    endpoints = Endpoints(cluster.endpoints.addresses, token="not-the-token", certificates=CERTIFICATES)
    async with AsyncClient(endpoints) as client:
        with pytest.raises(errors.Unauthenticated):
            await client.submit(NOOP)
    assert sum(node.rpc_counts.total() for node in cluster.nodes.values()) == 1
    assert not cluster.tasks


@pytest.mark.cluster(2)
async def test_upload_fails_fast_if_all_disks_are_full(cluster: ThreadedCluster) -> None:
    for node in cluster.nodes.values():
        node.persistent_failures["BlobPut"] = Failure("disk_full", "no space", grpc.StatusCode.UNAVAILABLE)
    async with make_client(cluster, timeout_s=600) as client:
        with pytest.raises(errors.DiskFull):
            await client.blobs.put(b"data")
        assert [node.rpc_counts["BlobPut"] for node in cluster.nodes.values()] == [1, 1]


@pytest.mark.parametrize(
    ("full", "message"),
    [
        (("n2",), "no leader elected, although 3 of 3 voters are up"),
        (("n1", "n3"), "disk full on n1, n3: 1 of 3 voters can write"),
    ],
)
@pytest.mark.cluster(3)
async def test_disk_full_is_reported_only_if_it_prevents_quorum(
    cluster: ThreadedCluster, full: tuple[str, ...], message: str
) -> None:
    cluster.clear_leader()
    for name in full:
        cluster.nodes[name].override_response("NodeInfo", disk_full=True)
    async with make_client(cluster, timeout_s=0.5) as client:
        with pytest.raises(errors.Unavailable) as exc_info:
            await client.submit(NOOP)
        assert exc_info.value.message == message
        assert isinstance(exc_info.value, errors.DiskFull) is (len(full) > 1)


async def test_partition_error_suggests_heal(cluster: ThreadedCluster) -> None:
    cluster.clear_leader()
    cluster.nodes["n1"].override_response(
        "NodeInfo", blocked_links=[BlockedLink(from_node="n1", to_node="n2")]
    )
    async with make_client(cluster, timeout_s=0.5) as client:
        with pytest.raises(errors.NoLeader) as exc_info:
            await client.submit(NOOP)
        assert "1 of 1 voters are up" in exc_info.value.message
        assert exc_info.value.hint == "raftctl heal"


@pytest.mark.cluster(2)
async def test_unreachable_cluster_error_suggests_start(cluster: ThreadedCluster) -> None:
    cluster.stop(*cluster.nodes)
    async with make_client(cluster, timeout_s=0.3) as client:
        with pytest.raises(errors.NodeUnreachable) as exc_info:
            await client.submit(NOOP)
        assert exc_info.value.message == "no node is reachable (tried 2)"
        assert exc_info.value.hint == "raftctl cluster start"


async def test_concurrent_submissions_are_batched(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        replies = await asyncio.gather(*(client.submit(NOOP) for _ in range(200)))
        assert len({accepted.task_id for accepted in replies}) == 200
        assert sum(cluster.batch_sizes) == 200
        assert len(cluster.batch_sizes) <= 3


async def test_closed_loop_submitters_stay_batched(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:

        async def submit_repeatedly() -> None:
            for _ in range(5):
                await client.submit(NOOP)

        await asyncio.gather(*(submit_repeatedly() for _ in range(20)))
    # One response wakes all callers. The first to wake must not send a batch of one.
    assert cluster.batch_sizes == [20] * 5


async def test_rejection_affects_only_its_own_submission(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        batch = [NOOP, Submission("nonsense"), Submission("noop", name="t1"), NOOP]
        first, unknown_kind, invalid_name, last = await client.submit_many(batch)
        assert isinstance(unknown_kind, errors.UnknownKind)
        assert isinstance(invalid_name, errors.InvalidRequest)
        assert not isinstance(first, Exception)
        assert not isinstance(last, Exception)


async def test_set_priority_reports_outcome_per_task(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        await client.submit_many([NOOP] * 2)
        cluster.finish_task("t2")

        changed, finished = await client.set_priority("t1", "t2", priority=-4)
        assert changed.id == "t1"
        assert changed.state == "pending"
        assert changed.count == 1
        assert changed.error is None
        assert isinstance(finished.error, errors.Rejected)
        assert cluster.tasks["t1"].priority == -4

        # A priority out of range rejects the whole request.
        with pytest.raises(errors.InvalidRequest, match=str(1 << 40)):
            await client.set_priority("t1", priority=1 << 40)


async def test_task_list_is_paginated(cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftctl.client.reads.pagination.PAGE_SIZE", 10)
    async with make_client(cluster) as client:
        await client.submit_many([NOOP] * 25)
        assert [task.task_id async for task in client.tasks()] == [f"t{n}" for n in range(1, 26)]
        assert cluster.rpc_count("ListTasks") == 3
        assert [task.task_id async for task in client.tasks(limit=12)] == [f"t{n}" for n in range(1, 13)]


async def test_tasks_are_listed_by_id_in_one_rpc(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftctl.client.reads.pagination.PAGE_SIZE", 2)
    async with make_client(cluster) as client:

        async def list_ids(*ids: str) -> list[str]:
            return [task.task_id async for task in client.tasks(ids=ids)]

        await client.submit_many([NOOP] * 9)
        assert await list_ids("t7", "t2", "t7", "t99") == ["t2", "t7"]
        assert await list_ids() == []
        assert cluster.rpc_count("ListTasks") == 1
        assert await list_ids("t9", "t1", "t5") == ["t1", "t5", "t9"]


def test_remote_errors_keep_their_exit_codes() -> None:
    exit_codes = {
        raftd.errors.InvalidRequest: ExitCode.USAGE,
        raftd.errors.NotFound: ExitCode.NOT_FOUND,
        raftd.errors.Unavailable: ExitCode.UNAVAILABLE,
        raftd.errors.Rejected: ExitCode.REJECTED,
    }
    startup_codes = {"config", "storage", "incompatible_version"}  # never sent to clients

    for error_type in errors._REMOTE_ERRORS.values():
        error = errors.from_code(error_type.code, "message", "hint")
        assert error.message == "message"
        assert error.hint == "hint"
        expected = next(
            (exit_codes[parent] for parent in error_type.__mro__ if parent in exit_codes), ExitCode.ERROR
        )
        if error_type.code not in startup_codes:
            assert error.exit_code is expected, error_type
        if issubclass(error_type, raftd.errors.Unavailable):
            assert error.retryable


def test_select_error_prefers_most_informative() -> None:
    unreachable = errors.NodeUnreachable("a")
    no_leader = errors.NoLeader("b")
    no_quorum = errors.NoQuorum("c")
    assert select_error(unreachable, no_leader) is no_leader
    assert select_error(no_leader, unreachable) is no_leader
    assert select_error(no_leader, no_quorum) is no_quorum
    assert select_error(no_quorum, no_leader) is no_quorum


async def test_request_age_is_updated_on_each_retry(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost = Failure("outcome_unknown", status=grpc.StatusCode.ABORTED, after_applying=True)
    cluster.nodes["n1"].failures["Submit"] = [lost]
    tick_ms = 60_000  # the clock advances whenever it is read
    elapsed = itertools.count(start=1_000_000, step=tick_ms)
    monkeypatch.setattr(requests, "_elapsed_ms", lambda: next(elapsed))

    async with make_client(cluster) as client:
        await client.submit(NOOP)
        await client.submit(Submission("noop", request_id="nightly"))

    first, retry, with_custom_id = (message.submissions[0] for message in cluster.requests("Submit"))
    assert first.request_age_ms == tick_ms
    assert retry.request_age_ms == 2 * tick_ms
    assert not with_custom_id.HasField("request_age_ms")


@pytest.mark.cluster(3)
async def test_no_quorum_hint_skips_nodes_without_data(cluster: ThreadedCluster) -> None:
    cluster.stop("n2", "n3")
    cluster.clear_leader()

    async def diagnose_with(**process_states: str) -> errors.RaftdError:
        async with AsyncClient(replace(cluster.endpoints, process_states=lambda: process_states)) as client:
            return await diagnostics.diagnose(client)

    error = await diagnose_with(n2=NO_FILES, n3="down")
    assert error.hint == "raftctl node start n3"

    error = await diagnose_with(n2=NO_FILES, n3=NO_FILES)
    assert "data lost on n2, n3, and a lost majority cannot be replaced" in error.message
    assert "raftctl cluster recover prod --into FILE" in error.hint


@pytest.mark.cluster(3)
async def test_unknown_outcome_error_includes_diagnosis(cluster: ThreadedCluster) -> None:
    cluster.stop("n2", "n3")
    cluster.clear_leader()
    async with make_client(cluster) as client:
        error = await diagnosis.explain(client._router, errors.OutcomeUnknown("leadership was lost"))
        assert isinstance(error, errors.OutcomeUnknown)
        assert error.message == ("no quorum: 1 of 3 voters are up; the request may have been accepted")
        assert error.hint == "raftctl node start n2"


async def test_task_on_worker_transfers_blobs_via_member(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The task knows only the worker's address, but only members store blobs."""
    worker = cluster.start_worker("w1")
    cluster.submit()
    for name, value in cluster.start_task("t1", on="w1").credentials.items():
        monkeypatch.setenv(name, value)

    for data in (b"small", b"x" * FRAME_BYTES):
        async with AsyncClient() as client:
            digest = (await client.blobs.put(data)).digest
        async with AsyncClient() as client:
            assert await client.blobs.get(digest) == data

    assert worker.rpc_counts["NodeInfo"]
    assert worker.rpc_counts["BlobPut"] == worker.rpc_counts["BlobGet"] == 0


def test_grpc_logging_is_silenced_without_changing_environ(monkeypatch: pytest.MonkeyPatch) -> None:
    """By default, gRPC sometimes prints "Got goaway" when a node stops."""
    monkeypatch.delenv("GRPC_VERBOSITY", raising=False)

    def get_verbosity() -> tuple[str, str | None]:
        """Return the variable as gRPC and child processes see it, and as Python does."""
        output = subprocess.check_output(["sh", "-c", "echo $GRPC_VERBOSITY"], text=True)
        return output.strip(), os.environ.get("GRPC_VERBOSITY")

    observed = []

    def create_channel(_: str) -> io.BytesIO:
        observed.append(get_verbosity())
        return io.BytesIO()

    monkeypatch.setattr(grpc, "insecure_channel", create_channel)
    tls._silence_handshakes.__wrapped__()
    assert observed == [("NONE", None)]  # another thread may be reading os.environ for a task
    assert get_verbosity() == ("", None)


async def test_submit_returns_task_if_client_closes_after_response(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Failing to pre-connect for the task's output must not hide the task id from the caller."""
    async with AsyncClient(cluster.endpoints) as client:

        def close_router(_: object) -> None:
            client._router._closed = True

        monkeypatch.setattr(client._connection, "record_last", close_router)
        assert (await client.submit(Submission("noop", complete_output=True))).task_id == "t1"
