"""``cluster rotate-key`` and ``update-join-file``, and what a removed member can do with its old secrets."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import cast

import grpc
import pytest
from msgspec.structs import replace

from raftctl import Client
from raftctl.cli.dispatch import run
from raftctl.client import admin_steps
from raftctl.client.nodes import KeyRotation
from raftd import errors
from raftd.app.credentials import accept_invitation
from raftd.errors import ExitCode, PeerUnreachable, Unauthenticated
from raftd.pb import admin_pb2, scheduler_pb2
from raftd.pb.consensus_pb2_grpc import ConsensusStub
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.rpc.permissions import AccessRole
from raftd.rpc.principal import Principal
from raftd.scheduler.state.attach import AttachUp
from raftd.scheduler.state.commands import NodeLost, RegisterNode
from raftd.scheduler.state.model import NodeRole
from raftd.security import join_file
from raftd.security.certificates import create_key, create_signer, derive_store_id, public_key
from raftd.security.tls import CertificateSubject, TlsConfig, open_channel
from raftd.services.admin.key_rotation import UPDATE_KEYS
from raftd.transport.attach_client import GrpcAttachTransport
from raftd.transport.channels import LocalNode, RemoteNode
from raftd.transport.member_client import ISSUE_CERTIFICATE, NODE_INFO, join_cluster
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import PeerClient, RpcFailed
from raftd.transport.raft_sender import RaftSender
from raftd.wire.stream import Stream
from tests.raftctl.harness.cluster import CERTIFICATES, CLUSTER_ID, ThreadedCluster
from tests.raftctl.harness.shell import CommandResult
from tests.support.blocking import run_on
from tests.support.certificates import TOKEN, get_signer, issue_tls_config
from tests.support.waiting import eventually, wait_until

OLD = get_signer(CLUSTER_ID)

Raftctl = Callable[..., CommandResult]


@pytest.fixture
def raftctl(
    cluster: ThreadedCluster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Raftctl:
    """Run commands in the join file directory. The first argument names the join file to use."""
    monkeypatch.chdir(cluster.path)

    def command(name: str, *words: str) -> CommandResult:
        return CommandResult(run(["--join-file", f"{name}.join", *words]), *capsys.readouterr())

    return command


def read_join_file(name: str) -> join_file.JoinFile:
    return join_file.read(Path(f"{name}.join"))


def step(name: str = "n1") -> KeyRotation:
    """Advance the current key rotation by one step."""
    with Client(address=f"@{name}.join") as client:
        return run_on(client, admin_steps.rotate_key(client, read_join_file(name).signing_certificates))


def begin() -> KeyRotation:
    with Client(address="@n1.join") as client:
        return run_on(client, admin_steps.rotate_key(client))


def renew(raftctl: Raftctl, name: str = "n1") -> CommandResult:
    ran = raftctl(name, "cluster", "rotate-key")
    assert ran.code == ExitCode.OK, ran
    return ran


def impostor(owner: CertificateSubject) -> PeerClient:
    """Return a peer client whose certificate is signed by the old key. It trusts all cluster certificates."""
    own = issue_tls_config(owner, OLD).identity
    encryption = TlsConfig(OLD.certificate + read_join_file("n1").signer.certificate, own)
    return PeerClient(LocalNode(CLUSTER_ID, owner.store_id, "evil", encryption), FaultTable("evil", None))


def remote(cluster: ThreadedCluster, name: str = "n1") -> RemoteNode:
    node = cluster.nodes[name]
    return RemoteNode(name, int(node.store_id, 16), node.address)


@pytest.mark.cluster(3)
def test_all_secrets_are_replaced_while_tasks_run(cluster: ThreadedCluster, raftctl: Raftctl) -> None:
    cluster.start_worker("w1")
    cluster.submit()
    cluster.start("t1", on="w1")
    raftctl("n1", "cluster", "invite", "anna", "--role", "operator")
    ran = renew(raftctl, "anna")
    assert "member n3 at" in ran.out
    assert "invitation for-w1 (worker)" in ran.out
    assert "cluster update-join-file" in ran.err
    (secrets,) = {(one.token, one.signer) for one in map(read_join_file, ("n1", "n2", "n3"))}
    assert secrets[0] != TOKEN
    assert secrets[1].keys.keys().isdisjoint(OLD.keys)
    assert read_join_file("anna").signing_certificates.encode() == secrets[1].certificate
    assert cluster.nodes["w1"].serving.local.tls.trusted == secrets[1].certificate
    logs = b"".join(path.read_bytes() for path in Path("n1").rglob("*") if path.is_file())
    assert secrets[0].encode() not in logs
    assert secrets[1].key not in logs
    cluster.end("t1")
    assert len(cluster.tasks["t1"].attempts) == 1
    # The worker starts again although its file has only the old key.
    cluster.stop("w1")
    cluster.start_node("w1")


def test_a_key_that_the_log_does_not_name_is_refused(cluster: ThreadedCluster, raftctl: Raftctl) -> None:
    planted = create_signer(CLUSTER_ID, OLD.certificate)
    request = admin_pb2.UpdateKeysRequest(keys=planted.key, certificates=planted.certificate)

    async def plant() -> None:
        caller = impostor(CertificateSubject(99, CLUSTER_ID))
        with pytest.raises(RpcFailed, match="not in the log"):
            await caller.unary(remote(cluster), UPDATE_KEYS, request.SerializeToString(), 20)
        await caller.close()

    for take in (begin, step, step):
        cluster.run(plant())
        assert planted.certificate not in cluster.nodes["n1"].serving.local.tls.trusted
        take()


def test_old_and_new_connections_of_the_old_key_and_the_old_token_are_dead(
    cluster: ThreadedCluster, raftctl: Raftctl
) -> None:
    begin()
    n1, caller = remote(cluster), impostor(CertificateSubject(99, CLUSTER_ID))

    async def attack() -> None:
        token = (("authorization", f"Bearer {TOKEN}"),)
        async with (
            caller.open(n1) as as_node,
            open_channel(n1.address, (), TlsConfig(caller.local.tls.trusted)) as as_client,
        ):
            raft = Stream(ConsensusStub(as_node).Stream(metadata=caller.metadata(n1)))
            await raft.read()
            watch = SchedulerStub(as_client).Watch(scheduler_pb2.WatchRequest(), metadata=token)
            await watch.read()
            await asyncio.to_thread(renew, raftctl)

            with pytest.raises(grpc.aio.AioRpcError, match="predates a key rotation"):
                await raft.read()
            with pytest.raises(grpc.aio.AioRpcError, match="predates a key rotation"):
                await Stream(ConsensusStub(as_node).Stream(metadata=caller.metadata(n1))).read()
            with pytest.raises(grpc.aio.AioRpcError, match="predates a key rotation"):
                await _read_all(watch)
            with pytest.raises(grpc.aio.AioRpcError, match="a wrong token"):
                await SchedulerStub(as_client).Status(scheduler_pb2.StatusRequest(), metadata=token)
        with pytest.raises(PeerUnreachable):
            await caller.unary_on_new_connection(n1, NODE_INFO, b"", 20)

    cluster.run(attack())


async def _read_all(
    call: grpc.aio.UnaryStreamCall[scheduler_pb2.WatchRequest, scheduler_pb2.WatchResponse],
) -> None:
    while await call.read() is not grpc.aio.EOF:
        pass


def test_connections_to_the_removed_machine_are_not_used_any_more(
    cluster: ThreadedCluster, raftctl: Raftctl
) -> None:
    # The removed machine can answer as any store. This node is not a member, so it keeps the old key.
    n1, evil = cluster.nodes["n1"].serving, cluster.start_node("n2")

    async def renew_while_connected() -> None:
        to_evil, finished = remote(cluster, "n2"), asyncio.Event()
        await n1.peer_client.unary(to_evil, NODE_INFO, b"", 20)
        attach = await GrpcAttachTransport(n1.peer_client).connect("n2", evil.address)
        sender = RaftSender(
            n1.local, lambda: 1, to_evil, n1.faults, lambda _: finished.set(), lambda *_: None
        )
        sender.probe()
        await eventually(lambda: sender.connected, 30, "the stream of Raft is open")
        await asyncio.to_thread(renew, raftctl)

        sender.probe()
        await finished.wait()
        with pytest.raises(PeerUnreachable, match="predates a key rotation"):
            await attach.send(cast("AttachUp", None))
        with pytest.raises(PeerUnreachable, match="signing key was rotated"):
            await n1.peer_client.unary(to_evil, NODE_INFO, b"", 20)
        await asyncio.gather(sender.close(), attach.close())

    cluster.run(renew_while_connected())


def test_the_old_token_is_refused_even_if_it_stays_in_a_members_file(
    cluster: ThreadedCluster, raftctl: Raftctl
) -> None:
    renew(raftctl)
    cluster.stop("n1")
    join_file.write(Path("n1.join"), replace(read_join_file("n1"), token=TOKEN), replace=True)
    cluster.start_node("n1")
    cluster.lead("n1")
    assert "a wrong token" in raftctl("n1", "status").err


@pytest.mark.parametrize("passed_on", [None, AccessRole.NEW_WORKER, AccessRole.WORKER])
def test_the_old_key_gets_no_certificate_of_the_new_one(
    cluster: ThreadedCluster, raftctl: Raftctl, passed_on: AccessRole | None
) -> None:
    cluster.start_worker("w1")
    begin()
    step()
    public = public_key(create_key())
    worker = cluster.nodes["w1"].serving.local
    invitation = cluster.nodes["n1"].member.state.invitations[0].id
    claimed = Principal(
        passed_on or AccessRole.WORKER,
        invitation=invitation,
        store_id=derive_store_id(public),
        key=worker.tls.keys[0],
    )
    caller = impostor(
        CertificateSubject(derive_store_id(public), CLUSTER_ID)
        if passed_on
        else CertificateSubject(derive_store_id(public), None, invitation)
    )
    other = cluster.invite("other", "worker").token
    request = admin_pb2.IssueCertificateRequest(public_key=public, token=other).SerializeToString()
    with pytest.raises(RpcFailed, match="requires its invitation token"):
        cluster.run(caller.unary(remote(cluster), ISSUE_CERTIFICATE, request, 20, caller=claimed.to_header()))
    cluster.run(caller.close())


def test_a_node_that_the_old_key_has_registered_cannot_become_a_worker(
    cluster: ThreadedCluster, raftctl: Raftctl
) -> None:
    # With a member's certificate, a node registers without an invitation. An expired one is in no list.
    public = public_key(create_key())
    register = RegisterNode("evil", derive_store_id(public), 1, NodeRole.WORKER, 1, (), (), "evil:1")
    cluster.propose(register, NodeLost("evil", 1))
    token = cluster.invite("hidden", "worker", duration_ms=1).token
    assert "hidden" not in renew(raftctl).out
    encryption = TlsConfig(read_join_file("n1").signer.certificate)
    with pytest.raises(Unauthenticated, match="admits no new workers"):
        cluster.run(join_cluster(cluster.nodes["n1"].address, encryption, token, public))


def test_an_invitation_cannot_hide_behind_another_one_with_its_name(
    cluster: ThreadedCluster, raftctl: Raftctl
) -> None:
    cluster.start_worker("w1")
    state = cluster.nodes["n1"].member.state
    state.invitations = tuple(replace(one, expires_at_ms=1) for one in state.invitations)
    cluster.invite("for-w1", "worker")
    assert renew(raftctl).out.splitlines()[-2:] == [
        "  invitation for-w1 (worker), expired",
        "  invitation for-w1 (worker), valid",
    ]


def test_a_worker_whose_invitation_has_ended_gets_the_new_key(
    cluster: ThreadedCluster, raftctl: Raftctl
) -> None:
    cluster.start_worker("w1")
    state = cluster.nodes["n1"].member.state
    state.invitations = tuple(replace(one, expires_at_ms=1) for one in state.invitations)
    cluster.invite("later", "viewer")  # this deletes the invitations that have ended and have no workers
    renew(raftctl)
    assert cluster.nodes["w1"].serving.local.tls.trusted == read_join_file("n1").signer.certificate


def test_a_renewal_includes_a_worker_that_leaves_but_not_one_that_is_locked_out(
    cluster: ThreadedCluster, raftctl: Raftctl
) -> None:
    leaving = cluster.start_worker("w1").serving.local
    cluster.start_worker("w2")
    cluster.submit()
    cluster.start("t1", on="w1")
    raftctl("n1", "cluster", "revoke", "for-w1")
    cluster.stop("w2")
    assert begin().missing.keys() == {"w2"}
    raftctl("n1", "node", "remove", "w2", "--force")
    renew(raftctl)
    assert leaving.tls.trusted == read_join_file("n1").signer.certificate
    cluster.end("t1")


def test_a_worker_gets_the_new_key_although_its_file_has_another_invitation_now(
    cluster: ThreadedCluster, raftctl: Raftctl
) -> None:
    cluster.start_worker("w1")
    later = replace(read_join_file("w1"), token=cluster.invite("later", "worker").token)
    join_file.write(Path("w1.join"), later, replace=True)
    begin()
    assert not step().missing


def test_a_worker_that_has_the_keys_from_its_file_still_gets_a_new_certificate(
    cluster: ThreadedCluster, raftctl: Raftctl
) -> None:
    worker = cluster.start_worker("w1")
    begin()
    cluster.stop("w1")
    assert step().missing.keys() == {"w1"}
    raftctl("n1", "cluster", "update-join-file", "w1.join")
    cluster.run(accept_invitation(str(worker.config.data_dir), read_join_file("w1")))
    cluster.start_node("w1")
    assert not step().missing


@pytest.mark.cluster(3)
@pytest.mark.parametrize("steps", [0, 1, 2])
@pytest.mark.ci  # tests/e2e/test_join_files.py also has a member that is down
def test_a_renewal_waits_for_a_leader_that_has_stopped(
    cluster: ThreadedCluster, raftctl: Raftctl, steps: int
) -> None:
    begin()
    for _ in range(steps):
        step()
    cluster.stop("n1")
    cluster.lead("n2")
    ran = raftctl("n2", "cluster", "rotate-key", "--timeout", "0.3s")
    assert ran.code == ExitCode.WAIT_TIMED_OUT
    assert "node remove n1" in ran.err
    assert "--join-file n2.join" in ran.err
    cluster.start_node("n1")
    renew(raftctl, "n2")
    (keys,) = {read_join_file(name).signer for name in cluster.nodes}
    assert len(keys.keys) == 1
    assert keys != OLD


@pytest.mark.cluster(3)
@pytest.mark.ci  # it takes three renewals
def test_a_new_key_is_replaced_if_the_next_leader_lacks_it_or_a_member_is_removed(
    cluster: ThreadedCluster, raftctl: Raftctl
) -> None:
    cluster.stop("n2")
    assert begin().missing.keys() == {"n2"}
    first = read_join_file("n1").signer
    cluster.start_node("n2")
    cluster.lead("n2")
    assert not step("n2").missing
    second = read_join_file("n3").signer
    assert second != first
    cluster.remove("n3")
    renew(raftctl)
    assert read_join_file("n1").signer.keys.keys().isdisjoint({*first.keys, *second.keys})


def test_a_copy_of_a_members_file_is_not_cut_off_by_its_own_command(
    cluster: ThreadedCluster, raftctl: Raftctl
) -> None:
    cluster.write_join_file(Path("copy.join"))
    ran = raftctl("copy", "cluster", "rotate-key")
    assert ran.code == ExitCode.ERROR
    assert "is a copy of a member's file" in ran.err
    assert "key rotation is incomplete" in raftctl("copy", "doctor").out
    assert raftctl("copy", "cluster", "invite", "me", "--role", "operator").code == ExitCode.OK
    assert (
        read_join_file("me").signing_certificates == read_join_file("n1").signing_certificates != CERTIFICATES
    )
    renew(raftctl, "me")
    assert raftctl("me", "status").code == ExitCode.OK


@pytest.mark.cluster(2)
def test_a_member_that_cannot_store_the_key_is_named(cluster: ThreadedCluster, raftctl: Raftctl) -> None:
    own = read_join_file("n2")
    join_file.write(Path("n2.join"), read_join_file("n1"), replace=True)
    assert "it now belongs to member n1" in begin().missing["n2"]
    assert step().missing
    assert read_join_file("n2").signer == OLD
    join_file.write(Path("n2.join"), own, replace=True)
    renew(raftctl)


def test_running_programs_and_workers_read_their_files_again(
    cluster: ThreadedCluster, raftctl: Raftctl
) -> None:
    raftctl("n1", "cluster", "invite", "anna", "--role", "viewer")
    worker = cluster.start_worker("w1")
    cluster.lose("w1")
    with Client(address="@n1.join") as of_member, Client(address="@anna.join") as of_anna:
        of_member.status()
        renew(raftctl)
        of_member.admin.set_settings({"max_queue": 7})
        with pytest.raises(errors.Unavailable, match="signing key was rotated"):
            of_anna.admin.settings(timeout=0.3)
        cluster.run(worker.start(lambda error: pytest.fail(str(error)), lambda _: True))
        assert raftctl("n1", "cluster", "update-join-file", "anna.join", "w1.join").code == ExitCode.OK
        of_anna.status()
    wait_until(lambda: worker.serving.executor.attach.attached_to, 60, "the worker is back")
    assert raftctl("n1", "cluster", "update-join-file", "n1.join").code == ExitCode.USAGE


@pytest.mark.ci  # tests/raftd/security/test_certificates.py has the rule
@pytest.mark.parametrize("from_snapshot", [False, True])
def test_a_member_that_is_added_later_keeps_its_key_while_it_applies_old_entries(
    cluster: ThreadedCluster, raftctl: Raftctl, from_snapshot: bool
) -> None:
    renew(raftctl)
    if from_snapshot:
        raftctl("n1", "raft", "snapshot", "n1")
    renew(raftctl)
    new = cluster.start_node("n2")
    cluster.stop("n2")
    join_file.write(
        Path("n2.join"),
        read_join_file("n1").for_new_member("n2", new.address, read_join_file("n1").members),
        replace=True,
    )
    cluster.start_node("n2")
    ran = raftctl("n1", "node", "add", "n2", "--advertise", new.address)
    assert ran.code == ExitCode.OK, ran
    assert read_join_file("n2").signer == read_join_file("n1").signer
    renew(raftctl, "n2")
