"""The administration API, ``client.admin``: membership, nodes, settings and credentials."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Mapping
from pathlib import Path

from raftctl.base.arguments import Duration, to_ms, to_s, validate_methods
from raftctl.base.hints import prog
from raftctl.client import nodes as n
from raftctl.client import wire
from raftctl.client.blobs.backups import IDLE_TIMEOUT_S, write_backup
from raftctl.client.reads.raft_watch import RaftWatcher
from raftctl.client.routing import diagnosis, probe, timeouts
from raftctl.client.routing.channels import Req, Res, UnaryRpc
from raftctl.client.routing.sender import Sender
from raftd import errors
from raftd.pb import admin_pb2 as admin
from raftd.spec.resources import check_labels
from raftd.wire.backup_archive import BackupReport

# Hints for `OutcomeUnknown`: the commands that show whether a change took effect.


@validate_methods()
class Administration:
    """Cluster administration methods, available as ``client.admin``.

    Unless noted otherwise, `timeout` is the total timeout in seconds (None uses the client's), and `node` is a node
    name or address. Methods raise a `RaftdError` if no node responds in time.
    """

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self._router = sender.router

    # --- members and leadership ---------------------------------------------------------------------------------------

    async def members(self, *, timeout: Duration | None = None) -> n.Membership:
        """Return the cluster membership according to the leader.

        Without a leader, the node with the highest applied index responds, and ``is_leader`` is False.

        Raises:
            NodeUnreachable: no node responds.
        """
        limit_s = self._sender.resolve_timeout(timeout)
        results = await probe.probe_all(self._router, min(limit_s, timeouts.CLUSTER_PROBE_S))
        if probe.find_leader(results.infos.values()) is None:
            await results.query_reported_leader()
        leader = probe.find_leader(results.infos.values())
        source = leader or max(results.infos.values(), key=lambda info: info.last_applied, default=None)
        if source is None:
            raise diagnosis.unreachable_error(self._router)
        response = await self._call(source.name, lambda s: s.admin.Members, admin.MembersRequest(), limit_s)
        return wire.decode_membership(response, source.name, is_leader=leader is not None)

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

    async def transfer_leadership(self, target: str = "", *, timeout: Duration | None = None) -> n.Leadership:
        """Transfer leadership to another voter, wait for it to take over, and return the new leader and term.

        Args:
            target: the voter's name. Defaults to the most up-to-date voter.

        Raises:
            NodeNotFound, InvalidChange: the target is not a voter.
            TransferFailed: the target was not elected; the leader is unchanged.
        """
        request = admin.TransferLeadershipRequest(target=target)
        response = await self._sender.call_once(lambda s: s.admin.TransferLeadership, request, timeout)
        return n.Leadership(response.leader, response.term)

    async def why_no_leader(self) -> errors.RaftdError:
        """Diagnose why the cluster has no leader. The error, including its hint, is returned rather than raised."""
        return await diagnosis.explain(self._router, errors.NoLeader("no leader", f"{prog()} raft status"))

    # --- individual nodes ---------------------------------------------------------------------------------------------

    async def node_info(self, node: str, *, timeout: Duration | None = None) -> n.NodeInfo:
        """Return a node's self-reported identity and state. Works without a leader.

        Specify workers by name. A member proxies the request, because clients only send their tokens to members.

        Raises:
            NodeNotFound: no node has this name.
            NodeUnreachable: the node does not respond.
        """
        limit_s, request = self._sender.resolve_timeout(timeout), admin.NodeInfoRequest()
        try:
            address, worker = await self._resolve(node, limit_s), ""
        except errors.NodeNotFound:
            address, worker = self._router.nodes.best, node
        response = await self._router.call_node(address, lambda s: s.admin.NodeInfo, request, limit_s, worker)
        return wire.NODE_INFO.from_message(response)

    async def node_infos(self, *, timeout: Duration = timeouts.CLUSTER_PROBE_S) -> dict[str, n.NodeInfo]:
        """Return the `NodeInfo` of every known, reachable node, keyed by name."""
        return (await probe.probe_all(self._router, to_s(timeout))).infos

    async def ask_all_nodes(
        self, *, timeout: Duration = timeouts.CLUSTER_PROBE_S
    ) -> tuple[dict[str, n.NodeInfo], tuple[str, ...]]:
        """Discover all members; return the reachable ones' `NodeInfo` by name, and the unreachable ones' names.

        Raises:
            NodeUnreachable: no node responds.
        """
        results = await probe.probe_all(self._router, to_s(timeout))
        if not results.infos:
            raise diagnosis.unreachable_error(self._router)
        await probe.discover_members(self._router, to_s(timeout))
        await results.query_new()
        return results.infos, results.unreachable_names()

    def watch_raft(
        self, *, follow: bool = True, response_timeout: Duration = timeouts.CLUSTER_PROBE_S
    ) -> AsyncGenerator[n.RaftUpdate, None]:
        """Stream Raft events, such as elections, votes and partitions, from all nodes. Works without a leader.

        The first update contains all retained events. At most five updates per second follow.

        Args:
            follow: keep streaming new events.
            response_timeout: the timeout for each node's first response, in seconds.

        Raises:
            NodeUnreachable: no node responds.
        """
        return RaftWatcher(self._router, to_s(response_timeout)).watch(follow=follow)

    async def read_log(
        self, node: str, *, entry_count: int = 20, only_terms: bool = False, timeout: Duration | None = None
    ) -> n.NodeLog:
        """Return the tail of a node's Raft log. Works without a leader.

        Args:
            entry_count: the number of entries, at most 500.
            only_terms: omit entry contents, which is much cheaper for the node.
        """
        request = admin.ReadRaftLogRequest(entry_count=entry_count, only_terms=only_terms)
        response = await self._call(node, lambda s: s.admin.ReadRaftLog, request, timeout)
        return wire.NODE_LOG.from_message(response)

    async def take_snapshot(self, node: str, *, timeout: Duration | None = None) -> n.SnapshotTaken:
        """Make a node snapshot its state and compact its log. Return the snapshot's metadata."""
        request = admin.TakeSnapshotRequest()
        response = await self._call(node, lambda s: s.admin.TakeSnapshot, request, timeout)
        name = self._router.nodes.name_of(node) if ":" in node else node
        return n.SnapshotTaken(name, response.index, response.term, response.size_bytes, response.first_index)

    async def backup(
        self,
        path: str | Path,
        *,
        allow_missing: bool = False,
        without_results: bool = False,
        force: bool = False,
        timeout: Duration = IDLE_TIMEOUT_S,
    ) -> BackupReport:
        """Take an online backup of everything the cluster has accepted, and return a summary of its contents.

        The file is created atomically. It is readable only by its owner, because the environments of unfinished tasks
        may contain secrets.

        Args:
            path: the destination. An earlier backup of the same cluster is overwritten.
            allow_missing: continue if some inputs or results are unavailable.
            without_results: omit the results and output files of finished tasks, unless other tasks need them.
            force: overwrite any existing file.
            timeout: fail over to another node after this many seconds without data.

        Raises:
            Rejected: the file exists and is not a backup of this cluster.
            BlobNotFound: some inputs or results are unavailable.
            OSError: the file cannot be written.
        """
        request = admin.BackupRequest(allow_missing=allow_missing, without_results=without_results)
        return await write_backup(self._router, Path(path), request, to_s(timeout), force=force)

    # --- replicated state ---------------------------------------------------------------------------------------------

    async def set_eligibility(
        self, node: str, eligibility: str, *, deadline: Duration = 0, timeout: Duration | None = None
    ) -> int:
        """Set a node's scheduling eligibility, and return the number of tasks still running on it.

        Args:
            node: the node's name.
            eligibility: ``ready``, ``cordoned`` or ``draining``.
            deadline: when draining, requeue the remaining tasks after this many seconds; 0 means never.

        Raises:
            NodeNotFound: no node has this name.
        """
        request = admin.SetEligibilityRequest(node=node, eligibility=eligibility, deadline_ms=to_ms(deadline))
        response = await self._sender.call_once(
            lambda s: s.admin.SetEligibility, request, timeout, f"{prog()} node list"
        )
        return response.running

    async def set_labels(
        self,
        node: str,
        *,
        set_: Mapping[str, str] | None = None,
        remove: Iterable[str] = (),
        timeout: Duration | None = None,
    ) -> dict[str, str]:
        """Update a node's labels and return the full set.

        Args:
            set_: labels to set. They override labels of the same name in the node's own configuration.
            remove: label names to unset. The node's configured value, if any, applies again.
        """
        check_labels((set_ or {}).items())
        request = admin.SetLabelsRequest(node=node, set=dict(set_ or {}), remove=list(remove))
        response = await self._sender.call_once(
            lambda s: s.admin.SetLabels, request, timeout, f"{prog()} node list"
        )
        return dict(response.labels)

    async def declare_dead(self, node: str, *, timeout: Duration | None = None) -> None:
        """Reschedule an unreachable node's tasks immediately. You must ensure that nothing still runs there.

        Raises:
            NodeNotFound: no node has this name.
            Rejected: the node's lease has not expired.
        """
        request = admin.DeclareDeadRequest(node=node)
        await self._sender.call_once(lambda s: s.admin.DeclareDead, request, timeout, f"{prog()} node list")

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

    async def settings(self, *, timeout: Duration | None = None) -> tuple[n.Setting, ...]:
        """Return the replicated settings: limits, retention, leases."""
        response = await self._sender.call(lambda s: s.admin.GetSettings, admin.GetSettingsRequest(), timeout)
        return tuple(map(wire.SETTING.from_message, response.settings))

    async def set_settings(
        self, changes: Mapping[str, int], *, timeout: Duration | None = None
    ) -> tuple[n.Setting, ...]:
        """Update replicated settings atomically, and return all settings.

        Raises:
            InvalidRequest: a name is unknown, or a value is out of range.
        """
        request = admin.SetSettingsRequest(changes=dict(changes))
        response = await self._sender.call_once(
            lambda s: s.admin.SetSettings, request, timeout, f"{prog()} settings"
        )
        return tuple(map(wire.SETTING.from_message, response.settings))

    async def invite(
        self, name: str, role: str, *, duration: Duration = 0, timeout: Duration | None = None
    ) -> str:
        """Create an invitation for a user or for workers, and return its token. The cluster stores only a digest.

        Args:
            name: the invitation's name.
            role: ``worker``, ``submitter``, ``viewer`` or ``operator``.
            duration: the token's lifetime in seconds; 0 means until it is revoked.

        Raises:
            NameTaken: an invitation with this name already exists.
        """
        request = admin.InviteRequest(name=name, role=role, duration_ms=to_ms(duration))
        return (
            await self._sender.call_once(
                lambda s: s.admin.Invite, request, timeout, f"{prog()} cluster invitations"
            )
        ).token

    async def revoke(
        self, name: str, *, now: bool = False, timeout: Duration | None = None
    ) -> dict[str, int]:
        """Revoke an invitation. Its workers finish their running tasks and then leave.

        Args:
            now: ban its workers immediately. Their tasks are rescheduled when their leases expire.

        Returns:
            The number of running tasks on each of its workers, keyed by name.

        Raises:
            NotFound: no invitation has this name.
        """
        request = admin.RevokeInvitationRequest(name=name, now=now)
        response = await self._sender.call_once(
            lambda s: s.admin.RevokeInvitation, request, timeout, f"{prog()} cluster invitations"
        )
        return dict(sorted(response.workers.items()))

    async def rotate_key(self, certificates: str = "", *, timeout: Duration | None = None) -> n.KeyRotation:
        """Advance the rotation of the signing key and cluster token by one step, as ``cluster rotate-key`` does.

        Args:
            certificates: empty to start. Afterwards, those from the previous response, once saved to your join file.
        """
        request = admin.RotateKeyRequest(certificates=certificates)
        response = await self._sender.call_once(lambda s: s.admin.RotateKey, request, timeout)
        return n.KeyRotation(response.certificates, dict(response.missing), response.finished)

    async def invitations(self, *, timeout: Duration | None = None) -> tuple[n.Invitation, ...]:
        """Return the invitations that are valid or still have workers, oldest first."""
        request = admin.ListInvitationsRequest()
        response = await self._sender.call(lambda s: s.admin.ListInvitations, request, timeout)
        return tuple(map(wire.INVITATION.from_message, response.invitations))

    async def _call(
        self, node: str, method: UnaryRpc[Req, Res], request: Req, timeout: Duration | None
    ) -> Res:
        """Send an RPC to one node, without retries."""
        limit_s = self._sender.resolve_timeout(timeout)
        return await self._router.call_node(await self._resolve(node, limit_s), method, request, limit_s)

    async def _resolve(self, node: str, timeout_s: float) -> str:
        if ":" in node:
            return node
        if self._router.nodes.address_of(node) is None:
            await probe.discover_members(self._router, timeout_s)
        address = self._router.nodes.address_of(node)
        if address is None:
            raise errors.NodeNotFound(f"node {node!r} not found", f"{prog()} node list")
        return address
