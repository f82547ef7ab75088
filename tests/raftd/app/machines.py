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
MACHINE_COUNT = 3


class Machines:
    """Three machines on their first start."""

    def __init__(self, path: Path) -> None:
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(MACHINE_COUNT)]
        self.initial_members = [
            f"n{number}={number}@{address}" for number, address in enumerate(self.addresses, 1)
        ]
        self._path = path

    def make_config(self, number: int, listen: str = "") -> NodeConfig:
        address = self.addresses[number - 1]
        return NodeConfig(
            self._path / f"n{number}",
            name=f"n{number}",
            join_file=write_join_file(
                self._path / f"n{number}.join", CLUSTER, f"n{number}", self.initial_members
            ),
            listen=listen or address,
            advertise=address,
        )

    def start(self, number: int, listen: str = "") -> asyncio.Task[None]:
        """Run the first-start check on machine ``number`` in the background."""
        config = self.make_config(number, listen)
        local = member_node(CLUSTER, number, config.name)
        return asyncio.create_task(confirm_first_start(config, local, self.initial_members))

    def make_member(
        self,
        number: int,
        *,
        known_incarnations: dict[int, int] | None = None,
        stores: tuple[int, ...] = (1, 2, 3),
        removed: tuple[int, ...] = (),
    ) -> StartupServer:
        """Return a member with this start history, membership and set of removed stores."""
        members = [
            RemoteNode(f"n{store}", store, self.addresses[store % MACHINE_COUNT - 1]) for store in stores
        ]
        incarnations = known_incarnations or {}
        address = self.addresses[number - 1]
        return StartupServer(
            address,
            member_node(CLUSTER, number, f"n{number}"),
            FaultTable(f"n{number}", file=None),
            lambda store: incarnations.get(store, 0),
            lambda: members,
            removed,
            lambda: Unavailable("waiting for the other members"),
        )


@asynccontextmanager
async def serving(*members: StartupServer) -> AsyncIterator[None]:
    """Run the members' startup servers for the duration of the block."""
    for member in members:
        await member.start()
    try:
        yield
    finally:
        for member in members:
            await member.stop(0.5)
