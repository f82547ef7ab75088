"""Runs a complete worker in the test process, and tasks on it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from raftd.app.bootstrap import create_worker_dir
from raftd.app.credentials import accept_invitation
from raftd.app.process import build_server
from raftd.app.worker_server import WorkerServer
from raftd.base.config import NodeConfig
from raftd.pb import admin_pb2
from raftd.pb import scheduler_pb2 as pb
from raftd.pb.admin_pb2_grpc import AdminStub
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.security.join_file import WORKER, JoinFile, read, write
from raftd.storage.directory import WorkerDirectory
from tests.raftd.app.members import raise_fatal
from tests.raftd.services.servers import CLUSTER, channel_to
from tests.support.certificates import TOKEN, write_join_file
from tests.support.ports import free_port
from tests.support.waiting import eventually


def worker_config(path: Path, join: str, name: str = "w1", **overrides: Any) -> NodeConfig:
    """Return the config of a new worker that joins through the address ``join``."""
    create_worker_dir(path / name, name, CLUSTER)
    file = write_join_file(path / f"{name}.join", CLUSTER, "workers", [f"n1=1@{join}"], role=WORKER)
    overrides.setdefault("slots", 1)
    return NodeConfig(
        path / name, join_file=file, listen=f"127.0.0.1:{free_port()}", slot_nice=0, **overrides
    )


async def invite_worker(config: NodeConfig) -> JoinFile:
    """Return a worker's join file, adding a new invitation token on first use."""
    content = read(config.join_file)
    if content.token == TOKEN:  # still the default that ``write_join_file`` wrote
        _, member_address = content.addresses[0]
        _, _, port = config.listen.rpartition(":")  # makes the invitation name unique
        async with channel_to(member_address) as channel:
            request = admin_pb2.InviteRequest(name=f"for-{port}", role=WORKER)
            content = replace(content, token=(await AdminStub(channel).Invite(request, timeout=20)).token)
        write(config.join_file, content, replace=True)
    return content


@asynccontextmanager
async def running_worker(config: NodeConfig, on_fatal: Any = raise_fatal) -> AsyncIterator[WorkerServer]:
    await accept_invitation(str(config.data_dir), await invite_worker(config))
    worker = build_server(config, WorkerDirectory.open(str(config.data_dir)), on_fatal)
    assert isinstance(worker, WorkerServer)
    await worker.start()
    try:
        yield worker
    finally:
        await asyncio.wait_for(worker.stop(), timeout=30)


async def wait_for_attach(worker: WorkerServer) -> None:
    await eventually(
        lambda: worker.executor.attach.attached_to == "n1", timeout_s=30, what="the worker to attach"
    )


async def submit(stub: SchedulerStub, submission: pb.Submission) -> str:
    """Submit a task and return its id."""
    [reply] = (await stub.Submit(pb.SubmitRequest(submissions=[submission]), timeout=20)).replies
    return reply.accepted.task_id


async def run_task(stub: SchedulerStub, kind: str, *args: str) -> pb.Task:
    """Run a task of this kind to completion and return it."""
    task_id = await submit(stub, pb.Submission(kind=kind, args=args))
    task = pb.Task()

    async def has_finished() -> bool:
        nonlocal task
        task = (await stub.GetTask(pb.GetTaskRequest(task_id=task_id), timeout=20)).task
        return task.finished_at_ms > 0

    await eventually(has_finished, timeout_s=60, what=f"the {kind} task to finish")
    assert task.state == pb.TASK_STATE_SUCCEEDED, task
    return task
