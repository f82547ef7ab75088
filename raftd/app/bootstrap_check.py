"""Prevents a member from bootstrapping twice.

A join file fixes the store's identity, so after a disk loss it could recreate the same store. That store would have no
record of its votes and could vote twice in one term. A member without a data directory therefore polls all members, and
creates its store only if none of them has seen it start before:

1. While waiting, it has no store and neither votes nor acknowledges entries. After a restart it waits again.
2. Every member must respond, because any one of them could be the only witness. Bootstrap thus blocks until all members
   are up. Members that are waiting themselves still respond.
3. The node then creates its store, persists its start id, and takes part in elections. Until then it has sent no Raft
   message, so it can safely start over after a crash.

This is safe because a vote or acknowledgement only matters if a peer receives it, and that peer persists the sender's
start before handling the message. The record therefore survives the loss of the sender's disk, with three exceptions:

- The peer was removed from the cluster. If the membership has changed since the join file was written, the node
  therefore fails to start and must be replaced.
- The peer lost its disk too. Raft cannot protect data against the loss of a majority.
- The cluster has a single member. After a disk loss it restarts empty.

The node also polls its own address. If the join file was copied to two machines, only the one at that address proceeds.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from datetime import UTC, datetime

from raftd.app.credentials import reload_join_file
from raftd.base.config import NodeConfig, parse_member
from raftd.errors import NodeNotReady, RaftdError, StoreRemoved, WrongIdentity
from raftd.security.certificates import read_subject, read_validity
from raftd.services.admin.signing_keys import create_identity
from raftd.services.startup import StartupServer
from raftd.storage.errors import LostStore
from raftd.transport.channels import LocalNode, RemoteNode
from raftd.transport.member_client import StartReport, fetch_latest_start
from raftd.transport.partitions import FaultTable
from raftd.transport.peer_client import PeerClient

log = logging.getLogger(__name__)

_INITIAL_DELAY_S = 0.02
_MAX_DELAY_S = 0.3
_RPC_TIMEOUT_S = 5.0
_GRACE_S = 0.5
"""The grace period for in-flight RPCs when the server stops. A peer may still be waiting for its response."""


async def confirm_first_start(config: NodeConfig, local: LocalNode, member_specs: Sequence[str]) -> None:
    """Wait until every member confirms that this store has never started before.

    Args:
        member_specs: the join file's members, including this node. Any others that they report are polled too, and
            those that they report as removed are skipped.

    Raises:
        LostStore: a member has seen an earlier start, or the membership has changed.
        StoreRemoved: this store was removed from the cluster.
        ConfigError: the listen address cannot be bound.
    """
    members = [RemoteNode(*parse_member("members", spec)) for spec in member_specs]
    peers = {peer.store_id: peer for peer in members}
    addresses = {store: addr for _, store, addr in (parse_member("peers", peer) for peer in config.peers)}
    addresses[local.store_id] = config.address
    removed: set[int] = set()
    confirmed: set[int] = set()
    logged: set[str] = set()

    def not_ready() -> NodeNotReady:
        missing = ", ".join(peer.name for store, peer in peers.items() if store not in confirmed | removed)
        return NodeNotReady(
            f"{local.name} is waiting for all initial members to start; missing: {missing or 'none'}",
            hint=f"check that raftd runs on {missing or 'them'}, and that the members can reach each other's ports",
        )

    faults = FaultTable(local.name, config.partitions_file)
    server = StartupServer(
        config.listen, local, faults, lambda _: 0, lambda: tuple(peers.values()), removed, not_ready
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
                    if evidence := _find_earlier_start(peer.name, report, members):
                        raise LostStore(config.data_dir, local.name, evidence)
                    confirmed.add(peer.store_id)
                    removed |= report.removed_stores
                    peers |= {node.store_id: node for node in report.members if node.store_id not in peers}
            if reasons and reasons.keys() != logged:
                details = "; ".join(f"{name}: {reason}" for name, reason in reasons.items())
                log.info("bootstrap is blocked until all members are up: %s", details)
            logged = set(reasons)
            await asyncio.sleep(delay_s if reasons else 0)
            delay_s = min(1.3 * delay_s, _MAX_DELAY_S)
    finally:
        await server.stop(_GRACE_S)
        await client.close()


def _find_earlier_start(peer: str, report: StartReport, initial_members: Sequence[RemoteNode]) -> str:
    """Return why this store may have started before, or "" if the peer's report gives no sign of that."""
    if report.incarnation:
        return f"{peer} has seen incarnation {report.incarnation} of this node"
    store_ids = {member.store_id for member in report.members}
    replaced = [member.name for member in initial_members if member.store_id not in store_ids]
    if store_ids and replaced:  # a peer that has just started reports no members yet
        return f"the cluster has replaced {', '.join(replaced)}"
    return ""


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
