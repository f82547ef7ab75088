"""Members that bootstrap a cluster from join files, as if on separate machines."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from raftd.app.bootstrap_check import confirm_first_start
from raftd.base.config import NodeConfig
from raftd.errors import Unavailable
from raftd.services.startup import StartupServer
from raftd.transport.channels import RemoteNode
from raftd.transport.partitions import FaultTable
from tests.support.certificates import member_node, write_join_file
from tests.support.ports import free_ports

CLUSTER = 0xC1
PORTS = 3


class Machines:
    """Three machines on their first start."""

    def __init__(self, path: Path) -> None:
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(PORTS)]
        self.founders = [f"n{number}={number}@{address}" for number, address in enumerate(self.addresses, 1)]
        self._path = path

    def config(self, number: int, listen: str = "") -> NodeConfig:
        address = self.addresses[number - 1]
        return NodeConfig(
            self._path / f"n{number}",
            name=f"n{number}",
            join_file=write_join_file(self._path / f"n{number}.join", CLUSTER, f"n{number}", self.founders),
            listen=listen or address,
            advertise=address,
        )

    def start(self, number: int, listen: str = "") -> asyncio.Task[None]:
        config = self.config(number, listen)
        local = member_node(CLUSTER, number, config.name)
        return asyncio.create_task(confirm_first_start(config, local, self.founders))

    def member(
        self,
        number: int,
        *,
        knows: dict[int, int] | None = None,
        stores: tuple[int, ...] = (1, 2, 3),
        removed: tuple[int, ...] = (),
    ) -> StartupServer:
        """Return a member with this start history, membership and set of removed stores."""
        members = [RemoteNode(f"n{store}", store, self.addresses[store % PORTS - 1]) for store in stores]
        starts = knows or {}
        address = self.addresses[number - 1]
        return StartupServer(
            address,
            member_node(CLUSTER, number, f"n{number}"),
            FaultTable(f"n{number}", None),
            lambda store: starts.get(store, 0),
            lambda: members,
            removed,
            lambda: Unavailable("it waits"),
        )


@asynccontextmanager
async def serving(*members: StartupServer) -> AsyncIterator[None]:
    for member in members:
        await member.start()
    try:
        yield
    finally:
        for member in members:
            await member.stop(0.5)
