"""Rollback detection: polls all members for earlier starts of this node's store before it may vote.

Only peers can tell whether a store has previously run with data that is now missing. Each member persists a peer's
latest start before handling any message from it (``raftd.storage.start_history``).

The node neither votes nor acknowledges entries until all members have responded. Meanwhile it serves the same query, so
members that wait for each other do not deadlock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime

from raftd.app.credentials import reload_join_file
from raftd.base.config import NodeConfig, parse_member
from raftd.errors import RaftdError, StoreRemoved, WaitsForMembers, WrongIdentity
from raftd.security.certificates import read_subject, read_validity
from raftd.services.admin.signing_keys import create_identity
from raftd.services.startup import StartupServer
from raftd.storage.start_history import Start
from raftd.transport.channels import LocalNode, RemoteNode
from raftd.transport.member_client import StartReport, fetch_latest_start
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import PeerClient

_INITIAL_DELAY_S = 0.02
_MAX_DELAY_S = 0.3
_RPC_TIMEOUT_S = 5.0
_GRACE_S = 0.5
"""The grace period for in-flight RPCs when the server stops. A peer may still be waiting for its response."""


async def poll_members(
    config: NodeConfig,
    local: LocalNode,
    members: Sequence[RemoteNode],
    *,
    check: Callable[[RemoteNode, Start, Sequence[RemoteNode]], None],
    on_missing: Callable[[Mapping[str, str]], None],
) -> None:
    """Poll the members until all of them have responded.

    Args:
        members: the known members, including this node. Any others that they report are polled too, and those
            that they report as removed are skipped.
        check: called with each responding member, the latest start it has seen, and its member list. Raises if this
            node must not start.
        on_missing: called after each round with an error message per unresponsive member, keyed by name.

    Raises:
        ConfigError: the listen address cannot be bound.
        StoreRemoved: this store was removed from the cluster.
    """
    peers = {peer.store_id: peer for peer in members}
    addresses = {store: addr for _, store, addr in (parse_member("peers", peer) for peer in config.peers)}
    addresses[local.store_id] = config.address
    removed: set[int] = set()
    confirmed: set[int] = set()

    def not_ready() -> WaitsForMembers:
        missing = ", ".join(peer.name for store, peer in peers.items() if store not in confirmed | removed)
        return WaitsForMembers(
            f"{local.name} is waiting for all initial members to start; missing: {missing or 'none'}",
            hint=f"start {missing or 'them'}, and check that the members can reach each other's ports",
        )

    faults = FaultTable(local.name, config.cuts_file)
    server = StartupServer(
        config.listen, local, faults, lambda _: Start(), lambda: tuple(peers.values()), removed, not_ready
    )
    client = PeerClient(local, faults)
    delay_s = _INITIAL_DELAY_S
    await server.start()
    try:
        while pending := [peer for store_id, peer in peers.items() if store_id not in confirmed | removed]:
            _renew_if_due(config, local)
            reasons: dict[str, str] = {}
            for peer in pending:
                remote = RemoteNode(peer.name, peer.store_id, addresses.get(peer.store_id, peer.address))
                try:
                    report = await _query(client, remote, server)
                except StoreRemoved:
                    raise
                except RaftdError as error:
                    reasons[peer.name] = error.message
                else:
                    check(remote, Start(report.incarnation, report.start), report.members)
                    confirmed.add(peer.store_id)
                    removed |= report.removed_stores
                    peers |= {node.store_id: node for node in report.members if node.store_id not in peers}
            on_missing(reasons)
            await asyncio.sleep(delay_s if reasons else 0)
            delay_s = min(1.3 * delay_s, _MAX_DELAY_S)
    finally:
        await server.stop(_GRACE_S)
        await client.close()


def _renew_if_due(config: NodeConfig, local: LocalNode) -> None:
    """Reissue the certificate, for example after a clock correction. ``renewal_loop`` is not running yet."""
    if read_validity(local.tls.identity).needs_renewal(datetime.now(UTC)):
        signer = reload_join_file(config, local.cluster_id).signer
        local.tls.renew(create_identity(config, signer, read_subject(local.tls.identity)))


async def _query(client: PeerClient, remote: RemoteNode, server: StartupServer) -> StartReport:
    """Fetch a member's record of this store's latest start, along with its member list.

    Raises:
        RaftdError: the RPC failed, or another process is listening at this node's address.
    """
    # Query twice. By the time of the first response, the member has read any messages from an earlier start of this
    # store, even if its machine has only just resumed from suspend.
    await fetch_latest_start(client, remote, _RPC_TIMEOUT_S)
    report = await fetch_latest_start(client, remote, _RPC_TIMEOUT_S)
    if remote.store_id == client.local.store_id and not server.reached_self:
        raise WrongIdentity(f"another process responds at this node's address {remote.address}")
    return report
