"""Tests for an in-process member: startup, serving clients, and shutdown with RPCs in flight."""

from __future__ import annotations

import asyncio
import errno
import json
import shutil
from collections.abc import Awaitable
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
from tests.raftd.app.members import SEGMENT_BYTES, bootstrap_config, fatal, open_directory, running
from tests.raftd.scheduler.world import INVITE_WORKERS
from tests.raftd.services.servers import CLUSTER, node_channel, rpc_failure
from tests.support.certificates import get_signer, issue_tls_config, worker_node, write_join_file
from tests.support.host_faults import roll_back_directory
from tests.support.ports import free_ports
from tests.support.waiting import eventually
from tests.verification.sim.disk import SimulatedDisk


async def test_a_single_node_runs_a_task_and_restarts_with_its_state(tmp_path: Path) -> None:
    config = bootstrap_config(tmp_path, 1)
    async with running(config) as (server, stub):
        await eventually(lambda: server.member.slots_ready, 30, "its slot")
        answer = await stub.Submit(
            pb.SubmitRequest(submissions=[pb.Submission(kind="noop", request_id="a")]), timeout=20
        )
        task_id = answer.replies[0].accepted.task_id

        async def succeeded() -> bool:
            got = await stub.GetTask(pb.GetTaskRequest(task_id=task_id), timeout=20)
            return got.task.state == pb.TASK_STATE_SUCCEEDED

        def has_succeeded() -> bool | Awaitable[bool]:
            return succeeded()

        await eventually(has_succeeded, 30, "the task's end")
    async with running(config) as (server, stub):
        await eventually(lambda: server.member.node.is_leader, 30, "it leads again")
        got = await stub.GetTask(pb.GetTaskRequest(task_id=task_id), timeout=20)
        assert got.task.task_id == task_id


@pytest.mark.parametrize(("hand_off", "health"), [(True, "stopped"), (False, "up")])
async def test_member_releases_its_lease_unless_the_cluster_stops(
    tmp_path: Path, hand_off: bool, health: str
) -> None:
    async with running(bootstrap_config(tmp_path, 1)) as (server, _):
        await eventually(lambda: server.executor.attach.lease_valid, 30, "a lease")
        await server.stop(hand_off=hand_off)
        assert server.member.state.nodes["n1"].health_status == health


async def test_the_trace_contains_every_start_of_a_node(tmp_path: Path) -> None:
    config = bootstrap_config(tmp_path, 1, trace=tmp_path / "trace")
    for _ in range(2):
        async with running(config) as (server, _):
            await eventually(lambda server=server: server.member.node.is_leader, 30, "it leads")  # type: ignore[misc]  # bound now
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


async def test_a_node_stops_while_calls_of_every_kind_wait(tmp_path: Path) -> None:
    """Two of the three nodes are never started, so calls that need a leader are never answered."""
    config = bootstrap_config(tmp_path, 3)
    async with running(config) as (server, stub):
        watch = stub.Watch(pb.WatchRequest())
        assert await watch.read()
        waiting: list[Any] = [
            stub.Submit(pb.SubmitRequest(submissions=[pb.Submission(kind="noop")]), timeout=60),
            stub.Status(pb.StatusRequest(), timeout=60),
            watch.read(),
        ]
        stale = await stub.Status(pb.StatusRequest(options=pb.ReadOptions(stale=True)), timeout=20)
        assert (stale.leader, stale.quorum.ok) == ("", False)
        pending = [asyncio.ensure_future(rpc_failure(call)) for call in waiting]
        await asyncio.wait_for(server.stop(), 30)
        for call in pending:
            code, _ = await asyncio.wait_for(call, 30)
            assert code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)


async def test_a_node_stops_while_streams_are_open(tmp_path: Path) -> None:
    config, worker = bootstrap_config(tmp_path, 1), worker_node(CLUSTER, 9, "w9")
    async with running(config) as (server, stub), node_channel(worker, config.listen) as of_worker:
        await eventually(lambda: server.member.slots_ready, 30, "its slot")
        await server.member.node.propose((INVITE_WORKERS,), timeout=30)
        watch = stub.Watch(pb.WatchRequest())
        assert await watch.read()
        metadata = rpc_metadata(worker, RemoteNode("", 0, config.listen))
        attach, runs = SchedulerStub(of_worker).Attach(metadata=metadata), stub.Run()
        await attach.write(
            pb.AttachUp(hello=pb.Hello(incarnation=1, role="worker", address="w9:1", format=FORMAT))
        )
        await attach.read()
        await runs.initial_metadata()
        await asyncio.wait_for(server.stop(), 30)
        for call in (watch, attach, runs):
            code, _ = await asyncio.wait_for(rpc_failure(_drain(call)), 30)
            assert code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)


async def _drain(call: Any) -> None:
    while await call.read():
        pass


async def test_the_started_parts_are_stopped_if_another_part_fails_to_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def cannot(_: Executor) -> None:
        raise Unavailable("the supervisor does not start")

    config = bootstrap_config(tmp_path, 1)
    server = MemberServer(config, open_directory(config), fatal)
    with monkeypatch.context() as patch:
        patch.setattr(Executor, "start", cannot)
        with pytest.raises(Unavailable, match="the supervisor does not start"):
            await server.start()
    # Port, lock and storage can be used again by the same process.
    async with running(config) as (again, _):
        await eventually(lambda: again.member.node.is_leader, 30, "it leads")


def joiner_config(path: Path, number: int, cluster_id: int = CLUSTER, **changes: Any) -> NodeConfig:
    """Return the config of a node with store id `number` that can join the `bootstrap_config` cluster."""
    name, listen = f"n{number}", f"127.0.0.1:{free_ports(1)[0]}"
    create_joining_dir(path / name, Identity(cluster_id, number, name), SEGMENT_BYTES)
    file = write_join_file(path / f"{name}.join", cluster_id, name, ["n1=1@127.0.0.1:1"], address=listen)
    changes.setdefault("slots", 1)
    return NodeConfig(path / name, listen=listen, join_file=file, segment_bytes=SEGMENT_BYTES, **changes)


@pytest.mark.parametrize("by_snapshot", [False, True])
async def test_a_node_joins_votes_runs_tasks_leads_and_is_removed(tmp_path: Path, by_snapshot: bool) -> None:
    settings = {"snapshot_entries": 20, "snapshot_catchup_entries": 0} if by_snapshot else {}
    first, second = bootstrap_config(tmp_path, 1, **settings), joiner_config(tmp_path, 2, **settings)
    async with running(first) as (founder, stub):
        await eventually(lambda: founder.member.slots_ready, 30, "its slot")
        for _ in range(30 if by_snapshot else 1):
            await stub.Submit(pb.SubmitRequest(submissions=[pb.Submission(kind="noop")]), timeout=20)
        if by_snapshot:
            await eventually(lambda: founder.member.node.status().first_index > 1, 30, "a compacted log")
        async with running(second) as (newcomer, _):
            await founder.member.membership.add(
                "n2", 2, second.address, learner=False, replaces="", timeout=20
            )
            await eventually(lambda: newcomer.member.slots_ready, 30, "it executes")
            await eventually(lambda: newcomer.member.node.loop.configuration.voters == (1, 2), 30, "it votes")
            assert bool(newcomer.member.node.status().snapshot_index) is by_snapshot
            assert await founder.member.membership.transfer("n2", timeout=20) == (
                "n2",
                newcomer.member.node.status().term,
            )
            await eventually(lambda: newcomer.member.node.is_leader, 30, "it leads")
            await newcomer.member.membership.remove("n1", timeout=20)
            await asyncio.wait_for(founder.finished(), 30)
            assert newcomer.member.node.loop.configuration.voters == (2,)
    # Start the removed node twice. The second time, it learns of its removal from the snapshot that is taken below.
    # Each time, it ends only when the other node has confirmed the removal.
    for _ in range(2):
        async with running(first) as (again, _):
            removed = asyncio.ensure_future(again.finished())
            await eventually(lambda: again.member.node.status().configuration.voters == (2,), 30, "it knows")
            assert not removed.done()
            async with running(second):
                with pytest.raises(StoreRemoved, match="n1, store 0000000000000001"):
                    await asyncio.wait_for(removed, 30)
            await again.member.snapshots.take_snapshot()
            assert again.member.node.status().snapshot_index == again.member.node.status().applied


async def test_a_learner_that_was_removed_while_it_was_down_ends_itself(tmp_path: Path) -> None:
    first, second = bootstrap_config(tmp_path, 1), joiner_config(tmp_path, 2)
    async with running(first) as (founder, _):
        await eventually(lambda: founder.member.node.is_leader, 30, "it leads")
        async with running(second) as (newcomer, _):
            await founder.member.membership.add(
                "n2", 2, second.address, learner=True, replaces="", timeout=20
            )
            await eventually(lambda: newcomer.member.node.loop.configuration.learners == (2,), 30, "it knows")
        await founder.member.membership.remove("n2", timeout=20)
        async with running(second) as (again, _):
            with pytest.raises(StoreRemoved, match="n2, store 0000000000000002, was removed"):
                await asyncio.wait_for(again.finished(), 30)


async def test_compacted_entries_are_not_loaded_into_memory(tmp_path: Path) -> None:
    """They are still on disk, because the log is deleted in whole segments, and this log has only one."""
    config = bootstrap_config(tmp_path, 1, snapshot_entries=20, snapshot_catchup_entries=0)
    async with running(config) as (server, stub):
        await eventually(lambda: server.member.slots_ready, 30, "its slot")
        for _ in range(30):
            await stub.Submit(pb.SubmitRequest(submissions=[pb.Submission(kind="noop")]), timeout=20)
        await eventually(lambda: server.member.node.status().first_index > 1, 30, "a compacted log")
        await server.member.snapshots.take_snapshot()
    assert first_index_on_disk(config) == 1, "the disk still has all entries"
    async with running(config) as (server, _):
        assert server.member.node.status().first_index > 20


def first_index_on_disk(config: NodeConfig) -> int:
    directory = open_directory(config)
    directory.log.close()
    directory.close()
    return directory.recovered.base_index + 1


async def test_an_old_copy_of_a_data_directory_ends_itself(tmp_path: Path) -> None:
    config = bootstrap_config(tmp_path, 1)
    async with running(config) as (server, _):
        await eventually(lambda: server.member.slots_ready, 30, "its incarnation is recorded")
    counter = config.data_dir / "incarnation.json"
    old = counter.read_bytes()
    async with running(config) as (server, _):
        await eventually(lambda: server.member.slots_ready, 30, "a later incarnation is recorded")
    async with running(config) as (server, _):
        await eventually(lambda: server.member.slots_ready, 30, "an even later incarnation is recorded")
    counter.write_bytes(old)
    roll_back_directory(shutil.copytree(config.data_dir, tmp_path / "saved"), config.data_dir)
    finished: list[BaseException] = []
    server = MemberServer(config, open_directory(config), finished.append)
    await server.start()
    await eventually(lambda: bool(finished), 30, "it notices")
    await asyncio.wait_for(server.stop(), 30)
    assert "is a stale copy" in str(finished[0])
    with pytest.raises(StoreTombstoned, match=r"must not be reused: .* is a stale copy"):
        open_directory(config)


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT, errno.EIO])
async def test_only_a_full_disk_can_delay_a_new_incarnation(tmp_path: Path, code: int) -> None:
    config, disk = bootstrap_config(tmp_path, 1), SimulatedDisk()
    init_directory("/n1", Identity(0xC1, 1, "n1"), HardState(1, 0, 0), [], fs=disk)
    common = NodeComponents(config, DataDirectory.open("/n1", fs=disk), fatal)
    disk.fail_on = lambda what, _: code if what == "write" else 0
    with pytest.raises(StorageFailed if code == errno.EIO else DiskFull, match="writing the incarnation"):
        await common.next_incarnation()
    disk.fail_on = None
    assert await common.next_incarnation() == 2
    await common.client.close()


async def test_only_a_running_node_of_this_cluster_can_be_added(tmp_path: Path) -> None:
    first, second = bootstrap_config(tmp_path, 1), joiner_config(tmp_path, 2)
    stranger = joiner_config(tmp_path, 3, cluster_id=0xC2)
    async with running(first) as (founder, _), running(stranger):
        await eventually(lambda: founder.member.node.is_leader, 30, "it leads")
        add = partial(founder.member.membership.add, learner=True, replaces="", timeout=20)
        with pytest.raises(PeerUnreachable, match="cannot reach n2 at"):
            await add("n2", 2, second.address)
        with pytest.raises(PeerUnreachable, match="n3 belongs to another cluster"):
            await add("n3", 3, stranger.address)
        async with running(second):
            with pytest.raises(WrongIdentity, match=r"not n2, store 0+7"):
                await add("n2", 7, second.address)
            with pytest.raises(WrongIdentity, match="not n9, store"):
                await add("n9", 2, second.address)
            assert not founder.member.node.loop.configuration.learners
            await founder.member.membership.add(
                "n2", 2, second.address, learner=True, replaces="", timeout=20
            )
            assert founder.member.node.loop.configuration.learners == (2,)


@pytest.mark.ci
async def test_a_copy_that_is_one_start_old_ends_and_cannot_start_again(tmp_path: Path) -> None:
    """The node was started once after the copy was made. A start from the copy would use the same incarnation again."""
    first, second = bootstrap_config(tmp_path, 1), joiner_config(tmp_path, 2)
    async with running(first) as (founder, _):
        await eventually(lambda: founder.member.node.is_leader, 30, "it leads")
        async with running(second) as (newcomer, _):
            await founder.member.membership.add(
                "n2", 2, second.address, learner=True, replaces="", timeout=20
            )
            await eventually(lambda: newcomer.member.slots_ready, 30, "it executes")
        shutil.copytree(second.data_dir, tmp_path / "saved")
        async with running(second) as (newcomer, _):
            await eventually(lambda: newcomer.member.slots_ready, 30, "the next start")
        roll_back_directory(tmp_path / "saved", second.data_dir)
        finished: list[BaseException] = []
        server = MemberServer(second, open_directory(second), finished.append)
        await server.start()
        await eventually(lambda: finished, 30, "it is refused")
        await asyncio.wait_for(server.stop(), 30)
        assert isinstance(finished[0], StaleStore)
        with pytest.raises(StoreTombstoned, match="is a stale copy"):
            open_directory(second)


async def test_copy_of_a_running_node_is_rejected_when_restored_after_its_shutdown(tmp_path: Path) -> None:
    config = bootstrap_config(tmp_path, 1)
    async with running(config) as (server, _):
        await eventually(lambda: server.member.slots_ready, 30, "it runs")
        shutil.copytree(config.data_dir, tmp_path / "early")
    shutil.copy(tmp_path / "early" / "incarnation.json", config.data_dir)
    with pytest.raises(CopiedDirectory):
        open_directory(config)


async def test_an_unknown_kind_in_allow_is_refused_at_startup(tmp_path: Path) -> None:
    config = bootstrap_config(tmp_path, 1, allow=("shell", "render"))
    directory = open_directory(config)
    try:
        with pytest.raises(ConfigError, match="allow render: not an opt-in task kind"):
            MemberServer(config, directory, fatal)
    finally:
        directory.close()


async def test_a_kind_that_cannot_be_loaded_is_logged_and_named_in_refusals(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    broken = registry.Registry(
        registry.load().kinds, {"count": "ModuleNotFoundError: No module named 'abacus'"}
    )
    monkeypatch.setattr(registry, "load", lambda: broken)
    async with running(bootstrap_config(tmp_path, 1)) as (server, stub):
        assert "ignoring the entry point count in raftd.tasks: ModuleNotFoundError" in caplog.text
        await eventually(lambda: server.member.slots_ready, 60, "the node is ready")
        request = pb.SubmitRequest(submissions=[pb.Submission(kind="count", request_id="a")])
        [reply] = (await stub.Submit(request, timeout=20)).replies
        assert "failed to load: ModuleNotFoundError" in reply.error.message


@pytest.mark.parametrize("failure", [DiskFull("no space"), PeerUnreachable("no member answers")])
async def test_a_certificate_is_renewed_after_a_failure(failure: Exception) -> None:
    """The node must not end because a renewal has failed: there is much time left to try again."""
    signer, key = create_signer(0xC1), create_key()
    began = datetime.now(UTC) - timedelta(seconds=5)
    old, new = (
        key + issue(signer, public_key(key), CertificateSubject(1), now, timedelta(seconds=length))
        for now, length in ((began, 10), (datetime.now(UTC), 3600))
    )
    failures = [failure]

    encryption = TlsConfig(signer.certificate, old)

    async def renew() -> None:
        if failures:
            raise failures.pop()
        encryption.renew(new)

    renewing = asyncio.create_task(renewal_loop(encryption, renew))
    await eventually(lambda: encryption.identity == new or renewing.done(), 20, "the new certificate")
    assert not renewing.done()
    renewing.cancel()


async def test_a_member_waiting_for_its_peers_renews_a_certificate_that_is_not_yet_valid(
    tmp_path: Path,
) -> None:
    config = bootstrap_config(tmp_path, 1)
    local = load_member(config, read_identity(RealFileSystem(), str(config.data_dir)))
    subject, ahead = (
        CertificateSubject(local.store_id, local.cluster_id),
        datetime.now(UTC) + timedelta(hours=5),
    )
    local.tls.renew(issue_tls_config(subject, get_signer(local.cluster_id), ahead).identity)
    async with asyncio.timeout(30):
        await confirm_first_start(config, local, [f"{local.name}={local.store_id:x}@{config.address}"])
    assert not read_validity(local.tls.identity).needs_renewal(datetime.now(UTC))


@pytest.mark.ci
async def test_member_without_slots_is_unhealthy_while_a_blob_directory_is_unwritable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftd.executor.health.PROBE_INTERVAL_S", 0.05)
    config = bootstrap_config(tmp_path, 1, slots=0)
    links = [config.data_dir / "blobs" / name for name in ("temp", "cache", "pinned", "packs")]

    def redirect(link: Path, target: Path) -> None:
        (tmp_path / "link").symlink_to(target)
        (tmp_path / "link").replace(link)

    (config.data_dir / "blobs").mkdir(exist_ok=True)
    for link in links:
        (tmp_path / link.name).mkdir()
        redirect(link, tmp_path / link.name)
    async with running(config) as (server, _):
        for link in links:
            redirect(link, Path("/dev/fd"))  # not even root can create files there
            await eventually(lambda: server.executor.slots.health_error, 20, f"a fault in {link.name}")
            redirect(link, tmp_path / link.name)
            await eventually(lambda: not server.executor.slots.health_error, 20, "recovery")
