"""The first start of a member from its join file.

The file contains the identity of the store, so it could create the same store twice: again after the disk was lost. The
second store would have forgotten how it has voted, and could vote for another leader of the same term. So a member
without files first asks all members, and creates its store only if none of them knows an earlier start:

1. While it waits, it has no store, votes for no candidate and acknowledges nothing. If it is restarted, it waits again.
2. All members must answer, because only one of them may know. So the first start of a cluster waits until all its
   members are up. Each of them already answers while it waits.
3. Then the node creates its store, writes the number of this start to its disk, and takes part in elections. If it
   crashes before that, it has sent no message of Raft, and it can begin again at any step.

This is safe: a vote or an acknowledgement has an effect only if another member receives it, and that member writes the
start of the sender to its own disk before it handles the message. So if the disk of this node is lost, that member
still knows an earlier start. There are three exceptions:

- That member was removed from the cluster. So if the members have changed since the file was written, the node does not
  start, and must be replaced.
- That member has lost its disk, too. If this happens to a majority of the members, Raft cannot protect the data.
- The cluster has only one member. If its disk is lost, the cluster begins again without data.

The node also calls its own address. If the file was copied to two machines, only the one at the address in the file can
continue.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

from raftd.app.credentials import member_node
from raftd.app.rollback_check import poll_members
from raftd.base.config import NodeConfig, parse_member
from raftd.security.join_file import JoinFile
from raftd.storage.errors import LostStore
from raftd.storage.identity import Identity
from raftd.storage.start_history import Start
from raftd.transport.channels import RemoteNode

log = logging.getLogger(__name__)


async def confirm_first_start(config: NodeConfig, join_file: JoinFile) -> None:
    """Return when all members have answered, and none of them knows an earlier start of this node's store.

    Raises:
        LostStore: a member knows an earlier start, or the members of the cluster have changed.
        StoreRemoved: this store was removed from the cluster.
        ConfigError: the node cannot listen on its address.
    """
    members = [RemoteNode(*parse_member("members", spec)) for spec in join_file.members]
    identity = Identity(int(join_file.cluster_id, 16), join_file.store_id, join_file.name)
    reported: set[str] = set()

    def check(remote: RemoteNode, start: Start, others: Sequence[RemoteNode]) -> None:
        if start.incarnation:
            raise LostStore(
                config.data_dir, identity.name, f"{remote.name} knows start {start.incarnation} of this node"
            )
        present = {member.store_id for member in others}
        removed = [member.name for member in members if member.store_id not in present]
        if present and removed:  # a member that has just started names no members yet
            raise LostStore(config.data_dir, identity.name, f"the cluster has replaced {', '.join(removed)}")

    def report(missing: Mapping[str, str]) -> None:
        nonlocal reported
        if missing and missing.keys() != reported:
            reasons = "; ".join(f"{name}: {reason}" for name, reason in missing.items())
            log.info("bootstrap is blocked until all members are up: %s", reasons)
        reported = set(missing)

    await poll_members(
        config,
        member_node(config, identity),
        members,
        latest=lambda _: Start(),
        reason="waits until all members of the new cluster are up",
        check=check,
        on_missing=report,
    )
