"""Ask all members of the cluster about earlier starts of this node's store, before the store votes.

Only the other members can know whether a store was started earlier with files that this node does not have. Each writes
the latest start of every other store to its disk before it handles a message of that start (``raftd.storage.start_history``).

Until all have answered, this node votes and acknowledges nothing. It already answers the same question of others, so
that all members can wait for each other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence

from raftd.base.config import NodeConfig, parse_member
from raftd.errors import RaftdError, StoreRemoved, WaitsForMembers, WrongIdentity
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
"""How long calls may take to end when the server stops. Another member may be waiting for its answer."""


async def poll_members(
    config: NodeConfig,
    local: LocalNode,
    members: Sequence[RemoteNode],
    *,
    removed_stores: Iterable[int] = (),
    latest: Callable[[int], Start],
    reason: str,
    check: Callable[[RemoteNode, Start, Sequence[RemoteNode]], None],
    on_missing: Callable[[Mapping[str, str]], None],
) -> None:
    """Return when all members have answered. Until then, ask again and again.

    Args:
        members: the members that are known, this node included. Members that they name are asked, too.
        removed_stores: the stores that are known to be removed. They are not asked, and neither are those that an
            answer calls removed: a node that was down during a removal still names the removed member.
        latest: returns the latest start of a store that this node knows, for the same question of others.
        why: why this node waits, for the error that other callers get.
        check: called with each member that has answered, the latest start that it knows, and the members that it knows.
            It raises an error if this node must not start.
        on_missing: called after each round with the members that have not answered, by name, and why.

    Raises:
        ConfigError: the node cannot listen on its address.
        StoreRemoved: this store was removed from the cluster.
    """
    known = {peer.store_id: peer for peer in members}
    addresses = {store: addr for _, store, addr in (parse_member("peers", peer) for peer in config.peers)}
    addresses[local.store_id] = config.address
    removed = set(removed_stores)
    confirmed: set[int] = set()

    def not_ready() -> WaitsForMembers:
        missing = ", ".join(
            peer.name for store_id, peer in known.items() if store_id not in confirmed | removed
        )
        return WaitsForMembers(
            f"{local.name} {reason}; missing: {missing or 'none'}",
            try_=f"start {missing or 'them'}, and check that the members can reach each other's ports",
        )

    faults = FaultTable(local.name, config.cuts_file)
    server = StartupServer(
        config.listen, local, faults, latest, lambda: tuple(known.values()), removed, not_ready
    )
    client = PeerClient(local, faults)
    delay_s = _INITIAL_DELAY_S
    await server.start()
    try:
        while pending := [peer for store_id, peer in known.items() if store_id not in confirmed | removed]:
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
                    known |= {new.store_id: new for new in report.members if new.store_id not in known}
            on_missing(reasons)
            await asyncio.sleep(delay_s if reasons else 0)
            delay_s = min(1.3 * delay_s, _MAX_DELAY_S)
    finally:
        await server.stop(_GRACE_S)
        await client.close()


async def _query(client: PeerClient, remote: RemoteNode, server: StartupServer) -> StartReport:
    """Return the latest start of this node's store that a member knows, and the members that it knows.

    Raises:
        RaftdError: it does not answer, or refuses; or the address of this node leads to another process.
    """
    # Ask twice. When the first answer arrives, the member has read the messages that an earlier start of this store had
    # sent to it, even if its machine was suspended until now.
    await fetch_latest_start(client, remote, _RPC_TIMEOUT_S)
    report = await fetch_latest_start(client, remote, _RPC_TIMEOUT_S)
    if remote.store_id == client.local.store_id and not server.reached_self:
        raise WrongIdentity(f"the address of this node, {remote.address}, leads to another process")
    return report
