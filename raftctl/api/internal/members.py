"""Single steps of membership changes and key rotation, which the CLI must sequence."""

from __future__ import annotations

from raftctl.base.arguments import Duration
from raftctl.base.hints import prog
from raftctl.client import nodes as n
from raftctl.client.routing.sender import Sender
from raftd.pb import admin_pb2 as admin


class MemberSteps:
    """``client._internal.members``. `timeout` is the total timeout in seconds; None uses the client's."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender

    async def add_member(
        self,
        name: str,
        store_id: str,
        address: str,
        *,
        learner: bool = False,
        replaces: str = "",
        timeout: Duration | None = None,
    ) -> int:
        """Add a member and return the log index of the change. Idempotent.

        The node joins as a learner and is promoted once it has caught up.

        Args:
            name: the new member's name.
            store_id: its data directory's id, as in `NodeInfo`.
            address: its ``host:port``.
            learner: keep it a non-voting learner.
            replaces: a member to remove when the new one is promoted. A sole voter is not removed automatically; call
                `remove_member` afterwards.

        Raises:
            Rejected: the change is currently impossible, or another one is in progress.
            NodeNotFound: `replaces` is not a member.
            OutcomeUnknown: the node handling the request was lost; the change may still take effect.
        """
        request = admin.AddMemberRequest(
            name=name, store_id=store_id, address=address, learner=learner, replaces=replaces
        )
        return (await self._sender.call_once(lambda s: s.admin.AddMember, request, timeout)).index

    async def promote_member(self, name: str, *, force: bool = False, timeout: Duration | None = None) -> int:
        """Promote a learner to voter once it has caught up, and return the log index of the change.

        Args:
            name: the learner's name.
            force: see `remove_member`; applies to the member being replaced.

        Raises:
            DeadlineExceeded: the learner did not catch up in time.
            RaftdError: see `add_member`.
        """
        request = admin.PromoteMemberRequest(name=name, force=force)
        return (await self._sender.call_once(lambda s: s.admin.PromoteMember, request, timeout)).index

    async def remove_member(self, name: str, *, force: bool = False, timeout: Duration | None = None) -> int:
        """Remove a member and return the log index of the change.

        The other voters first verify or fetch replicas of its blobs. Its data directory can never rejoin the cluster.

        Args:
            name: the member's name.
            force: skip the replica check. Blobs stored only on this member are lost.
            timeout: includes replication time. Use `decommission` to replicate without a time limit.

        Raises:
            InvalidChange: some of its blobs would be under-replicated.
            RaftdError: see `add_member`.
        """
        request = admin.RemoveMemberRequest(name=name, force=force)
        return (await self._sender.call_once(lambda s: s.admin.RemoveMember, request, timeout)).index

    async def decommission(self, name: str, successor: str = "") -> tuple[bool, int, int | None]:
        """Have the other voters verify or fetch the blobs of a decommissioning or removed member.

        Returns within a second; poll until the check is done. Delete a removed member's data directory only if no blob
        is under-replicated by then.

        Args:
            name: the member's name.
            successor: its replacement, if any.

        Returns:
            Whether the check is done, the number of blobs without enough verified replicas elsewhere, and an upper
            bound on the attempts whose output could not be handed off (None if there was no handoff).

        Raises:
            InvalidChange: it is still a member, and removing it would leave blobs under-replicated.
        """
        request = admin.DecommissionRequest(name=name, successor=successor)
        response = await self._sender.call(lambda s: s.admin.Decommission, request, None)
        output_count = (
            response.under_replicated_output_count
            if response.HasField("under_replicated_output_count")
            else None
        )
        return response.is_done, response.under_replicated_count, output_count

    async def delete_node(self, node: str, *, force: bool = False, timeout: Duration | None = None) -> None:
        """Delete the record of a lost node that is not a member.

        Args:
            force: ban the worker immediately and permanently, even if it is up. Its record remains until its lease
                expires.

        Raises:
            NodeNotFound: no node has this name.
            Rejected: the node is up, or is a member.
        """
        request = admin.DeleteNodeRequest(node=node, force=force)
        await self._sender.call_once(lambda s: s.admin.DeleteNode, request, timeout, f"{prog()} node list")

    async def rotate_key(self, certificates: str = "", *, timeout: Duration | None = None) -> n.KeyRotation:
        """Advance the rotation of the signing key and cluster token by one step, as ``cluster rotate-key`` does.

        Args:
            certificates: empty to start. Afterwards, those from the previous response, once saved to your join file.
        """
        request = admin.RotateKeyRequest(certificates=certificates)
        response = await self._sender.call_once(lambda s: s.admin.RotateKey, request, timeout)
        return n.KeyRotation(response.certificates, dict(response.missing), response.finished)
