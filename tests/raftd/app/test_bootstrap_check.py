"""Tests for the check that decides whether a member may create its store on first start.

A member that has lost its disk must not vote again with an empty store, so it first asks its peers whether it has run
before. The initial members are n1 to n3, with the store ids 1 to 3.

``machines.start(N)`` runs the check for nN, and completes if it passes. ``machines.make_member(N)`` is a peer that
responds with its membership (`stores`), its `removed` stores, and the latest start that it has seen of each store
(`known_incarnations`).
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import pytest

from raftd.errors import PeerUnreachable
from raftd.storage.errors import LostStore
from raftd.transport.channels import RemoteNode
from raftd.transport.member_client import fetch_latest_start
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import PeerClient
from tests.raftd.app.machines import CLUSTER, MACHINE_COUNT, Machines, serving
from tests.support.certificates import member_node
from tests.support.ports import free_port
from tests.support.waiting import eventually


@pytest.fixture
def machines(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> Machines:
    caplog.set_level(logging.INFO)
    return Machines(tmp_path)


async def test_bootstrap_waits_for_all_members(machines: Machines, caplog: pytest.LogCaptureFixture) -> None:
    async def start_member(number: int, all_ready: asyncio.Barrier) -> None:
        await machines.start(number)
        async with serving(machines.make_member(number)):  # keep responding to the other members
            await all_ready.wait()

    all_ready = asyncio.Barrier(MACHINE_COUNT)
    async with asyncio.TaskGroup() as group, asyncio.timeout(30):
        first_two = [group.create_task(start_member(number, all_ready)) for number in (1, 2)]
        await eventually(
            lambda: caplog.text.count("members are up: n3: ") == 2,
            timeout_s=30,
            what="n1 and n2 to wait for n3",
        )
        assert all_ready.n_waiting == 0
        assert not any(task.done() for task in first_two)
        group.create_task(start_member(3, all_ready))


async def test_store_known_to_a_peer_is_not_recreated(machines: Machines) -> None:
    async with serving(machines.make_member(2), machines.make_member(3, known_incarnations={1: 4})):
        with pytest.raises(LostStore, match="n3 has seen incarnation 4 of this node") as exc_info:
            await asyncio.wait_for(machines.start(1), timeout=30)
        assert "raftctl node replace n1" in exc_info.value.hint


async def test_first_start_is_rejected_after_membership_change(machines: Machines) -> None:
    async with serving(machines.make_member(2, stores=(1, 2, 4))):
        with pytest.raises(LostStore, match="the cluster has replaced n3"):
            await asyncio.wait_for(machines.start(1), timeout=30)


async def test_first_start_blocks_if_another_process_owns_the_address(
    machines: Machines, caplog: pytest.LogCaptureFixture
) -> None:
    """If a join file was copied to two machines, both would vote with the same store."""
    async with serving(*(machines.make_member(number) for number in (1, 2, 3))):
        duplicate = machines.start(1, listen=f"127.0.0.1:{free_port()}")
        await eventually(
            lambda: "another process responds" in caplog.text, timeout_s=30, what="the address conflict"
        )
        assert not duplicate.done()
        duplicate.cancel()
        await asyncio.gather(duplicate, return_exceptions=True)


async def test_response_from_unexpected_store_is_rejected(machines: Machines) -> None:
    _, n2_address, _ = machines.addresses
    client = PeerClient(member_node(CLUSTER, store_id=1, name="n1"), FaultTable("n1", file=None))
    async with serving(machines.make_member(2)):
        with pytest.raises(PeerUnreachable, match="n3 is a worker, or not the expected node"):
            await fetch_latest_start(client, RemoteNode("n3", store_id=3, address=n2_address), timeout_s=30)
    await client.close()


async def test_member_discovered_from_a_response_is_polled(machines: Machines) -> None:
    machines.initial_members.pop()  # n1's join file omits n3, so it learns of n3 only from n2
    async with serving(machines.make_member(2), machines.make_member(3, known_incarnations={1: 2})):
        with pytest.raises(LostStore, match="n3 has seen"):
            await asyncio.wait_for(machines.start(1), timeout=30)


async def test_removed_member_is_not_polled_even_if_still_listed(machines: Machines) -> None:
    """n2 still lists store 4, but n3 knows that it was removed. Waiting for it would block the check forever."""
    async with serving(machines.make_member(2, stores=(1, 2, 3, 4)), machines.make_member(3, removed=(4,))):
        await asyncio.wait_for(machines.start(1), timeout=30)
