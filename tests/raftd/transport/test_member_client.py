"""A node's identity is verified before it becomes a member."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftd.errors import PeerUnreachable, WrongIdentity
from raftd.transport.channels import RemoteNode
from raftd.transport.member_client import GrpcMemberClient
from tests.raftd.services.servers import make_host, serving
from tests.support.ports import free_ports

FAILED_ATTEMPTS = 6


async def test_identity_check_bypasses_reconnect_backoff(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    remote = RemoteNode("n2", store_id=2, address=f"127.0.0.1:{port}")
    leader = make_host(tmp_path)
    client = GrpcMemberClient(leader.peer_client, lambda _: None)

    for _ in range(FAILED_ATTEMPTS):
        # Fail several times. After each failure, gRPC waits longer before it tries this address again.
        with pytest.raises(PeerUnreachable):
            await client.check_identity(remote, timeout_s=5)

    async with serving(leader, make_host(tmp_path, number=2, listen=remote.address)):
        # The fake node returns an empty identity: any response proves that it was reached.
        with pytest.raises(WrongIdentity, match="not n2"):
            await client.check_identity(remote, timeout_s=5)
