"""Bootstraps and runs a complete member in the test process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from raftd.app.bootstrap import create_bootstrap_dir, create_joining_dir
from raftd.app.member_server import MemberServer
from raftd.base.config import NodeConfig
from raftd.pb import scheduler_pb2 as pb
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.storage.directory import DataDirectory
from raftd.storage.identity import Identity
from tests.raftd.services.servers import CLUSTER, channel_to
from tests.support.certificates import write_join_file
from tests.support.ports import free_ports
from tests.support.waiting import eventually

SEGMENT_BYTES = 256 * 1024
EAGER_COMPACTION = {"snapshot_entries": 20, "snapshot_catchup_entries": 0}


class FatalError(Exception):
    """The node reported a fatal error."""


def raise_fatal(error: BaseException) -> None:
    raise FatalError(str(error)) from error


def bootstrap_config(path: Path, size: int, **overrides: Any) -> NodeConfig:
    """Bootstrap n1 in a cluster of ``size`` members and return its config. The others never start."""
    ports = free_ports(size)
    members = [f"n{number}={number}@127.0.0.1:{port}" for number, port in enumerate(ports, 1)]
    create_bootstrap_dir(path / "data", "n1", "c1", members, SEGMENT_BYTES)
    join_file = write_join_file(path / "n1.join", CLUSTER, "n1", members)
    listen = f"127.0.0.1:{ports[0]}"
    overrides.setdefault("slots", 1)
    return NodeConfig(
        path / "data", listen=listen, join_file=join_file, segment_bytes=SEGMENT_BYTES, **overrides
    )


def open_directory(config: NodeConfig) -> DataDirectory:
    return DataDirectory.open(str(config.data_dir), segment_bytes=config.segment_bytes)


@asynccontextmanager
async def running_member(config: NodeConfig) -> AsyncIterator[tuple[MemberServer, SchedulerStub]]:
    """Run a member and yield its server and a client stub."""
    server = MemberServer(config, open_directory(config), raise_fatal)
    await server.start()
    try:
        async with channel_to(config.listen) as channel:
            yield server, SchedulerStub(channel)
    finally:
        await asyncio.wait_for(server.stop(), timeout=30)


async def wait_for_slots(server: MemberServer) -> None:
    """Wait until the member can run tasks, which implies that its incarnation is in the log."""
    await eventually(lambda: server.member.slots_ready, timeout_s=30, what="the member's slots to be ready")


async def wait_for_leadership(server: MemberServer) -> None:
    await eventually(lambda: server.member.node.is_leader, timeout_s=30, what="the member to become leader")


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


async def fill_log_until_compacted(server: MemberServer, stub: SchedulerStub) -> None:
    """Submit enough tasks to make a member with ``EAGER_COMPACTION`` compact its log."""
    for _ in range(30):
        await stub.Submit(pb.SubmitRequest(submissions=[pb.Submission(kind="noop")]), timeout=20)
    await eventually(
        lambda: server.member.node.status().first_index > 1, timeout_s=30, what="a compacted log"
    )
