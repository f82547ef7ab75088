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

import logging
from collections.abc import Mapping, Sequence

from raftd.app.credentials import load_member
from raftd.app.rollback_check import poll_members
from raftd.base.config import NodeConfig, parse_member
from raftd.security.join_file import JoinFile
from raftd.storage.errors import LostStore
from raftd.storage.identity import Identity
from raftd.storage.start_history import Start
from raftd.transport.channels import RemoteNode

log = logging.getLogger(__name__)


async def confirm_first_start(config: NodeConfig, join_file: JoinFile) -> None:
    """Wait until every member confirms that this store has never started before.

    Raises:
        LostStore: a member has seen an earlier start, or the membership has changed.
        StoreRemoved: this store was removed from the cluster.
        ConfigError: the listen address cannot be bound.
    """
    members = [RemoteNode(*parse_member("members", spec)) for spec in join_file.members]
    identity = Identity(int(join_file.cluster_id, 16), join_file.store_id, join_file.name)
    reported: set[str] = set()

    def check(remote: RemoteNode, start: Start, peers: Sequence[RemoteNode]) -> None:
        if start.incarnation:
            raise LostStore(
                config.data_dir,
                identity.name,
                f"{remote.name} has seen incarnation {start.incarnation} of this node",
            )
        peer_ids = {member.store_id for member in peers}
        removed = [member.name for member in members if member.store_id not in peer_ids]
        if peer_ids and removed:  # a peer that has just started reports no members yet
            raise LostStore(config.data_dir, identity.name, f"the cluster has replaced {', '.join(removed)}")

    def log_missing(missing: Mapping[str, str]) -> None:
        nonlocal reported
        if missing and missing.keys() != reported:
            reasons = "; ".join(f"{name}: {reason}" for name, reason in missing.items())
            log.info("bootstrap is blocked until all members are up: %s", reasons)
        reported = set(missing)

    await poll_members(
        config,
        load_member(config, identity),
        members,
        check=check,
        on_missing=log_missing,
    )
