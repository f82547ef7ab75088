"""Membership changes and leadership transfers during node failures."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftctl.client import admin_steps, diagnostics
from raftctl.client.async_client import AsyncClient
from raftctl.client.reads.health import diagnose, is_degraded
from raftctl.client.routing import router as channel
from raftctl.discovery.endpoints import Endpoints
from raftd import errors
from raftd.pb.admin_pb2 import TransferLeadershipRequest
from tests.raftctl.harness.clients import make_client
from tests.raftctl.harness.cluster import CERTIFICATES, ThreadedCluster
from tests.raftctl.harness.faults import Failure

pytestmark = pytest.mark.cluster(3)

NEW = ("n4", "00000000000000d4", "127.0.0.1:9")


async def test_members_come_from_the_leader(cluster: ThreadedCluster) -> None:
    cluster.lead("n2")
    async with make_client(cluster) as client:
        found = await client.admin.members()
        assert (found.served_by, found.is_leader, found.joint) == ("n2", True, False)
        assert [member.role for member in found.members] == ["voter"] * 3


@pytest.mark.cluster(1)
async def test_without_a_leader_the_node_that_has_applied_most_answers(cluster: ThreadedCluster) -> None:
    cluster.no_leader()
    async with make_client(cluster) as client:
        assert (await client.admin.members()).is_leader is False


async def test_one_address_is_enough_to_find_the_leader(cluster: ThreadedCluster) -> None:
    only = cluster.nodes["n3"]
    async with AsyncClient(Endpoints((("", only.address),), cluster.token, CERTIFICATES)) as client:
        found = await client.admin.members()
        assert (found.served_by, found.is_leader) == ("n1", True)


async def test_a_node_that_is_known_by_several_addresses_is_one_node(cluster: ThreadedCluster) -> None:
    """The node was restarted at another port, and the client still knows the old address."""
    before = (("n2", "127.0.0.1:1"), ("n2", "127.0.0.1:2"))

    async def silent() -> tuple[tuple[str, ...], ...]:
        endpoints = replace(cluster.endpoints, addresses=(*before, *cluster.endpoints.addresses))
        async with AsyncClient(endpoints) as client:
            _, asked = await diagnostics.probe_nodes(client)
            return asked, (await diagnostics.cluster_view(client)).unresponsive

    assert await silent() == ((), ())
    cluster.stop("n2")
    assert await silent() == (("n2",), ("n2",))


@pytest.mark.cluster(1)
async def test_a_replaced_member_in_an_old_join_file_is_not_missing(cluster: ThreadedCluster) -> None:
    endpoints = replace(cluster.endpoints, addresses=(("old", "127.0.0.1:1"), *cluster.endpoints.addresses))
    async with AsyncClient(endpoints) as client:
        view = await diagnostics.cluster_view(client)
        assert (view.unresponsive, is_degraded(diagnose(view))) == ((), False)


async def test_a_change_is_repeated_only_if_it_had_no_effect(cluster: ThreadedCluster) -> None:
    for node in cluster.nodes.values():
        node.failures["RemoveMember"] = [Failure("no_leader"), Failure("not_leader")]
    cluster.nodes["n1"].failures["RemoveMember"] += [Failure("change_pending")]
    async with make_client(cluster) as client:
        await admin_steps.remove_member(client, "n3")

        assert (await client.admin.members()).member("n3") is None


@pytest.mark.cluster(1)
async def test_a_change_waits_for_the_one_before_until_its_timeout(cluster: ThreadedCluster) -> None:
    for node in cluster.nodes.values():
        node.always["AddMember"] = Failure("change_pending", "n9 is being added")
    async with make_client(cluster) as client:
        with pytest.raises(errors.ChangePending, match="n9 is being added"):
            await admin_steps.add_member(client, *NEW, timeout=0.5)
        cluster.fail_rpcs("AddMember", None)
        cluster.nodes["n1"].failures["AddMember"] = [Failure("change_pending"), Failure("invalid_change")]
        with pytest.raises(errors.InvalidChange):
            await admin_steps.add_member(client, *NEW)


@pytest.mark.parametrize("code", ["invalid_change", "name_taken", "store_removed", "transfer_failed"])
@pytest.mark.cluster(2)
async def test_a_final_error_of_a_change_is_raised_at_once(cluster: ThreadedCluster, code: str) -> None:
    cluster.nodes["n1"].always["TransferLeadership"] = Failure(code, "no")
    async with make_client(cluster) as client:
        with pytest.raises(errors.RaftdError, match=r"^no$") as caught:
            await client.admin.transfer_leadership()
        assert caught.value.code == code
    assert sum(node.calls["TransferLeadership"] for node in cluster.nodes.values()) == 1


@pytest.mark.parametrize(
    "failure", [Failure("outcome_unknown", after_applying=True), Failure("", after_applying=True)]
)
@pytest.mark.cluster(2)
async def test_a_change_whose_answer_is_lost_is_not_repeated(
    cluster: ThreadedCluster, failure: Failure
) -> None:
    cluster.nodes["n1"].failures["RemoveMember"] = [failure]
    async with make_client(cluster) as client:
        with pytest.raises(errors.OutcomeUnknown, match="outcome unknown") as caught:
            await admin_steps.remove_member(client, "n2")
        assert caught.value.hint == "raftctl raft status"
    assert sum(node.calls["RemoveMember"] for node in cluster.nodes.values()) == 1


@pytest.mark.parametrize(
    ("rpc", "change", "hint"),
    [
        ("SetEligibility", lambda admin: admin.set_eligibility("n1", "cordoned"), "raftctl node list"),
        ("SetSettings", lambda admin: admin.set_settings({"cordon_new_nodes": 1}), "raftctl settings"),
        ("Invite", lambda admin: admin.invite("ada", "viewer"), "raftctl cluster invitations"),
    ],
)
@pytest.mark.cluster(1)
async def test_an_unknown_outcome_suggests_the_command_that_shows_the_change(
    cluster: ThreadedCluster, rpc: str, change: Any, hint: str
) -> None:
    cluster.nodes["n1"].failures[rpc] = [Failure("outcome_unknown")]
    async with make_client(cluster) as client:
        with pytest.raises(errors.OutcomeUnknown) as caught:
            await change(client.admin)
    assert caught.value.hint == hint


@pytest.mark.parametrize(("rpc", "method"), [("GetSettings", "settings"), ("ListInvitations", "invitations")])
@pytest.mark.cluster(1)
async def test_a_read_is_retried_when_its_response_is_lost(
    cluster: ThreadedCluster, rpc: str, method: str
) -> None:
    cluster.nodes["n1"].failures[rpc] = [Failure("", after_applying=True)]
    async with make_client(cluster) as client:
        await getattr(client.admin, method)()
    assert cluster.nodes["n1"].calls[rpc] == 2


@pytest.mark.usefixtures("_short_timeouts")
async def test_a_change_is_not_sent_to_a_node_that_hangs(cluster: ThreadedCluster) -> None:
    cluster.nodes["n1"].hangs.add("NodeInfo")
    async with make_client(cluster) as client:
        await admin_steps.remove_member(client, "n3")
    assert cluster.nodes["n1"].calls["RemoveMember"] == 0


@pytest.mark.usefixtures("_short_timeouts")
async def test_a_change_without_a_quorum_raises_no_quorum(cluster: ThreadedCluster) -> None:
    cluster.stop("n2", "n3")
    cluster.no_leader()
    async with make_client(cluster, timeout_s=0.5) as client:
        with pytest.raises(errors.NoQuorum, match="1 of 3 voters are up"):
            await admin_steps.add_member(client, *NEW)


async def test_leadership_is_transferred_to_a_given_or_any_voter(cluster: ThreadedCluster) -> None:
    async with make_client(cluster) as client:
        assert (await client.admin.transfer_leadership("n3")).leader == "n3"
        found = await client.admin.transfer_leadership()
        assert found.leader in ("n1", "n2")


@pytest.mark.cluster(1)
async def test_the_last_try_of_a_change_has_time_for_its_answer(
    cluster: ThreadedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a try timed out just because it began late, the error would say that the outcome is unknown."""
    limits_s: list[float] = []
    ask = channel.Router.call_node

    async def noting(router: channel.Router, address: str, pick: Any, request: Any, timeout_s: float) -> Any:
        if type(request).__name__ == "TransferLeadershipRequest":
            limits_s.append(timeout_s)
        return await ask(router, address, pick, request, 30.0)

    monkeypatch.setattr(channel.Router, "call_node", noting)
    cluster.no_leader()
    async with make_client(cluster) as client:
        with pytest.raises(errors.NoLeader):
            await client._router.call_once(
                lambda s: s.admin.TransferLeadership, TransferLeadershipRequest(), 0.5, "look"
            )
    assert all(limit_s >= 1.0 for limit_s in limits_s[1:])
