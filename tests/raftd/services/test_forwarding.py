"""Tests for forwarding RPCs to the leader.

An RPC is forwarded at most one hop, and retried after a failure only if it had no effect.

Hosts have a real server and forwarder, but no Raft: tests set each node's view of the leader by store id (1 for n1, and
so on). In the fake ``host.scheduler``, Submit is a forwarded write, Status a forwarded read, and GetTask a local read
behind a read barrier. These attributes apply to its handlers and to the barrier:

- ``gate``: they block while this event is cleared.
- ``fail``: returns the error that they raise, if any.
- ``response_count``: how many have succeeded.
- ``remaining_s``: the time that the latest one had until its deadline.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any, cast

import grpc
import pytest

from raftd import errors
from raftd.pb import scheduler_pb2 as pb
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.rpc.grpc_status import Context, LocalContext
from raftd.rpc.permissions import AccessRole
from raftd.rpc.principal import Principal, set_principal
from raftd.services.forwarding import Forwarder
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import FORWARDED_KEY, PeerClient
from tests.raftd.services.servers import (
    FakeNode,
    FakeStores,
    Host,
    channel_to,
    fail_once,
    make_host,
    node_channel,
    rpc_failure,
    serving,
)
from tests.support.certificates import member_node
from tests.support.waiting import eventually

Code = grpc.StatusCode


def make_hosts(path: Path) -> tuple[Host, Host, Host]:
    return make_host(path, 1), make_host(path, 2), make_host(path, 3)


def elect(leader: Host, *followers: Host) -> None:
    """Make ``leader`` serve, and announce it to ``followers``. All other hosts keep their view."""
    leader.node.set_leader(leader.local.store_id, is_self=True)
    for follower in followers:
        follower.node.set_leader(leader.local.store_id)


def served_by(response: pb.SubmitResponse) -> str:
    """Return the node that handled a Submit. The fake service puts its name in place of the request id."""
    return response.replies[0].request_id


async def wait_until_handling(host: Host) -> None:
    """Wait until an RPC or read barrier reaches the fake service, which then records the remaining time."""
    await eventually(lambda: host.scheduler.remaining_s, 10, f"the request to reach {host.local.name}")


def make_forwarder(node: FakeNode, stores: FakeStores) -> Forwarder:
    """Return a forwarder for n1, without a server."""
    peers = PeerClient(member_node(cluster_id=1, store_id=1, name="n1"), FaultTable("n1", file=None))
    return Forwarder(cast("Any", node), cast("Any", stores), peers)


async def test_follower_forwards_rpc_to_leader(tmp_path: Path) -> None:
    n1, n2, n3 = make_hosts(tmp_path)
    async with serving(n1, n2, n3), channel_to(n2.address) as channel:
        elect(n1, n2, n3)
        call = SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30)
        assert served_by(await call) == "n1"
        assert dict(await call.trailing_metadata())["raftd-leader"] == f"n1={n1.address}"
        # The deadline is forwarded with the RPC.
        assert 20 < n1.scheduler.remaining_s < 30


async def test_rpc_is_forwarded_at_most_once(tmp_path: Path) -> None:
    """n2 has forwarded an RPC to n3, which is not the leader. n3 must reject it and name the leader, n1."""
    n1, n2, n3 = make_hosts(tmp_path)
    async with serving(n1, n2, n3), node_channel(n2.local, n3.address) as channel:
        elect(n1, n3)
        metadata = n2.peer_client.metadata(n3.remote, (FORWARDED_KEY, "n2"))
        code, trailing = await rpc_failure(
            SchedulerStub(channel).Submit(pb.SubmitRequest(), metadata=metadata)
        )
        assert code == Code.UNAVAILABLE
        assert trailing["raftd-error"] == "not_leader"
        assert trailing["raftd-leader"] == f"n1={n1.address}"
        assert n1.scheduler.response_count == 0


async def test_rpc_waits_for_leader_election(tmp_path: Path) -> None:
    n1, n2, _ = make_hosts(tmp_path)
    async with serving(n1, n2), channel_to(n2.address) as channel:
        call = asyncio.ensure_future(SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30))
        elect(n1)
        n2.node.set_leader(2)  # n2 is elected, but does not serve yet
        n2.node.set_leader(0)  # no known leader
        elect(n1, n2)
        assert served_by(await call) == "n1"


async def test_new_leader_serves_waiting_rpc_locally(tmp_path: Path) -> None:
    n1, n2, _ = make_hosts(tmp_path)
    async with serving(n1, n2), channel_to(n2.address) as channel:
        n2.node.set_leader(2)  # n2 is elected, but does not serve yet
        call = asyncio.ensure_future(SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30))
        n2.node.set_leader(2, is_self=True)
        assert served_by(await call) == "n2"


async def test_new_leader_revalidates_principal_of_waiting_rpc() -> None:
    node = FakeNode()

    def revalidate() -> None:
        if node.is_leader:  # the revocation is applied only now
            raise errors.Unauthenticated("revoked")

    async def submit() -> pb.SubmitResponse:
        return pb.SubmitResponse()

    forwarder = make_forwarder(node, FakeStores())
    set_principal(Principal(AccessRole.SUBMITTER), revalidate)
    # The node becomes the leader while the RPC waits for one.
    asyncio.get_running_loop().call_soon(lambda: node.set_leader(1, is_self=True))
    with pytest.raises(errors.Unauthenticated):
        await forwarder.leader_or_forward(
            pb.SubmitRequest(), cast("Context", LocalContext(timeout_s=30)), submit
        )


async def test_wait_for_leader_is_bounded_by_deadline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftd.services.forwarding.LEADER_WAIT_S", 3_600)
    # Fake a near deadline. With a real one, the client could time out before the response on a busy machine.
    monkeypatch.setattr("raftd.services.forwarding.remaining_s", lambda _: 0.2)
    n1, _, _ = make_hosts(tmp_path)
    async with serving(n1), channel_to(n1.address) as channel:
        code, trailing = await rpc_failure(SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30))
        assert code == Code.UNAVAILABLE
        assert trailing["raftd-error"] == "no_leader"


async def test_removed_node_fails_without_waiting_for_leader() -> None:
    class NonWaitingNode(FakeNode):
        async def leader_changed(self) -> None:
            raise AssertionError("must not wait for a leader")

    async def handler() -> pb.SubmitResponse:
        raise AssertionError("must not be served locally")

    forwarder = make_forwarder(NonWaitingNode(), FakeStores(removed=[1]))
    context = cast("Context", LocalContext(timeout_s=30))
    with pytest.raises(errors.NoLeader, match="n1 was removed"):
        await forwarder.leader_or_forward(pb.SubmitRequest(), context, handler)


@pytest.mark.parametrize("error", [errors.NotLeader("no"), errors.NoLeader("no"), errors.ShuttingDown("no")])
async def test_write_is_retried_after_error_without_effect(tmp_path: Path, error: errors.RaftdError) -> None:
    n1, n2, _ = make_hosts(tmp_path)
    async with serving(n1, n2), channel_to(n2.address) as channel:
        elect(n1, n2)
        n1.scheduler.fail = fail_once(error)
        response = await SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30)
        assert served_by(response) == "n1"


async def test_write_waits_for_reachable_leader(tmp_path: Path) -> None:
    n1, n2, n3 = make_hosts(tmp_path)
    async with serving(n1, n2, n3), channel_to(n2.address) as channel:
        elect(n1, n2, n3)
        n2.faults.set_blocked([("n2", "n1")])  # the request never reaches n1, so a retry is safe
        call = asyncio.ensure_future(SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30))
        await asyncio.sleep(0)
        elect(n3, n2)
        assert served_by(await call) == "n3"
        assert n1.scheduler.response_count == 0


@pytest.mark.parametrize(
    ("error", "code", "error_code"),
    [
        (errors.OutcomeUnknown("?"), Code.ABORTED, "outcome_unknown"),
        (errors.QueueFull("full"), Code.RESOURCE_EXHAUSTED, "queue_full"),
        (errors.DeadlineExceeded("late"), Code.DEADLINE_EXCEEDED, "deadline_exceeded"),
        (errors.PeerUnreachable("n1 cannot reach the new member"), Code.UNAVAILABLE, "peer_unreachable"),
    ],
)
async def test_other_leader_errors_are_relayed_without_retry(
    tmp_path: Path, error: errors.RaftdError, code: Code, error_code: str
) -> None:
    """The error is injected only once, so a retry would succeed."""
    n1, n2, _ = make_hosts(tmp_path)
    async with serving(n1, n2), channel_to(n2.address) as channel:
        elect(n1, n2)
        n1.scheduler.fail = fail_once(error)
        actual, trailing = await rpc_failure(SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30))
        assert actual == code
        assert trailing["raftd-error"] == error_code


async def test_lost_write_response_yields_outcome_unknown(tmp_path: Path) -> None:
    n1, n2, n3 = make_hosts(tmp_path)
    async with serving(n1, n2, n3), channel_to(n2.address) as channel:
        elect(n1, n2, n3)
        n1.faults.set_blocked([("n1", "n2")])  # the request reaches n1, but its response is dropped
        code, trailing = await rpc_failure(SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30))
        assert code == Code.ABORTED
        assert trailing["raftd-error"] == "outcome_unknown"
        assert n1.scheduler.response_count == 1


@pytest.mark.parametrize("hangs", [False, True], ids=["leader exits", "leader hangs"])
async def test_leader_failure_during_write_yields_outcome_unknown(tmp_path: Path, hangs: bool) -> None:
    n1, n2, n3 = make_hosts(tmp_path)
    async with serving(n1, n2, n3), channel_to(n2.address) as channel:
        elect(n1, n2, n3)
        n1.scheduler.gate.clear()
        call = asyncio.ensure_future(SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30))
        await wait_until_handling(n1)

        if not hangs:
            await n1.server.stop(grace_s=0)
        elect(n3, n2)
        code, trailing = await rpc_failure(call)
        assert code == Code.ABORTED
        assert trailing["raftd-error"] == "outcome_unknown"
        assert n3.scheduler.response_count == 0


@pytest.mark.parametrize("hangs", [False, True], ids=["leader exits", "leader hangs"])
async def test_leader_failure_during_read_is_retried(tmp_path: Path, hangs: bool) -> None:
    n1, n2, n3 = make_hosts(tmp_path)
    async with serving(n1, n2, n3), channel_to(n2.address) as channel:
        elect(n1, n2, n3)
        n1.scheduler.gate.clear()
        call = asyncio.ensure_future(SchedulerStub(channel).Status(pb.StatusRequest(), timeout=30))
        await wait_until_handling(n1)

        if not hangs:
            await n1.server.stop(grace_s=0)
        elect(n3, n2)
        assert (await call).read.served_by == "n3"


async def test_rpc_is_forwarded_after_step_down_before_append(tmp_path: Path) -> None:
    n1, n2, _ = make_hosts(tmp_path)
    async with serving(n1, n2), channel_to(n1.address) as channel:
        n1.node.set_leader(1, is_self=True)

        def step_down() -> Exception | None:
            elect(n2, n1)
            return errors.NotLeader("stepped down")

        n1.scheduler.fail = step_down
        response = await SchedulerStub(channel).Submit(pb.SubmitRequest(), timeout=30)
        assert served_by(response) == "n2"


# --- follower reads -----------------------------------------------------------------------------------------------


async def test_read_barrier_restarts_on_leader_change(tmp_path: Path) -> None:
    n2 = make_host(tmp_path, 2)
    async with serving(n2), channel_to(n2.address) as channel:
        n2.node.set_leader(1)
        n2.scheduler.gate.clear()
        call = asyncio.ensure_future(SchedulerStub(channel).GetTask(pb.GetTaskRequest(), timeout=30))
        await wait_until_handling(n2)

        n2.scheduler.remaining_s = 0.0  # so that the next wait detects a second barrier
        n2.node.set_leader(3)
        await wait_until_handling(n2)
        n2.scheduler.gate.set()
        assert (await call).read.served_by == "n2"
        # The first barrier was cancelled, so only the second one responded.
        assert n2.scheduler.response_count == 1


@pytest.mark.parametrize(
    "error",
    [errors.NotLeader("no"), errors.NoLeader("no"), errors.PeerUnreachable("no"), errors.ShuttingDown("no")],
)
async def test_failed_read_barrier_is_retried(tmp_path: Path, error: errors.RaftdError) -> None:
    n1, n2, _ = make_hosts(tmp_path)
    async with serving(n1, n2), channel_to(n2.address) as channel:
        elect(n1, n2)
        n2.scheduler.fail = fail_once(error)
        assert (await SchedulerStub(channel).GetTask(pb.GetTaskRequest(), timeout=30)).read.served_by == "n2"
        assert n1.scheduler.response_count == 0, "the read must not be forwarded"


async def test_read_fails_without_leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftd.services.forwarding.LEADER_WAIT_S", 0.2)
    n2 = make_host(tmp_path, 2)
    async with serving(n2), channel_to(n2.address) as channel:
        n2.scheduler.fail = lambda: errors.NoLeader("no leader")
        code, trailing = await rpc_failure(SchedulerStub(channel).GetTask(pb.GetTaskRequest(), timeout=30))
        assert code == Code.UNAVAILABLE
        assert trailing["raftd-error"] == "no_leader"
