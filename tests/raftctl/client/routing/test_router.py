"""Request routing: node selection, retries and error reporting."""

from __future__ import annotations

import asyncio
import io
import os
import subprocess
from dataclasses import replace

import grpc
import pytest

import raftd.errors
from raftctl.client import diagnostics
from raftctl.client.async_client import AsyncClient
from raftctl.client.calls import requests
from raftctl.client.reads.health import diagnose, is_degraded
from raftctl.client.routing import diagnosis, timeouts
from raftctl.client.routing.rpc_errors import select_error
from raftctl.client.submission import Submission
from raftctl.discovery.endpoints import NO_FILES, Endpoints
from raftd import errors
from raftd.blobs.ref import FRAME_BYTES
from raftd.errors import INTERNAL_CODE, ExitCode
from raftd.pb.admin_pb2 import BlockedLink
from raftd.security import tls
from tests.raftctl.harness.clients import make_client
from tests.raftctl.harness.cluster import CERTIFICATES, ThreadedCluster
from tests.raftctl.harness.faults import Failure
from tests.support.ports import free_port
from tests.support.waiting import eventually

NOOP = Submission("noop")


async def request(client: AsyncClient) -> None:
    """Send an idempotent request."""
    await client.cancel("t1", missing_ok=True)


def not_leader(cluster: ThreadedCluster) -> Failure:
    return Failure("not_leader", leader=f"{cluster.leader}={cluster.nodes[cluster.leader].address}")


def rpc_counts(cluster: ThreadedCluster, method: str) -> dict[str, int]:
    return {name: node.calls[method] for name, node in cluster.nodes.items()}


@pytest.mark.cluster(3)
async def test_a_hint_leads_to_the_leader_and_is_remembered(cluster: ThreadedCluster) -> None:
    cluster.lead("n3")
    for name in ("n1", "n2"):
        cluster.nodes[name].always["Cancel"] = not_leader(cluster)
    async with make_client(cluster) as client:
        await request(client)
        assert rpc_counts(cluster, "Cancel") == {"n1": 1, "n2": 0, "n3": 1}
        await request(client)
        assert rpc_counts(cluster, "Cancel") == {"n1": 1, "n2": 0, "n3": 2}


async def test_a_slow_connection_succeeds_at_the_first_try(cluster: ThreadedCluster) -> None:
    host, _, port = cluster.nodes["n1"].address.rpartition(":")

    async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, hold_s: float) -> None:
        """Forward bytes, but wait for `hold_s` seconds before the first ones."""
        held = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().call_later(hold_s, held.set_result, None)
        try:
            while data := await reader.read(65_536):
                await held
                writer.write(data)
        finally:
            writer.close()

    async def meet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        inner, outer = await asyncio.open_connection(host, int(port))
        await asyncio.gather(carry(reader, outer, 0.0), carry(inner, writer, 0.3), return_exceptions=True)

    async with await asyncio.start_server(meet, "127.0.0.1", 0) as slow:
        address = f"127.0.0.1:{slow.sockets[0].getsockname()[1]}"
        async with AsyncClient(Endpoints((("n1", address),), cluster.token, CERTIFICATES)) as client:
            assert (await diagnostics.node_info(client, "n1", timeout=20.0)).name == "n1"


@pytest.mark.cluster(3)
async def test_an_unknown_leader_is_asked_for_the_members(cluster: ThreadedCluster) -> None:
    """If a node names a leader that the client does not know, the cluster has new members.

    The client must ask for the list of all members, because the nodes that it knows may be removed soon.
    """
    cluster.nodes["n2"].failures["Cancel"] = [not_leader(cluster)]
    first = Endpoints((("n2", cluster.nodes["n2"].address),), cluster.token, CERTIFICATES)
    async with AsyncClient(first) as client:
        await request(client)
        assert len(client._router.nodes.addresses) == 3
        assert cluster.rpc_count("Members") == 1


@pytest.mark.cluster(3)
async def test_a_long_lived_client_learns_new_members(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client knows only the first node of the cluster, which leads until it is removed."""
    first = Endpoints((("n1", cluster.nodes["n1"].address),), cluster.token, CERTIFICATES)
    async with AsyncClient(first) as client:
        await request(client)
        assert sum(rpc_counts(cluster, "Members").values()) == 0, (
            "a client with one request does not ask for the members"
        )
        monkeypatch.setattr(timeouts, "REFRESH_INTERVAL_S", 0.0)
        await request(client)
        monkeypatch.undo()
        await request(client)
        assert sum(rpc_counts(cluster, "Members").values()) == 1
        cluster.stop("n1")
        cluster.lead("n3")
        await request(client)


@pytest.mark.cluster(2)
async def test_a_node_is_found_at_its_new_address(cluster: ThreadedCluster) -> None:
    """A local node gets another port if a program has taken its own while it was stopped."""
    known = Endpoints(
        (("n1", f"127.0.0.1:{free_port()}"), ("n2", cluster.nodes["n2"].address)), cluster.token, CERTIFICATES
    )
    async with AsyncClient(known) as client:
        client._router.nodes.learn("n1", cluster.nodes["n1"].address)
        with pytest.raises(errors.NodeUnreachable):
            await diagnostics.node_info(client, "n1", timeout=1.0)
        assert (await diagnostics.node_info(client, "n1", timeout=20.0)).name == "n1"


@pytest.mark.ci
@pytest.mark.cluster(3)
async def test_a_client_that_only_makes_calls_learns_new_members(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All calls use one stream to one node. The client must learn the members before that node is removed."""
    monkeypatch.setattr(timeouts, "LEADER_WATCH_DELAY_S", 0.0)
    first = Endpoints((("n1", cluster.nodes["n1"].address),), cluster.token, CERTIFICATES)
    async with AsyncClient(first) as client:
        first_call = client.call(len, "abc")
        await eventually(lambda: first_call.task_id is not None, 20, "n1 accepts the first call")
        cluster.end("t1")
        await eventually(lambda: len(client._router.nodes.addresses) == 3, 20, "the members are known")
        cluster.stop("n1")
        cluster.lead("n3")
        second = client.call(len, "abcd")
        await eventually(lambda: second.task_id is not None, 20, "n3 accepts the second call")


@pytest.mark.cluster(3)
async def test_a_removed_node_does_not_hide_that_a_blob_is_missing(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        with pytest.raises(errors.BlobNotFound):
            await client.blobs.get("0" * 64, timeout=5.0)
        cluster.stop("n3")
        with pytest.raises(errors.NodeUnreachable):
            await client.blobs.get("0" * 64, timeout=0.5)  # n3 may have it, but is down
        cluster.remove("n3")
        with pytest.raises(errors.BlobNotFound):
            await client.blobs.get("0" * 64, timeout=5.0)


@pytest.mark.cluster(3)
async def test_a_removed_node_is_forgotten(cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "REFRESH_INTERVAL_S", 0.0)
    async with make_client(cluster) as client:
        cluster.stop("n3")
        assert (await diagnostics.cluster_view(client)).unresponsive == ("n3",)
        assert (await diagnostics.cluster_view(client)).unresponsive == ("n3",), "it is a member, but down"
        cluster.remove("n3")
        await client.status()
        assert not is_degraded(diagnose(await diagnostics.cluster_view(client)))


async def test_an_unknown_outcome_is_asked_again_under_the_same_id(cluster: ThreadedCluster) -> None:
    lost = Failure("outcome_unknown", status=grpc.StatusCode.ABORTED, after_applying=True)
    cluster.nodes["n1"].failures["Submit"] = [lost]
    async with make_client(cluster) as client:
        accepted = await client.submit(NOOP)
        assert accepted.duplicate
        assert list(cluster.tasks) == [accepted.task_id]


@pytest.mark.cluster(2)
async def test_a_node_that_hangs_uses_only_part_of_the_timeout(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeouts, "INITIAL_RPC_S", 0.2)
    async with make_client(cluster) as client:
        await request(client)
        assert rpc_counts(cluster, "Cancel") == {"n1": 1, "n2": 0}
        cluster.nodes["n1"].hangs.add("Cancel")
        await request(client)
        cluster.nodes["n1"].hangs.clear()
        await request(client)
        # Count on n2: on a busy machine, the RPC to n1 may expire before it arrives.
        assert cluster.nodes["n2"].calls["Cancel"] == 2, "an unresponsive node is tried last"


@pytest.mark.ci
@pytest.mark.usefixtures("_default_timeouts")
@pytest.mark.parametrize("was_heard", [False, True])
@pytest.mark.cluster(3)
async def test_a_paused_node_is_not_waited_for(cluster: ThreadedCluster, was_heard: bool) -> None:
    """The client must test whether a node answers before it sends a request.

    The frozen node is the first in the list, and still accepts connections. It would use up the timeout, and could
    execute the request when it resumes.
    """
    cluster.lead("n2")
    # If the node has answered before, the client tries it once more, because it may only be slow.
    async with make_client(cluster, timeout_s=timeouts.INITIAL_RPC_S * (2 if was_heard else 1)) as client:
        if was_heard:
            assert (await diagnostics.node_info(client, "n1")).name == "n1"
        cluster.pause("n1")
        assert not (await diagnostics.cluster_view(client)).stale
        assert (await client.submit(NOOP)).task_id == "t1"
        assert (await client.admin.transfer_leadership("n3")).leader == "n3"
        assert rpc_counts(cluster, "Submit")["n1"] == 0
        assert rpc_counts(cluster, "TransferLeadership")["n1"] == 0


@pytest.mark.usefixtures("_default_timeouts")
@pytest.mark.cluster(2)
async def test_blobs_are_transferred_while_a_node_is_paused(cluster: ThreadedCluster) -> None:
    cluster.lead("n2")
    cluster.pause("n1")

    async def put(client: AsyncClient) -> None:
        await client.blobs.put(b"x" * 600_000)

    async def get(client: AsyncClient) -> None:
        (digest,) = cluster.blobs
        assert await client.blobs.get(digest) == b"x" * 600_000

    async def logs(client: AsyncClient) -> None:
        await client.submit(NOOP)
        cluster.write("t1", b"a line\n")
        assert [chunk.data async for chunk in client.logs("t1")] == [b"a line\n"]

    for use in (put, get, logs):  # each with a new client
        async with make_client(cluster) as client:
            await use(client)


@pytest.mark.steady_time
async def test_a_blob_that_makes_progress_does_not_time_out(cluster: ThreadedCluster) -> None:
    cluster.nodes["n1"].delays_s.update(BlobPut=0.1, BlobGet=0.1)
    data = b"x" * 18 * FRAME_BYTES
    async with make_client(cluster, timeout_s=1.5) as client:
        stored = await client.blobs.put(data)
        assert await client.blobs.get(stored.digest) == data


@pytest.mark.parametrize("status", [grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN])
async def test_transfers_are_repeated_after_a_failure_of_grpc_itself(
    cluster: ThreadedCluster, status: grpc.StatusCode
) -> None:
    broken = Failure("", "Internal error from Core", status)
    for node in cluster.nodes.values():
        node.failures.update(BlobPut=[broken], BlobGet=[broken, replace(broken, after_applying=True)])
    async with make_client(cluster) as client:
        stored = await client.blobs.put(b"x" * 600_000)
        assert await client.blobs.get(stored.digest) == b"x" * 600_000


async def upload(client: AsyncClient) -> None:
    await client.blobs.put(b"x" * 600_000)


async def test_a_bug_in_a_node_does_not_count_as_a_broken_connection(cluster: ThreadedCluster) -> None:
    cluster.nodes["n1"].failures["BlobPut"] = [Failure(INTERNAL_CODE, "a bug", grpc.StatusCode.INTERNAL)]
    with pytest.raises(errors.RaftdError, match="a bug"):
        async with make_client(cluster) as client:
            await upload(client)


@pytest.mark.cluster(3)
async def test_an_upload_is_repeated_if_its_last_step_fails(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A test cannot break the connection at exactly this moment, so it raises the error that gRPC raises then.
    async def fail_once(_: object) -> None:
        monkeypatch.undo()
        cluster.lead("n3")
        cluster.stop("n2")
        raise grpc.aio.InternalError("Failed grpc_call_start_batch")

    monkeypatch.setattr("grpc.aio._call.StreamUnaryCall.done_writing", fail_once)
    cluster.lead("n2")
    async with make_client(cluster) as client:
        await upload(client)
    assert list(cluster.blobs.values()) == [b"x" * 600_000]


async def test_a_late_election_is_waited_for(cluster: ThreadedCluster) -> None:
    for node in cluster.nodes.values():
        node.failures["Submit"] = [Failure("no_leader")] * 3
    async with make_client(cluster) as client:
        assert (await client.submit(NOOP)).task_id == "t1"


@pytest.mark.cluster(2)
async def test_a_final_error_is_raised_at_once(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        with pytest.raises(errors.UnknownKind) as raised:
            await client.submit(Submission("no-such-kind"))
        assert raised.value.exit_code is ExitCode.USAGE
        with pytest.raises(errors.TaskNotFound):
            await client.task("t99")
    assert sum(rpc_counts(cluster, "Submit").values()) == 1
    assert sum(rpc_counts(cluster, "GetTask").values()) == 1


@pytest.mark.cluster(2)
async def test_after_a_wrong_token_no_other_node_is_tried(cluster: ThreadedCluster) -> None:
    stranger = Endpoints(cluster.endpoints.addresses, "not-the-token", CERTIFICATES)
    async with AsyncClient(stranger) as client:
        with pytest.raises(errors.Unauthenticated):
            await client.submit(NOOP)
    assert sum(node.calls.total() for node in cluster.nodes.values()) == 1
    assert not cluster.tasks


@pytest.mark.cluster(2)
async def test_if_all_disks_are_full_a_blob_is_refused_at_once(cluster: ThreadedCluster) -> None:
    for node in cluster.nodes.values():
        node.always["BlobPut"] = Failure("disk_full", "no space", grpc.StatusCode.UNAVAILABLE)
    async with make_client(cluster, timeout_s=600) as client:
        with pytest.raises(errors.DiskFull):
            await client.blobs.put(b"data")
        assert [node.calls["BlobPut"] for node in cluster.nodes.values()] == [1, 1]


@pytest.mark.parametrize(
    ("full", "message"),
    [
        (("n2",), "no leader elected, although 3 of 3 voters are up"),
        (("n1", "n3"), "disk full on n1, n3: 1 of 3 voters can write"),
    ],
)
@pytest.mark.cluster(3)
async def test_if_disks_are_full_the_error_names_the_nodes(
    cluster: ThreadedCluster, full: tuple[str, ...], message: str
) -> None:
    cluster.no_leader()
    for name in full:
        cluster.nodes[name].override_response("NodeInfo", disk_full=True)
    async with make_client(cluster, timeout_s=0.5) as client:
        with pytest.raises(errors.Unavailable) as raised:
            await client.submit(NOOP)
        assert raised.value.message == message
        assert isinstance(raised.value, errors.DiskFull) is (len(full) > 1)


async def test_if_faults_prevent_a_leader_the_error_suggests_heal(cluster: ThreadedCluster) -> None:
    cluster.no_leader()
    cluster.nodes["n1"].override_response(
        "NodeInfo", blocked_links=[BlockedLink(from_node="n1", to_node="n2")]
    )
    async with make_client(cluster, timeout_s=0.5) as client:
        with pytest.raises(errors.NoLeader) as raised:
            await client.submit(NOOP)
        assert "1 of 1 voters are up" in raised.value.message
        assert raised.value.hint == "raftctl heal"


@pytest.mark.cluster(2)
async def test_if_all_nodes_are_down_the_error_suggests_to_start_them(cluster: ThreadedCluster) -> None:
    cluster.stop(*cluster.nodes)
    async with make_client(cluster, timeout_s=0.3) as client:
        with pytest.raises(errors.NodeUnreachable) as raised:
            await client.submit(NOOP)
        assert raised.value.message == "no node is reachable (tried 2)"
        assert raised.value.hint == "raftctl cluster start"


async def test_submissions_that_come_together_travel_together(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        answers = await asyncio.gather(*(client.submit(NOOP) for _ in range(200)))
        assert len({accepted.task_id for accepted in answers}) == 200
        assert sum(cluster.batches) == 200
        assert len(cluster.batches) <= 3


async def test_callers_that_submit_again_after_each_answer_share_their_requests(
    cluster: ThreadedCluster,
) -> None:
    async with make_client(cluster) as client:

        async def submit_often() -> None:
            for _ in range(5):
                await client.submit(NOOP)

        await asyncio.gather(*(submit_often() for _ in range(20)))
    # One answer wakes all callers. The first one must not send its next request alone, and let the others wait.
    assert cluster.batches == [20] * 5


async def test_a_refusal_in_a_batch_concerns_only_one_submission(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        batch = [NOOP, Submission("nonsense"), Submission("noop", name="t1"), NOOP]
        good, bad, unfit, fine = await client.submit_many(batch)
        assert isinstance(bad, errors.UnknownKind)
        assert isinstance(unfit, errors.InvalidRequest)
        assert not isinstance(good, Exception)
        assert not isinstance(fine, Exception)


async def test_a_priority_is_changed_for_each_id_or_refused(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        await client.submit_many([NOOP] * 2)
        cluster.end("t2")
        changed, finished = await client.set_priority("t1", "t2", priority=-4)
        assert (changed.id, changed.state, changed.count, changed.error) == ("t1", "pending", 1, None)
        assert isinstance(finished.error, errors.Rejected)
        assert cluster.tasks["t1"].priority == -4
        with pytest.raises(errors.InvalidRequest, match=str(1 << 40)):
            await client.set_priority("t1", priority=1 << 40)


async def test_lists_come_page_by_page(cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftctl.client.reads.pagination.PAGE_SIZE", 10)
    async with make_client(cluster) as client:
        await client.submit_many([NOOP] * 25)
        assert [task.task_id async for task in client.tasks()] == [f"t{n}" for n in range(1, 26)]
        assert sum(rpc_counts(cluster, "ListTasks").values()) == 3
        assert [task.task_id async for task in client.tasks(limit=12)] == [f"t{n}" for n in range(1, 13)]


async def test_tasks_are_listed_by_their_ids_in_one_call(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftctl.client.reads.pagination.PAGE_SIZE", 2)
    async with make_client(cluster) as client:

        async def listed(*ids: str) -> list[str]:
            return [task.task_id async for task in client.tasks(ids=ids)]

        await client.submit_many([NOOP] * 9)
        assert await listed("t7", "t2", "t7", "t99") == ["t2", "t7"]
        assert await listed() == []
        assert sum(rpc_counts(cluster, "ListTasks").values()) == 1
        assert await listed("t9", "t1", "t5") == ["t1", "t5", "t9"]


def test_each_error_code_keeps_its_exit_code() -> None:
    exits = {
        raftd.errors.InvalidRequest: ExitCode.USAGE,
        raftd.errors.NotFound: ExitCode.NOT_FOUND,
        raftd.errors.Unavailable: ExitCode.UNAVAILABLE,
        raftd.errors.Rejected: ExitCode.REJECTED,
    }
    at_start = {
        "config",
        "storage",
        "incompatible_version",
    }  # errors of `raftd` at startup, which clients never get
    for kind in errors._REMOTE_ERRORS.values():
        made = errors.from_code(kind.code, "message", "hint")
        assert (made.message, made.hint) == ("message", "hint")
        expected = next((exits[parent] for parent in kind.__mro__ if parent in exits), ExitCode.ERROR)
        if kind.code not in at_start:
            assert made.exit_code is expected, kind
        if issubclass(kind, raftd.errors.Unavailable):
            assert made.retryable


def test_the_most_useful_failure_is_reported() -> None:
    silent, leaderless, torn = errors.NodeUnreachable("a"), errors.NoLeader("b"), errors.NoQuorum("c")
    assert select_error(silent, leaderless) is leaderless
    assert select_error(leaderless, silent) is leaderless
    assert select_error(leaderless, torn) is torn
    assert select_error(torn, leaderless) is torn


async def test_every_try_says_how_old_the_request_id_is_by_then(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost = Failure("outcome_unknown", status=grpc.StatusCode.ABORTED, after_applying=True)
    cluster.nodes["n1"].failures["Submit"] = [lost]
    elapsed = iter(range(1_000_000, 9_000_000, 60_000))
    monkeypatch.setattr(requests, "_elapsed_ms", lambda: next(elapsed))
    async with make_client(cluster) as client:
        await client.submit(NOOP)
        await client.submit(Submission("noop", request_id="nightly"))
    sent = [request.submissions[0] for request in cluster.requests("Submit")]
    assert [one.request_age_ms for one in sent[:2]] == [60_000, 120_000]
    assert [one.HasField("request_age_ms") for one in sent[2:]] == [False]


@pytest.mark.cluster(3)
async def test_without_a_quorum_no_lost_node_is_suggested(cluster: ThreadedCluster) -> None:
    cluster.stop("n2", "n3")
    cluster.no_leader()

    async def problem(**process_states: str) -> errors.RaftdError:
        async with AsyncClient(replace(cluster.endpoints, process_states=lambda: process_states)) as client:
            return await diagnostics.diagnose(client)

    assert (await problem(n2=NO_FILES, n3="down")).hint == "raftctl node start n3"
    lost = await problem(n2=NO_FILES, n3=NO_FILES)
    assert "data lost on n2, n3, and a lost majority cannot be replaced" in lost.message
    assert "raftctl cluster recover farm --into FILE" in lost.hint


@pytest.mark.cluster(3)
async def test_an_unknown_outcome_also_names_what_is_missing(cluster: ThreadedCluster) -> None:
    cluster.stop("n2", "n3")
    cluster.no_leader()
    async with make_client(cluster) as client:
        found = await diagnosis.explain(client._router, errors.OutcomeUnknown("leadership was lost"))
        assert isinstance(found, errors.OutcomeUnknown)
        assert found.message == ("no quorum: 1 of 3 voters are up; the request may have been accepted")
        assert found.hint == "raftctl node start n2"


async def test_a_task_on_a_worker_stores_and_reads_blobs(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The task knows only the worker's address, but only members store blobs. So its client must find one."""
    worker = cluster.start_worker("w1")
    cluster.submit()
    for name, value in cluster.start("t1", on="w1").credentials.items():
        monkeypatch.setenv(name, value)
    for data in (b"small", b"x" * FRAME_BYTES):
        async with AsyncClient() as client:
            digest = (await client.blobs.put(data)).digest
        async with AsyncClient() as client:
            assert await client.blobs.get(digest) == data
    assert worker.calls["NodeInfo"]
    assert worker.calls["BlobPut"] == worker.calls["BlobGet"] == 0


def test_grpc_prints_nothing_between_the_output_of_programs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without this, it prints a line such as "Got goaway" when a node stops, but not every time."""
    monkeypatch.delenv("GRPC_VERBOSITY", raising=False)

    def look() -> tuple[str, str | None]:
        """Return the variable as gRPC and child processes see it, and as Python does."""
        seen = subprocess.check_output(["sh", "-c", "echo $GRPC_VERBOSITY"], text=True)
        return seen.strip(), os.environ.get("GRPC_VERBOSITY")

    during = []

    def create(_: str) -> io.BytesIO:
        during.append(look())
        return io.BytesIO()

    monkeypatch.setattr(grpc, "insecure_channel", create)
    tls._silence_handshakes.__wrapped__()
    assert during == [("NONE", None)], "another thread may be reading os.environ for a task"
    assert look() == ("", None)


async def test_an_accepted_task_is_returned_even_if_the_client_is_closed_at_that_moment(
    cluster: ThreadedCluster,
) -> None:
    """After the answer, the client begins to connect for the output. The caller must still learn the id of its task."""

    async with AsyncClient(cluster.endpoints) as client:
        vars(client._connection)["record_last"] = lambda _: setattr(client._router, "_closed", True)
        assert (await client.submit(Submission("noop", complete_output=True))).task_id == "t1"
