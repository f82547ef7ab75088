"""Role-based access control: the roles permitted for each RPC. ``raftd.rpc.authorization`` enforces the table."""

from __future__ import annotations

from enum import StrEnum

from raftd.errors import PermissionDenied


class AccessRole(StrEnum):
    """A principal's role, determined by the credential it presents."""

    VIEWER = "viewer"  # invitation token
    SUBMITTER = "submitter"  # invitation token
    OPERATOR = "operator"  # invitation token or cluster token
    ATTEMPT = "attempt"  # token of a running attempt
    NEW_WORKER = "new worker"  # worker invitation token
    WORKER = "worker"  # worker certificate
    MEMBER = "member"  # member certificate


_MEMBERS = (AccessRole.MEMBER,)
_NODES = (AccessRole.WORKER, *_MEMBERS)
_OPERATORS = (AccessRole.OPERATOR, *_MEMBERS)
_SUBMITTERS = (AccessRole.SUBMITTER, AccessRole.ATTEMPT, *_OPERATORS)
_VIEWERS = (AccessRole.VIEWER, *_SUBMITTERS)

PERMISSIONS: dict[str, tuple[AccessRole, ...]] = {
    # Inspect tasks and the cluster.
    "Scheduler/GetTask": _VIEWERS,
    "Scheduler/GetJob": _VIEWERS,
    "Scheduler/ListTasks": _VIEWERS,
    "Scheduler/ListJobs": _VIEWERS,
    "Scheduler/ResolveName": _VIEWERS,
    "Scheduler/ListAttempts": _VIEWERS,
    "Scheduler/Status": _VIEWERS,
    "Scheduler/Explain": _VIEWERS,
    "Scheduler/GetDemand": _VIEWERS,
    "Scheduler/Watch": _VIEWERS,
    "Scheduler/Logs": _VIEWERS,
    "Scheduler/WhoAmI": _VIEWERS,
    "Admin/Members": _VIEWERS,
    "Admin/WatchRaft": _VIEWERS,
    "Admin/ReadRaftLog": _VIEWERS,
    "Admin/NodeInfo": (*_VIEWERS, AccessRole.WORKER),
    "Admin/WatchMembers": (*_VIEWERS, AccessRole.WORKER),
    # Submit and modify tasks. ``raftd.services.ownership`` restricts submitters and attempts to their own.
    "Scheduler/Submit": _SUBMITTERS,
    "Scheduler/SubmitGraph": _SUBMITTERS,
    "Scheduler/Run": _SUBMITTERS,
    "Scheduler/Retry": _SUBMITTERS,
    "Scheduler/Cancel": _SUBMITTERS,
    "Scheduler/Purge": _SUBMITTERS,
    "Scheduler/Release": _SUBMITTERS,
    "Scheduler/Collect": _SUBMITTERS,
    "Scheduler/SetPriority": _SUBMITTERS,
    "Scheduler/SetPaused": _SUBMITTERS,
    "Scheduler/StopInterpreters": _SUBMITTERS,
    "Scheduler/Signal": _SUBMITTERS,
    "Scheduler/Stack": _SUBMITTERS,
    "Scheduler/AckOutput": _SUBMITTERS,
    "Scheduler/KeepAlive": _SUBMITTERS,
    "Scheduler/DeclareWaiting": (AccessRole.ATTEMPT,),
    "Scheduler/SetCheckpoint": (AccessRole.ATTEMPT,),
    "Scheduler/ReadStdout": (AccessRole.ATTEMPT,),
    "Scheduler/RestoreStdout": (AccessRole.ATTEMPT,),
    # Blobs have no owner. A digest is enough to read one, so only operators may list them.
    "Blobs/Get": (*_VIEWERS, AccessRole.WORKER),
    "Blobs/GetGroup": _VIEWERS,
    "Blobs/Stat": (*_VIEWERS, AccessRole.WORKER),
    "Blobs/Record": (*_SUBMITTERS, AccessRole.WORKER),
    "Blobs/Put": _SUBMITTERS,
    "Blobs/PutGroup": _SUBMITTERS,
    "Blobs/Name": _SUBMITTERS,
    "Blobs/List": _OPERATORS,
    "Blobs/Remove": _OPERATORS,
    "Blobs/Verify": _OPERATORS,
    # Operate the cluster.
    "Admin/AddMember": _OPERATORS,
    "Admin/PromoteMember": _OPERATORS,
    "Admin/RemoveMember": _OPERATORS,
    "Admin/Decommission": _OPERATORS,
    "Admin/TransferLeadership": _OPERATORS,
    "Admin/TakeSnapshot": _OPERATORS,
    "Admin/Backup": _OPERATORS,
    "Admin/RecordBackup": _OPERATORS,
    "Admin/SetEligibility": _OPERATORS,
    "Admin/SetLabels": _OPERATORS,
    "Admin/DeclareDead": _OPERATORS,
    "Admin/DeleteNode": _OPERATORS,
    "Admin/GetSettings": _OPERATORS,
    "Admin/SetSettings": _OPERATORS,
    "Admin/Invite": _OPERATORS,
    "Admin/RevokeInvitation": _OPERATORS,
    "Admin/ListInvitations": _OPERATORS,
    "Admin/RotateKey": _OPERATORS,
    "Admin/UpdateKeys": _MEMBERS,
    # Run tasks.
    "Admin/IssueCertificate": (AccessRole.NEW_WORKER, AccessRole.WORKER),
    "Scheduler/Attach": _NODES,
    "Scheduler/ReplicateOutput": _NODES,
    "Blobs/PutReplicas": _NODES,
    "Blobs/GetReplicas": _NODES,
    "Blobs/RenewReplicas": _NODES,
    # Replicate blobs and task output.
    "Scheduler/HandOffOutput": _MEMBERS,
    "Blobs/PinReplicas": _MEMBERS,
    "Blobs/DropReplicas": _MEMBERS,
    "Blobs/SetUnreadable": _MEMBERS,
    # Replicate the log.
    "Consensus/Stream": _MEMBERS,
    "Consensus/InstallSnapshot": _MEMBERS,
    "Consensus/GetReadIndex": _MEMBERS,
    "Consensus/GetLatestStart": _MEMBERS,
    "Consensus/CheckConsistency": _MEMBERS,
}
"""The permitted roles by method. The least privileged role comes first, because the error message names it."""

OPERATOR_METHODS = frozenset(name for name, roles in PERMISSIONS.items() if roles[0] is AccessRole.OPERATOR)


def allows_anonymous(method: str) -> bool:
    """Return whether a method needs no token. Such methods reveal only the node's health and its API."""
    return method.startswith(("/grpc.health.v1.", "/grpc.reflection."))


def check_role(role: AccessRole, method: str) -> None:
    """Raise ``PermissionDenied`` unless the role may call a method such as ``/raftd.v2.Scheduler/GetTask``."""
    name = method.removeprefix("/raftd.v2.")
    roles = PERMISSIONS.get(name, ())
    if role in roles or allows_anonymous(method):
        return
    if not roles:
        raise PermissionDenied(f"permission denied: no role may call {name}")
    if roles[0] in (AccessRole.VIEWER, AccessRole.SUBMITTER, AccessRole.OPERATOR):
        hint = f"ask an operator for a join file: raftctl cluster invite NAME --role {roles[0]}"
    else:
        hint = "call it from a node or a running task. To start a node: raftd run --join-file FILE"
    raise PermissionDenied(f"permission denied: {name} requires the role {roles[0]}, not {role}", hint=hint)
