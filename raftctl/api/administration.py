"""The administration API, ``client.admin``: membership, nodes, settings and credentials."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from raftctl.base.arguments import Duration, to_ms, to_s, validate_methods
from raftctl.base.hints import prog
from raftctl.client import wire
from raftctl.client.blobs.backups import write_backup
from raftctl.client.nodes import Invitation, Leadership, Membership, Setting, find_leader
from raftctl.client.routing import diagnosis, probe, timeouts
from raftctl.client.routing.latency import limit_extensions
from raftctl.client.routing.sender import Sender
from raftctl.client.routing.timeouts import BACKUP_IDLE_S
from raftd import errors
from raftd.pb import admin_pb2 as admin
from raftd.spec.resources import check_labels
from raftd.wire.backup_archive import BackupReport


@validate_methods()
class Administration:
    """Cluster administration methods, available as ``client.admin``.

    Unless noted otherwise, `timeout` is the total timeout in seconds (None uses the client's), and `node` is a node
    name. Methods raise a `RaftdError` if no node responds in time.
    """

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self._router = sender.router

    # --- members and leadership ---------------------------------------------------------------------------------------

    async def members(self, *, timeout: Duration | None = None) -> Membership:
        """Return the cluster membership according to the leader.

        Without a reachable leader, the node with the highest applied index responds, and ``is_leader`` is False.

        Raises:
            Unavailable: no node responds.
        """
        with limit_extensions(timeout):
            return await self._read_members(self._sender.resolve_timeout(timeout))

    async def _read_members(self, limit_s: float) -> Membership:
        probe_s = min(limit_s, timeouts.CLUSTER_PROBE_S)
        results = await probe.probe_all(self._router, probe_s)
        if find_leader(results.direct_infos.values()) is None:
            await results.query_reported_leader()
        leader = find_leader(results.direct_infos.values())
        source = leader or max(
            results.direct_infos.values(), key=lambda info: info.last_applied, default=None
        )
        if source is None:
            raise diagnosis.unreachable_error(self._router, results.failures())
        address = await probe.resolve_address(self._router, source.name, limit_s)
        confirmed_by = ""
        if leader is None and (proxied_leader := find_leader(results.infos.values())):
            # After any linearizable read, the follower is up to date. If it fails, the result is marked stale.
            with suppress(errors.Unavailable):
                request = admin.GetSettingsRequest()
                await self._router.call_node(address, lambda s: s.admin.GetSettings, request, probe_s)
                confirmed_by = proxied_leader.name
        response = await self._router.call_node(
            address, lambda s: s.admin.Members, admin.MembersRequest(), limit_s
        )
        return wire.decode_membership(
            response, source.name, is_leader=leader is not None, confirmed_by=confirmed_by
        )

    async def transfer_leadership(self, target: str = "", *, timeout: Duration | None = None) -> Leadership:
        """Transfer leadership to another voter, wait for it to take over, and return the new leader and term.

        Args:
            target: the voter's name. Defaults to the most up-to-date voter.

        Raises:
            NotFound, Rejected: the target is not a voter.
            Unavailable: the target was not elected; the leader is unchanged.
        """
        request = admin.TransferLeadershipRequest(target=target)
        response = await self._sender.call_once(lambda s: s.admin.TransferLeadership, request, timeout)
        return Leadership(response.leader, response.term)

    async def backup(
        self,
        path: str | Path,
        *,
        allow_missing: bool = False,
        without_results: bool = False,
        force: bool = False,
        timeout: Duration = BACKUP_IDLE_S,
    ) -> BackupReport:
        """Take an online backup of everything the cluster has accepted, and return a summary of its contents.

        The file is created atomically. It is readable only by its owner, because the environments of tasks that are
        unfinished or have a checkpoint may contain secrets.

        Args:
            path: the destination. An earlier backup of the same cluster is overwritten.
            allow_missing: continue if some inputs or results are unavailable.
            without_results: omit the results and output files of finished tasks, unless other tasks need them.
            force: overwrite any existing file.
            timeout: fail over to another node after this many seconds without data.

        Raises:
            Rejected: the file exists and is not a backup of this cluster.
            DataLost: some inputs or results are unavailable.
            OSError: the file cannot be written.
        """
        request = admin.BackupRequest(allow_missing=allow_missing, without_results=without_results)
        with limit_extensions(timeout):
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
            NotFound: no node has this name.
        """
        request = admin.SetEligibilityRequest(node=node, eligibility=eligibility, deadline_ms=to_ms(deadline))
        response = await self._sender.call_once(
            lambda s: s.admin.SetEligibility, request, timeout, f"{prog()} node list"
        )
        return response.running

    async def set_labels(
        self,
        node: str,
        labels: Mapping[str, str] | None = None,
        *,
        remove: Iterable[str] = (),
        timeout: Duration | None = None,
    ) -> dict[str, str]:
        """Update a node's labels and return the full set.

        Args:
            labels: labels to set. They override labels of the same name in the node's own configuration.
            remove: label names to unset. The node's configured value, if any, applies again.
        """
        check_labels((labels or {}).items())
        request = admin.SetLabelsRequest(node=node, set=dict(labels or {}), remove=list(remove))
        response = await self._sender.call_once(
            lambda s: s.admin.SetLabels, request, timeout, f"{prog()} node list"
        )
        return dict(response.labels)

    async def declare_dead(self, node: str, *, timeout: Duration | None = None) -> None:
        """Reschedule an unreachable node's tasks immediately. You must ensure that nothing still runs there.

        Raises:
            NotFound: no node has this name.
            Rejected: the node's lease has not expired.
        """
        request = admin.DeclareDeadRequest(node=node)
        await self._sender.call_once(lambda s: s.admin.DeclareDead, request, timeout, f"{prog()} node list")

    async def settings(self, *, timeout: Duration | None = None) -> tuple[Setting, ...]:
        """Return the replicated settings: limits, retention, leases."""
        response = await self._sender.call(lambda s: s.admin.GetSettings, admin.GetSettingsRequest(), timeout)
        return tuple(map(wire.SETTING.from_message, response.settings))

    async def set_settings(
        self, changes: Mapping[str, int], *, timeout: Duration | None = None
    ) -> tuple[Setting, ...]:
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
            Rejected: an invitation with this name already exists.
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

    async def invitations(self, *, timeout: Duration | None = None) -> tuple[Invitation, ...]:
        """Return the invitations that are valid or still have workers, oldest first."""
        request = admin.ListInvitationsRequest()
        response = await self._sender.call(lambda s: s.admin.ListInvitations, request, timeout)
        return tuple(map(wire.INVITATION.from_message, response.invitations))
