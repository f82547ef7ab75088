"""A node's identity is verified before it becomes a member."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftd.errors import PeerUnreachable, WrongIdentity
from raftd.transport.channels import RemoteNode
from raftd.transport.member_client import GrpcMemberClient
from tests.raftd.services.servers import make_host, serving
from tests.support.ports import free_ports

TRIES = 6


async def test_a_node_that_has_just_started_is_reached_at_once(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    leader = make_host(tmp_path)
    calls = GrpcMemberClient(leader.caller, lambda _: None)
    for _ in range(TRIES):
        # Fail several times. After each failure, gRPC waits longer before it tries this address again.
        with pytest.raises(PeerUnreachable):
            await calls.check_identity(RemoteNode("n2", 2, f"127.0.0.1:{port}"), 5)
    async with serving(leader, make_host(tmp_path, 2, listen=f"127.0.0.1:{port}")):
        # The fake node returns an empty identity: the test needs only an answer.
        with pytest.raises(WrongIdentity, match="not n2"):
            await calls.check_identity(RemoteNode("n2", 2, f"127.0.0.1:{port}"), 5)
