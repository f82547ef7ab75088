"""Tests for an in-process worker and member: discovery, task execution and client RPCs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.message import Message
from msgspec.structs import replace

from raftd.app import worker_server
from raftd.app.bootstrap import create_worker_dir
from raftd.app.credentials import accept_invitation
from raftd.app.member_server import MemberServer
from raftd.app.process import build_server
from raftd.app.worker_server import WorkerServer
from raftd.base.config import NodeConfig
from raftd.base.filesystem import RealFileSystem
from raftd.errors import NameTaken, Unauthenticated, Unavailable
from raftd.pb import admin_pb2, blobs_pb2
from raftd.pb import scheduler_pb2 as pb
from raftd.pb.admin_pb2_grpc import AdminStub
from raftd.pb.blobs_pb2_grpc import BlobsStub
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.scheduler.rules.blob_records import find_blob
from raftd.security.join_file import WORKER, JoinFile, read, write
from raftd.storage.directory import WorkerDirectory
from raftd.storage.identity import read_identity
from raftd.transport.channels import NODE_KEY, RemoteNode
from raftd.transport.peer_client import RpcFailed
from tests.raftd.app.members import bootstrap_config, fatal, running
from tests.raftd.services.servers import channel_to, rpc_failure
from tests.support.certificates import TOKEN, write_join_file
from tests.support.logs_rpc import logs_request, read_data
from tests.support.ports import free_port
from tests.support.waiting import eventually

CLUSTER = 0xC1


def worker_config(path: Path, join: str, name: str = "w1", **changes: Any) -> NodeConfig:
    """Return the config of a new worker that joins through the address ``join``."""
    create_worker_dir(path / name, name, CLUSTER)
    file = write_join_file(path / f"{name}.join", CLUSTER, "workers", [f"n1=1@{join}"], role=WORKER)
    changes.setdefault("slots", 1)
    return NodeConfig(path / name, join_file=file, listen=f"127.0.0.1:{free_port()}", slot_nice=0, **changes)


async def invite_worker(config: NodeConfig) -> JoinFile:
    """Return a worker's join file, adding a new invitation token on first use."""
    content = read(config.join_file)
    if content.token == TOKEN:
        async with channel_to(content.addresses[0][1]) as channel:
            request = admin_pb2.InviteRequest(name=f"for-{config.listen.rpartition(':')[2]}", role=WORKER)
            content = replace(content, token=(await AdminStub(channel).Invite(request, timeout=20)).token)
        write(config.join_file, content, replace=True)
    return content


@asynccontextmanager
async def running_worker(config: NodeConfig, on_fatal: Any = fatal) -> AsyncIterator[WorkerServer]:
    await accept_invitation(str(config.data_dir), await invite_worker(config))
    worker = build_server(config, WorkerDirectory.open(str(config.data_dir)), on_fatal)
    assert isinstance(worker, WorkerServer)
    await worker.start()
    try:
        yield worker
    finally:
        await asyncio.wait_for(worker.stop(), 30)


async def call_worker(member: MemberServer, config: NodeConfig, method: str, request: Message) -> bytes:
    """Send an RPC to a worker as the member. Clients cannot, because they send their tokens only to members."""
    store_id = read_identity(RealFileSystem(), str(config.data_dir)).store_id
    remote = RemoteNode(config.data_dir.name, store_id, config.listen)
    return await member.member.peer_client.unary(
        remote, f"/raftd.v2.{method}", request.SerializeToString(), 20
    )


async def until(condition: Callable[[], Awaitable[bool]], what: str) -> None:
    """Wait until the condition holds."""

    def asked() -> bool | Awaitable[bool]:
        return condition()

    await eventually(asked, 60, what)


async def run_task(stub: SchedulerStub, kind: str, *args: str) -> pb.Task:
    """Run a task of this kind to completion and return it."""
    submission = pb.Submission(kind=kind, args=args)
    answer = await stub.Submit(pb.SubmitRequest(submissions=[submission]), timeout=20)
    task_id = answer.replies[0].accepted.task_id
    found = pb.Task()

    async def finished() -> bool:
        nonlocal found
        found = (await stub.GetTask(pb.GetTaskRequest(task_id=task_id), timeout=20)).task
        return found.finished_at_ms > 0

    await until(finished, f"the end of {kind}")
    assert found.state == pb.TASK_STATE_SUCCEEDED, found
    return found


async def read_output(stub: SchedulerStub, task_id: str, attempt: int) -> bytes:
    call = stub.Logs(logs_request(task_id, attempt=attempt), timeout=20)
    return await read_data(call)


async def test_a_worker_runs_tasks_and_its_output_is_read_from_any_member(tmp_path: Path) -> None:
    member = bootstrap_config(tmp_path, 1, allow=("shell",), slots=1)
    config = worker_config(tmp_path, member.listen, allow=("shell",))
    async with running(member) as (server, stub), running_worker(config) as worker:
        await eventually(lambda: worker.node.slots_ready, 30, "its slot")
        await eventually(lambda: worker.members.leader_known, 30, "its leader")
        # The member's slot is busy, so the next task runs on the worker.
        held = pb.Submission(kind="sleep", args=["60"])
        answer = await stub.Submit(pb.SubmitRequest(submissions=[held]), timeout=20)
        holder = answer.replies[0].accepted.task_id

        async def holds() -> bool:
            task = (await stub.GetTask(pb.GetTaskRequest(task_id=holder), timeout=20)).task
            return task.state == pb.TASK_STATE_RUNNING

        await until(holds, "one slot is busy")
        first = (await stub.GetTask(pb.GetTaskRequest(task_id=holder), timeout=20)).task.attempts[0].node
        task = await run_task(stub, "shell", "echo", "hello")
        assert {first, task.attempts[0].node} == {"n1", "w1"}
        assert await read_output(stub, task.task_id, 0) == b"hello\n"
        with pytest.raises(RpcFailed) as refused:
            await call_worker(server, config, "Scheduler/GetTask", pb.GetTaskRequest(task_id="t1"))
        assert dict(refused.value.trailing)["raftd-leader"] == f"n1={member.listen}"
        async with channel_to(member.listen) as channel:
            node_info = AdminStub(channel).NodeInfo
            info = await node_info(admin_pb2.NodeInfoRequest(), metadata=((NODE_KEY, "w1"),))
            assert (info.name, info.raft_role, info.leader, info.slots_ready) == ("w1", "worker", "n1", True)
            _, trailing = await rpc_failure(
                node_info(admin_pb2.NodeInfoRequest(), metadata=((NODE_KEY, "w2"),))
            )
            assert trailing["raftd-error"] == "node_not_found"
        status = await stub.Status(pb.StatusRequest(), timeout=20)
        assert {row.name: row.role for row in status.nodes} == {"n1": "voter", "w1": "worker"}
        await stub.Cancel(pb.CancelRequest(ids=[holder]), timeout=20)


async def test_an_idle_worker_ends_only_after_its_output_was_read_and_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_server, "POLL_S", 0.01)
    member = bootstrap_config(tmp_path, 1, allow=("shell",), slots=0)
    config = worker_config(tmp_path, member.listen, allow=("shell",), temporary=True, idle_timeout=1)
    async with running(member) as (server, stub):
        async with running_worker(config) as worker:
            await eventually(lambda: worker.node.slots_ready, 30, "its slot")
            read_by_run = pb.Submission(kind="shell", args=["echo", "hello"], complete_output=True)
            await stub.Submit(pb.SubmitRequest(submissions=[read_by_run]), timeout=20)
            await eventually(lambda: worker.executor.logs.unread, 30, "the end of the task")
            finished = asyncio.ensure_future(worker.finished())
            await run_task(stub, "noop")
            await asyncio.wait((finished,), timeout=0.1)
            assert not finished.done()
            worker.executor.logs.ack(1, 1, len(b"hello\n"), 0)
            await asyncio.wait_for(finished, 30)
            assert server.member.output_replicas.open(1, 1).end("stdout") == len(b"hello\n")
        await eventually(lambda: "w1" not in server.member.state.nodes, 30, "its removal")
        assert await read_output(stub, "t2", 0) == b""
        assert await read_output(stub, "t1", 0) == b"hello\n"


async def test_a_cut_separates_a_worker_from_the_leader(tmp_path: Path) -> None:
    file = tmp_path / "partitions.json"
    member = bootstrap_config(tmp_path, 1, partitions_file=file)
    config = worker_config(tmp_path, member.listen, partitions_file=file)
    async with running(member) as (_, stub), running_worker(config) as worker:
        await eventually(lambda: worker.executor.attach.attached_to == "n1", 30, "it is attached")

        async def registered() -> bool:
            status = await stub.Status(pb.StatusRequest(), timeout=20)
            return any(row.name == "w1" and row.health == "up" for row in status.nodes)

        await until(registered, "it is registered")
        for blocked_links in ('[["w1", "n1"]]', '[["n1", "w1"]]'):
            file.write_text(blocked_links)
            await eventually(lambda: not worker.executor.attach.attached_to, 30, "it is cut off")
            file.unlink()
            await eventually(
                lambda: worker.executor.attach.attached_to == "n1", 30, "the worker is attached again"
            )


async def test_a_worker_reads_blobs_from_members_and_stores_results_there(tmp_path: Path) -> None:
    member = bootstrap_config(tmp_path, 1, slots=1)
    config = worker_config(tmp_path, member.listen, labels={"is": "worker"})
    async with (
        running(member) as (server, stub),
        running_worker(config) as worker,
        channel_to(member.listen) as channel,
    ):
        await eventually(lambda: worker.node.slots_ready, 30, "its slot")
        held = pb.Submission(kind="sleep", args=["60"], require=config.labels)
        await stub.Submit(pb.SubmitRequest(submissions=[held]), timeout=20)
        await eventually(worker.executor.slots.tokens, 30, "t1, for which the worker stores blobs")
        content = b"scene" * 10_000
        header = blobs_pb2.PutHeader(size_bytes=len(content))

        async def frames() -> AsyncIterator[blobs_pb2.PutRequest]:
            yield blobs_pb2.PutRequest(header=header, data=content)

        *_, put = [answer async for answer in BlobsStub(channel).Put(frames(), timeout=20)]
        path = await worker.blobs.fetch(put.blob.digest)
        assert path.read_bytes() == content
        made = tmp_path / "made"
        made.write_bytes(b"put by a task" * 100_000)
        kept = await worker.blobs.put_file(made, 1)
        known = find_blob(server.member.state, kept.digest)
        assert known is not None
        assert known.locations == ("n1",), (
            "the directory lists this copy, but only copies on members count as replicas"
        )
        ref = await worker.blobs.put(b"result" * 200_000, 1)
        known = find_blob(server.member.state, ref.digest)
        assert known is not None
        assert known.locations == ("n1",), "the worker's copy does not count as a replica"
        here = {path.name: path.parent.name for path in (config.data_dir / "blobs").glob("*/*")}
        assert here == dict.fromkeys((put.blob.digest, kept.digest, ref.digest), "cache")
        with pytest.raises(RpcFailed, match="w1 is a worker"):
            await call_worker(server, config, "Blobs/Stat", blobs_pb2.StatBlobRequest(digest=ref.digest))
        got = [
            frame.data
            async for frame in BlobsStub(channel).Get(blobs_pb2.GetBlobRequest(digest=ref.digest), timeout=20)
        ]
        assert b"".join(got) == b"result" * 200_000


async def test_a_second_worker_with_the_same_name_ends(tmp_path: Path) -> None:
    member = bootstrap_config(tmp_path, 1)
    first = worker_config(tmp_path, member.listen)
    second = replace(worker_config(tmp_path / "again", member.listen), name="w1")
    finished: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()

    def end(error: BaseException) -> None:
        if not finished.done():
            finished.set_result(error)

    async with running(member) as (_, stub), running_worker(first) as worker:
        await eventually(lambda: worker.executor.attach.attached_to == "n1", 30, "it is attached")

        async def registered() -> bool:
            status = await stub.Status(pb.StatusRequest(), timeout=20)
            return any(row.name == "w1" and row.health == "up" for row in status.nodes)

        await until(registered, "it is registered")
        async with running_worker(second, end):
            assert isinstance(await asyncio.wait_for(finished, 30), NameTaken)
        await eventually(
            lambda: worker.executor.attach.attached_to == "n1", 30, "the first is still attached"
        )


async def test_a_worker_that_has_a_certificate_starts_without_a_member(tmp_path: Path) -> None:
    member = bootstrap_config(tmp_path, 1)
    config = worker_config(tmp_path, member.listen)
    path, invitation = str(config.data_dir), read(config.join_file)
    with pytest.raises(Unavailable, match=f"cannot reach any of {member.listen}"):
        await accept_invitation(path, invitation, wait_ms=0)
    async with running(member):
        with pytest.raises(Unauthenticated):
            await accept_invitation(path, replace(invitation, token="wrong"))
        await accept_invitation(path, await invite_worker(config))
    await accept_invitation(path, read(config.join_file))
    assert not any(TOKEN.encode() in file.read_bytes() for file in config.data_dir.iterdir())
