"""Bootstraps and runs a complete member in the test process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from raftd.app.bootstrap import create_bootstrap_dir
from raftd.app.member_server import MemberServer
from raftd.base.config import NodeConfig
from raftd.pb.scheduler_pb2_grpc import SchedulerStub
from raftd.storage.directory import DataDirectory
from tests.raftd.services.servers import CLUSTER, channel_to
from tests.support.certificates import write_join_file
from tests.support.ports import free_ports

SEGMENT_BYTES = 256 * 1024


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
