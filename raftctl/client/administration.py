"""``client.admin``: the methods for operators, such as those for members, nodes and settings."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Mapping
from pathlib import Path

from raftctl.base.arguments import validate_methods
from raftctl.client import errors, wire
from raftctl.client import nodes as n
from raftctl.client.blobs.backups import IDLE_TIMEOUT_S, write_backup
from raftctl.client.reads.raft_watch import RaftWatcher
from raftctl.client.routing import diagnosis, probe, timeouts
from raftctl.client.routing.channels import Req, Res, UnaryRpc
from raftctl.client.routing.sender import Sender
from raftd.backup.archive import Checked
from raftd.pb import admin_pb2 as admin
from raftd.scheduler.state.resources import check_labels


@validate_methods()
class Administration:
    """The methods for operators. A client has them as ``client.admin``.

    In all methods, `timeout_s` is how long to try, in seconds; None means the client's own timeout. `node` is the
    name or the address of a node. All methods raise a `RaftdError` if no node answers in time.
    """

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self._router = sender.router

    # --- members and leadership ---------------------------------------------------------------------------------------

    async def members(self, *, timeout_s: float | None = None) -> n.Membership:
        """Return the members of the cluster, as the leader knows them.

        Without a leader, the answer comes from the node that has applied the most log entries, and ``leads`` is False.

        Raises:
            NodeUnreachable: no node answers.
        """
        limit_s = self._sender.resolve_timeout(timeout_s)
        results = await probe.probe_all(self._router, min(limit_s, timeouts.CLUSTER_PROBE_S))
        if probe.find_leader(results.infos.values()) is None:
            await results.query_reported_leader()
        leader = probe.find_leader(results.infos.values())
        source = leader or max(results.infos.values(), key=lambda info: info.last_applied, default=None)
        if source is None:
            raise diagnosis.unreachable_error(self._router)
        response = await self._call_node(
            source.name, lambda s: s.admin.Members, admin.MembersRequest(), limit_s
        )
        return wire.decode_membership(response, source.name, leads=leader is not None)

    async def add_member(
        self,
        name: str,
        store_id: str,
        address: str,
        *,
        learner: bool = False,
        replaces: str = "",
        timeout_s: float | None = None,
    ) -> int:
        """Add a node to the cluster. Return the index of this change in the log. Idempotent.

        The node starts as a learner and becomes a voter when it has caught up.

        Args:
            name: the new member's name.
            store_id: the id of the node's data directory, as in its `NodeInfo`.
            address: ``host:port`` where the node serves.
            learner: whether the node stays a learner, which gets the log but has no vote.
            replaces: a member that the cluster removes when the new one becomes a voter. If it is the only voter, it
                stays: call `remove_member` afterwards.

        Raises:
            Rejected: the change is not possible now, or another change is under way.
            NodeNotFound: `replaces` is not a member.
            OutcomeUnknown: the node that handled the request was lost; the change may still happen.
        """
        request = admin.AddMemberRequest(
            name=name, store_id=store_id, address=address, learner=learner, replaces=replaces
        )
        return (await self._sender.call_once(lambda s: s.admin.AddMember, request, timeout_s)).index

    async def promote_member(self, name: str, *, force: bool = False, timeout_s: float | None = None) -> int:
        """Make a learner a voter as soon as it has caught up. Return the index of this change in the log.

        Args:
            name: the learner.
            force: as for `remove_member`, for the member that the learner replaces.

        Raises:
            DeadlinePassed: the learner did not catch up in time.
            RaftdError: the errors of `add_member`.
        """
        request = admin.PromoteMemberRequest(name=name, force=force)
        return (await self._sender.call_once(lambda s: s.admin.PromoteMember, request, timeout_s)).index

    async def remove_member(self, name: str, *, force: bool = False, timeout_s: float | None = None) -> int:
        """Remove a member. Return the index of this change in the log.

        The other voters first verify or fetch copies of all its blobs. No node can ever join the cluster with the
        data directory of a removed member.

        Args:
            name: the member.
            force: remove the member without this check. Blobs that only it has are lost.
            timeout_s: includes the time for copying; `check_departure` has no such limit.

        Raises:
            InvalidChange: some of its blobs would have too few copies.
            RaftdError: the errors of `add_member`.
        """
        request = admin.RemoveMemberRequest(name=name, force=force)
        return (await self._sender.call_once(lambda s: s.admin.RemoveMember, request, timeout_s)).index

    async def check_departure(self, name: str, successor: str = "") -> tuple[bool, int, int | None]:
        """Let the other voters verify or fetch the blobs of a member that will leave, or that has left.

        This returns after a second at most. Repeat it until the check is done. Delete the data directory of a removed
        member only if no blob lacks copies then.

        Args:
            name: the member.
            successor: the node that replaces it, if any.

        Returns:
            Whether the check is done; how many blobs of the member lack verified copies elsewhere; and at most how many
            attempts have output that it could not hand over to the other voters (None if there was no hand-over).

        Raises:
            InvalidChange: it is still a member, and some of its blobs would have too few copies without it.
        """
        request = admin.CheckDepartureRequest(name=name, successor=successor)
        response = await self._sender.call(lambda s: s.admin.CheckDeparture, request, None)
        output_count = response.lacking_output_count if response.HasField("lacking_output_count") else None
        return response.is_done, response.lacking_count, output_count

    async def transfer_leadership(self, target: str = "", *, timeout_s: float | None = None) -> n.Leadership:
        """Make another voter the leader; return when it leads.

        Args:
            target: the voter's name; empty for the one with the most complete log.

        Raises:
            NodeNotFound, InvalidChange: the target is not a voter.
            TransferFailed: the target did not become the leader; the old leader still leads.
        """
        request = admin.TransferLeadershipRequest(target=target)
        response = await self._sender.call_once(lambda s: s.admin.TransferLeadership, request, timeout_s)
        return n.Leadership(response.leader, response.term)

    async def why_no_leader(self) -> errors.RaftdError:
        """Return, not raise, the error that explains why the cluster has no leader and what to do about it."""
        return await diagnosis.explain(self._router, errors.NoLeader("no node leads", "raftctl raft status"))

    # --- one node -----------------------------------------------------------------------------------------------------

    async def node_info(self, node: str, *, timeout_s: float | None = None) -> n.NodeInfo:
        """Return the identity and state of a node, as the node reports them. Works without a leader.

        A worker must be given by its name. A member then asks it, because clients send their tokens only to members.

        Raises:
            NodeNotFound: no node has this name.
            NodeUnreachable: the node does not answer.
        """
        limit_s, request = self._sender.resolve_timeout(timeout_s), admin.NodeInfoRequest()
        try:
            address, worker = await self._resolve_address(node, limit_s), ""
        except errors.NodeNotFound:
            address, worker = self._router.nodes.best, node
        response = await self._router.call_node(address, lambda s: s.admin.NodeInfo, request, limit_s, worker)
        return wire.NODE_INFO.from_message(response)

    async def node_infos(self, *, timeout_s: float = timeouts.CLUSTER_PROBE_S) -> dict[str, n.NodeInfo]:
        """Return the `NodeInfo` of each known node that answers, by name."""
        return (await probe.probe_all(self._router, timeout_s)).infos

    async def ask_all_nodes(
        self, *, timeout_s: float = timeouts.CLUSTER_PROBE_S
    ) -> tuple[dict[str, n.NodeInfo], tuple[str, ...]]:
        """Return the `NodeInfo` of each member that answers, by name, and the names of the other members.

        Members that this client did not know before are asked too.

        Raises:
            NodeUnreachable: no node answers.
        """
        results = await probe.probe_all(self._router, timeout_s)
        if not results.infos:
            raise diagnosis.unreachable_error(self._router)
        await probe.discover_members(self._router, timeout_s)
        await results.query_new()
        return results.infos, results.unreachable_names()

    def watch_raft(
        self, *, follow: bool = True, answer_s: float = timeouts.CLUSTER_PROBE_S
    ) -> AsyncGenerator[n.RaftUpdate, None]:
        """Yield the elections, votes, cuts and other Raft events of all nodes. Works without a leader.

        The first update has all events that the nodes have kept. Later ones come at most five times a second.

        Args:
            follow: whether to continue with new events.
            answer_s: how long to wait for the first answer of each node, in seconds.

        Raises:
            NodeUnreachable: no node answers.
        """
        return RaftWatcher(self._router, answer_s).watch(follow=follow)

    async def read_log(
        self, node: str, *, entry_count: int = 20, only_terms: bool = False, timeout_s: float | None = None
    ) -> n.NodeLog:
        """Return the last entries in the log of one node. Works without a leader.

        Args:
            node: its name or address.
            entry_count: how many entries, at most 500.
            only_terms: leave out what the entries contain. This saves the node most of the work.
        """
        request = admin.ReadLogRequest(entry_count=entry_count, only_terms=only_terms)
        response = await self._call_node(node, lambda s: s.admin.ReadLog, request, timeout_s)
        return wire.NODE_LOG.from_message(response)

    async def take_snapshot(self, node: str, *, timeout_s: float | None = None) -> n.SnapshotTaken:
        """Make a node write a snapshot of its state now, and delete the log entries that the snapshot covers."""
        request = admin.TakeSnapshotRequest()
        response = await self._call_node(node, lambda s: s.admin.TakeSnapshot, request, timeout_s)
        name = self._router.nodes.name_of(node) if ":" in node else node
        return n.SnapshotTaken(name, response.index, response.term, response.size_bytes, response.first_index)

    async def backup(
        self,
        path: str | Path,
        *,
        allow_missing: bool = False,
        without_results: bool = False,
        force: bool = False,
        timeout_s: float = IDLE_TIMEOUT_S,
    ) -> Checked:
        """Write everything that the cluster has accepted to a file, while it works. Return what is in the file.

        The file appears only when it is complete. Only its owner can read it, because it contains the environments of
        tasks that have not ended, and so maybe passwords.

        Args:
            path: the file. An earlier backup of this cluster is replaced.
            allow_missing: whether to go on if no node can send some of the inputs and results.
            without_results: whether to leave out the results and files that ended tasks have returned, except those
                that other tasks still need.
            force: whether to replace any other file, too.
            timeout_s: ask another node if one sends nothing for this many seconds.

        Raises:
            Rejected: the file exists, and is not a backup of this cluster.
            BlobNotFound: no node can send some of the inputs or results.
            OSError: the file cannot be written.
        """
        request = admin.BackupRequest(allow_missing=allow_missing, without_results=without_results)
        return await write_backup(self._router, Path(path), request, timeout_s, force=force)

    # --- records that the whole cluster shares ------------------------------------------------------------------------

    async def set_eligibility(
        self, node: str, eligibility: str, *, deadline_ms: int = 0, timeout_s: float | None = None
    ) -> int:
        """Set whether a node gets new tasks. Return how many tasks still run on it.

        Args:
            node: its name.
            eligibility: ``ready``, ``cordoned`` or ``draining``.
            deadline_ms: only for ``draining``: after this many milliseconds, tasks that still run return to the queue.
                0 means never.

        Raises:
            NodeNotFound: no node has this name.
        """
        request = admin.SetEligibilityRequest(node=node, eligibility=eligibility, deadline_ms=deadline_ms)
        return (await self._sender.call_once(lambda s: s.admin.SetEligibility, request, timeout_s)).running

    async def set_labels(
        self,
        node: str,
        *,
        set_: Mapping[str, str] | None = None,
        remove: Iterable[str] = (),
        timeout_s: float | None = None,
    ) -> dict[str, str]:
        """Change the labels of a node. Return all its labels after the change.

        A node can also have labels from its own settings. A label that is set here overrides the node's own label with
        the same name. If it is removed here, the node's own label is used again.
        """
        check_labels((set_ or {}).items())
        request = admin.SetLabelsRequest(node=node, set=dict(set_ or {}), remove=list(remove))
        return dict((await self._sender.call_once(lambda s: s.admin.SetLabels, request, timeout_s)).labels)

    async def declare_node_dead(self, node: str, *, timeout_s: float | None = None) -> None:
        """Start the tasks of an unreachable node elsewhere at once. Nothing may run on that node any more.

        Raises:
            NodeNotFound: no node has this name.
            Rejected: the lease of the node has not expired.
        """
        await self._sender.call_once(
            lambda s: s.admin.DeclareDead, admin.DeclareDeadRequest(node=node), timeout_s
        )

    async def forget_node(self, node: str, *, force: bool = False, timeout_s: float | None = None) -> None:
        """Delete the record of a node that is lost and is not a member.

        Args:
            force: lock out the worker at once and for good, even if it is up. Its record stays until its lease ends.

        Raises:
            NodeNotFound: no node has this name.
            Rejected: the node is up, or is a member.
        """
        await self._sender.call_once(
            lambda s: s.admin.ForgetNode, admin.ForgetNodeRequest(node=node, force=force), timeout_s
        )

    async def settings(self, *, timeout_s: float | None = None) -> tuple[n.Setting, ...]:
        """Return the replicated settings: limits, retention, leases."""
        response = await self._sender.call_once(
            lambda s: s.admin.GetSettings, admin.GetSettingsRequest(), timeout_s
        )
        return tuple(map(wire.SETTING.from_message, response.settings))

    async def set_settings(
        self, changes: Mapping[str, int], *, timeout_s: float | None = None
    ) -> tuple[n.Setting, ...]:
        """Change replicated settings: either all of the changes are made, or none. Return all settings afterwards.

        Raises:
            InvalidRequest: a name is unknown, or a value is out of its bounds.
        """
        request = admin.SetSettingsRequest(changes=dict(changes))
        response = await self._sender.call_once(lambda s: s.admin.SetSettings, request, timeout_s)
        return tuple(map(wire.SETTING.from_message, response.settings))

    async def invite(
        self, name: str, role: str, *, duration_ms: int = 0, timeout_s: float | None = None
    ) -> str:
        """Make a token for a person or for workers, and return it. The cluster stores only a digest of it.

        Args:
            name: a name for the invitation.
            role: ``worker``, ``submitter``, ``viewer`` or ``operator``.
            duration_ms: how long the token is valid; 0 means until it is withdrawn.

        Raises:
            NameTaken: there is an invitation with this name.
        """
        request = admin.InviteRequest(name=name, role=role, duration_ms=duration_ms)
        return (await self._sender.call_once(lambda s: s.admin.Invite, request, timeout_s)).token

    async def uninvite(
        self, name: str, *, now: bool = False, timeout_s: float | None = None
    ) -> dict[str, int]:
        """Withdraw an invitation: its token is not accepted any more, and its workers leave after their running tasks.

        Args:
            now: lock out its workers at once. Their tasks start elsewhere when their leases have ended.

        Returns:
            The names of its workers, and how many tasks run on each.

        Raises:
            NotFound: there is no invitation with this name.
        """
        request = admin.UninviteRequest(name=name, now=now)
        response = await self._sender.call_once(lambda s: s.admin.Uninvite, request, timeout_s)
        return dict(sorted(response.workers.items()))

    async def renew_key(self, certificates: str = "", *, timeout_s: float | None = None) -> n.KeyRenewal:
        """Take one step in replacing the signing key and the cluster's token, as ``cluster renew-key`` does.

        Args:
            certificates: empty to begin. Then those of the last answer, after the caller's join file has got them.
        """
        request = admin.RenewKeyRequest(certificates=certificates)
        response = await self._sender.call_once(lambda s: s.admin.RenewKey, request, timeout_s)
        return n.KeyRenewal(response.certificates, dict(response.missing), response.ended)

    async def invitations(self, *, timeout_s: float | None = None) -> tuple[n.Invitation, ...]:
        """Return the invitations that are valid or still have workers, oldest first."""
        response = await self._sender.call_once(
            lambda s: s.admin.GetInvitations, admin.GetInvitationsRequest(), timeout_s
        )
        return tuple(
            n.Invitation(row.name, row.role, row.left_ms or None, row.state, tuple(row.workers))
            for row in response.invitations
        )

    # --- how nodes are asked ------------------------------------------------------------------------------------------

    async def _call_node(
        self, node: str, method: UnaryRpc[Req, Res], request: Req, timeout_s: float | None
    ) -> Res:
        """Send a request to one node, without repeating it."""
        limit_s = self._sender.resolve_timeout(timeout_s)
        return await self._router.call_node(
            await self._resolve_address(node, limit_s), method, request, limit_s
        )

    async def _resolve_address(self, node: str, timeout_s: float) -> str:
        if ":" in node:
            return node
        if self._router.nodes.address_of(node) is None:
            await probe.discover_members(self._router, timeout_s)
        address = self._router.nodes.address_of(node)
        if address is None:
            raise errors.NodeNotFound(f"there is no node {node!r}", "raftctl node list")
        return address
