"""Tests for the check that decides whether a member may create its store on first start."""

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
from tests.raftd.app.machines import CLUSTER, PORTS, Machines, serving
from tests.support.certificates import member_node
from tests.support.ports import free_port
from tests.support.waiting import eventually


@pytest.fixture
def machines(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> Machines:
    caplog.set_level(logging.INFO)
    return Machines(tmp_path)


async def test_all_members_start_when_the_last_one_is_up(
    machines: Machines, caplog: pytest.LogCaptureFixture
) -> None:
    async def begin(number: int, all_ready: asyncio.Barrier) -> None:
        await machines.start(number)
        async with serving(machines.member(number)):  # a member that has started still answers the others
            await all_ready.wait()

    all_ready = asyncio.Barrier(PORTS)
    async with asyncio.TaskGroup() as starting, asyncio.timeout(30):
        early = [starting.create_task(begin(number, all_ready)) for number in (1, 2)]
        await eventually(lambda: caplog.text.count("members are up: n3: ") == 2, 30, "both wait for n3")
        assert all_ready.n_waiting == 0
        assert not any(task.done() for task in early)
        starting.create_task(begin(3, all_ready))


async def test_a_store_that_another_member_remembers_is_not_created_again(machines: Machines) -> None:
    async with serving(machines.member(2), machines.member(3, knows={1: 4})):
        with pytest.raises(LostStore, match="n3 has seen incarnation 4 of this node") as caught:
            await asyncio.wait_for(machines.start(1), 30)
        assert "raftctl node replace n1" in caught.value.hint


async def test_a_member_that_never_started_does_not_join_a_changed_cluster(machines: Machines) -> None:
    async with serving(machines.member(2, stores=(1, 2, 4))):
        with pytest.raises(LostStore, match="the cluster has replaced n3"):
            await asyncio.wait_for(machines.start(1), 30)


async def test_only_the_machine_at_the_address_of_the_member_can_start(
    machines: Machines, caplog: pytest.LogCaptureFixture
) -> None:
    """If a join file was copied to two machines, both would vote with the same store."""
    async with serving(*(machines.member(number) for number in (1, 2, 3))):
        copy = machines.start(1, f"127.0.0.1:{free_port()}")
        await eventually(lambda: "another process responds" in caplog.text, 30, "it has noticed that")
        assert not copy.done()
        copy.cancel()
        await asyncio.gather(copy, return_exceptions=True)


async def test_an_answer_of_another_store_does_not_count(machines: Machines, tmp_path: Path) -> None:
    caller = PeerClient(member_node(CLUSTER, 1, "n1"), FaultTable("n1", None))
    async with serving(machines.member(2)):
        with pytest.raises(PeerUnreachable, match="n3 is a worker, or not the expected node"):
            await fetch_latest_start(caller, RemoteNode("n3", 3, machines.addresses[1]), 30)
    await caller.close()


async def test_member_that_only_a_response_names_is_polled(machines: Machines) -> None:
    machines.founders.pop()
    async with serving(machines.member(2), machines.member(3, knows={1: 2})):
        with pytest.raises(LostStore, match="n3 has seen"):
            await asyncio.wait_for(machines.start(1), 30)


async def test_removed_member_is_not_polled_even_if_another_still_lists_it(machines: Machines) -> None:
    async with serving(machines.member(2, stores=(1, 2, 3, 4)), machines.member(3, removed=(4,))):
        await asyncio.wait_for(machines.start(1), 30)
