"""The leader's work per registration, reconnect, plan and lookup does not grow with the number of nodes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace

from raftd.base.formats import FORMAT
from raftd.leader.attach.admission import register_command
from raftd.node.member_directory import MemberDirectory
from raftd.scheduler.state.model import Node
from tests.raftd.leader.attach.attaching import HELLO, WAIT_S, attach_executor
from tests.raftd.node.cluster import MemberCluster
from tests.raftd.node.executors import FakeExecutor
from tests.raftd.node.proposals import make_submit
from tests.support.waiting import eventually


class CountingNodes(dict[str, Node]):
    """A node table that counts its full scans."""

    scan_count = 0

    def __iter__(self) -> Iterator[str]:
        self.scan_count += 1
        return super().__iter__()

    def __getattribute__(self, name: str) -> Any:
        if name in ("keys", "values", "items"):
            self.scan_count += 1
        return super().__getattribute__(name)


@pytest.mark.parametrize("member_format", [FORMAT - 1, FORMAT])
async def test_routine_work_does_not_scan_all_nodes(member_format: int) -> None:
    async with MemberCluster(1) as cluster:
        leader = await cluster.leader()
        member = FakeExecutor("n1", store_id=1, slots=0)
        member.hello = replace(member.hello, format=member_format)
        leader.state.format, leader.state.cluster_time_ms = member_format, 1  # an existing cluster
        member.attach(leader)
        await eventually(
            lambda: member.renewals and leader.state.format == member_format, WAIT_S, "the format"
        )
        hellos = [replace(HELLO, name=f"w{n}", store_id=100 + n, role="worker") for n in range(40)]
        await leader.node.propose([register_command(hello) for hello in hellos], timeout=WAIT_S)
        nodes = leader.state.nodes = CountingNodes(leader.state.nodes)

        await (await attach_executor(leader, "new", store_id=99)).detach()
        submits = [make_submit(owner, owner=owner) for owner in ("anna", "ben")]
        await leader.node.propose(submits, timeout=WAIT_S)
        worker = await attach_executor(leader, "new", store_id=99)
        await eventually(lambda: worker.started, WAIT_S, "an assignment")
        assert MemberDirectory(leader.machine, 1).node("w39") is not None

        assert nodes.scan_count == 0
        await worker.detach()
        await member.detach()
