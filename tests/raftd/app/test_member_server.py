"""Tests for an in-process member: startup, serving clients, and shutdown with RPCs in flight."""

from __future__ import annotations

import asyncio
import errno
import json
import shutil
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftd.app.bootstrap import create_joining_dir
from raftd.app.bootstrap_check import confirm_first_start
from raftd.app.components import NodeComponents
from raftd.app.credentials import load_member, renewal_loop
from raftd.app.member_server import MemberServer
from raftd.base.config import NodeConfig
from raftd.base.filesystem import RealFileSystem
from raftd.base.formats import FORMAT
from raftd.errors import (
    ConfigError,
    DiskFull,
    PeerUnreachable,
    StaleStore,
    StoreRemoved,
    Unavailable,
    WrongIdentity,
)
from raftd.executor.executor import Executor
from raftd.pb import scheduler_pb2 as pb
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.raft.types import HardState
from raftd.security.certificates import create_key, create_signer, issue, public_key, read_validity
from raftd.security.tls import CertificateSubject, TlsConfig
from raftd.storage.directory import DataDirectory, init_directory
from raftd.storage.errors import CopiedDirectory, StorageFailed, StoreTombstoned
from raftd.storage.identity import Identity, read_identity
from raftd.tasks import registry
from raftd.transport.channels import RemoteNode, rpc_metadata
from tests.raftd.app.members import (
    SEGMENT_BYTES,
    bootstrap_config,
    open_directory,
    raise_fatal,
    running_member,
)
from tests.raftd.scheduler.world import INVITE_WORKERS
from tests.raftd.services.servers import CLUSTER, node_channel, rpc_failure
from tests.support.certificates import get_signer, issue_tls_config, worker_node, write_join_file
from tests.support.host_faults import roll_back_directory
from tests.support.ports import free_ports
from tests.support.waiting import eventually
from tests.verification.sim.disk import SimulatedDisk


async def wait_for_slots(server: MemberServer) -> None:
    await eventually(lambda: server.member.slots_ready, timeout_s=30, what="the member's slots to be ready")


async def wait_for_leadership(server: MemberServer) -> None:
    await eventually(lambda: server.member.node.is_leader, timeout_s=30, what="the member to become leader")


async def test_single_node_runs_task_and_keeps_it_across_restart(tmp_path: Path) -> None:
    config = bootstrap_config(tmp_path, size=1)
    async with running_member(config) as (server, stub):
        await wait_for_slots(server)
        response = await stub.Submit(
            pb.SubmitRequest(submissions=[pb.Submission(kind="noop", request_id="a")]), timeout=20
        )
        task_id = response.replies[0].accepted.task_id

        async def has_succeeded() -> bool:
            task = (await stub.GetTask(pb.GetTaskRequest(task_id=task_id), timeout=20)).task
            return task.state == pb.TASK_STATE_SUCCEEDED

        await eventually(has_succeeded, timeout_s=30, what="the task to succeed")

    async with running_member(config) as (server, stub):
        await wait_for_leadership(server)
        task = (await stub.GetTask(pb.GetTaskRequest(task_id=task_id), timeout=20)).task
        assert task.task_id == task_id


@pytest.mark.parametrize(("hand_off", "health"), [(True, "stopped"), (False, "up")])
async def test_member_releases_its_lease_unless_the_cluster_stops(
    tmp_path: Path, hand_off: bool, health: str
) -> None:
    async with running_member(bootstrap_config(tmp_path, size=1)) as (server, _):
        await eventually(lambda: server.executor.attach.lease_valid, timeout_s=30, what="a lease")
        await server.stop(hand_off=hand_off)
        assert server.member.state.nodes["n1"].health_status == health


async def test_trace_is_appended_across_restarts(tmp_path: Path) -> None:
    config = bootstrap_config(tmp_path, size=1, trace=tmp_path / "trace")
    for _ in range(2):
        async with running_member(config) as (server, _):
            await wait_for_leadership(server)

    lines = [json.loads(line) for line in (tmp_path / "trace").read_text().splitlines()]
    assert [(line["node"], line["event"], line["term"]) for line in lines] == [
        ("n1", "started", 1),
        ("n1", "asks for pre-votes", 1),
        ("n1", "starts an election", 2),
        ("n1", "won the election", 2),
        ("n1", "started", 2),
        ("n1", "asks for pre-votes", 2),
        ("n1", "starts an election", 3),
        ("n1", "won the election", 3),
    ]


async def test_shutdown_fails_pending_rpcs(tmp_path: Path) -> None:
    """Two of the three nodes are never started, so RPCs that need a leader stay pending."""
    config = bootstrap_config(tmp_path, size=3)
    async with running_member(config) as (server, stub):
        watch = stub.Watch(pb.WatchRequest())
        assert await watch.read()

        calls: list[Any] = [
            stub.Submit(pb.SubmitRequest(submissions=[pb.Submission(kind="noop")]), timeout=60),
            stub.Status(pb.StatusRequest(), timeout=60),
            watch.read(),
        ]
        stale = await stub.Status(pb.StatusRequest(options=pb.ReadOptions(stale=True)), timeout=20)
        assert stale.leader == ""
        assert stale.quorum.ok is False

        pending = [asyncio.ensure_future(rpc_failure(call)) for call in calls]
        await asyncio.wait_for(server.stop(), timeout=30)
        for call in pending:
            code, _ = await asyncio.wait_for(call, timeout=30)
            assert code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)


async def test_shutdown_closes_open_streams(tmp_path: Path) -> None:
    config = bootstrap_config(tmp_path, size=1)
    worker = worker_node(CLUSTER, store_id=9, name="w9")
    async with (
        running_member(config) as (server, stub),
        node_channel(worker, config.listen) as worker_channel,
    ):
        await wait_for_slots(server)
        await server.member.node.propose((INVITE_WORKERS,), timeout=30)

        watch = stub.Watch(pb.WatchRequest())
        assert await watch.read()

        metadata = rpc_metadata(worker, RemoteNode(name="", store_id=0, address=config.listen))
        attach = SchedulerStub(worker_channel).Attach(metadata=metadata)
        run = stub.Run()
        await attach.write(
            pb.AttachUp(hello=pb.Hello(incarnation=1, role="worker", address="w9:1", format=FORMAT))
        )
        await attach.read()
        await run.initial_metadata()

        await asyncio.wait_for(server.stop(), timeout=30)
        for call in (watch, attach, run):
            code, _ = await asyncio.wait_for(rpc_failure(drain(call)), timeout=30)
            assert code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)


async def drain(call: Any) -> None:
    while await call.read():
        pass


async def test_failed_startup_releases_resources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail_to_start(_: Executor) -> None:
        raise Unavailable("the supervisor does not start")

    config = bootstrap_config(tmp_path, size=1)
    server = MemberServer(config, open_directory(config), raise_fatal)
    with monkeypatch.context() as patch:
        patch.setattr(Executor, "start", fail_to_start)
        with pytest.raises(Unavailable, match="the supervisor does not start"):
            await server.start()

    # Port, lock and storage can be used again by the same process.
    async with running_member(config) as (restarted, _):
        await wait_for_leadership(restarted)


def joiner_config(path: Path, number: int, cluster_id: int = CLUSTER, **overrides: Any) -> NodeConfig:
    """Return the config of a node with store id `number` that can join the `bootstrap_config` cluster."""
    name = f"n{number}"
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    create_joining_dir(path / name, Identity(cluster_id, number, name), SEGMENT_BYTES)
    join_file = write_join_file(path / f"{name}.join", cluster_id, name, ["n1=1@127.0.0.1:1"], address=listen)
    overrides.setdefault("slots", 1)
    return NodeConfig(
        path / name, listen=listen, join_file=join_file, segment_bytes=SEGMENT_BYTES, **overrides
    )


@pytest.mark.parametrize("by_snapshot", [False, True])
async def test_new_member_takes_over_and_removes_the_first(tmp_path: Path, by_snapshot: bool) -> None:
    settings = {"snapshot_entries": 20, "snapshot_catchup_entries": 0} if by_snapshot else {}
    n1_config = bootstrap_config(tmp_path, size=1, **settings)
    n2_config = joiner_config(tmp_path, number=2, **settings)
    async with running_member(n1_config) as (n1, stub):
        await wait_for_slots(n1)
        for _ in range(30 if by_snapshot else 1):
            await stub.Submit(pb.SubmitRequest(submissions=[pb.Submission(kind="noop")]), timeout=20)
        if by_snapshot:
            await eventually(
                lambda: n1.member.node.status().first_index > 1, timeout_s=30, what="a compacted log"
            )

        # n2 joins, takes over the leadership and removes n1.
        async with running_member(n2_config) as (n2, _):
            await n1.member.membership.add(
                "n2", store_id=2, address=n2_config.address, learner=False, replaces="", timeout=20
            )
            await wait_for_slots(n2)
            await eventually(
                lambda: n2.member.node.loop.configuration.voters == (1, 2), timeout_s=30, what="promotion"
            )
            assert bool(n2.member.node.status().snapshot_index) is by_snapshot

            leader = await n1.member.membership.transfer("n2", timeout=20)
            assert leader == ("n2", n2.member.node.status().term)
            await wait_for_leadership(n2)

            await n2.member.membership.remove("n1", timeout=20)
            await asyncio.wait_for(n1.finished(), timeout=30)
            assert n2.member.node.loop.configuration.voters == (2,)

    # Start the removed node twice. The second time, it learns of its removal from the snapshot that is taken below.
    # Each time, it exits only when the other node has confirmed the removal.
    for _ in range(2):
        async with running_member(n1_config) as (restarted, _):
            removed = asyncio.ensure_future(restarted.finished())
            await eventually(
                lambda: restarted.member.node.status().configuration.voters == (2,),
                timeout_s=30,
                what="n1 to apply its removal",
            )
            assert not removed.done()

            async with running_member(n2_config):
                with pytest.raises(StoreRemoved, match="n1, store 0000000000000001"):
                    await asyncio.wait_for(removed, timeout=30)
            await restarted.member.snapshots.take_snapshot()
            assert restarted.member.node.status().snapshot_index == restarted.member.node.status().applied


async def test_learner_removed_while_down_exits_on_restart(tmp_path: Path) -> None:
    n1_config = bootstrap_config(tmp_path, size=1)
    n2_config = joiner_config(tmp_path, number=2)
    async with running_member(n1_config) as (n1, _):
        await wait_for_leadership(n1)
        async with running_member(n2_config) as (n2, _):
            await n1.member.membership.add(
                "n2", store_id=2, address=n2_config.address, learner=True, replaces="", timeout=20
            )
            await eventually(
                lambda: n2.member.node.loop.configuration.learners == (2,), timeout_s=30, what="n2 to join"
            )

        await n1.member.membership.remove("n2", timeout=20)
        async with running_member(n2_config) as (restarted, _):
            with pytest.raises(StoreRemoved, match="n2, store 0000000000000002, was removed"):
                await asyncio.wait_for(restarted.finished(), timeout=30)


async def test_compacted_entries_are_not_loaded_into_memory(tmp_path: Path) -> None:
    """The log is deleted in whole segments, so the compacted entries of its only segment stay on disk."""
    config = bootstrap_config(tmp_path, size=1, snapshot_entries=20, snapshot_catchup_entries=0)
    async with running_member(config) as (server, stub):
        await wait_for_slots(server)
        for _ in range(30):
            await stub.Submit(pb.SubmitRequest(submissions=[pb.Submission(kind="noop")]), timeout=20)
        await eventually(
            lambda: server.member.node.status().first_index > 1, timeout_s=30, what="a compacted log"
        )
        await server.member.snapshots.take_snapshot()

    assert first_index_on_disk(config) == 1
    async with running_member(config) as (server, _):
        assert server.member.node.status().first_index > 20


def first_index_on_disk(config: NodeConfig) -> int:
    directory = open_directory(config)
    directory.log.close()
    directory.close()
    return directory.recovered.base_index + 1


async def test_stale_data_directory_is_fatal_and_tombstoned(tmp_path: Path) -> None:
    config = bootstrap_config(tmp_path, size=1)
    async with running_member(config) as (server, _):
        await wait_for_slots(server)  # implies that the incarnation is in the log
    incarnation_file = config.data_dir / "incarnation.json"
    first_incarnation = incarnation_file.read_bytes()
    for _ in range(2):
        async with running_member(config) as (server, _):
            await wait_for_slots(server)

    # Roll the directory back to its first incarnation.
    incarnation_file.write_bytes(first_incarnation)
    roll_back_directory(shutil.copytree(config.data_dir, tmp_path / "saved"), config.data_dir)

    fatal_errors: list[BaseException] = []
    server = MemberServer(config, open_directory(config), fatal_errors.append)
    await server.start()
    await eventually(lambda: fatal_errors, timeout_s=30, what="a fatal error")
    await asyncio.wait_for(server.stop(), timeout=30)

    assert "is a stale copy" in str(fatal_errors[0])
    with pytest.raises(StoreTombstoned, match=r"must not be reused: .* is a stale copy"):
        open_directory(config)


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT, errno.EIO])
async def test_incarnation_write_error_is_retryable_only_for_full_disk(tmp_path: Path, code: int) -> None:
    config = bootstrap_config(tmp_path, size=1)
    disk = SimulatedDisk()
    init_directory(
        "/n1",
        Identity(cluster_id=0xC1, store_id=1, name="n1"),
        HardState(term=1, vote=0, commit=0),
        entries=[],
        fs=disk,
    )
    components = NodeComponents(config, DataDirectory.open("/n1", fs=disk), raise_fatal)

    disk.fail_on = lambda operation, _: code if operation == "write" else 0
    with pytest.raises(StorageFailed if code == errno.EIO else DiskFull, match="writing the incarnation"):
        await components.next_incarnation()

    disk.fail_on = None
    assert await components.next_incarnation() == 2
    await components.client.close()


async def test_add_member_verifies_reachability_and_identity(tmp_path: Path) -> None:
    n1_config = bootstrap_config(tmp_path, size=1)
    n2_config = joiner_config(tmp_path, number=2)
    foreign_config = joiner_config(tmp_path, number=3, cluster_id=0xC2)
    async with running_member(n1_config) as (n1, _), running_member(foreign_config):
        await wait_for_leadership(n1)
        add = partial(n1.member.membership.add, learner=True, replaces="", timeout=20)

        with pytest.raises(PeerUnreachable, match="cannot reach n2 at"):
            await add("n2", store_id=2, address=n2_config.address)
        with pytest.raises(PeerUnreachable, match="n3 belongs to another cluster"):
            await add("n3", store_id=3, address=foreign_config.address)

        async with running_member(n2_config):
            with pytest.raises(WrongIdentity, match=r"not n2, store 0+7"):
                await add("n2", store_id=7, address=n2_config.address)
            with pytest.raises(WrongIdentity, match="not n9, store"):
                await add("n9", store_id=2, address=n2_config.address)
            assert not n1.member.node.loop.configuration.learners

            await add("n2", store_id=2, address=n2_config.address)
            assert n1.member.node.loop.configuration.learners == (2,)


@pytest.mark.ci
async def test_directory_rolled_back_by_one_restart_is_tombstoned(tmp_path: Path) -> None:
    """The node was started once after the copy was made. A start from the copy would use the same incarnation again."""
    n1_config = bootstrap_config(tmp_path, size=1)
    n2_config = joiner_config(tmp_path, number=2)
    async with running_member(n1_config) as (n1, _):
        await wait_for_leadership(n1)
        async with running_member(n2_config) as (n2, _):
            await n1.member.membership.add(
                "n2", store_id=2, address=n2_config.address, learner=True, replaces="", timeout=20
            )
            await wait_for_slots(n2)
        shutil.copytree(n2_config.data_dir, tmp_path / "saved")
        async with running_member(n2_config) as (n2, _):
            await wait_for_slots(n2)

        roll_back_directory(tmp_path / "saved", n2_config.data_dir)
        fatal_errors: list[BaseException] = []
        server = MemberServer(n2_config, open_directory(n2_config), fatal_errors.append)
        await server.start()
        await eventually(lambda: fatal_errors, timeout_s=30, what="a fatal error")
        await asyncio.wait_for(server.stop(), timeout=30)

        assert isinstance(fatal_errors[0], StaleStore)
        with pytest.raises(StoreTombstoned, match="is a stale copy"):
            open_directory(n2_config)


async def test_live_copy_restored_after_shutdown_is_rejected(tmp_path: Path) -> None:
    config = bootstrap_config(tmp_path, size=1)
    async with running_member(config) as (server, _):
        await wait_for_slots(server)
        shutil.copytree(config.data_dir, tmp_path / "early")
    shutil.copy(tmp_path / "early" / "incarnation.json", config.data_dir)
    with pytest.raises(CopiedDirectory):
        open_directory(config)


async def test_unknown_allowed_kind_is_rejected_at_startup(tmp_path: Path) -> None:
    config = bootstrap_config(tmp_path, size=1, allow=("shell", "render"))
    directory = open_directory(config)
    try:
        with pytest.raises(ConfigError, match="allow render: not an opt-in task kind"):
            MemberServer(config, directory, raise_fatal)
    finally:
        directory.close()


async def test_kind_load_failure_is_logged_and_reported_on_submit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    broken_registry = registry.Registry(
        registry.load().kinds, {"count": "ModuleNotFoundError: No module named 'abacus'"}
    )
    monkeypatch.setattr(registry, "load", lambda: broken_registry)
    async with running_member(bootstrap_config(tmp_path, size=1)) as (server, stub):
        assert "ignoring the entry point count in raftd.tasks: ModuleNotFoundError" in caplog.text

        await wait_for_slots(server)
        request = pb.SubmitRequest(submissions=[pb.Submission(kind="count", request_id="a")])
        [reply] = (await stub.Submit(request, timeout=20)).replies
        assert "failed to load: ModuleNotFoundError" in reply.error.message


@pytest.mark.parametrize("failure", [DiskFull("no space"), PeerUnreachable("no member responds")])
async def test_certificate_renewal_is_retried_after_failure(failure: Exception) -> None:
    signer = create_signer(cluster_id=0xC1)
    key = create_key()
    now = datetime.now(UTC)
    issue_certificate = partial(issue, signer, public_key(key), CertificateSubject(store_id=1))
    old = key + issue_certificate(now - timedelta(seconds=5), timedelta(seconds=10))  # due for renewal
    new = key + issue_certificate(now, timedelta(hours=1))
    failures = [failure]
    tls = TlsConfig(signer.certificate, old)

    async def renew() -> None:
        if failures:
            raise failures.pop()
        tls.renew(new)

    renewal = asyncio.create_task(renewal_loop(tls, renew))
    await eventually(lambda: tls.identity == new or renewal.done(), timeout_s=20, what="the new certificate")
    assert not renewal.done()
    renewal.cancel()


async def test_bootstrap_check_renews_not_yet_valid_certificate(
    tmp_path: Path,
) -> None:
    config = bootstrap_config(tmp_path, size=1)
    local = load_member(config, read_identity(RealFileSystem(), str(config.data_dir)))
    subject = CertificateSubject(local.store_id, local.cluster_id)
    issued_at = datetime.now(UTC) + timedelta(hours=5)
    local.tls.renew(issue_tls_config(subject, get_signer(local.cluster_id), issued_at).identity)
    async with asyncio.timeout(30):
        await confirm_first_start(config, local, [f"{local.name}={local.store_id:x}@{config.address}"])

    assert not read_validity(local.tls.identity).needs_renewal(datetime.now(UTC))


@pytest.mark.ci
async def test_unwritable_blob_directory_makes_slotless_member_unhealthy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftd.executor.health.PROBE_INTERVAL_S", 0.05)
    config = bootstrap_config(tmp_path, size=1, slots=0)
    links = [config.data_dir / "blobs" / name for name in ("temp", "cache", "pinned", "packs")]

    def redirect(link: Path, target: Path) -> None:
        (tmp_path / "link").symlink_to(target)
        (tmp_path / "link").replace(link)

    (config.data_dir / "blobs").mkdir(exist_ok=True)
    for link in links:
        (tmp_path / link.name).mkdir()
        redirect(link, tmp_path / link.name)

    async with running_member(config) as (server, _):
        for link in links:
            redirect(link, Path("/dev/fd"))  # not even root can create files there
            await eventually(
                lambda: server.executor.slots.health_error, timeout_s=20, what=f"an error in {link.name}"
            )
            redirect(link, tmp_path / link.name)
            await eventually(lambda: not server.executor.slots.health_error, timeout_s=20, what="recovery")
